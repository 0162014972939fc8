//! Lists and counts the flows between inline servers. Both servers list each flow.

use super::Inline;
use crate::stats::{Counters, OpenFlow, ServiceCounters};
use arctic_core::{
    model::{Doubt, FlowCarrier, PeerId, ServiceId, lock},
    routing::InlinePeer,
    wire::{inline::Flow, ip::TCP},
};
use arctic_host::{env::FlowEnds, inline::Gated};
use arctic_transport::inline::{
    gate::Way,
    segment::{ACK, FIN, RST, SYN},
};
use std::{
    collections::{BTreeMap, btree_map::Entry},
    sync::{Arc, atomic::Ordering::Relaxed},
};

const IDLE_SECONDS_MAX: u32 = 60;
/// How long a closed TCP connection is still listed, so that its last segments do not begin another flow.
const CLOSED_SECONDS_MAX: u32 = 3;
const IDLE: &str = "no packets for one minute";
const REFUSED: &str = "the server refused the connection";
const BLOCKED: &str = "its probe has not reached the peer, so a firewall between the servers probably blocks it";
const NO_BULK: &str = "it has not sent in bulk";
/// The most flows that are listed. The packets of further ones count only in their service's totals and in the usage.
const FLOWS_MAX: usize = 16_384;

/// How a TCP connection has been carried so far.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum TcpWay {
    /// Without a doubt, it only has not sent enough.
    Packets(Option<Doubt>),
    EarlyAcks,
}

/// One packet between this host and a peer, or several segments of a burst.
pub(super) struct Seen {
    /// The flow, with the offered addresses.
    pub key: Flow,
    pub peer: PeerId,
    pub is_leaving: bool,
    pub bytes: usize,
    /// The flags of a TCP segment.
    pub flags: u8,
    pub way: Option<TcpWay>,
}

/// What has been [`Seen`], with the services to which it may belong.
pub(super) struct Sighting<'a> {
    pub seen: &'a Seen,
    pub local_id: PeerId,
    pub peer: &'a InlinePeer,
}

/// The service of a packet, and its direction in that service.
#[derive(Debug, Clone, Copy)]
pub(super) struct Placed {
    pub service: ServiceId,
    pub to_target: bool,
}

#[derive(Default)]
pub(super) struct Flows(BTreeMap<Flow, Listed>);

struct Listed {
    listed: OpenFlow,
    service: ServiceId,
    counters: Arc<ServiceCounters>,
    has_local_client: bool,
    idle_seconds: u32,
    /// Whether a TCP connection has had nothing but its SYN.
    is_opening: bool,
    is_answered: bool,
    /// Whether the remote and the local end of a TCP connection have finished.
    has_finished: [bool; 2],
    way: Option<TcpWay>,
}

impl Listed {
    fn follow_segment(&mut self, flags: u8, is_leaving: bool) {
        match flags & (FIN | SYN | RST | ACK) {
            SYN => self.has_finished = [false; 2],
            _ if flags & RST != 0 => self.has_finished = [true; 2],
            _ if flags & FIN != 0 => self.has_finished[usize::from(is_leaving)] = true,
            _ => return,
        }
        self.listed.ends(if self.is_closed() { "closed" } else { IDLE });
    }

    fn follow_way(&mut self, way: TcpWay) {
        if self.way.replace(way) == Some(way) {
            return;
        }
        let (carrier, explanation) = match way {
            TcpWay::Packets(doubt) => (FlowCarrier::Tunnel, Some(doubt.map_or(NO_BULK, Doubt::describe))),
            TcpWay::EarlyAcks => (FlowCarrier::Kcp, None),
        };
        self.listed.set_carrier(carrier);
        self.listed.explain(explanation);
    }

    fn is_closed(&self) -> bool {
        self.has_finished == [true; 2]
    }
}

