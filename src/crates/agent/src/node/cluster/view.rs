//! The cluster as this node sees it, for `peers list` and `cluster status`.

use crate::node::{
    reachability::Reachability,
    state::{LocalPeer, Shared, SharedMember},
};
use arctic_cluster::{
    gossip::{Gossip, SILENCE_LIMIT},
    membership::Detour,
};
use arctic_core::{
    model::{Endpoint, Mono, PeerId, PeerStatus, UnixTime, lock},
    wire::{gossip::Registry, request::check_clock},
};
use arctic_host::env::Clock;
use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex},
};

/// What is known of the health of one peer.
#[derive(Debug, Clone, PartialEq)]
pub struct PeerHealth {
    pub status: PeerStatus,
    /// Why it is not healthy, where that is known.
    pub reason: Option<String>,
    pub last_seen: Option<UnixTime>,
    pub rtt_ms: Option<f64>,
    /// The endpoint that answered last.
    pub endpoint: Option<Endpoint>,
    /// What serves where no endpoint answers.
    pub detour: Option<Detour>,
    /// Version of its software and state of its license, as it said last.
    pub version: Option<String>,
    pub license_state: Option<String>,
    /// Registry digests it reported last, hex.
    pub registries: BTreeMap<String, String>,
    /// Two live copies of its identity are heard (cluster.md §7).
    pub has_two_copies: bool,
}

#[derive(Debug, Clone, PartialEq)]
pub struct ClusterView {
    /// Every healthy peer reported the digests that this one has.
    pub converged: bool,
    /// Count and digest (hex) of each registry.
    pub registries: BTreeMap<String, (usize, String)>,
}

/// Combines what gossip and the last calls have shown about each peer.
pub struct HealthView {
    clock: Arc<dyn Clock>,
    local: Arc<LocalPeer>,
    member: Arc<SharedMember>,
    reachability: Arc<Reachability>,
    /// When each peer signed its last request by its own clock, and when the request arrived by both of ours.
    clocks: Mutex<BTreeMap<PeerId, (UnixTime, UnixTime, Mono)>>,
}

impl HealthView {
    pub fn new(shared: &Shared, reachability: &Arc<Reachability>) -> Arc<Self> {
        Arc::new(Self {
            clock: shared.env.clock.clone(),
            local: shared.local.clone(),
            member: shared.member.clone(),
            reachability: reachability.clone(),
            clocks: Mutex::default(),
        })
    }

    pub fn peer_health(&self, peer: PeerId) -> PeerHealth {
        let (status, view) = self.member.status_and_view(peer);
        let (endpoint, detour, round_trip) = {
            let reached = self.reachability.reached();
            (reached.endpoint(peer), reached.detour(peer), reached.round_trip(peer))
        };
        let Some(view) = view else {
            let local = self.local.identity().is_some_and(|i| i.peer_id == peer);
            let now = self.clock.unix();
            return PeerHealth {
                status,
                reason: None,
                last_seen: local.then_some(now),
                rtt_ms: local.then_some(0.0),
                endpoint,
                detour,
                version: local.then(|| arctic_core::model::VERSION.to_owned()),
                license_state: self.local.entitlement().filter(|_| local).map(|e| e.state.to_string()),
                registries: BTreeMap::new(),
                has_two_copies: false,
            };
        };
        let digest = |r: Registry| view.registries.map(|d| (r.text().to_owned(), d.get(r).to_string()));
        PeerHealth {
            status,
            reason: match view.status {
                PeerStatus::Unhealthy if view.has_stopped => Some("stopped".to_owned()),
                PeerStatus::Unhealthy => self.clocks_apart(peer),
                _ => None,
            },
            last_seen: view.last_seen.map(|at| self.wall_time_of(at)),
            rtt_ms: round_trip.map(|rtt| (rtt.as_secs_f64() * 10_000.0).round() / 10.0),
            endpoint,
            detour,
            registries: Registry::ALL.into_iter().filter_map(digest).collect(),
            has_two_copies: view.has_two_copies,
            version: view.heard.as_ref().map(|h| h.version.clone()),
            license_state: view.heard.map(|h| h.license_state),
        }
    }

    pub fn cluster_view(&self) -> ClusterView {
        let member = self.member.lock();
        let gossip = member.as_ref().map(|member| &member.gossip);
        let registries = gossip.map(Gossip::registries).unwrap_or_default();
        ClusterView {
            converged: gossip.is_none_or(Gossip::converged),
            registries: registries
                .into_iter()
                .map(|(r, state)| (r.text().to_owned(), (state.count, state.digest.to_string())))
                .collect(),
        }
    }

    /// A trusted peer has proven a request, also one that is refused for its clock.
    pub fn note_clock(&self, peer: PeerId, signed_at: UnixTime, now: UnixTime) {
        let mut known = lock(&self.clocks);
        known.insert(peer, (signed_at, now, self.clock.mono()));
    }

    /// What a peer's clock and this one said when it was heard last, a moment ago.
    pub fn clocks(&self, peer: PeerId) -> Option<(UnixTime, UnixTime)> {
        let known = lock(&self.clocks);
        let (signed_at, now, at) = *known.get(&peer)?;
        (self.clock.mono() - at < SILENCE_LIMIT).then_some((signed_at, now))
    }

    fn clocks_apart(&self, peer: PeerId) -> Option<String> {
        let (signed_at, now) = self.clocks(peer)?;
        check_clock(peer, signed_at, now).err()?;
        Some(format!("the peer's clock reads {signed_at}, but this host's clock reads {now}"))
    }

    fn wall_time_of(&self, at: Mono) -> UnixTime {
        let clock = &self.clock;
        clock.unix().minus(clock.mono() - at)
    }
}
