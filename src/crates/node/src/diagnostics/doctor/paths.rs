//! Probes the IP tunnel's path to each peer of this host's services for an MTU black hole and for packet loss, and
//! reports the targets that cannot deliver.

use super::Doctor;
use crate::{diagnostics::transports, state::peers};
use arctic_core::model::{Check, Finding, PeerId, Service, Transport, shell_word};
use arctic_host::env::{TunnelLoss, TunnelMtu};
use std::collections::BTreeSet;
use tokio::task::JoinSet;

/// The limit on loss while a service is bound to the transport `tcp`, which stalls at each lost segment.
const LIMIT_FOR_TCP: LossLimit = LossLimit { probes_percent: 2, traffic_percent: 2.0 };
/// The limit on the loss that Arctic counts as repaired. It is about 10 % in each direction.
const LIMIT_OF_REPAIR: LossLimit = LossLimit { probes_percent: 20, traffic_percent: 10.0 };
/// The fewest lost probes that `doctor` reports, because one or two may be chance.
const LOST_MIN: u32 = 3;

/// The loss from which `doctor` warns about a path.
#[derive(Clone, Copy)]
pub(super) struct LossLimit {
    /// The share of the probes' round trips that must be lost.
    probes_percent: u32,
    /// The loss of ordinary traffic that is a reason to send probes.
    pub traffic_percent: f64,
}

impl LossLimit {
    pub(crate) fn of(on_tcp: Option<&ServiceOnTcp>) -> Self {
        if on_tcp.is_some() { LIMIT_FOR_TCP } else { LIMIT_OF_REPAIR }
    }

    pub(crate) fn is_reached(self, TunnelLoss { sent, lost }: TunnelLoss) -> bool {
        lost >= LOST_MIN && lost * 100 >= sent * self.probes_percent
    }
}

/// A service that uses the transport `tcp` whatever the path is like.
pub(super) struct ServiceOnTcp {
    name: String,
    /// The command that gives the service the transport `auto`, unless it cannot use `kcp` or has `auto` already.
    command: Option<String>,
}

impl Doctor {
    /// Runs the checks `path.mtu` and `path.loss`.
    pub(crate) async fn path_checks(&self, services: &[Service], own: Option<PeerId>) -> Vec<Check> {
        let (Some(engines), Some(own)) = (self.engines.questions(), own) else { return vec![] };
        let mut others = BTreeSet::new();
        for Service { body, .. } in services {
            if body.source_peer_id == own {
                others.extend(body.targets());
            } else if body.targets().any(|target| target == own) {
                others.insert(body.source_peer_id);
            }
        }
        others.retain(|peer| !self.health.is_left_to_anchors(*peer));
        // Skip peers whose session is silent, because probes to them would only time out.
        others.retain(|peer| engines.session(*peer).is_none_or(|session| session.silent_for < Some(super::UDP_SILENT)));
        let mut probed = JoinSet::new();
        let down = self.engines.forwarding.subscribe().borrow().unreachable.clone();
        for peer in others.into_iter().filter(|peer| self.member.is_healthy(*peer) && !down.contains(peer)) {
            let (engines, name) = (engines.clone(), peers::name_of(&self.store, peer));
            let on_tcp = self.service_on_tcp(peer);
            probed.spawn(async move {
                let (mtu, loss) = tokio::join!(engines.tunnel_mtu(peer), engines.tunnel_loss(peer));
                [
                    mtu.and_then(|mtu| black_hole(&name, mtu)),
                    loss.and_then(|loss| lossy_path(&name, loss, on_tcp.as_ref())),
                ]
            });
        }
        let mut found: Vec<Finding> = probed.join_all().await.into_iter().flatten().flatten().collect();
        found.sort();
        found.into_iter().map(Check::from).collect()
    }

    /// Returns a service between this host and `peer` that is bound to the transport `tcp`, if there is one.
    pub(super) fn service_on_tcp(&self, peer: PeerId) -> Option<ServiceOnTcp> {
        let own = self.local.identity()?.peer_id;
        let services = transports::between(&self.engines.forwarding.borrow(), own, peer);
        let (id, _) = services.into_iter().find(|(_, transport)| *transport == Transport::Tcp)?;
        let body = self.store.read(|v| v.service(id)).ok()??.body;
        let command = (body.transport_type == Transport::Tcp && !body.fully_transparent).then(|| {
            if body.automatic {
                let source = peers::name_of(&self.store, body.source_peer_id);
                format!("arctic sites update --transport auto --peer {}", shell_word(&source))
            } else {
                format!("arctic services update {} --transport auto", shell_word(&body.name))
            }
        });
        Some(ServiceOnTcp { name: body.name, command })
    }

