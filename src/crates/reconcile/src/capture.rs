//! Chooses this host's capture mode and delivery mode once, and saves them (operations.md §2). Afterwards only the operator
//! changes them.

use super::{
    desired::Desired,
    report::Report,
    samples::{Gateway, NETWORKS_MAX, Role, Traffic, passing},
};
use arctic_cluster::license::IP_TUNNEL;
use arctic_core::{
    model::{DeliveryMode, TcpCapture, lock},
    routing::overlap,
};
use arctic_host::{
    env::TunnelState,
    kernel::{Family, Kernel, KernelError, MarkMask},
};
use arctic_store::{Store, StoreError};
use std::{sync::Mutex, time::Duration};
use tokio::time::timeout;

/// How long a pass waits for the disk. If the decision is not saved by then, the next pass saves it.
const SAVED_WITHIN: Duration = Duration::from_secs(1);

const NOT_PERMITTED: &str = "the agent lacks CAP_NET_RAW or may not set net.ipv4.tcp_early_demux=0";

pub struct CaptureSetting {
    store: Store,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// The values that apply while the store has none.
    unsaved: Option<TcpCapture>,
    unsaved_delivery: Option<DeliveryMode>,
    /// Whether those values are final. They are provisional until the tunnel has started or failed.
    is_decided: bool,
    lacks_tunnel: bool,
    tunnel_failure: Option<String>,
}

/// What a reconciler pass knows about this host.
pub(super) struct Situation<'a> {
    pub kernel: &'a dyn Kernel,
    pub mask: MarkMask,
    pub desired: &'a Desired,
    pub tunnel: &'a TunnelState,
    pub has_device: bool,
    /// Whether the agent was a cluster member when it started. A member without a stored mode was set up by an earlier release.
    pub was_member: bool,
}

impl CaptureSetting {
    pub fn new(store: Store) -> Self {
        Self { store, state: Mutex::default() }
    }

    pub fn get(&self) -> Result<TcpCapture, StoreError> {
        Ok(self.store.read(|v| v.tcp_capture())?.or(self.unsaved()).unwrap_or(TcpCapture::Forward))
    }

    pub(super) fn unsaved(&self) -> Option<TcpCapture> {
        lock(&self.state).unsaved
    }

    /// Returns the delivery mode, or `None` if it has not been decided yet.
    pub fn delivery(&self) -> Result<Option<DeliveryMode>, StoreError> {
        Ok(self.store.read(|v| v.delivery_mode())?.or(lock(&self.state).unsaved_delivery))
    }

    /// Returns why the delivery mode `forward` cannot work here.
    pub async fn why_not_judged(&self, kernel: &dyn Kernel) -> Option<String> {
        let support = kernel.delivery_support().await;
        let needs_tunnel = !self.has_tunnel() && self.get().is_ok_and(|capture| capture == TcpCapture::Input);
        let unlicensed =
            needs_tunnel.then(|| format!("the capture mode input needs the license feature {IP_TUNNEL} for that"));
        self.tunnel_failure().or(unlicensed).or(match support {
            Ok(support) => {
                (!support.can_log).then(|| "the kernel lacks the module nft_log or nfnetlink_log".to_owned())
            }
            Err(e) => Some(e.to_string()),
        })
    }

    /// Returns whether the IP tunnel is licensed and has not failed.
    pub fn has_tunnel(&self) -> bool {
        !lock(&self.state).lacks_tunnel
    }

    /// Returns why the mode `forward` cannot work here. It needs the tunnel's device, but not its license feature.
    pub async fn why_not_forward(&self, kernel: &dyn Kernel) -> Option<String> {
        let not_permitted = (!kernel.can_forward_tcp().await).then(|| NOT_PERMITTED.to_owned());
        self.tunnel_failure().or(not_permitted)
    }

    /// Returns why the tunnel has no device, if it has none.
    pub fn tunnel_failure(&self) -> Option<String> {
        lock(&self.state).tunnel_failure.clone()
    }

    /// Records whether the IP tunnel works, and chooses the capture and delivery modes if the store lacks them. The choice is
    /// provisional until the tunnel has started or failed, and is then saved.
    pub(super) async fn settle(&self, host: Situation<'_>, report: &Report) {
        if !host.desired.data_plane_runs {
            return;
        }
        lock(&self.state).lacks_tunnel = host.why_no_tunnel().is_some();
        lock(&self.state).tunnel_failure = host.tunnel_failure();
        // A stored value wins over a decision, so a failed read costs only the work of deciding.
        let stored = self.store.read::<_, StoreError>(|v| Ok((v.tcp_capture()?, v.delivery_mode()?)));
        let (capture, delivery) = stored.unwrap_or_default();
        if capture.is_some() && delivery.is_some() {
            return;
        }
        if !lock(&self.state).is_decided {
            let is_decided = *host.tunnel != TunnelState::Off;
            let report = is_decided.then_some(report);
            let capture = match capture {
                Some(stored) => stored,
                None => choose_capture(host.why_input().await, report),
            };
            let delivery = match delivery {
                Some(stored) => stored,
                None => choose_delivery(self.why_output(&host).await, report),
            };
            let mut state = lock(&self.state);
            state.unsaved = Some(capture);
            state.unsaved_delivery = Some(delivery);
            state.is_decided = is_decided;
            if !is_decided {
                return;
            }
        }
        let delivery = lock(&self.state).unsaved_delivery;
        let Some((capture, delivery)) = self.unsaved().zip(delivery) else { return };
        // The operator may have set a mode meanwhile, so a stored value is kept.
        let saving = self.store.write(move |tx| {
            tx.set_tcp_capture(tx.tcp_capture()?.unwrap_or(capture))?;
            tx.set_delivery_mode(tx.delivery_mode()?.unwrap_or(delivery))
        });
        match timeout(SAVED_WITHIN, saving).await {
            Ok(Ok(())) => {}
            Ok(Err(e)) => report.debug(&format!("cannot save the capture and delivery modes yet: {e}")),
            Err(_) => {
                report.debug("the capture and delivery modes are not saved yet, because the disk write timed out")
            }
        }
    }

