//! This agent's view of the cluster, for `peers list` and `cluster status`.

use crate::{
    reachability::{
        PathView, Reachability,
        link::Need,
        peer_client::{PeerAnswer, PeerRequest},
    },
    state::{LocalPeer, Shared, SharedMember},
};
use arctic_cluster::{
    gossip::{Gossip, SILENCE_LIMIT},
    license::State,
    membership::Detour,
};
use arctic_core::{
    model::{Code, CollectMap, Endpoint, Mono, OLDEST_SUPPORTED, PeerId, PeerStatus, UnixTime, clip, lock},
    wire::{
        gossip::{Op, Registry},
        handshake::{ErrorBody, decode},
        request::check_clock,
    },
};
use arctic_host::env::Clock;
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, Mutex},
    time::Duration,
};
use tokio::{task::JoinSet, time::timeout};

/// How long `doctor` waits for the silent peers to say why they are silent.
const ASK_TIMEOUT: Duration = Duration::from_secs(2);

/// This agent's view of the health of one peer.
#[derive(Debug, Clone, PartialEq)]
pub struct PeerHealth {
    pub status: PeerStatus,
    /// Why the peer is not healthy, if the reason is known.
    pub reason: Option<String>,
    pub last_seen: Option<UnixTime>,
    pub rtt_ms: Option<f64>,
    /// The endpoint at which the peer last responded.
    pub endpoint: Option<Endpoint>,
    /// The indirect path, either a reverse connection or a relay, over which the peer is reached while none of its
    /// endpoints responds.
    pub detour: Option<Detour>,
    /// The software version that the peer reported in its last heartbeat.
    pub version: Option<String>,
    /// The state of the peer's license, such as `valid`, as the peer reported it in its last heartbeat.
    pub license_state: Option<String>,
    /// The digest of each registry that the peer last reported, in hexadecimal.
    pub registries: BTreeMap<String, String>,
    /// Whether two running agents use this peer's identity (cluster.md §7).
    pub has_two_copies: bool,
}

#[derive(Debug, Clone, PartialEq)]
pub struct ClusterView {
    /// Whether every healthy peer has reported the same registry digests as this agent has.
    pub converged: bool,
    /// The record count and the hexadecimal digest of each registry.
    pub registries: BTreeMap<String, (usize, String)>,
}

/// Combines gossip and the results of recent requests into a view of each peer's health.
pub struct HealthView {
    clock: Arc<dyn Clock>,
    local: Arc<LocalPeer>,
    member: Arc<SharedMember>,
    reachability: Arc<Reachability>,
    /// For each peer, the timestamp in its last signed request, and this host's wall-clock and monotonic time when the
    /// request arrived.
    clocks: Mutex<BTreeMap<PeerId, (UnixTime, UnixTime, Mono)>>,
    /// The peers that have refused the last gossip request because their license is suspended.
    suspended: Mutex<BTreeSet<PeerId>>,
}

impl HealthView {
    pub fn new(shared: &Shared, reachability: &Arc<Reachability>) -> Arc<Self> {
        Arc::new(Self {
            clock: shared.env.clock.clone(),
            local: shared.local.clone(),
            member: shared.member.clone(),
            reachability: reachability.clone(),
            clocks: Mutex::default(),
            suspended: Mutex::default(),
        })
    }

    pub fn peer_health(&self, peer: PeerId) -> PeerHealth {
        self.describe(peer, &Registry::ALL)
    }

    /// Like [`Self::peer_health`], but omits the registry digests, which makes it cheaper for the periodic checks.
    pub(crate) fn brief_health(&self, peer: PeerId) -> PeerHealth {
        self.describe(peer, &[])
    }

    fn describe(&self, peer: PeerId, registries: &[Registry]) -> PeerHealth {
        let (status, view) = self.member.status_and_view(peer);
        let PathView { endpoint, detour, round_trip } = self.reachability.view(peer);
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
        let is_suspended = self.is_suspended(peer);
        let refused = (view.status != PeerStatus::Healthy).then(|| self.refused_version(peer)).flatten();
        let digest = |r: Registry| view.registries.map(|d| (r.text().to_owned(), d.get(r).to_string()));
        PeerHealth {
            status,
            reason: match view.status {
                _ if is_suspended => Some("its license is suspended".to_owned()),
                _ if refused.is_some() => Some(format!("it must be upgraded to {OLDEST_SUPPORTED}")),
                // Report clock skew first. An agent that restarts with a wrong clock is never heard, so it still seems stopped.
                PeerStatus::Unhealthy => {
                    self.clocks_apart(peer).or_else(|| view.has_stopped.then(|| "stopped".to_owned()))
                }
                _ => None,
            },
            last_seen: view.last_seen.map(|at| self.wall_time_of(at)),
            rtt_ms: round_trip.map(|rtt| (rtt.as_secs_f64() * 10_000.0).round() / 10.0),
            endpoint,
            detour,
            registries: registries.iter().copied().filter_map(digest).collect_map(),
            has_two_copies: view.has_two_copies,
            version: refused.or(view.heard.as_ref().map(|h| h.version.clone())),
            license_state: is_suspended.then(|| State::Suspended.to_string()).or(view.heard.map(|h| h.license_state)),
        }
    }

