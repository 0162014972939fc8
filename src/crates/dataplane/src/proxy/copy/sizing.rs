//! Chooses the buffer sizes for one direction of a flow. This module does no I/O.
//!
//! A direction reads from a *source* socket and writes to a *sink* socket. If its reader stalls, data fills the
//! source's receive window and the sink's unsent queue, so those two sizes are what the flow takes from the memory
//! budget.

use crate::buffers::{READ_BYTES, WINDOW_MIN_BYTES};
use arctic_linux::sockets::{WAN_BUFFER_BYTES, WAN_UNSENT_BYTES};
use arctic_transport::budget::Share;
use std::time::Duration;
use tokio::time::Instant;

/// The number of unsent bytes that a flow's socket may hold without drawing on the memory budget that all flows share.
const UNSENT_MIN_BYTES: usize = 32 << 10;
const UNSENT_MAX_BYTES: usize = WAN_UNSENT_BYTES as usize;
/// The largest receive window of an edge socket. It is close to the kernel's own default limit.
const EDGE_WINDOW_MAX_BYTES: usize = 4 << 20;
/// The number of bytes after which one direction of a flow counts as a bulk transfer. It then gets an advance: initial
/// buffer memory from the budget that all flows share.
pub(super) const TRANSFER_BYTES: u64 = 16 << 10;
/// The throughput in bytes per second that is assumed when sizing the socket buffers of a new bulk transfer, before its
/// real rate is known.
const ASSUMED_RATE: f64 = 30e6;
/// The minimum buffer memory in bytes that a new bulk transfer gets from the shared memory budget, unless memory is
/// short. A reused connection can still have a large receive window from its previous stream. A transfer that gets less
/// than this minimum does not keep that window.
const ADVANCE_MIN_BYTES: usize = 128 << 10;
/// The number of bytes that the buffers between the agent and a local client or server absorb even if that application
/// never reads. A flow's buffers grow only after more than this has been delivered, which proves that the application
/// reads.
const UNPROVEN_TO_EDGE_BYTES: u64 = 256 << 10;
const UNPROVEN_TO_CARRIER_BYTES: u64 = 512 << 10;
/// The number of RTTs of data that a flow's receive window holds. Loss recovery needs several RTTs, and slow start
/// triples the rate in each RTT.
const WINDOW_ROUND_TRIPS: f64 = 8.0;
/// The minimum receive window of a flow whose receiver keeps up with the data, as a multiple of the bandwidth-delay
/// product (`ASSUMED_RATE` times the RTT). This minimum lets the sender finish slow start without being limited by the
/// window.
const ASSUMED_ROUND_TRIPS: f64 = 2.0;
/// The minimum receive window as a multiple of the memory that waits for a lost segment, which slow start triples in
/// each RTT. A new connection has advertised far more than its buffer holds. If that buffer overflows, the kernel discards
/// data that it has acknowledged by SACK, and the sender takes many seconds to recover.
const OUT_OF_ORDER_FACTOR: usize = 2;
const UNSENT_ROUND_TRIPS: f64 = 2.0;
/// At most this many seconds of a flow's data wait to be sent to the other peer. A reply in a busy connection waits behind them.
const UNSENT_SECONDS: f64 = 0.1;
/// The lowest RTT that is used to size a flow's socket buffers. On shorter paths, the agent's scheduling delay matters
/// more than the RTT.
const ROUND_TRIP_MIN: Duration = Duration::from_millis(4);
/// The most bytes by which the kernel may exceed a socket's limit on unsent data, which is the size of one GSO packet.
const PACKET_MAX_BYTES: usize = 64 << 10;
/// Open flows may fill their buffers until this multiple of the budget is used.
const OVERDRAFT: f64 = 1.25;
/// Like `OVERDRAFT`, for an established flow. It is higher, so that new flows are reset first when memory runs out.
const ESTABLISHED_OVERDRAFT: f64 = 1.75;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Sizes {
    /// The receive buffer size in bytes of the socket from which one direction of a flow reads. The kernel uses up to
    /// twice as much memory.
    pub window: usize,
    /// The limit on unsent bytes in the socket to which one direction of a flow writes.
    pub unsent: usize,
}