impl Sighting<'_> {
    fn has_local_client(&self) -> bool {
        // Unless a packet is a SYN-ACK, the sender of a flow's first one counts as its client.
        self.seen.is_leaving != (self.seen.flags & (SYN | ACK) == SYN | ACK)
    }

    fn ends(&self) -> FlowEnds {
        let Flow { protocol, local, remote } = self.seen.key;
        let (carrier, service) = (FlowCarrier::Tunnel, self.peer.service_of(self.seen.key, self.has_local_client()));
        if self.has_local_client() {
            FlowEnds { service, target: self.seen.peer, carrier, protocol, client: local, destination: remote }
        } else {
            FlowEnds { service, target: self.local_id, carrier, protocol, client: remote, destination: local }
        }
    }

    fn open(&self, counters: &Counters) -> Listed {
        let ends = self.ends();
        let connection_of = (ends.protocol == TCP).then(|| counters.service(ends.service));
        let mut listed = counters.flows.open(ends, connection_of, Box::new(|| None)).with_peer(self.seen.peer);
        listed.ends(IDLE);
        let (service, has_local_client) = (ends.service, self.has_local_client());
        Listed {
            listed,
            service,
            counters: counters.service(service),
            has_local_client,
            idle_seconds: 0,
            is_opening: self.seen.flags & (SYN | ACK) == SYN,
            is_answered: false,
            has_finished: [false; 2],
            way: None,
        }
    }

    fn count_unlisted(&self, counters: &Counters) -> Placed {
        let ends = self.ends();
        let to_target = self.seen.is_leaving == self.has_local_client();
        let service = counters.service(ends.service);
        service.meter.count(to_target, self.seen.bytes as u64);
        service.tunnel_packets.fetch_add(1, Relaxed);

        let mut bytes = [0; 2];
        bytes[usize::from(!to_target)] = self.seen.bytes as u64;
        counters.flows.account(ends.account(self.seen.peer), bytes);
        Placed { service: ends.service, to_target }
    }
}

impl Flows {
    pub(crate) fn count(&mut self, counters: &Counters, sighting: &Sighting<'_>) -> Placed {
        let Seen { key, is_leaving, bytes, flags, way, .. } = *sighting.seen;
        // An earlier connection may have had the same ports.
        if flags & (SYN | ACK) == SYN && self.0.get(&key).is_some_and(Listed::is_closed) {
            self.0.remove(&key);
        }
        let is_full = self.0.len() >= FLOWS_MAX;
        let flow = match self.0.entry(key) {
            Entry::Occupied(known) => known.into_mut(),
            // A reset begins no flow.
            Entry::Vacant(_) if is_full || flags & RST != 0 => return sighting.count_unlisted(counters),
            Entry::Vacant(place) => place.insert(sighting.open(counters)),
        };
        way.into_iter().for_each(|way| flow.follow_way(way));
        flow.follow_segment(flags, is_leaving);

        let to_target = is_leaving == flow.has_local_client;
        flow.idle_seconds = 0;
        flow.is_answered |= !to_target;
        // A listed connection counts in its service by itself.
        flow.listed.count(to_target, bytes);
        if key.protocol != TCP {
            flow.counters.meter.count(to_target, bytes as u64);
        }
        flow.counters.tunnel_packets.fetch_add(1, Relaxed);
        let placed = Placed { service: flow.service, to_target };

        let is_refusal = flow.is_opening && !to_target && flags & RST != 0;
        flow.is_opening &= flags & (SYN | ACK) == SYN;
        if is_refusal && let Some(flow) = self.0.remove(&key) {
            flow.listed.refuse(REFUSED);
        }
        placed
    }

    /// Returns the place of a listed flow's leaving packets.
    pub(crate) fn placement(&self, key: &Flow) -> Option<Placed> {
        self.0.get(key).map(|flow| Placed { service: flow.service, to_target: flow.has_local_client })
    }

    /// Returns the flows that this host has begun, and that have had no response.
    pub(crate) fn unanswered(&self) -> impl Iterator<Item = Flow> {
        self.0.iter().filter(|(_, flow)| flow.has_local_client && !flow.is_answered).map(|(key, _)| *key)
    }

    pub(crate) fn end_blocked(&mut self, key: &Flow) {
        if let Some(flow) = self.0.remove(key) {
            flow.listed.refuse(BLOCKED);
        }
    }

    /// Ends the flows that have been idle for too long, or have lost their service. Call this once per second.
    pub(crate) fn expire(&mut self, has_service: impl Fn(ServiceId) -> bool) {
        self.0.retain(|_, flow| {
            flow.idle_seconds += 1;
            let limit = if flow.is_closed() { CLOSED_SECONDS_MAX } else { IDLE_SECONDS_MAX };
            flow.idle_seconds <= limit && has_service(flow.service)
        });
    }
}

impl Inline {
    pub(crate) fn gated(&self, flow: Flow) -> Gated {
        let running = lock(&self.running).clone();
        let Some(running) = running else { return Gated::Unseen };
        let gate = &lock(&running.admission).gate;
        match gate.way_of(flow) {
            None => Gated::Unseen,
            Some((_, true) | (Way::Undecided, _)) => Gated::Testing,
            Some((Way::Session, false)) => Gated::Carried,
            Some((Way::Wire, false)) if gate.is_blocked(flow) => Gated::Blocked,
            Some((Way::Wire, false)) => Gated::OnWire,
        }
    }
}