    /// Returns the version of a peer whose release is too old.
    fn refused_version(&self, peer: PeerId) -> Option<String> {
        Some(clip(&self.reachability.row(peer).filter(|row| row.is_too_old())?.body?.version))
    }

    /// Returns whether a peer is silent because its license is suspended. Such a peer sends no heartbeats.
    pub fn is_suspended(&self, peer: PeerId) -> bool {
        let has_refused = lock(&self.suspended).contains(&peer);
        has_refused && !self.member.is_healthy(peer)
    }

    /// Records whether the outcome of a gossip request shows that the peer's license is suspended.
    pub(crate) fn note_answer(&self, peer: PeerId, answer: Option<&PeerAnswer>) {
        let refusal = answer.filter(|answer| answer.status == Code::LicenseSuspended.http_status());
        let refusal = refusal.and_then(|answer| decode::<ErrorBody>(&answer.body).ok());
        match refusal.is_some_and(|body| body.code == Code::LicenseSuspended.text()) {
            true => lock(&self.suspended).insert(peer),
            false => lock(&self.suspended).remove(&peer),
        };
    }

    /// Asks those of `peers` that are silent whether their license is the cause. Gossip tries only one of them at a time.
    pub(crate) async fn ask_silent_peers(self: &Arc<Self>, peers: impl Iterator<Item = PeerId>) {
        let mut requests = JoinSet::new();
        let silent = peers.filter(|peer| self.member.status_and_view(*peer).0 == PeerStatus::Unhealthy);
        for link in silent.filter_map(|peer| self.reachability.link(peer)) {
            let this = self.clone();
            requests.spawn(async move {
                // An empty heartbeat changes nothing. A peer checks its license before it finds the request malformed.
                let request = PeerRequest::post(Op::Heartbeat.path(), "");
                let asking = this.reachability.gossip(link.peer, Some(&link), Need::Heartbeat, &request);
                this.note_answer(link.peer, timeout(ASK_TIMEOUT, asking).await.ok().and_then(Result::ok).as_ref());
            });
        }
        requests.join_all().await;
    }

    /// Returns the endpoint at which this host connects to a peer, if it can.
    pub(crate) fn dialled_endpoint(&self, peer: PeerId) -> Option<Endpoint> {
        let link = self.reachability.links.get(peer)?;
        link.read(|state| state.machine.endpoint().filter(|_| state.machine.can_dial() == Some(true)).cloned())
    }

    /// Returns whether a peer connects to this host, while this host cannot connect to it.
    pub fn is_behind_nat(&self, peer: PeerId) -> bool {
        let link = self.reachability.links.get(peer);
        link.is_some_and(|link| link.read(|s| s.machine.can_dial() == Some(false) && s.machine.is_dialled_by_peer()))
    }

    pub(crate) fn is_dialled_from_outside(&self) -> bool {
        self.reachability.links.is_dialled_from_outside()
    }

    pub(crate) fn is_left_to_anchors(&self, peer: PeerId) -> bool {
        self.reachability.is_left_to_anchors(peer)
    }

    pub(crate) fn missing_anchor(&self, peer: PeerId) -> Option<PeerId> {
        self.reachability.missing_anchor(peer)
    }

    pub(crate) fn gets_heartbeats(&self, peer: PeerId) -> bool {
        self.member.with(|member, _| member.gossip.keeps_in_touch(peer)) == Some(true)
    }

    pub(crate) fn has_only_reserve(&self, peer: PeerId) -> bool {
        self.reachability.has_only_reserve(peer)
    }

    pub fn has_only_session(&self, peer: PeerId) -> bool {
        self.reachability.has_only_session(peer)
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
                .collect_map(),
        }
    }

    /// Records the timestamp of a correctly signed request from a trusted peer, so that the agent can report clock
    /// skew. A request that is rejected because of the skew is recorded too.
    pub fn note_clock(&self, peer: PeerId, signed_at: UnixTime, now: UnixTime) {
        let mut known = lock(&self.clocks);
        known.insert(peer, (signed_at, now, self.clock.mono()));
    }

    /// Returns the time on the peer's clock and on this host's clock at the peer's last signed request, or `None` if
    /// there was no recent request. The difference between the two times is the clock skew.
    pub fn clocks(&self, peer: PeerId) -> Option<(UnixTime, UnixTime)> {
        let known = lock(&self.clocks);
        let (signed_at, now, at) = *known.get(&peer)?;
        (self.clock.mono() - at < SILENCE_LIMIT).then_some((signed_at, now))
    }

    /// Returns how many seconds the peer's clock is ahead of this host's.
    pub fn clock_offset(&self, peer: PeerId) -> Option<f64> {
        self.clocks(peer).map(|(theirs, ours)| (theirs.as_ms() as f64 - ours.as_ms() as f64) / 1000.0)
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
