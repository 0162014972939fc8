//! What one end of a flow has measured of its paths. The two ends exchange this with their reports on flows.

use crate::{Node, Transfer};
use arctic_cluster::membership::Detour;
use arctic_core::model::{OrderBy, PathHealth, PathReport, PeerId, PeerStatus, SessionReport};
use arctic_store::StoreError;
use serde::{Deserialize, Serialize};
use std::{collections::BTreeMap, time::Duration};

/// The most members whose paths an agent reports. The nearest ones are kept.
const MEMBERS_MAX: usize = 32;

/// The direct path from one agent to a peer.
#[derive(Debug, Clone, Copy, Default, PartialEq, Serialize, Deserialize)]
pub(super) struct Leg {
    pub rtt_ms: f64,
    /// The packets that the agent has sent and would have missed, and how many of them were lost.
    pub packets: u64,
    pub lost: u64,
}

impl Leg {
    fn read(node: &Node, peer: PeerId, round_trip: Duration) -> Self {
        let usage = node.diagnostics().figures.packets_of(peer);
        Self { rtt_ms: round_trip.as_secs_f64() * 1e3, packets: usage.packets_observed, lost: usage.packets_lost }
    }

    pub(crate) fn loss(&self) -> f64 {
        self.lost as f64 / self.packets.max(1) as f64
    }
}

/// A limit on UDP that `auto` has found by comparing the transports.
#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
pub(super) struct UdpLimit {
    /// Whether it limits what the agent that found it sends, rather than what it receives.
    pub is_outbound: bool,
    pub bps: u64,
}

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Measurements {
    /// The path to the flow's other end with its lowest RTT, unless that path is relayed.
    pub direct: Option<Leg>,
    /// What the agent is sending to the other end.
    pub transfer: Option<Transfer>,
    pub udp_limit: Option<UdpLimit>,
    /// The paths to the members that could be a hub. They have their present RTT, so that a queue never favours a hub.
    pub members: BTreeMap<PeerId, Leg>,
}

impl Measurements {
    /// Returns this agent's measurements for its flows with `peer`.
    pub(crate) fn read(node: &Node, peer: PeerId, hubs: &[(PeerId, Leg)]) -> Self {
        let session = node.engines().session(peer).unwrap_or_default();
        let throttle = node.engines().choice_for(peer).and_then(|choice| choice.throttle);
        Self {
            direct: direct_path(&session).map(|path| Leg::read(node, peer, path.min_round_trip)),
            transfer: node.diagnostics().figures.transfer_to(peer),
            udp_limit: throttle.map(|found| UdpLimit { is_outbound: found.to_target, bps: 8 * found.bytes_per_s }),
            members: hubs.iter().copied().filter(|(hub, _)| *hub != peer).take(MEMBERS_MAX).collect(),
        }
    }
}

/// Returns the sound paths to the members that could be a hub, the shortest first. A hub decrypts the traffic, so only
/// administrators count.
pub(super) fn possible_hubs(node: &Node) -> Result<Vec<(PeerId, Leg)>, StoreError> {
    let leg = |peer| Some((peer, Leg::read(node, peer, round_trip_to_hub(node, peer)?)));

    let members = node.store().read(|v| v.trusted_peers())?.into_iter().map(|row| row.peer_id);
    let mut hubs = Vec::from_iter(members.filter(|peer| !peer.is_restricted()).filter_map(leg));
    hubs.order_by_key(|(_, leg)| leg.rtt_ms as u64);
    Ok(hubs)
}

/// Returns the RTT of a sound direct path to a member. Most members that share no service have no session either, so the RTT
/// of their channel stands in.
fn round_trip_to_hub(node: &Node, peer: PeerId) -> Option<Duration> {
    if let Some(path) = node.engines().session(peer).as_ref().and_then(direct_path) {
        return (path.health == PathHealth::Up && !path.is_metered).then_some(path.round_trip);
    }

    let health = node.cluster().health.peer_health(peer);
    let is_direct = health.status == PeerStatus::Healthy && !matches!(health.detour, Some(Detour::Relay(_)));
    health.rtt_ms.filter(|_| is_direct).map(|rtt_ms| Duration::from_secs_f64(rtt_ms / 1e3))
}

fn direct_path(session: &SessionReport) -> Option<PathReport> {
    session.preferred().copied().filter(|report| report.path.remote().is_some())
}
