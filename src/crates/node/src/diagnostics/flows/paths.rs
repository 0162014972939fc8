//! Collects what this agent knows about the paths of the listed flows, for the advice on them.

use super::{
    hubs::{HubWay, better_ways},
    limits::{self, Carriage, Limit},
    measurements::{Leg, Measurements, possible_hubs},
};
use crate::Node;
use arctic_cluster::membership::Detour;
use arctic_core::model::{CollectMap, FlowCarrier, GivingWay, Path, PeerId};
use arctic_host::env::{FlowFilter, ObservedFlow};
use arctic_store::StoreError;
use arctic_waits::{Cause, Observation, Verdict};
use std::collections::{BTreeMap, BTreeSet};

/// How many of the busiest flows are searched for those that share a path.
const BUSIEST_MAX: usize = 1000;
/// A flow with a lower rate, in bit/s, carries only keepalives or acknowledgements.
const ACTIVE_BPS_MIN: u64 = 16_000;

/// The present state of a flow's path, in the direction in which most of its data travels.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct PathFacts {
    pub relay: Option<PeerId>,
    pub other_flows: usize,
    pub other_bps: u64,
    /// Whether Arctic leaves part of the line to traffic that does not pass through it.
    pub is_giving_way: bool,
    /// Whether most of the data travels to the target peer.
    pub is_upload: bool,
    pub limit: Option<Limit>,
}

#[derive(Default)]
struct PeerPath {
    session_relay: Option<PeerId>,
    tcp_relay: Option<PeerId>,
    giving_way: Option<GivingWay>,
    /// The rates of the active flows to the peer in bit/s, by the number of the flow.
    sending: BTreeMap<u64, u64>,
    receiving: BTreeMap<u64, u64>,
    /// The rates of all flows by `kcp` together, in bit/s.
    kcp_sending: u64,
    kcp_receiving: u64,
    measurements: Measurements,
}

impl PeerPath {
    fn read(node: &Node, peer: PeerId, hubs: &[(PeerId, Leg)]) -> Self {
        let session = node.engines().session(peer).unwrap_or_default();
        let session_relay = match session.preferred().map(|report| report.path) {
            Some(Path::Relayed { relay }) => Some(relay),
            _ => None,
        };
        let tcp_relay = match node.cluster().health.peer_health(peer).detour {
            Some(Detour::Relay(relay)) => Some(relay),
            _ => None,
        };

        let is_inside_tcp = session.preferred().is_some_and(|report| report.path.is_tcp());
        let session_relay = if is_inside_tcp { tcp_relay } else { session_relay };
        let measurements = Measurements::read(node, peer, hubs);
        Self { session_relay, tcp_relay, giving_way: session.giving_way, measurements, ..Self::default() }
    }
}

pub(super) struct Paths(BTreeMap<PeerId, PeerPath>);

impl Paths {
    pub(crate) fn read(node: &Node, own_id: PeerId, flows: &[ObservedFlow]) -> Result<Self, StoreError> {
        let peers = BTreeSet::from_iter(flows.iter().map(|flow| flow.peer));
        let hubs = if peers.is_empty() { vec![] } else { possible_hubs(node)? };
        let mut paths = peers.into_iter().map(|peer| (peer, PeerPath::read(node, peer, &hubs))).collect_map();

        let busiest =
            node.engines().flows(&FlowFilter { service: None, state: None, busiest: true, limit: BUSIEST_MAX }).flows;
        let mut sources = BTreeMap::new();
        for id in BTreeSet::from_iter(busiest.iter().map(|flow| flow.ends.service)) {
            sources.extend(node.store().read(|v| v.service(id))?.map(|service| (id, service.body.source_peer_id)));
        }

        for flow in busiest {
            let (peer, sent, received) = if flow.ends.target == own_id {
                (sources.get(&flow.ends.service), flow.carried.bps_to_source, flow.carried.bps_to_target)
            } else {
                (Some(&flow.ends.target), flow.carried.bps_to_target, flow.carried.bps_to_source)
            };
            if let Some(path) = peer.and_then(|peer| paths.get_mut(peer)) {
                path.sending.extend((sent >= ACTIVE_BPS_MIN).then_some((flow.number, sent)));
                path.receiving.extend((received >= ACTIVE_BPS_MIN).then_some((flow.number, received)));
                if flow.ends.carrier == FlowCarrier::Kcp {
                    path.kcp_sending += sent;
                    path.kcp_receiving += received;
                }
            }
        }
        Ok(Self(paths))
    }

    /// Returns the facts for one of the flows that [`Self::read`] was given. `remote` comes from its other end.
    pub(crate) fn facts(&self, flow: &ObservedFlow, is_sending: bool, remote: &Measurements) -> PathFacts {
        let path = &self.0[&flow.peer];
        let is_in_session = flow.ends.carrier == FlowCarrier::Kcp;
        let relay = if is_in_session { path.session_relay } else { path.tcp_relay };
        let is_upload = is_sending == (flow.peer == flow.ends.target);

        let rates = if is_sending { &path.sending } else { &path.receiving };
        let carriage = if is_in_session {
            Carriage::Kcp { all_flows_bps: if is_sending { path.kcp_sending } else { path.kcp_receiving } }
        } else {
            Carriage::Tcp { own_bps: rates.get(&flow.number).copied().unwrap_or(0) }
        };
        let (sender, receiver) = if is_sending { (&path.measurements, remote) } else { (remote, &path.measurements) };
        let found = limits::found(sender, receiver, carriage);
        if !flow.is_open {
            // The present traffic says nothing about a flow that has ended.
            return PathFacts { relay, is_upload, limit: found, ..PathFacts::default() };
        }

        let others = rates.iter().filter(|(number, _)| **number != flow.number).map(|(_, bps)| bps);
        let direction = if is_sending { GivingWay::Sending } else { GivingWay::Receiving };
        let is_giving_way = is_in_session && [Some(direction), Some(GivingWay::Both)].contains(&path.giving_way);
        let suspected = limits::suspected(sender, receiver).filter(|_| is_in_session && !is_giving_way);
        PathFacts {
            relay,
            other_flows: others.clone().count(),
            other_bps: others.sum(),
            is_giving_way,
            is_upload,
            limit: found.or(suspected),
        }
    }

    /// Returns the ways through other members that would cure what the flow mostly waits for, the shortest first.
    pub(crate) fn hub_ways(&self, flow: &ObservedFlow, verdict: &Verdict, remote: &Measurements) -> Vec<HubWay> {
        let (cause, _) = verdict.shares[0];
        let depends_on_rtt =
            cause == Cause::RoundTrips || matches!(verdict.observation, Some(Observation::InFlight(_)));
        let is_path_full = cause == Cause::Path && verdict.stuck_for.is_none();

        let mut found = better_ways(&self.0[&flow.peer].measurements, remote);
        found.retain(|way| is_path_full || (depends_on_rtt && way.is_shorter));
        found
    }
}