    async fn why_output(&self, host: &Situation<'_>) -> Option<String> {
        let earlier = host.was_member.then(|| "an earlier release has set up this host".to_owned());
        host.why_no_tunnel().or(self.why_not_judged(host.kernel).await).or(earlier)
    }
}

/// Returns `input` if there is a `reason` against the capture mode `forward`, and else `forward`. Logs the choice to `report`.
fn choose_capture(reason: Option<String>, report: Option<&Report>) -> TcpCapture {
    match (&reason, report) {
        (_, None) => {}
        (None, Some(report)) => {
            report.info("the capture mode is forward, so the host's forward rules apply to captured TCP")
        }
        (Some(reason), Some(report)) => report.warn(&format!(
            "the capture mode is input, because {reason}; the host's forward rules do not apply to captured TCP, see \
             `arctic doctor`"
        )),
    }
    if reason.is_some() { TcpCapture::Input } else { TcpCapture::Forward }
}

/// Like [`choose_capture`], for the delivery mode.
fn choose_delivery(reason: Option<String>, report: Option<&Report>) -> DeliveryMode {
    match (&reason, report) {
        (_, None) => {}
        (None, Some(report)) => {
            report.info("the delivery mode is forward, so the host's forward and input rules apply to what it delivers")
        }
        (Some(reason), Some(report)) => report.warn(&format!(
            "the delivery mode is output, because {reason}; the host's forward and input rules do not apply to the TCP that \
             it delivers, see `arctic doctor`"
        )),
    }
    if reason.is_some() { DeliveryMode::Output } else { DeliveryMode::Forward }
}

impl Situation<'_> {
    fn why_no_tunnel(&self) -> Option<String> {
        let is_licensed = self.desired.features.allows(IP_TUNNEL);
        if is_licensed {
            self.tunnel_failure()
        } else {
            Some(format!("the license does not include the feature {IP_TUNNEL}"))
        }
    }

    fn tunnel_failure(&self) -> Option<String> {
        let TunnelState::Failed(reason) = self.tunnel else { return None };
        (!self.has_device).then(|| format!("the IP tunnel has failed ({reason})"))
    }

    async fn why_input(&self) -> Option<String> {
        let no_tunnel = self.why_no_tunnel();
        if no_tunnel.is_some() || !self.was_member {
            return no_tunnel;
        }
        if !self.kernel.can_forward_tcp().await {
            return Some(NOT_PERMITTED.to_owned());
        }
        match self.would_lose_tcp().await {
            Ok(loses) => loses.then(|| "the host's firewall would otherwise drop all TCP of its clients".to_owned()),
            Err(e) => Some(format!("the host's firewall is unknown ({e})")),
        }
    }

    /// Returns whether, in the capture mode `forward`, the firewall would block all TCP of one address family from some kind of
    /// interface. If a LAN still passes, uplinks and virtual interfaces are not checked: they are taken to be blocked on purpose.
    async fn would_lose_tcp(&self) -> Result<bool, KernelError> {
        self.kernel.check_firewall_is_readable().await?;
        let gateway = Gateway::read(self.kernel, self.mask).await?;
        let ours = self.desired.services.iter().filter(|s| Some(s.body.source_peer_id) == self.desired.local);
        let routes = Traffic::of(ours);
        for family in Family::BOTH {
            let routes: Vec<_> = routes.iter().filter(|route| route.family() == family).collect();
            for role in [Role::Service, Role::Lan, Role::Uplink, Role::Virtual] {
                match self.keeps_tcp(&gateway, &routes, role).await? {
                    Some(false) => return Ok(true),
                    Some(true) if role == Role::Lan => break,
                    Some(true) | None => {}
                }
            }
        }
        Ok(false)
    }

    /// Returns whether any TCP connection from the interfaces with this role would still pass the firewall in the capture mode
    /// `forward`. Returns `None` if none passes in the mode `input` either.
    async fn keeps_tcp(&self, gateway: &Gateway, routes: &[&Traffic], role: Role) -> Result<Option<bool>, KernelError> {
        let mut flows = vec![];
        for attachment in gateway.with_role(role) {
            for route in routes.iter().filter(|route| !gateway.is_own(route.source)) {
                let sources = match gateway.clients_of(route) {
                    Some(known) if known.contains(&attachment.id) => vec![route.source],
                    Some(_) => continue,
                    None if role == Role::Uplink && route.source.prefix_len() > 0 => vec![route.source],
                    None => attachment.networks.iter().copied().filter(|net| overlap(*net, route.source)).collect(),
                };
                for source in sources.into_iter().take(NETWORKS_MAX).filter(|source| !gateway.is_own(*source)) {
                    let traffic = Traffic { source, dest: route.remote_dest(), ..(*route).clone() };
                    let connection = |capture| gateway.connection(&traffic, &vec![attachment.id.clone()], capture);
                    flows.extend([TcpCapture::Input, TcpCapture::Forward].map(connection));
                }
            }
        }
        flows.retain(|flow| !flow.is_empty());
        flows.iter_mut().flatten().for_each(|need| need.sample.any_port = true);
        let passes = passing(self.kernel, &flows).await?;
        Ok(passes.as_chunks().0.iter().filter(|[before, _]| *before).map(|[_, after]| *after).max())
    }
}
