//! Drives the WireGuard sessions of [`crate::iptun`]. The TUN device and the gate belong to the data plane.
//!
//! `driver` is the task that receives, sends and runs the timers, `ports` holds its sockets, and `probes` measures paths
//! on demand.

mod driver;
mod ports;
mod probes;

pub(super) use probes::{measure_loss, measure_mtu, measure_round_trip};

use super::{context::QUEUED_MAX, kcp::Kcp};
use crate::iptun::{Outbox, Sessions};
use arctic_core::model::{Mono, PeerId, Rng, Way, lock};
use arctic_host::env::{Clock, SystemClock};
use arctic_linux::since_boot;
use arctic_transport::iptun::{INNER_MTU, TunnelRefusal};
use driver::Driver;
use probes::TunnelProbe;
use std::{
    collections::BTreeSet,
    sync::{Arc, Mutex, MutexGuard},
};
use tokio::sync::{Notify, mpsc};

/// The number of probe requests that may wait for the driver.
const PROBES_MAX: usize = 64;

/// A datagram from the main port, with its addresses and its ECN bits.
type Arrival = (Way, u8, Vec<u8>);

pub(super) struct Tunnel {
    state: Mutex<State>,
    /// Wakes the driver when there are datagrams to send.
    wake: Notify,
    arrivals: mpsc::Sender<Arrival>,
    pub probes: mpsc::Sender<TunnelProbe>,
}

pub(super) struct State {
    pub sessions: Sessions,
    out: Outbox,
    /// The number of the data plane's packets in `out`.
    queued: usize,
    /// The peers that have been sent packets since the last tick.
    busy: BTreeSet<PeerId>,
}

impl Tunnel {
    pub fn start(kcp: Arc<Kcp>, parity: bool, rng: Rng) -> Arc<Self> {
        let context = kcp.traversal.context.clone();
        let sessions =
            Sessions::new(&context.key, INNER_MTU, rng, now(), SystemClock::new().unix()).with_parity(parity);
        let state = Mutex::new(State { sessions, out: Outbox::default(), queued: 0, busy: BTreeSet::new() });
        let ((arrivals, arrived), (probes, requests)) = (mpsc::channel(QUEUED_MAX), mpsc::channel(PROBES_MAX));
        let tunnel = Arc::new(Self { state, wake: Notify::new(), arrivals, probes });
        context.lifecycle.spawn_service(Driver::new(tunnel.clone(), kcp).run(arrived, requests));
        tunnel
    }

    pub fn lock(&self) -> MutexGuard<'_, State> {
        lock(&self.state)
    }

    fn with<T>(&self, work: impl FnOnce(&mut Sessions, &mut Outbox) -> T) -> T {
        let State { sessions, out, .. } = &mut *self.lock();
        work(sessions, out)
    }

    pub fn receive(&self, way: Way, ecn: u8, datagram: &[u8]) {
        if let Ok(place) = self.arrivals.try_reserve() {
            place.send((way, ecn, datagram.to_vec()));
        }
    }

    pub fn send(&self, peer: PeerId, packet: &[u8]) -> Result<(), TunnelRefusal> {
        let State { sessions, out, queued, busy } = &mut *self.lock();
        if *queued >= QUEUED_MAX || !sessions.send(peer, packet, now(), out) {
            return Err(TunnelRefusal::Unreachable);
        }
        *queued += 1;
        busy.insert(peer);
        self.wake.notify_one();
        Ok(())
    }
}

/// Returns the time since boot. This clock includes suspend, so keys also expire while the host sleeps.
fn now() -> Mono {
    Mono::from_duration(since_boot())
}
