//! The checks that run all the time, for the report that a host sends to the administrators. They send probes only after
//! traffic has cast doubt on a path.

use super::{
    CLOCK_SKEW_FAIL, CLOCK_SKEW_WARN, Conditions, Doctor, UDP_SILENT, clock_advice,
    paths::{LossLimit, black_hole, lossy_path},
    reconciler_checks, udp_advice,
};
use crate::diagnostics::figures::Figures;
use arctic_core::{
    model::{Check, CollectMap, Finding, Mono, PeerId, Refused, Verdict},
    routing::Forwarding,
};
use arctic_host::env::TunnelLoss;
use arctic_store::PeerRow;
use std::{collections::BTreeMap, time::Duration};
use tokio::task::JoinSet;

/// The least time between two rounds of probes on one path.
const PROBE_PAUSE: Duration = Duration::from_secs(30);
/// How often a faulty path is probed while its traffic shows no change.
const RECHECK_INTERVAL: Duration = Duration::from_secs(10 * 60);
/// The UDP payload that holds a full packet of the IP tunnel.
const FULL_PAYLOAD_BYTES: usize = 1452;

/// What the last probes have found on the path to each peer.
#[derive(Default)]
pub(crate) struct PathVerdicts(BTreeMap<PeerId, PathVerdict>);

#[derive(Clone, Default)]
struct PathVerdict {
    probed_at: Mono,
    mtu: Option<usize>,
    black_hole: Option<Finding>,
    loss: Option<TunnelLoss>,
}

/// Returns whether a peer is an inline server that shares no tunnel with this host.
fn is_only_inline(forwarding: &Forwarding, peer: PeerId) -> bool {
    let mut routed = forwarding.services.iter().filter(|(id, _)| !forwarding.inline.services.contains(id));
    forwarding.inline.peers.contains_key(&peer)
        && !routed.any(|(_, service)| service.source == peer || service.targets().any(|target| target == peer))
}

impl Doctor {
    /// Runs the cheap checks that concern this host alone.
    pub fn host_checks(&self) -> Result<Vec<Check>, Refused> {
        let (peers, services) = self.store.read::<_, Refused>(|v| Ok((v.peers()?, v.capturing_services()?)))?;
        let (own, status) = (self.local.identity().map(|own| own.peer_id), self.status.borrow().clone());
        let ours: Vec<_> = services.iter().filter(|s| Some(s.body.source_peer_id) == own).collect();
        let mut found = self.state_checks(&status, &peers, services.len(), &ours);
        let services = Vec::from_iter(
            services.iter().filter(|s| !s.body.automatic || own.is_some_and(|own| s.body.has_end(own))).cloned(),
        );
        let conditions = Conditions { doctor: self, status: &status, services: &services, peers: &peers, own };
        let members = self.member_findings(&peers)?.into_iter().map(Check::from);
        found.extend(members.chain(conditions.checks(&found)).filter(|check| !check.id.starts_with("path.")));
        found.extend(reconciler_checks(&status, &found));
        Ok(found)
    }

    /// Returns the faults of the path to each of `others`. It first probes the doubtful paths and updates `verdicts`.
    pub(crate) async fn link_checks(
        &self,
        others: &[PeerRow],
        figures: &Figures,
        verdicts: &mut PathVerdicts,
    ) -> Vec<(PeerId, Check)> {
        self.probe_doubtful_paths(others, figures, verdicts).await;
        let forwarding = self.engines.forwarding.borrow().clone();
        let mut found = vec![];
        for peer in others {
            let (id, name) = (peer.peer_id, peer.display_name());
            let session = self.engines.questions().and_then(|engines| engines.session(id)).unwrap_or_default();
            if forwarding.unreachable.contains(&id) && !self.member.is_healthy(id) {
                found.push((id, self.silence_of(peer)));
            } else if session.preferred().is_some() && session.udp_silent_for > Some(UDP_SILENT) {
                // Inline traffic takes the wire instead, which `inline.clear` reports.
                if is_only_inline(&forwarding, id) {
                    continue;
                }
                let port = peer.body.as_ref().map(|body| body.data_ports).unwrap_or_default().iptun;
                let cause = format!("{name} does not respond on UDP port {port}, so traffic falls back to TCP");
                found.push((id, Finding::new("path.tunnel", cause, udp_advice(&name, port))));
            } else if let Some(PathVerdict { black_hole, loss, .. }) = verdicts.0.get(&id).cloned() {
                let loss = loss.and_then(|loss| lossy_path(&name, loss, self.service_on_tcp(id).as_ref()));
                found.extend(black_hole.into_iter().chain(loss).map(|finding| (id, finding)));
            }
        }
        found.into_iter().map(|(peer, finding)| (peer, finding.into())).collect()
    }