/// The RTTs and buffer levels of the two sockets between which one direction of a flow copies data.
#[derive(Default)]
pub(super) struct Observed {
    pub source_round_trip: Option<Duration>,
    pub sink_round_trip: Option<Duration>,
    /// The number of unacknowledged bytes in the socket to which one direction of a flow writes.
    pub undelivered: usize,
    /// The number of bytes that the flow has just read and not yet written, which therefore do not count as delivered.
    pub just_read: usize,
    /// The current receive window of the socket from which one direction of a flow reads, or `None` if that socket or
    /// stream sizes its own window.
    pub window: Option<usize>,
    /// The memory in bytes that this socket uses for data that waits for a lost segment.
    pub out_of_order: usize,
}

struct Sample {
    at: Instant,
    moved: u64,
    delivered: u64,
    /// The earliest time at which the flow's rate is sampled again to size its buffers.
    next: Instant,
}

pub(super) struct Sizing {
    share: Share,
    charged: usize,
    sizes: Sizes,
    window_max: usize,
    unproven_bytes: u64,
    /// Whether the receive window of the socket to the local client or server is still kept small. It stays small until
    /// the application at the far end of the flow is known to be reading, so that a stalled flow holds little memory.
    /// This is always false for the direction that reads from the other peer.
    is_unproven_edge: bool,
    /// Whether the kernel's RTT for the client's socket may be too high, because it includes the time for which the
    /// agent held back the SYN-ACK. Such an RTT is not used to size the first receive window.
    has_inflated_rtt: bool,
    reads_edge: bool,
    /// The bytes that one direction of a flow has moved in its current transfer, which ends when that direction becomes idle.
    moved: u64,
    sample: Option<Sample>,
}

impl Sizing {
    pub(crate) fn to_edge(share: Share) -> Self {
        Self::new(share, WAN_BUFFER_BYTES, UNPROVEN_TO_EDGE_BYTES)
    }

    pub(crate) fn to_carrier(share: Share) -> Self {
        Self {
            is_unproven_edge: true,
            reads_edge: true,
            ..Self::new(share, EDGE_WINDOW_MAX_BYTES, UNPROVEN_TO_CARRIER_BYTES)
        }
    }

    /// Sets whether the socket being read is a client's connection. A client's measured RTT may include the delay of
    /// its SYN-ACK, so it is not used to size the first receive window.
    pub(crate) fn with_client(self, is_client: bool) -> Self {
        Self { has_inflated_rtt: is_client, ..self }
    }

    fn new(share: Share, window_max: usize, unproven_bytes: u64) -> Self {
        let sizes = Sizes { window: WINDOW_MIN_BYTES, unsent: UNSENT_MIN_BYTES };
        Self {
            share,
            charged: 0,
            sizes,
            window_max,
            unproven_bytes,
            is_unproven_edge: false,
            has_inflated_rtt: false,
            reads_edge: false,
            moved: 0,
            sample: None,
        }
    }

    pub(crate) fn window(&self) -> usize {
        self.sizes.window
    }

    /// Returns the maximum size in bytes of one read in this direction of a flow. Any bytes that the outgoing socket
    /// does not accept stay in the agent's memory.
    pub(crate) fn read_max(&self) -> usize {
        self.sizes.unsent.min(READ_BYTES)
    }

    /// Counts bytes that were read in one direction of a flow. Returns whether it is time to recompute the buffer sizes
    /// with [`Sizing::resize`].
    pub(crate) fn count(&mut self, now: Instant, bytes: usize) -> bool {
        self.moved += bytes as u64;
        match &self.sample {
            None => self.moved >= TRANSFER_BYTES,
            Some(last) => now >= last.next && self.moved - last.moved >= (self.sizes.window / 4).min(READ_BYTES) as u64,
        }
    }

