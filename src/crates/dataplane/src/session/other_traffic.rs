//! Reads the uplinks' counters during transfers, and tells the sessions how much of the traffic is not theirs.
//!
//! A socket's reader does this just after it has emptied the socket. At any other time, the datagrams that wait there would look
//! like other traffic. An idle host thus needs no timer either.

use super::Sessions;
use arctic_core::model::{InterfaceId, LocalPort, Mono, UPLINKS_MAX, lock};
use arctic_linux::{
    datagram::{Buffers, Datagrams},
    sockets::{InterfaceCounters, Interfaces},
};
use arctic_transport::other_traffic::{Counters, IN, OUT, OtherTraffic, READ_INTERVAL, UplinkMeter};
use std::{
    collections::BTreeMap,
    io,
    net::SocketAddr,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering::Relaxed},
    },
    time::Duration,
};

/// The counters are read only after the sessions have moved this many bytes within this time.
const TRANSFER_BYTES: usize = 8000;
const TRANSFER_TIME: Duration = Duration::from_millis(300);
/// How often the interfaces are listed during a transfer.
const LIST_INTERVAL: Duration = Duration::from_secs(10);
/// A reading must cover this multiple of the time that it takes, because the datagrams that arrive meanwhile distort it. This also
/// bounds the cost on a host with very many interfaces.
const SPAN_PER_READ_TIME: u32 = 25;
/// How long the data of a speed test may still arrive after its end.
const SPEED_TEST_TAIL: Duration = Duration::from_secs(1);

static SPEED_TESTS: AtomicUsize = AtomicUsize::new(0);

/// While one of these exists, the process reports no other traffic. `auto` runs speed tests over TCP beside a lone transfer, which
/// must not give way to them.
pub(crate) struct SpeedTest(());

impl SpeedTest {
    pub(crate) fn begin() -> Self {
        SPEED_TESTS.fetch_add(1, Relaxed);
        Self(())
    }
}

impl Drop for SpeedTest {
    fn drop(&mut self) {
        SPEED_TESTS.fetch_sub(1, Relaxed);
    }
}

#[derive(Default)]
pub(super) struct Meters {
    /// The slot of each named uplink.
    pub slots: BTreeMap<InterfaceId, u8>,
    /// The one other interface that is watched, which is where most of the datagrams have lately arrived.
    unnamed: Option<InterfaceId>,
    by_interface: BTreeMap<InterfaceId, UplinkMeter>,
    interfaces: Interfaces,
    list_at: Mono,
    read_at: Mono,
    next_read: Mono,
    /// The time that the last reading has taken, if it was too slow to be used.
    slow_read: Duration,
    /// The sessions' bytes since `checked_at`.
    moved_bytes: usize,
    checked_at: Mono,
    /// The socket of the last reading, and how many datagrams its full buffer had dropped.
    dropped: Option<(LocalPort, u32)>,
    speed_test_until: Mono,
    has_warned: bool,
}

impl Meters {
    pub(crate) fn count_sent(&mut self, uplink: Option<InterfaceId>, remote: SocketAddr, bytes: usize, size: usize) {
        self.count(uplink.or(self.unnamed), OUT, remote, bytes.div_ceil(size.max(1)), bytes);
    }

    fn count(
        &mut self,
        interface: Option<InterfaceId>,
        way: usize,
        remote: SocketAddr,
        datagrams: usize,
        bytes: usize,
    ) {
        if let Some(interface) = interface {
            self.by_interface.entry(interface).or_default().own[way].add(datagrams, bytes, remote.is_ipv4());
        }
        self.moved_bytes = self.moved_bytes.saturating_add(bytes);
    }

    fn poll_reading(&mut self, now: Mono) -> bool {
        if now < self.next_read || self.moved_bytes < TRANSFER_BYTES {
            return false;
        }
        self.moved_bytes = 0;
        now - std::mem::replace(&mut self.checked_at, now) < TRANSFER_TIME
    }

