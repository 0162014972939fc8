//! The counters of one service.

use super::{meter::Meter, refusal::Refusals};
use arctic_host::env::ServiceTraffic;
use arctic_waits::WaitTimes;
use std::sync::{
    Mutex,
    atomic::{AtomicU64, Ordering::Relaxed},
};
use tokio::time::Instant;

/// The traffic counters of one service on the local peer, which is the service's source peer, primary target or
/// fallback target. Byte counts cover only the payload.
#[derive(Default)]
pub(crate) struct ServiceCounters {
    pub(crate) meter: Meter,
    pub(crate) opened: AtomicU64,
    pub(crate) attempted: AtomicU64,
    pub(crate) active: AtomicU64,
    pub(crate) tunnel_packets: AtomicU64,
    pub(crate) tunnel_repaired: AtomicU64,
    pub(crate) tunnel_parity_bytes: AtomicU64,
    pub(super) refused: Refusals,
    pub(super) waits: Mutex<WaitTimes>,
}

impl ServiceCounters {
    pub(super) fn traffic(&self) -> ServiceTraffic {
        ServiceTraffic {
            carried: self.meter.read(Instant::now()),
            opened: self.opened.load(Relaxed),
            attempted: self.attempted.load(Relaxed),
            active: self.active.load(Relaxed),
            tunnel_packets: self.tunnel_packets.load(Relaxed),
            tunnel_repaired: self.tunnel_repaired.load(Relaxed),
            tunnel_parity_bytes: self.tunnel_parity_bytes.load(Relaxed),
            tunnel_drops: self.refused.counts(true),
            refused: self.refused.counts(false),
        }
    }
}
