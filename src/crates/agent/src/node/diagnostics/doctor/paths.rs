//! Probes the IP tunnel's path to each peer of this host's services for an MTU black hole and for packet loss, and
//! reports the targets that cannot deliver.

use super::Doctor;
use crate::node::state::peers;
use arctic_core::model::{Check, Finding, PeerId, Service, shell_word};
use arctic_host::env::{TunnelLoss, TunnelMtu};
use std::collections::BTreeSet;
use tokio::task::JoinSet;

/// The share of round trips that a path must lose before `doctor` warns. It is about 1 % in each direction.
pub(super) const LOSSY_PERCENT: u32 = 2;
/// The fewest lost probes that `doctor` reports, because one or two may be chance.
const LOST_MIN: u32 = 3;

impl Doctor {
    /// Runs the checks `path.mtu` and `path.loss`. They leave out peers of earlier releases, which answer no probes.
    pub async fn path_checks(&self, services: &[Service], own: Option<PeerId>) -> Vec<Check> {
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
            probed.spawn(async move {
                let (mtu, loss) = tokio::join!(engines.tunnel_mtu(peer), engines.tunnel_loss(peer));
                [mtu.and_then(|mtu| black_hole(&name, mtu)), loss.and_then(|loss| lossy_path(&name, loss))]
            });
        }
        let mut found: Vec<Finding> = probed.join_all().await.into_iter().flatten().flatten().collect();
        found.sort();
        found.into_iter().map(Check::from).collect()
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

pub(super) fn lossy_path(peer: &str, TunnelLoss { sent, lost }: TunnelLoss) -> Option<Finding> {
    (lost >= LOST_MIN && lost * 100 >= sent * LOSSY_PERCENT).then(|| {
        let percent = f64::from(lost) * 100.0 / f64::from(sent);
        let cause =
            format!("the path to {peer} loses packets: {lost} of {sent} UDP probes ({percent:.1} %) got no response");
        let fix = format!(
            "Check the links between this host and {peer} for errors and congestion. `arctic ping {} --count 100` \
             measures the loss again. The transports `kcp` and `auto` suffer less from loss than `tcp`.",
            shell_word(peer)
        );
        Finding::new("path.loss", cause, fix)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn occasional_loss_and_an_mtu_that_icmp_reports_are_no_findings() {
        let is_lossy = |lost, sent| lossy_path("tokyo", TunnelLoss { sent, lost }).is_some();
        assert_eq!([(0, 40), (2, 40), (3, 200), (4, 200)].map(|(l, s)| is_lossy(l, s)), [false, false, false, true]);
        assert!(black_hole("tokyo", TunnelMtu { inner: 1340, outer: 1400, is_black_hole: false }).is_none());
    }
}
