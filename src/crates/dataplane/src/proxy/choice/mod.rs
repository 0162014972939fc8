//! Chooses the transport for the flows of an `auto` service (dataplane.md §2).
//!
//! `selector` makes the decision for one target peer. Whether UDP is throttled is measured by the agent, which reads
//! [`Chooser::delivered`] and reports to [`Chooser::set_throttle`].

mod selector;

use crate::{session::Sessions, snapshots::Snapshots, stats::Meter};
use arctic_core::{
    model::{PeerId, TrafficClass, Transport, lock},
    routing::{ForwardedService, Forwarding},
};
use arctic_host::env::{Choice, Delivered, Throttle};
use selector::{Reason, Selector};
use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex},
};
use tokio::time::Instant;

pub(crate) struct Chooser {
    forwarding: Snapshots,
    sessions: Arc<Sessions>,
    targets: Mutex<BTreeMap<PeerId, Target>>,
}

/// What makes `kcp` much slower than `tcp`.
#[derive(Debug, Clone, Copy)]
pub(super) enum KcpLimit {
    Path {
        bytes_per_s: u64,
    },
    /// `tcp` costs less processor time, and the path is so short or so clean that it is no slower.
    Processor,
}

#[derive(Default)]
struct Target {
    selector: Selector,
    tcp_meter: Arc<Meter>,
}

impl Chooser {
    pub(crate) fn new(forwarding: Snapshots, sessions: Arc<Sessions>) -> Self {
        Self { forwarding, sessions, targets: Mutex::default() }
    }

    /// Returns the transport for a service's new flows, with `auto` resolved to `tcp` or `kcp`.
    pub(super) fn transport_of(&self, service: &ForwardedService) -> Transport {
        self.transport_for(service, TrafficClass::Normal)
    }

    /// Like [`Self::transport_of`], for flows of the given traffic class.
    pub(super) fn transport_for(&self, service: &ForwardedService, class: TrafficClass) -> Transport {
        if service.transport != Transport::Auto {
            return service.transport;
        }
        self.select(service.target).map_or(Transport::Tcp, |reason| reason.for_class(class).transport())
    }

    /// Returns the limit because of which open flows of a class should move to `tcp`. Returns `None` beside a call, because
    /// TCP would fill the queue that the session keeps short.
    pub(super) fn kcp_limit(&self, peer: PeerId, class: TrafficClass) -> Option<KcpLimit> {
        let limit = match self.select(peer)?.for_class(class) {
            Reason::Throttled(throttle) => KcpLimit::Path { bytes_per_s: throttle.bytes_per_s },
            Reason::Processor | Reason::Near(_) => KcpLimit::Processor,
            _ => return None,
        };
        (!self.sessions.keeps_queue_short(peer)).then_some(limit)
    }

    /// Returns whether a new `auto` flow of a class would get `tcp`. A flow that has moved stays there for as long.
    pub(crate) fn prefers_tcp(&self, peer: PeerId, class: TrafficClass) -> bool {
        self.select(peer).is_some_and(|reason| reason.for_class(class).transport() == Transport::Tcp)
    }

    /// Returns whether new `auto` flows must wait for the session instead of falling back to `tcp`, because it bonds uplinks or
    /// is still to be opened on demand. The session runs inside TCP if it has to.
    pub(super) fn awaits_session(&self, peer: PeerId) -> bool {
        self.sessions.is_bonded(peer) || (self.sessions.opens_on_demand(peer) && self.sessions.health(peer).is_none())
    }

    /// Returns what `auto` chooses for a peer, or `None` if the peer is not trusted.
    pub(crate) fn choice(&self, peer: PeerId, class: TrafficClass) -> Option<Choice> {
        let reason = self.select(peer)?.for_class(class);
        Some(Choice {
            transport: reason.transport(),
            reason: reason.to_string(),
            unanswered: self.sessions.unanswered(peer),
            throttle: if let Reason::Throttled(throttle) = reason { Some(throttle) } else { None },
        })
    }

    /// Returns the bytes that each transport has delivered in one direction. Returns `None` while the transports must not be
    /// compared, because UDP does not work or is trying another port, or because test data over TCP would harm a call or others
    /// on the line.
    pub(crate) fn delivered(&self, peer: PeerId, to_target: bool) -> Option<Delivered> {
        let is_shared = self.sessions.keeps_queue_short(peer) || self.sessions.gives_way(peer);
        let is_comparable = !is_shared && !self.sessions.is_trying_ports(peer);
        let udp = self.sessions.health(peer).filter(|udp| !udp.is_blocked && is_comparable)?;
        let flows = self.tcp_meter(peer).read(Instant::now());
        let (kcp, tcp) = match to_target {
            true => (udp.acknowledged_bytes, flows.bytes_to_target),
            false => (udp.received_bytes, flows.bytes_to_source),
        };
        Some(Delivered { kcp, tcp, round_trip: udp.round_trip })
    }

    pub(crate) fn set_throttle(&self, peer: PeerId, throttle: Option<Throttle>) {
        lock(&self.targets).entry(peer).or_default().selector.throttle = throttle;
    }

    /// Returns the limit that this agent has found itself.
    pub(crate) fn own_throttle(&self, peer: PeerId) -> Option<Throttle> {
        lock(&self.targets).get(&peer)?.selector.throttle
    }

    pub(crate) fn set_peers_throttle(&self, peer: PeerId, throttle: Option<Throttle>) {
        lock(&self.targets).entry(peer).or_default().selector.peers_throttle = throttle;
    }

    /// Returns the meter that all flows to a target peer over `tcp` share.
    pub(super) fn tcp_meter(&self, peer: PeerId) -> Arc<Meter> {
        lock(&self.targets).entry(peer).or_default().tcp_meter.clone()
    }

    /// Forgets the peers that are no longer trusted.
    pub(crate) fn prune(&self, forwarding: &Forwarding) {
        lock(&self.targets).retain(|peer, _| forwarding.peers.contains_key(peer));
    }

    fn select(&self, peer: PeerId) -> Option<Reason> {
        self.forwarding.borrow().peers.get(&peer)?;
        let udp = self.sessions.health(peer);
        if udp.is_none() && self.sessions.is_bonded(peer) {
            return Some(Reason::Bonded);
        }
        if udp.is_none() && self.sessions.opens_on_demand(peer) {
            return Some(Reason::OnDemand);
        }

        let is_shared = self.forwarding.borrow().shares_throttle_with(peer);
        let targets = &mut *lock(&self.targets);
        let selector = &mut targets.entry(peer).or_default().selector;
        selector.peers_throttle.take_if(|_| !is_shared);
        Some(selector.select(udp))
    }
}
