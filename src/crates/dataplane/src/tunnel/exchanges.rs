//! Exchanges of datagrams as the peer of their clients tells them apart, for who asks what is carried. Datagrams know
//! neither beginning nor end: an exchange is open from its first one until there was none for a while.

use crate::stats::{FlowTable, OpenFlow};
use arctic_core::model::FlowCarrier;
use arctic_host::env::FlowEnds;
use arctic_transport::iptun::{flows::FlowKey, gate::Passed};
use std::{collections::BTreeMap, net::SocketAddr, sync::Arc};

/// Looks without a datagram until an exchange counts as ended.
const SILENT_LOOKS_MAX: u32 = 60;
/// Further ones are counted for their service alone.
const EXCHANGES_MAX: usize = 16_384;

/// Protocol, client, server.
type Key = (u8, SocketAddr, SocketAddr);

#[derive(Default)]
pub(super) struct Exchanges {
    open: BTreeMap<Key, Exchange>,
}

struct Exchange {
    flow: OpenFlow,
    passed: Passed,
    silent_looks: u32,
}

impl Exchanges {
    pub fn count(&mut self, table: &Arc<FlowTable>, passed: &Passed) {
        let Some(FlowKey { client, server, protocol, numbers }) = passed.flow else { return };
        let (from, to) = numbers.unwrap_or_default();
        let (client, destination) = (SocketAddr::new(client, from), SocketAddr::new(server, to));
        let key = (protocol, client, destination);
        let known = self.open.get_mut(&key);
        // Its service or target may be another one meanwhile.
        if let Some(exchange) = known.filter(|e| (e.passed.service, e.passed.peer) == (passed.service, passed.peer)) {
            exchange.silent_looks = 0;
            return exchange.flow.count(passed.to_target, passed.len);
        }
        if self.open.len() >= EXCHANGES_MAX && !self.open.contains_key(&key) {
            return;
        }
        let (service, target, carrier) = (passed.service, passed.peer, FlowCarrier::Tunnel);
        let ends = FlowEnds { service, target, carrier, protocol, client, destination };
        let flow = table.open(ends, None, Box::new(|| None));
        flow.count(passed.to_target, passed.len);
        self.open.insert(key, Exchange { flow, passed: *passed, silent_looks: 0 });
    }

    /// To be called once a second.
    pub fn look(&mut self) {
        self.open.retain(|_, exchange| {
            exchange.silent_looks += 1;
            let goes_on = exchange.silent_looks <= SILENT_LOOKS_MAX;
            if !goes_on {
                exchange.flow.ends("no packets for one minute");
            }
            goes_on
        });
    }
}