    /// Reports the targets of this agent's outgoing services that are cut off from their destinations.
    pub(super) fn delivery_checks(&self, ours: &[&Service]) -> Vec<Check> {
        let check = |(id, peer)| {
            let service = &ours.iter().find(|service| service.id == id)?.body.name;
            let peer = peers::name_of(&self.store, peer);
            let cause = format!(
                "{peer} failed to reach the destinations of service {service}, which prefers its other targets for now"
            );
            let fix = format!(
                "Check the link and the routes from {peer} to the servers. The service returns by itself once they work. \
                 `arctic flows --state refused --peer {}` lists the connections that failed.",
                shell_word(&peer)
            );
            Some(Finding::new("service.delivery", cause, fix).into())
        };
        self.engines.cut_off().into_iter().filter_map(check).collect()
    }
}

pub(super) fn black_hole(peer: &str, TunnelMtu { inner, outer, is_black_hole }: TunnelMtu) -> Option<Finding> {
    let cause = format!(
        "the path to {peer} is an MTU black hole: it drops packets of more than {outer} bytes without an ICMP error, \
         so the IP tunnel has lowered its MTU to {inner}"
    );
    let fix = format!(
        "Check that the firewalls between this host and {peer} pass the ICMP errors \"fragmentation needed\" and \
         \"packet too big\", or set the MTU of this host's uplink to {outer}."
    );
    is_black_hole.then(|| Finding::new("path.mtu", cause, fix))
}

/// Reports loss that hurts: more than Arctic can repair, or any notable loss while a service is bound to `tcp`.
pub(super) fn lossy_path(peer: &str, loss: TunnelLoss, on_tcp: Option<&ServiceOnTcp>) -> Option<Finding> {
    if !LossLimit::of(on_tcp).is_reached(loss) {
        return None;
    }
    let TunnelLoss { sent, lost } = loss;
    let percent = f64::from(lost) * 100.0 / f64::from(sent);
    let effect = on_tcp.map_or_else(
        || "more than Arctic can repair without delay".to_owned(),
        |service| format!("which slows service {} on the transport tcp", service.name),
    );
    let cause = format!(
        "the path to {peer} loses packets, {effect}: {lost} of {sent} UDP probes ({percent:.1} %) got no response"
    );
    let fix = match on_tcp.and_then(|service| service.command.as_ref()) {
        Some(command) => format!("Let Arctic repair the loss with `{command}`."),
        None => format!(
            "Check the links between this host and {peer} for errors and congestion. `arctic ping {} --count 100` \
             measures the loss again.",
            shell_word(peer)
        ),
    };
    Some(Finding::new("path.loss", cause, fix))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn on_tcp(command: Option<&str>) -> ServiceOnTcp {
        ServiceOnTcp { name: "backup".to_owned(), command: command.map(str::to_owned) }
    }

    #[test]
    fn occasional_loss_and_an_mtu_that_icmp_reports_are_no_findings() {
        let is_lossy = |lost, sent| lossy_path("tokyo", TunnelLoss { sent, lost }, Some(&on_tcp(None))).is_some();
        assert_eq!([(0, 40), (2, 40), (3, 200), (4, 200)].map(|(l, s)| is_lossy(l, s)), [false, false, false, true]);
        assert!(black_hole("tokyo", TunnelMtu { inner: 1340, outer: 1400, is_black_hole: false }).is_none());
    }

    #[test]
    fn loss_that_arctic_repairs_is_no_finding() {
        let is_lossy = |lost| lossy_path("tokyo", TunnelLoss { sent: 200, lost }, None).is_some();
        assert_eq!([8, 39, 40].map(is_lossy), [false, false, true]);
    }

    #[test]
    fn another_transport_is_recommended_only_to_a_service_that_can_change() {
        let found = |service| lossy_path("tokyo", TunnelLoss { sent: 200, lost: 50 }, service).unwrap();
        let (pinned, bound) = (on_tcp(Some("arctic services update backup --transport auto")), on_tcp(None));
        assert!(found(Some(&pinned)).fix.contains("update backup --transport auto"));
        assert!(found(Some(&bound)).cause.contains("slows service backup"));
        assert!([found(Some(&bound)), found(None)].iter().all(|finding| !finding.fix.contains("auto")));
    }
}