    /// Returns the other traffic of each slot.
    fn compare(&mut self, now: Mono, all: &BTreeMap<InterfaceId, InterfaceCounters>) -> Vec<(usize, OtherTraffic)> {
        self.by_interface.retain(|interface, _| all.contains_key(interface));
        let candidates = self.by_interface.iter().filter(|(interface, _)| !self.slots.contains_key(interface));
        let busiest = candidates.max_by_key(|(_, meter)| meter.own[IN].payload_bytes).map(|(interface, _)| *interface);
        let unnamed = std::mem::replace(&mut self.unnamed, busiest);

        let compare = |(interface, meter): (&InterfaceId, &mut UplinkMeter)| {
            let elsewhere = all.iter().filter(|(other, _)| *other != interface && !self.slots.contains_key(other));
            let counters = [OUT, IN].map(|way| Counters {
                bytes: all[interface].bytes[way],
                packets: all[interface].packets[way],
                bytes_elsewhere: elsewhere.clone().map(|(_, counters)| counters.bytes[way]).fold(0, u64::wrapping_add),
            });
            let traffic = meter.on_counters(now, counters)?;

            let named = self.slots.get(interface).map(|slot| usize::from(*slot));
            Some((named.or((unnamed == Some(*interface)).then_some(UPLINKS_MAX))?, traffic))
        };
        self.by_interface.iter_mut().filter_map(compare).collect()
    }

    fn warn(&mut self, error: &io::Error) {
        if !std::mem::replace(&mut self.has_warned, true) {
            tracing::warn!(
                "cannot read the counters of the interfaces, so transfers may not give way to other traffic: {error}"
            );
        }
    }
}

impl Sessions {
    /// Counts the datagrams that have just been received, and reads the interfaces' counters if that is due.
    pub(super) fn meter_received(self: &Arc<Self>, socket: &Datagrams, port: LocalPort, buffers: &mut Buffers) {
        let now = self.now();
        let mut meters = lock(&self.meters);
        for (way, interface, _, datagram) in buffers.arrivals() {
            meters.count(interface, IN, way.remote, 1, datagram.len());
        }
        if SPEED_TESTS.load(Relaxed) > 0 {
            meters.speed_test_until = now + SPEED_TEST_TAIL;
        }
        if !buffers.has_emptied_socket() || !meters.poll_reading(now) {
            return;
        }

        meters.next_read = now + READ_INTERVAL;
        if let Err(e) = self.read_counters(&mut meters, now, socket, port) {
            meters.warn(&e);
        }
        if now >= meters.list_at {
            meters.list_at = now + LIST_INTERVAL;
            self.spawn(self.clone().list_interfaces());
        }
    }

    fn read_counters(&self, meters: &mut Meters, now: Mono, socket: &Datagrams, port: LocalPort) -> io::Result<()> {
        let counters = meters.interfaces.read_counters()?;
        let took = self.now() - now;
        if now - meters.read_at < took * SPAN_PER_READ_TIME {
            // One slow reading only shows that the thread was interrupted.
            let usual = took.min(std::mem::replace(&mut meters.slow_read, took));
            meters.next_read = meters.next_read.max(now + usual * SPAN_PER_READ_TIME);
            return Ok(());
        }
        meters.read_at = now;
        meters.slow_read = Duration::ZERO;

        // The interface has also counted the sessions' datagrams that the socket had no room for.
        let dropped = socket.dropped()?;
        let before = meters.dropped.replace((port, dropped));
        let has_overflowed = before.is_some_and(|(last_port, last)| last_port == port && last != dropped);
        let is_own = has_overflowed || now < meters.speed_test_until;
        for (slot, traffic) in meters.compare(now, &counters) {
            self.identity.set_other_traffic(now, slot, if is_own { OtherTraffic::default() } else { traffic });
        }
        Ok(())
    }

    async fn list_interfaces(self: Arc<Self>) {
        match self.platform.blocking(Interfaces::list).await {
            Ok(interfaces) => lock(&self.meters).interfaces = interfaces,
            Err(e) => lock(&self.meters).warn(&e),
        }
    }
}
