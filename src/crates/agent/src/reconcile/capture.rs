//! Decides once how this host captures TCP (operations.md §2). Afterwards only the operator changes the setting.

use super::{
    desired::Desired,
    report::Report,
    samples::{Gateway, NETWORKS_MAX, Role, Traffic, passing},
};
use crate::store::{Store, StoreError};
use arctic_cluster::license::IP_TUNNEL;
use arctic_core::{
    model::{TcpCapture, lock},
    routing::overlap,
};
use arctic_host::{
    env::TunnelState,
    kernel::{Family, Kernel, KernelError, MarkMask},
};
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
    /// The value that applies while the store has none.
    unsaved: Option<TcpCapture>,
    /// Whether that value is final. It is provisional until the tunnel has started or failed.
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

    /// Gives the setting a value if it has none.
    pub(super) async fn settle(&self, host: Situation<'_>, report: &Report) {
        if !host.desired.data_plane_runs {
            return;
        }
        lock(&self.state).lacks_tunnel = host.why_no_tunnel().is_some();
        lock(&self.state).tunnel_failure = host.tunnel_failure();
        // A stored value wins over a decision, so a failed read costs only the work of deciding.
        if matches!(self.store.read(|v| v.tcp_capture()), Ok(Some(_))) {
            return;
        }
        if !lock(&self.state).is_decided {
            let reason = host.why_input().await;
            let mut state = lock(&self.state);
            state.unsaved = Some(if reason.is_some() { TcpCapture::Input } else { TcpCapture::Forward });
            state.is_decided = *host.tunnel != TunnelState::Off;
            match reason {
                _ if !state.is_decided => return,
                None => report.info("the capture mode is forward, so the host's forward rules apply to captured TCP"),
                Some(reason) => report.warn(&format!(
                    "the capture mode is input, because {reason}; the host's forward rules do not apply to captured \
                     TCP, see `arctic doctor`"
                )),
            }
        }
        let Some(decided) = self.unsaved() else { return };
        // The operator may have set a value meanwhile.
        let saving = self.store.write(move |tx| tx.set_tcp_capture(tx.tcp_capture()?.unwrap_or(decided)));
        match timeout(SAVED_WITHIN, saving).await {
            Ok(Ok(())) => {}
            Ok(Err(e)) => report.debug(&format!("cannot save the capture mode yet: {e}")),
            Err(_) => report.debug("the capture mode is not saved yet, because the disk write timed out"),
        }
    }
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

    /// Returns whether forwarding would take all TCP of one address family from the clients. A firewall that still
    /// admits one LAN keeps the other interfaces out on purpose.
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

    /// Returns whether any connection of the clients behind these interfaces would still pass, or `None` if none does now.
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