    /// Recomputes the buffer sizes for one direction of a flow, and returns them if they have to be applied to the sockets.
    pub(crate) fn resize(&mut self, now: Instant, observed: &Observed) -> Option<Sizes> {
        let [source, sink] = [observed.source_round_trip, observed.sink_round_trip]
            .map(|round_trip| round_trip.unwrap_or_default().max(ROUND_TRIP_MIN));
        let delivered = self.moved.saturating_sub((observed.undelivered + observed.just_read) as u64);
        let sample = Sample { at: now, moved: self.moved, delivered, next: now + source };
        let Some(last) = self.sample.replace(sample) else {
            self.begin_transfer(source, observed.window);
            // An advertised window cannot shrink when its advance is returned, and a sender on the LAN fills it
            // immediately. So an edge socket gets only the window that its RTT needs until the reader has consumed
            // data.
            if self.is_unproven_edge {
                let round_trip = observed.source_round_trip.filter(|_| !self.has_inflated_rtt).unwrap_or_default();
                let needed = (ASSUMED_RATE * round_trip.as_secs_f64()) as usize;
                self.sizes.window = self.sizes.window.min(needed.max(WINDOW_MIN_BYTES));
            }
            return Some(self.sizes);
        };
        if delivered <= self.unproven_bytes {
            return None;
        }
        self.is_unproven_edge = false;
        let rate = delivered.saturating_sub(last.delivered) as f64 / (now - last.at).as_secs_f64();
        // A reader that keeps up is limited by the path, whose rate may still be rising. Under loss, delivery lags
        // several RTTs behind the sender, and a sender that hits the window leaves slow start permanently.
        let keeps_up = observed.undelivered < UNSENT_MIN_BYTES;
        let in_flight =
            (rate * WINDOW_ROUND_TRIPS).max(if keeps_up { ASSUMED_RATE * ASSUMED_ROUND_TRIPS } else { 0.0 });
        let window = ((in_flight * source.as_secs_f64()) as usize).max(OUT_OF_ORDER_FACTOR * observed.out_of_order);
        let unsent = ((rate * sink.as_secs_f64() * UNSENT_ROUND_TRIPS) as usize).min(UNSENT_MAX_BYTES);
        self.share.earn(if observed.window.is_some() { self.cost_of(window).max(3 * unsent) } else { unsent });
        let (before, affordable) = (self.sizes, self.affordable(observed.window.is_some()));
        self.sizes =
            Sizes { window: before.window.max(affordable.window), unsent: before.unsent.max(affordable.unsent) };
        if self.reads_edge {
            // A sender on the LAN fills any window, so size it for the lower of the delivery rate and the read rate. The
            // delivery rate alone jumps when a loss is repaired and much data is acknowledged at once.
            let read_rate = (self.moved - last.moved) as f64 / (now - last.at).as_secs_f64();
            let needed = if keeps_up && source > ROUND_TRIP_MIN {
                window
            } else {
                (rate.min(read_rate) * WINDOW_ROUND_TRIPS * source.as_secs_f64()) as usize
            };
            self.sizes.window = self.sizes.window.min(needed.max(before.window));
            let unsent = UNSENT_MIN_BYTES.saturating_add((read_rate * UNSENT_SECONDS) as usize);
            self.sizes.unsent = self.sizes.unsent.min(unsent.clamp(before.unsent / 2, 2 * before.unsent));
        }
        (self.sizes != before).then_some(self.sizes)
    }

    fn begin_transfer(&mut self, round_trip: Duration, window: Option<usize>) {
        if window.is_some() {
            let assumed = (ASSUMED_RATE * round_trip.as_secs_f64()) as usize;
            self.share.advance(self.cost_of(assumed.max(UNSENT_MAX_BYTES)));
        }
        // The sender may already have been offered a larger window. Taking that back can cost retransmissions, so it is
        // done only when many transfers are stalled or starting at once, or when the budget cannot cover the window.
        let is_inherited = |offered: &usize| *offered > self.affordable(true).window;
        if let Some(offered) = window.filter(is_inherited).filter(|_| self.share.bytes() >= ADVANCE_MIN_BYTES) {
            self.share.inherit(self.cost_of(offered));
        }
        self.sizes = self.affordable(window.is_some());
    }

    /// Returns the memory in bytes that one direction of a flow needs for a receive window and the matching queue of unsent data.
    fn cost_of(&self, window: usize) -> usize {
        2 * window.min(self.window_max) + window.min(UNSENT_MAX_BYTES)
    }

    fn affordable(&self, has_window: bool) -> Sizes {
        let bytes = self.share.bytes();
        let for_unsent = if has_window { bytes / 3 } else { bytes }.min(UNSENT_MAX_BYTES);
        Sizes {
            window: (WINDOW_MIN_BYTES + (bytes - for_unsent) / 2).min(self.window_max),
            unsent: (UNSENT_MIN_BYTES + for_unsent).min(UNSENT_MAX_BYTES),
        }
    }

    /// Returns the memory that a flow's buffers take if the socket to which it writes does not keep up.
    pub(crate) fn full_bytes(&self) -> usize {
        2 * self.sizes.window + self.queue_bytes() + self.read_max()
    }

    /// Returns the part of [`Self::full_bytes`] that the outgoing socket can queue before a write blocks.
    pub(crate) fn queue_bytes(&self) -> usize {
        self.sizes.unsent + PACKET_MAX_BYTES
    }

