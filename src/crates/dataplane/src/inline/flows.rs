//! Lists and counts the flows that travel as packets between inline servers. Both servers list each flow.

use crate::stats::{Counters, OpenFlow, ServiceCounters};
use arctic_core::{
    model::{Account, Doubt, FlowCarrier, PeerId, ServiceId},
    routing::InlinePeer,
    wire::ip::TCP,
};
use arctic_host::env::FlowEnds;
use arctic_transport::inline::segment::Kind;
use std::{
    collections::{BTreeMap, btree_map::Entry},
    net::SocketAddr,
    sync::{Arc, atomic::Ordering::Relaxed},
};

const IDLE_SECONDS_MAX: u32 = 60;
/// How long a closed TCP connection is still listed, so that its last segments do not begin another flow.
const CLOSED_SECONDS_MAX: u32 = 3;
const IDLE: &str = "no packets for one minute";
/// The most flows that are listed. The packets of further ones count only in their service's totals and in the usage.
const FLOWS_MAX: usize = 16_384;

/// The protocol and the ends of a flow, with the offered addresses.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct FlowKey {
    pub protocol: u8,
    pub local: SocketAddr,
    pub remote: SocketAddr,
}

/// One packet between this host and a peer.
pub(super) struct Sighting<'a> {
    pub key: FlowKey,
    pub local_id: PeerId,
    pub peer_id: PeerId,
    pub peer: &'a InlinePeer,
    pub is_leaving: bool,
    /// Whether the packet shows that its sender is the server. Otherwise the sender of a flow's first packet counts as its client.
    pub is_response: bool,
    pub bytes: usize,
    /// The kind of a TCP segment.
    pub kind: Option<Kind>,
    pub doubt: Option<Doubt>,
    /// Whether the connection may still take the short cut, so that it is not listed yet.
    pub is_undecided: bool,
}

/// The service of a packet, and its direction in that service.
#[derive(Debug, Clone, Copy)]
pub(super) struct Placed {
    pub service: ServiceId,
    pub to_target: bool,
}

#[derive(Default)]
pub(super) struct Flows(BTreeMap<FlowKey, Flow>);

struct Flow {
    listed: OpenFlow,
    service: ServiceId,
    counters: Arc<ServiceCounters>,
    has_local_client: bool,
    idle_seconds: u32,
    /// Whether the remote and the local end of a TCP connection have finished.
    has_finished: [bool; 2],
}

impl Flow {
    fn follow_segment(&mut self, kind: Kind, is_leaving: bool) {
        match kind {
            Kind::Syn => self.has_finished = [false; 2],
            Kind::Fin => self.has_finished[usize::from(is_leaving)] = true,
            Kind::Reset => self.has_finished = [true; 2],
            Kind::SynAck | Kind::Other => return,
        }
        self.listed.ends(if self.is_closed() { "closed" } else { IDLE });
    }

    fn is_closed(&self) -> bool {
        self.has_finished == [true; 2]
    }
}

impl Sighting<'_> {
    fn has_local_client(&self) -> bool {
        self.is_leaving != self.is_response
    }

    fn ends(&self) -> FlowEnds {
        let FlowKey { protocol, local, remote } = self.key;
        let carrier = FlowCarrier::Tunnel;
        if self.has_local_client() {
            FlowEnds {
                service: self.peer.outgoing,
                target: self.peer_id,
                carrier,
                protocol,
                client: local,
                destination: remote,
            }
        } else {
            FlowEnds {
                service: self.peer.incoming,
                target: self.local_id,
                carrier,
                protocol,
                client: remote,
                destination: local,
            }
        }
    }

    fn open(&self, counters: &Counters) -> Flow {
        let ends = self.ends();
        let mut listed = counters.flows.open(ends, None, Box::new(|| None)).with_peer(self.peer_id);
        listed.ends(IDLE);
        if ends.protocol == TCP {
            listed.explain(Doubt::Older.describe());
        }
        let (service, has_local_client) = (ends.service, self.has_local_client());
        Flow {
            listed,
            service,
            counters: counters.service(service),
            has_local_client,
            idle_seconds: 0,
            has_finished: [false; 2],
        }
    }

    fn count_unlisted(&self, counters: &Counters) -> Placed {
        let (ends, to_target) = (self.ends(), !self.is_response);
        count_packet(&counters.service(ends.service), to_target, self.bytes);

        let mut bytes = [0; 2];
        bytes[usize::from(!to_target)] = self.bytes as u64;
        counters.flows.account(Account::of(self.peer_id, ends.client.ip(), ends.destination.ip()), bytes);
        Placed { service: ends.service, to_target }
    }
}

fn count_packet(service: &ServiceCounters, to_target: bool, bytes: usize) {
    service.meter.count(to_target, bytes as u64);
    service.tunnel_packets.fetch_add(1, Relaxed);
}

impl Flows {
    pub(crate) fn count(&mut self, counters: &Counters, packet: &Sighting<'_>) -> Placed {
        let is_full = self.0.len() >= FLOWS_MAX;
        let flow = match self.0.entry(packet.key) {
            // An earlier connection may have had the same ports.
            Entry::Occupied(earlier) if packet.is_undecided => {
                earlier.remove();
                return packet.count_unlisted(counters);
            }
            Entry::Occupied(known) => known.into_mut(),
            Entry::Vacant(_) if packet.is_undecided || is_full => return packet.count_unlisted(counters),
            Entry::Vacant(place) => place.insert(packet.open(counters)),
        };
        if let Some(doubt) = packet.doubt {
            flow.listed.explain(doubt.describe());
        }
        if let Some(kind) = packet.kind {
            flow.follow_segment(kind, packet.is_leaving);
        }

        let to_target = packet.is_leaving == flow.has_local_client;
        flow.idle_seconds = 0;
        flow.listed.count(to_target, packet.bytes);
        count_packet(&flow.counters, to_target, packet.bytes);
        Placed { service: flow.service, to_target }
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
