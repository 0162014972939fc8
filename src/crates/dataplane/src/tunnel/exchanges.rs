//! Tracks the IP tunnel's flows on the source peer, for `arctic flows`. Datagram flows have no explicit start or end,
//! so a flow is open from its first packet until it has been idle for a while.

use crate::stats::{FlowTable, OpenFlow};
use arctic_core::model::{FlowCarrier, PeerId, ServiceId};
use arctic_host::env::FlowEnds;
use arctic_transport::iptun::{flows::FlowKey, gate::Passed};
use std::{collections::BTreeMap, net::SocketAddr, sync::Arc};

/// The idle timeout of a flow in the IP tunnel, in seconds.
const IDLE_SECONDS_MAX: u32 = 60;
/// The maximum number of IP tunnel flows that `arctic flows` lists. The traffic of further flows is counted only in
/// their service's totals.
const EXCHANGES_MAX: usize = 16_384;

/// The protocol, client address and server address of a flow.
type Key = (u8, SocketAddr, SocketAddr);

#[derive(Default)]
pub(super) struct Exchanges {
    open: BTreeMap<Key, Exchange>,
}

struct Exchange {
    flow: OpenFlow,
    passed: Passed,
    idle_seconds: u32,
}

pub(super) fn ends_of(
    FlowKey { client, server, protocol, numbers }: FlowKey,
    service: ServiceId,
    target: PeerId,
) -> FlowEnds {
    let (from, to) = numbers.unwrap_or_default();
    let (client, destination) = (SocketAddr::new(client, from), SocketAddr::new(server, to));
    FlowEnds { service, target, carrier: FlowCarrier::Tunnel, protocol, client, destination }
}

impl Exchanges {
    pub(crate) fn count(&mut self, table: &Arc<FlowTable>, passed: &Passed) {
        let Some(ends) = passed.flow.map(|flow| ends_of(flow, passed.service, passed.peer)) else { return };
        let key = (ends.protocol, ends.client, ends.destination);
        let known = self.open.get_mut(&key);
        // The flow's service or target peer may have changed, which starts a new entry.
        if let Some(exchange) = known.filter(|e| (e.passed.service, e.passed.peer) == (passed.service, passed.peer)) {
            exchange.idle_seconds = 0;
            return exchange.flow.count(passed.to_target, passed.len);
        }
        if self.open.len() >= EXCHANGES_MAX && !self.open.contains_key(&key) {
            return;
        }
        let flow = table.open(ends, None, Box::new(|| None));
        flow.count(passed.to_target, passed.len);
        self.open.insert(key, Exchange { flow, passed: *passed, idle_seconds: 0 });
    }

    /// Ends the flows that have been idle for too long. Call this once per second.
    pub(crate) fn expire_idle(&mut self) {
        self.open.retain(|_, exchange| {
            exchange.idle_seconds += 1;
            let goes_on = exchange.idle_seconds <= IDLE_SECONDS_MAX;
            if !goes_on {
                exchange.flow.ends("no packets for one minute");
            }
            goes_on
        });
    }
}