    /// Charges buffered bytes to the memory budget. Returns false if they do not fit, and the flow must then be reset. Refusing
    /// new flows is not enough, because many idle flows can begin to send at once.
    pub(crate) fn charge(&mut self, bytes: usize, is_established: bool) -> bool {
        let overdraft = if is_established { ESTABLISHED_OVERDRAFT } else { OVERDRAFT };
        // A charge that does not grow takes no new memory, so it is always granted. It could otherwise fail when the flow's share
        // has shrunk, as it does when the flow returns an advance to the memory budget.
        let used_max = if bytes <= self.charged { f64::INFINITY } else { overdraft };
        let is_granted = self.share.try_set_backlog(bytes, used_max);
        if is_granted {
            self.charged = bytes;
        }
        is_granted
    }

    /// Handles a source socket with no more data: returns unneeded memory to the budget, and reports whether a bulk transfer
    /// ended.
    pub(crate) fn on_caught_up(&mut self, is_idle: bool) -> bool {
        if is_idle || self.moved > self.unproven_bytes {
            self.share.release_advance();
        }
        if !is_idle {
            return false;
        }
        self.share.release_earned();
        self.moved = 0;
        self.sample.take().is_some()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use arctic_transport::budget::{Budget, Pool};
    use std::sync::Arc;

    const ROUND_TRIP: Duration = Duration::from_millis(100);

    /// Simulates a download of `read_bytes` that moves at most one receive window and at most `path_bytes` per RTT.
    /// Returns the resulting buffer sizing state and the number of RTTs taken.
    fn download(budget: &Arc<Budget>, path_bytes: usize, read_bytes: usize) -> (Sizing, u32) {
        let mut sizing = Sizing::to_edge(budget.share(Pool::Sockets));
        let (start, mut left, mut round_trips) = (Instant::now(), read_bytes, 0);
        while left > 0 {
            let (now, bytes) = (start + ROUND_TRIP * round_trips, sizing.window().min(path_bytes).min(left));
            if sizing.count(now, bytes) {
                let window = Some(sizing.window());
                let source_round_trip = Some(ROUND_TRIP);
                sizing.resize(now, &Observed { source_round_trip, window, ..Observed::default() });
            }
            (left, round_trips) = (left - bytes, round_trips + 1);
        }
        (sizing, round_trips)
    }

    #[test]
    fn a_fast_flow_gets_the_largest_window_and_returns_the_memory_when_idle() {
        let budget = Budget::for_memory(1 << 30);
        let (mut sizing, _) = download(&budget, 8 << 20, 40 << 20);
        assert_eq!(sizing.sizes, Sizes { window: WAN_BUFFER_BYTES, unsent: UNSENT_MAX_BYTES });
        assert!(sizing.on_caught_up(true));
        assert_eq!(budget.taken_bytes(), 0);
    }

    #[test]
    fn only_a_reader_that_keeps_up_gets_a_window_for_the_rest_of_slow_start() {
        for (undelivered, gets_room) in [(0, true), (UNSENT_MAX_BYTES, false)] {
            let mut sizing = Sizing::to_edge(Budget::for_memory(4 << 30).share(Pool::Sockets));
            let (start, source_round_trip) = (Instant::now(), Some(ROUND_TRIP));
            for second in 0..10 {
                let (now, window) = (start + Duration::from_secs(second), Some(sizing.window()));
                sizing.count(now, 128 << 10);
                sizing.resize(now, &Observed { source_round_trip, undelivered, window, ..Observed::default() });
            }
            assert_eq!(sizing.window() >= 6_000_000, gets_room, "{:?}", sizing.sizes);
        }
    }

    #[test]
    fn the_window_stays_ahead_of_the_data_that_waits_for_a_lost_segment() {
        let (mut sizing, _) = download(&Budget::for_memory(4 << 30), 256 << 10, 1 << 20);
        let (window, out_of_order) = (Some(sizing.window()), 10 << 20);
        assert!(sizing.window() < out_of_order);
        let observed = Observed { source_round_trip: Some(ROUND_TRIP), window, out_of_order, ..Observed::default() };
        sizing.resize(Instant::now() + 10 * ROUND_TRIP, &observed);
        assert!(sizing.window() >= 2 * out_of_order, "{:?}", sizing.sizes);
    }

    #[test]
    fn slow_readers_that_inherit_pooled_windows_do_not_exhaust_the_budget() {
        let (budget, window) = (Budget::for_memory(1 << 30), Some(WAN_BUFFER_BYTES));
        let observed = Observed { source_round_trip: Some(ROUND_TRIP), window, ..Observed::default() };
        let mut stalled: Vec<Sizing> = (0..30).map(|_| Sizing::to_edge(budget.share(Pool::Sockets))).collect();
        for sizing in &mut stalled {
            sizing.resize(Instant::now(), &observed);
            assert!(fill(sizing));
        }
        assert_eq!(
            stalled[0].window(),
            WAN_BUFFER_BYTES,
            "a pooled connection keeps its window while the budget allows"
        );
        assert!(!budget.is_spent(), "{}", budget.taken_bytes());
    }

    #[test]
    fn few_unproven_readers_keep_an_inherited_window_however_large_the_budget_is() {
        let (budget, window) = (Budget::for_memory(1 << 40), Some(1 << 20));
        let observed = Observed { window, ..Observed::default() };
        let mut stalled: Vec<Sizing> = (0..500).map(|_| Sizing::to_edge(budget.share(Pool::Sockets))).collect();
        for sizing in &mut stalled {
            sizing.resize(Instant::now(), &observed);
        }
        let kept = stalled.iter().filter(|sizing| sizing.window() >= 1 << 20).count();
        assert!((1..50).contains(&kept), "{kept}");
    }

    #[test]
    fn an_edge_window_stays_small_until_data_is_consumed_unless_the_rtt_is_high() {
        let (source_round_trip, window) = (Some(ROUND_TRIP), Some(WINDOW_MIN_BYTES));
        let observed = Observed { source_round_trip, window, ..Observed::default() };
        for is_client in [true, false] {
            let mut sizing =
                Sizing::to_carrier(Budget::for_memory(4 << 30).share(Pool::Sockets)).with_client(is_client);
            let start = Instant::now();
            sizing.resize(start, &observed);
            assert_eq!(sizing.window() == WINDOW_MIN_BYTES, is_client);
            sizing.count(start, 1 << 20);
            sizing.resize(start + ROUND_TRIP, &observed);
            assert_eq!(sizing.window(), EDGE_WINDOW_MAX_BYTES);
        }
    }

    #[test]
    fn stalled_readers_use_little_memory_and_barely_delay_another_download() {
        let budget = Budget::for_memory(4 << 30);
        let alone = download(&budget, 2 << 20, 100 << 20).1;
        let mut stalled: Vec<Sizing> = (0..500).map(|_| download(&budget, 2 << 20, 200 << 10).0).collect();
        stalled.iter_mut().for_each(|sizing| assert!(fill(sizing)));
        assert!(budget.taken_bytes() < 170 << 20, "{}", budget.taken_bytes());
        let contended = download(&budget, 2 << 20, 100 << 20).1;
        assert!(contended <= alone + 6, "{contended} RTTs instead of {alone}");
    }

    #[test]
    fn the_buffers_for_a_sender_on_the_lan_follow_the_rate_of_the_path() {
        let (mut sizing, mut now) =
            (Sizing::to_carrier(Budget::for_memory(4 << 30).share(Pool::Sockets)), Instant::now());
        for (mbps, kib) in [(1, 96..128), (20, 128..400), (1000, 4000..5000)] {
            for _ in 0..1000 {
                now += Duration::from_micros(8 * 32_000 / mbps);
                let (window, sink_round_trip) = (Some(sizing.window()), Some(ROUND_TRIP));
                if sizing.count(now, 32_000) {
                    sizing
                        .resize(now, &Observed { sink_round_trip, window, undelivered: 64_000, ..Observed::default() });
                }
            }
            assert!(kib.contains(&((sizing.sizes.window + sizing.sizes.unsent) >> 10)), "{mbps}: {:?}", sizing.sizes);
        }
    }

    fn fill(sizing: &mut Sizing) -> bool {
        sizing.charge(sizing.full_bytes(), false)
    }

    // accepts: 059-3
    #[test]
    fn flows_that_all_begin_at_once_overdraw_the_budget_by_a_quarter_and_one_flow_at_most() {
        let budget = Budget::for_memory(128 << 20);
        let flow = || Sizing::to_edge(budget.share(Pool::Sockets));
        let mut crowd: Vec<_> = std::iter::repeat_with(flow).take(2000).collect();
        crowd.retain_mut(fill);
        assert!(budget.is_spent() && budget.taken_bytes() < budget.total_bytes() * 5 / 4 + flow().full_bytes());
        assert!(flow().charge(1 << 20, true), "a transfer that was under way goes on");
        assert!(crowd.iter_mut().all(fill), "so does each that was admitted");
        crowd.iter_mut().for_each(|sizing| assert!(sizing.charge(0, false)));
        assert_eq!(budget.taken_bytes(), 0);
    }
}