    /// Probes the paths whose traffic contradicts the last verdict. Traffic alone proves nothing, because a short outage
    /// loses packets too.
    async fn probe_doubtful_paths(
        &self,
        others: &[PeerRow],
        figures: &Figures,
        PathVerdicts(verdicts): &mut PathVerdicts,
    ) {
        let Some(engines) = self.engines.questions() else { return };
        let (now, mut probes, mut earlier) = (self.clock.mono(), JoinSet::new(), std::mem::take(verdicts));
        for peer in others {
            let id = peer.peer_id;
            let last = verdicts.entry(id).or_insert(earlier.remove(&id).unwrap_or_default());
            let session = engines.session(id).unwrap_or_default();
            let Some(path) = session.preferred().filter(|_| now - last.probed_at >= PROBE_PAUSE) else { continue };
            let (is_old, loss) =
                (now - last.probed_at >= RECHECK_INTERVAL, figures.of(id).and_then(|f| f.loss_percent));
            let limit = LossLimit::of(self.service_on_tcp(id).as_ref());
            let doubts_loss = match last.loss.filter(|probes| limit.is_reached(*probes)) {
                Some(_) => is_old || loss.is_some_and(|percent| percent < limit.traffic_percent / 2.0),
                None => loss >= Some(limit.traffic_percent),
            };
            let doubts_mtu = match last.black_hole {
                Some(_) => is_old || last.mtu != Some(path.mtu),
                None => loss.is_some() && path.mtu < FULL_PAYLOAD_BYTES && last.mtu != Some(path.mtu),
            };
            if !doubts_loss && !doubts_mtu {
                continue;
            }
            let (engines, name, mut verdict) =
                (engines.clone(), peer.display_name(), PathVerdict { probed_at: now, ..last.clone() });
            probes.spawn(async move {
                if doubts_loss {
                    verdict.loss = engines.tunnel_loss(id).await;
                }
                if doubts_mtu {
                    verdict.black_hole = engines.tunnel_mtu(id).await.and_then(|mtu| black_hole(&name, mtu));
                    verdict.mtu = engines.session(id).and_then(|session| Some(session.preferred()?.mtu));
                }
                (id, verdict)
            });
        }
        verdicts.extend(probes.join_all().await);
    }

    pub(crate) fn silence_of(&self, peer: &PeerRow) -> Finding {
        if let Some(finding) = super::refused_release(peer) {
            return finding;
        }
        let advice = self.silent_peer_advice(peer, &self.store.read(|v| v.peers()).unwrap_or_default());
        let state = if self.health.is_suspended(peer.peer_id) { "has a suspended license" } else { "does not respond" };
        Finding::new("path.api", format!("{} {state}", peer.display_name()), advice)
    }

    /// Returns a check for each host whose clock is wrong. If this host disagrees with most peers, only this host is reported.
    pub(crate) fn clock_checks(&self, own: PeerId, peers: &[PeerRow]) -> BTreeMap<PeerId, Check> {
        let mut offsets: Vec<_> =
            peers.iter().filter_map(|peer| Some((peer, self.health.clock_offset(peer.peer_id)?))).collect();
        let known = offsets.len();
        offsets.retain(|(_, seconds)| seconds.abs() > CLOCK_SKEW_WARN.as_secs_f64());
        let check = |seconds: f64, peer: &PeerRow| {
            let cause =
                format!("its clock is {:.0} s {}", seconds.abs(), if seconds > 0.0 { "ahead" } else { "behind" });
            let status = if seconds.abs() > CLOCK_SKEW_FAIL.as_secs_f64() { Verdict::Fail } else { Verdict::Warn };
            Check::from(Finding::new("clock.skew", cause, clock_advice(&peer.display_name()))).as_bad_as(status)
        };
        match offsets[..] {
            [(peer, seconds), _, ..] if 2 * offsets.len() > known + 1 => [(own, check(-seconds, peer))].into(),
            _ => offsets.into_iter().map(|(peer, seconds)| (peer.peer_id, check(seconds, peer))).collect_map(),
        }
    }
}
