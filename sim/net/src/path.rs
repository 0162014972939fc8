//! Models one direction of a WAN link as a pure state machine. It does no I/O, takes the time as an argument, and gets
//! its randomness from a seed.
//!
//! Each packet passes these stages in order: the check for a total outage, the MTU check, the policer, the
//! bottleneck's queue, the bottleneck's rate limit, loss on the wire, the wait for a radio's next burst, and the delay
//! with its jitter. A packet that is lost on the wire has therefore used bandwidth.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use crate::{random::SplitMix, trace::Trace};

/// The impairments of one direction of a link. The default has no delay, no loss and no limits.
#[derive(Debug, Clone, Copy, PartialEq, Default)]
pub struct Conditions {
    /// One-way propagation delay.
    pub delay: Duration,
    /// The maximum extra delay. Each packet is delayed by a uniformly random part of it, in addition to `delay`.
    pub jitter: Duration,
    /// The probability that a packet is lost, independently of other packets.
    pub loss: f64,
    /// The emulated link's losses in bursts, which apply in addition to the independent random losses of `loss`.
    pub burst: Option<Burst>,
    /// The bottleneck's rate in bits per second, counting whole IP packets. `None` means unlimited.
    pub rate_bps: Option<u64>,
    /// The size of the bottleneck's queue in bytes, including the packet being sent. `None` means one bandwidth-delay
    /// product of a symmetric link, but at least [`MIN_QUEUE_BYTES`].
    pub queue_bytes: Option<u64>,
    /// The most packets that the bottleneck's queue may hold, regardless of their size.
    pub queue_packets: Option<usize>,
    /// True if jitter may reorder packets.
    pub reorder: bool,
    /// The probability that a packet is duplicated. The copy arrives after a further random jitter.
    pub duplicate: f64,
    /// The largest packet size, including the IP header. Larger packets are dropped silently. `None` means unlimited.
    pub mtu_bytes: Option<usize>,
    /// True if the link drops every packet.
    pub cut: bool,
    pub policer: Option<Policer>,
    /// The interval at which a radio delivers, in one burst, the packets that it has collected. Zero means no bursts.
    pub slot: Duration,
    pub cross_traffic: Option<CrossTraffic>,
}

/// A token bucket that drops the packets that exceed its rate, without queueing them.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct Policer {
    pub rate_bps: u64,
    pub burst_bytes: u64,
}

/// Other senders' packets in the bottleneck's queue. They come and go, and do not react to loss or delay.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct CrossTraffic {
    pub rate_bps: u64,
    /// The mean lengths of the periods with and without cross traffic.
    pub on: Duration,
    pub off: Duration,
}

const CROSS_PACKET_BYTES: u64 = 1500;

/// The smallest default queue, which holds ten full packets. TCP cannot fill a link that has a smaller queue.
pub const MIN_QUEUE_BYTES: u64 = 15_000;

/// The two-state Gilbert-Elliott loss model. Each packet may first change the state, and is then lost with that state's
/// probability.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct Burst {
    /// The probability per packet that the Gilbert-Elliott loss model enters its bad state, which starts a loss burst.
    pub enter: f64,
    /// The probability per packet that the Gilbert-Elliott loss model leaves its bad state. Loss bursts last 1/`leave`
    /// packets on average.
    pub leave: f64,
    /// The probability that a packet is lost while the Gilbert-Elliott loss model is in its bad state.
    pub loss: f64,
}

impl Burst {
    /// Returns the long-term loss rate that the bursts cause.
    pub fn mean_loss(&self) -> f64 {
        if self.enter == 0.0 { 0.0 } else { self.loss * self.enter / (self.enter + self.leave) }
    }
}

impl Conditions {
    /// Returns the long-term share of packets that are lost on the wire, alone or in bursts.
    pub fn mean_loss(&self) -> f64 {
        1.0 - (1.0 - self.loss) * (1.0 - self.burst.map_or(0.0, |burst| burst.mean_loss()))
    }

    /// Returns the size of the emulated bottleneck's queue in bytes, or `None` if the link has no rate limit.
    pub fn queue_limit_bytes(&self) -> Option<u64> {
        let rate_bps = self.rate_bps?;
        let bdp = (rate_bps as u128 * 2 * self.delay.as_nanos() / 8 / NS_PER_S as u128) as u64;
        Some(self.queue_bytes.unwrap_or(bdp.max(MIN_QUEUE_BYTES)))
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Verdict {
    Deliver { at_ns: u64 },
    Drop(DropReason),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DropReason {
    Cut,
    TooBig,
    Policed,
    QueueFull,
    Random,
    Burst,
}

/// The packet counters of one direction of an emulated link. `offered` + `copied` = `delivered` + all drops + packets
/// in flight.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Counters {
    pub offered: u64,
    pub offered_bytes: u64,
    /// The number of duplicate packets that the WAN emulator created.
    pub copied: u64,
    pub delivered: u64,
    pub delivered_bytes: u64,
    pub dropped_cut: u64,
    pub dropped_too_big: u64,
    pub dropped_policed: u64,
    pub dropped_queue_full: u64,
    pub dropped_random: u64,
    pub dropped_burst: u64,
    /// Packets dropped because the emulator ran out of buffers or the receiving device rejected them. It is zero unless
    /// the harness itself failed.
    pub dropped_emulator: u64,
    /// The bytes of cross traffic that the bottleneck accepted. No other counter includes them.
    pub cross_bytes: u64,
}

const NS_PER_S: u64 = 1_000_000_000;

pub struct Path {
    conditions: Conditions,
    random: SplitMix,
    /// The random number generator that decides which packets the emulated link duplicates. It is separate from
    /// `random`, so that enabling duplication does not change the loss and jitter of other packets.
    copies: SplitMix,
    in_burst: bool,
    /// The time when the emulated bottleneck will have sent everything in its queue, rounded down to whole nanoseconds.
    free_at_ns: u64,
    /// The fraction of a nanosecond that was rounded off `free_at_ns`, in units of 1/`rate_bps` ns. It carries over to
    /// the next packet, so that rounding does not change the emulated rate.
    free_at_fraction: u64,
    /// The departure time of each queued packet. It is tracked only if the queue has a limit in packets.
    leaving_ns: VecDeque<u64>,
    latest_delivery_ns: u64,
    /// The trace that the path follows, and the time at which it started.
    trace: Option<(Arc<Trace>, u64)>,
    /// The time at which the policer's bucket will be full again.
    bucket_full_at_ns: u64,
    cross_random: SplitMix,
    /// The arrival time of the next packet of cross traffic, and the end of the period to which it belongs.
    cross_next_ns: u64,
    cross_until_ns: u64,
    counters: Counters,
}

impl Path {
    pub fn new(conditions: Conditions, seed: u64) -> Path {
        Path {
            conditions,
            random: SplitMix(seed),
            copies: SplitMix(seed.rotate_left(32)),
            in_burst: false,
            free_at_ns: 0,
            free_at_fraction: 0,
            leaving_ns: VecDeque::new(),
            latest_delivery_ns: 0,
            trace: None,
            bucket_full_at_ns: 0,
            cross_random: SplitMix(seed.rotate_left(16)),
            cross_next_ns: 0,
            cross_until_ns: 0,
            counters: Counters::default(),
        }
    }

    /// Changes the emulated link's delay, loss and other conditions for packets that enter it from now on. Queued bytes
    /// are kept, and are sent at the new rate.
    pub fn set(&mut self, now_ns: u64, conditions: Conditions) {
        if conditions.cross_traffic != self.conditions.cross_traffic {
            (self.cross_next_ns, self.cross_until_ns) = (now_ns, now_ns);
        }
        self.change(now_ns, |path| path.conditions = conditions);
    }

    /// Starts a trace, which replaces the rate and the delay of the conditions and adds to their loss.
    pub fn set_trace(&mut self, now_ns: u64, trace: Option<Arc<Trace>>) {
        self.change(now_ns, |path| path.trace = trace.map(|trace| (trace, now_ns)));
    }

    fn change(&mut self, now_ns: u64, change: impl FnOnce(&mut Path)) {
        self.add_cross_traffic(now_ns);
        let waiting_bytes = self.waiting_bytes(now_ns);
        change(self);
        (self.free_at_ns, self.free_at_fraction) = (now_ns, 0);
        if waiting_bytes > 0 {
            self.serialise(now_ns, waiting_bytes);
        }
    }

    /// Decides whether and when a packet of `len` bytes that arrives now is delivered. `now_ns` must never decrease.
    pub fn offer(&mut self, now_ns: u64, len: usize) -> Verdict {
        self.counters.offered += 1;
        self.counters.offered_bytes += len as u64;
        self.add_cross_traffic(now_ns);
        let verdict = self.decide(now_ns, len as u64);
        match verdict {
            Verdict::Deliver { at_ns } => self.latest_delivery_ns = self.latest_delivery_ns.max(at_ns),
            Verdict::Drop(DropReason::Cut) => self.counters.dropped_cut += 1,
            Verdict::Drop(DropReason::TooBig) => self.counters.dropped_too_big += 1,
            Verdict::Drop(DropReason::Policed) => self.counters.dropped_policed += 1,
            Verdict::Drop(DropReason::QueueFull) => self.counters.dropped_queue_full += 1,
            Verdict::Drop(DropReason::Random) => self.counters.dropped_random += 1,
            Verdict::Drop(DropReason::Burst) => self.counters.dropped_burst += 1,
        }
        verdict
    }

    /// Decides whether to duplicate a packet that is delivered at `at_ns`. Returns the copy's delivery time if so.
    pub fn again(&mut self, at_ns: u64) -> Option<u64> {
        let lateness = self.copies.below(self.conditions.jitter.as_nanos() as u64 + 1);
        self.copies.happens(self.conditions.duplicate).then_some(at_ns + lateness)
    }

    /// Returns the number of bytes in the bottleneck's queue, including the packet being sent.
    pub fn waiting_bytes(&self, now_ns: u64) -> u64 {
        if let Some((trace, start_ns)) = &self.trace {
            let until = |ns: u64| trace.capacity_until(ns - start_ns);
            return (until(self.free_at_ns.max(now_ns)) - until(now_ns)).round() as u64;
        }
        let Some(rate_bps) = self.conditions.rate_bps else { return 0 };
        let waiting_ns = self.free_at_ns.saturating_sub(now_ns);
        (waiting_ns as u128 * rate_bps as u128).div_ceil(8 * NS_PER_S as u128) as u64
    }

    pub fn counters(&self) -> Counters {
        self.counters
    }

    pub fn counters_mut(&mut self) -> &mut Counters {
        &mut self.counters
    }

    fn decide(&mut self, now_ns: u64, len: u64) -> Verdict {
        // Every packet consumes the same number of random values, so that the fate of one packet does not change that
        // of later packets.
        let luck = self.random.fraction();
        let lost_in_burst = self.is_lost_in_burst();
        let lateness = self.random.below(self.conditions.jitter.as_nanos() as u64 + 1);

        if self.conditions.cut {
            return Verdict::Drop(DropReason::Cut);
        }
        if self.conditions.mtu_bytes.is_some_and(|mtu| len > mtu as u64) {
            return Verdict::Drop(DropReason::TooBig);
        }
        if !self.take_tokens(now_ns, len) {
            return Verdict::Drop(DropReason::Policed);
        }
        let Some(sent_ns) = self.enqueue(now_ns, len) else { return Verdict::Drop(DropReason::QueueFull) };
        let step = self.trace.as_ref().map(|(trace, start_ns)| trace.step_at(sent_ns - start_ns));
        if luck < self.conditions.loss + step.map_or(0.0, |step| step.loss) {
            return Verdict::Drop(DropReason::Random);
        }
        if lost_in_burst {
            return Verdict::Drop(DropReason::Burst);
        }
        let released_ns = sent_ns.next_multiple_of((self.conditions.slot.as_nanos() as u64).max(1));
        let delay = step.map_or(self.conditions.delay, |step| step.delay);
        let at_ns = released_ns + delay.as_nanos() as u64 + lateness;
        let not_before_ns = if self.conditions.reorder { 0 } else { self.latest_delivery_ns };
        Verdict::Deliver { at_ns: at_ns.max(not_before_ns) }
    }

    /// Returns whether the policer lets `len` bytes pass, and takes their tokens if it does.
    fn take_tokens(&mut self, now_ns: u64, len: u64) -> bool {
        let Some(Policer { rate_bps, burst_bytes }) = self.conditions.policer else { return true };
        let refill_ns = |bytes: u64| (bytes as u128 * 8 * NS_PER_S as u128 / rate_bps as u128) as u64;
        let full_at_ns = self.bucket_full_at_ns.max(now_ns) + refill_ns(len);
        let passes = full_at_ns - now_ns <= refill_ns(burst_bytes);
        if passes {
            self.bucket_full_at_ns = full_at_ns;
        }
        passes
    }

    /// Queues the packets of cross traffic that have arrived since the last call.
    fn add_cross_traffic(&mut self, now_ns: u64) {
        let Some(CrossTraffic { rate_bps, on, off }) = self.conditions.cross_traffic else { return };
        let gap = Duration::from_nanos(CROSS_PACKET_BYTES * 8 * NS_PER_S / rate_bps);
        while self.cross_next_ns <= now_ns {
            if self.cross_next_ns >= self.cross_until_ns {
                self.cross_next_ns += self.cross_random.around(off).as_nanos() as u64;
                self.cross_until_ns = self.cross_next_ns + self.cross_random.around(on).as_nanos() as u64;
                continue;
            }
            if self.enqueue(self.cross_next_ns, CROSS_PACKET_BYTES).is_some() {
                self.counters.cross_bytes += CROSS_PACKET_BYTES;
            }
            self.cross_next_ns += self.cross_random.around(gap).as_nanos() as u64;
        }
    }

    /// Returns the time when the bottleneck will have sent a packet that arrives now, or `None` if its queue is full.
    fn enqueue(&mut self, now_ns: u64, len: u64) -> Option<u64> {
        if self.conditions.queue_limit_bytes().is_some_and(|limit| self.waiting_bytes(now_ns) + len > limit) {
            return None;
        }
        while self.leaving_ns.pop_front_if(|at_ns| *at_ns <= now_ns).is_some() {}
        if self.conditions.queue_packets.is_some_and(|limit| self.leaving_ns.len() >= limit) {
            return None;
        }
        let sent_ns = self.serialise(now_ns, len);
        if self.conditions.queue_packets.is_some() {
            self.leaving_ns.push_back(sent_ns);
        }
        Some(sent_ns)
    }

    /// Queues `len` bytes at the bottleneck, and returns the time when their last bit has been sent.
    fn serialise(&mut self, now_ns: u64, len: u64) -> u64 {
        if let Some((trace, start_ns)) = &self.trace {
            let from_ns = self.free_at_ns.max(now_ns);
            let end_ns = start_ns + trace.time_for(trace.capacity_until(from_ns - start_ns) + len as f64);
            self.free_at_ns = end_ns.max(from_ns);
            return self.free_at_ns;
        }
        let Some(rate_bps) = self.conditions.rate_bps else { return now_ns };
        if self.free_at_ns < now_ns {
            (self.free_at_ns, self.free_at_fraction) = (now_ns, 0);
        }
        let duration = len as u128 * 8 * NS_PER_S as u128 + self.free_at_fraction as u128;
        self.free_at_ns += (duration / rate_bps as u128) as u64;
        self.free_at_fraction = (duration % rate_bps as u128) as u64;
        self.free_at_ns
    }

    fn is_lost_in_burst(&mut self) -> bool {
        let burst = self.conditions.burst.unwrap_or(Burst { enter: 0.0, leave: 1.0, loss: 0.0 });
        let transition = if self.in_burst { burst.leave } else { burst.enter };
        self.in_burst ^= self.random.happens(transition);
        self.random.happens(burst.loss) && self.in_burst
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const PACKET: usize = 1500;

    fn ms(ms: u64) -> Duration {
        Duration::from_millis(ms)
    }

    fn deliveries(path: &mut Path, packets: u64, gap_ns: u64) -> Vec<u64> {
        (0..packets)
            .filter_map(|n| match path.offer(n * gap_ns, PACKET) {
                Verdict::Deliver { at_ns } => Some(at_ns),
                Verdict::Drop(_) => None,
            })
            .collect()
    }

    #[test]
    fn default_conditions_deliver_packets_immediately() {
        let mut path = Path::new(Conditions::default(), 1);
        assert_eq!(path.offer(17, PACKET), Verdict::Deliver { at_ns: 17 });
    }

    #[test]
    fn rate_limit_spaces_packets_and_a_full_queue_drops_them() {
        let conditions = Conditions { rate_bps: Some(12_000_000), queue_bytes: Some(15_000), ..Conditions::default() };
        let mut path = Path::new(conditions, 1);
        let at = deliveries(&mut path, 20, 0);
        assert_eq!(at, (1..=10).map(|n| n * 1_000_000).collect::<Vec<_>>());
        assert_eq!(path.counters().dropped_queue_full, 10);
        assert_eq!(path.waiting_bytes(0), 15_000);
        assert_eq!(path.waiting_bytes(4_000_000), 9_000);
    }

    #[test]
    fn small_packets_count_against_the_packet_limit_of_the_queue() {
        let conditions = Conditions { rate_bps: Some(800_000), queue_packets: Some(2), ..Conditions::default() };
        let mut path = Path::new(conditions, 1);
        let full = [0, 0, 0, 1_000_000, 1_000_000]
            .map(|now_ns| path.offer(now_ns, 100) == Verdict::Drop(DropReason::QueueFull));
        assert_eq!(full, [false, false, true, false, true]);
    }

    #[test]
    fn default_queue_is_one_bandwidth_delay_product() {
        let ocean = Conditions { delay: ms(75), rate_bps: Some(200_000_000), ..Conditions::default() };
        assert_eq!(ocean.queue_limit_bytes(), Some(3_750_000));
        assert_eq!(Conditions::default().queue_limit_bytes(), None);
    }

    #[test]
    fn cut_link_drops_all_packets_until_it_is_restored() {
        let mut path = Path::new(Conditions { cut: true, ..Conditions::default() }, 1);
        assert_eq!(path.offer(0, PACKET), Verdict::Drop(DropReason::Cut));
        path.set(5, Conditions::default());
        assert_eq!(path.offer(5, PACKET), Verdict::Deliver { at_ns: 5 });
    }

    #[test]
    fn drops_packets_larger_than_the_mtu() {
        let mut path = Path::new(Conditions { mtu_bytes: Some(1280), ..Conditions::default() }, 1);
        assert_eq!(path.offer(0, 1281), Verdict::Drop(DropReason::TooBig));
        assert_eq!(path.offer(0, 1280), Verdict::Deliver { at_ns: 0 });
        assert_eq!(path.counters().dropped_too_big, 1);
    }

    #[test]
    fn duplication_does_not_change_the_loss_or_delay_of_other_packets() {
        let lossy = Conditions { loss: 0.1, jitter: ms(1), ..Conditions::default() };
        let run = |duplicate| {
            let mut path = Path::new(Conditions { duplicate, ..lossy }, 5);
            let verdicts: Vec<Verdict> = (0..1000).map(|n| path.offer(n, PACKET)).collect();
            let copies = (0..1000).filter(|n| path.again(*n).is_some_and(|at| at >= *n)).count();
            (verdicts, copies)
        };
        let ((plain, none), (doubled, copies)) = (run(0.0), run(0.2));
        assert_eq!((plain, none), (doubled, 0));
        assert!((150..250).contains(&copies), "{copies}");
    }

    #[test]
    fn queued_bytes_are_kept_when_the_rate_changes() {
        let slow = Conditions { rate_bps: Some(12_000_000), ..Conditions::default() };
        let mut path = Path::new(slow, 1);
        deliveries(&mut path, 10, 0);
        path.set(0, Conditions { rate_bps: Some(120_000_000), ..slow });
        assert_eq!(path.waiting_bytes(0), 15_000);
        assert_eq!(path.waiting_bytes(1_000_000), 0);
    }

    #[test]
    fn burst_loss_has_the_expected_mean_rate_and_burst_length() {
        let burst = Burst { enter: 0.005, leave: 0.2, loss: 1.0 };
        let mut path = Path::new(Conditions { burst: Some(burst), ..Conditions::default() }, 3);
        let lost: Vec<bool> = (0..200_000).map(|n| matches!(path.offer(n, PACKET), Verdict::Drop(_))).collect();
        let losses = lost.iter().filter(|lost| **lost).count() as f64;
        let runs = lost.windows(2).filter(|pair| pair[1] && !pair[0]).count() as f64;
        assert!((losses / 200_000.0 - burst.mean_loss()).abs() < 0.003, "mean loss {}", losses / 200_000.0);
        assert!((losses / runs - 5.0).abs() < 0.7, "mean burst length {}", losses / runs);
    }

    #[test]
    fn a_policer_passes_its_burst_and_then_its_rate_without_delay() {
        let policer = Some(Policer { rate_bps: 12_000_000, burst_bytes: 15_000 });
        let mut path = Path::new(Conditions { policer, ..Conditions::default() }, 1);
        let at = deliveries(&mut path, 1001, 100_000);
        assert_eq!(at[..10], (0..10).map(|n| n * 100_000).collect::<Vec<_>>());
        assert_eq!((at.len(), path.counters().dropped_policed), (110, 891));
    }

    #[test]
    fn a_radio_delivers_packets_in_bursts() {
        let mut path = Path::new(Conditions { slot: ms(10), ..Conditions::default() }, 1);
        assert_eq!(deliveries(&mut path, 5, 4_000_000), [0, 10, 10, 20, 20].map(|ms| ms * 1_000_000));
    }

    #[test]
    fn a_trace_holds_packets_during_a_pause_and_keeps_their_order() {
        let mut path = Path::new(Conditions::default(), 1);
        path.set_trace(0, Some(Arc::new(Trace::parse("2.5 12 20 0\n10 0 20 0\n10 12 5 0").unwrap())));
        let ms: Vec<u64> = deliveries(&mut path, 8, 0).iter().map(|ns| (ns + 500_000) / 1_000_000).collect();
        assert_eq!(ms, [21, 22, 22, 22, 22, 22, 22, 23]);
        assert_eq!(path.waiting_bytes(5_000_000), 8250);
    }

    #[test]
    fn cross_traffic_comes_and_goes() {
        let cross_traffic = Some(CrossTraffic { rate_bps: 11_000_000, on: ms(500), off: ms(500) });
        let conditions = Conditions { rate_bps: Some(12_000_000), cross_traffic, ..Conditions::default() };
        let mut path = Path::new(conditions, 1);
        let delayed = deliveries(&mut path, 1000, 20_000_000).iter().filter(|at| *at % 20_000_000 > 1_000_000).count();
        assert!((400..600).contains(&delayed), "{delayed}");
        assert!((12_000_000..15_500_000).contains(&path.counters().cross_bytes), "{:?}", path.counters());
    }

    fn conditions() -> impl Strategy<Value = Conditions> {
        let burst = proptest::option::of((0.0..0.1, 0.05..1.0, 0.0..1.0))
            .prop_map(|burst| burst.map(|(enter, leave, loss)| Burst { enter, leave, loss }));
        let rate = proptest::option::of(100_000u64..1_000_000_000);
        let queue = proptest::option::of(1_500u64..10_000_000);
        (0u64..500, 0u64..50, 0.0..0.3, burst, rate, queue, any::<bool>()).prop_map(
            |(delay, jitter, loss, burst, rate_bps, queue_bytes, reorder)| Conditions {
                delay: ms(delay),
                jitter: ms(jitter),
                loss,
                burst,
                rate_bps,
                queue_bytes,
                reorder,
                ..Conditions::default()
            },
        )
    }

    fn arrivals() -> impl Strategy<Value = Vec<(u64, usize)>> {
        proptest::collection::vec((0u64..200_000, 20usize..=1500), 1..400)
    }

    proptest! {
        #[test]
        fn same_seed_gives_the_same_decisions(conditions in conditions(), arrivals in arrivals(), seed: u64) {
            let run = || {
                let (mut path, mut now) = (Path::new(conditions, seed), 0);
                arrivals.iter().map(|(gap, len)| { now += gap; path.offer(now, *len) }).collect::<Vec<_>>()
            };
            prop_assert_eq!(run(), run());
        }

        #[test]
        fn respects_the_delay_the_queue_limit_and_the_packet_order(conditions in conditions(), arrivals in arrivals(), seed: u64) {
            let (mut path, mut now, mut latest) = (Path::new(conditions, seed), 0, 0);
            for (gap, len) in arrivals {
                now += gap;
                let verdict = path.offer(now, len);
                if let Some(limit) = conditions.queue_limit_bytes() {
                    prop_assert!(path.waiting_bytes(now) <= limit + 1, "the queue exceeds its limit by more than a rounding error");
                }
                if let Verdict::Deliver { at_ns } = verdict {
                    prop_assert!(at_ns >= now + conditions.delay.as_nanos() as u64);
                    prop_assert!(conditions.reorder || at_ns >= latest);
                    latest = at_ns;
                }
            }
        }

        #[test]
        fn rate_is_never_exceeded(rate_bps in 100_000u64..10_000_000_000, arrivals in arrivals(), seed: u64) {
            let conditions = Conditions { rate_bps: Some(rate_bps), ..Conditions::default() };
            let (mut path, mut now, mut sent_bits) = (Path::new(conditions, seed), 0, 0u128);
            let start = arrivals[0].0;
            for (gap, len) in arrivals {
                now += gap;
                if let Verdict::Deliver { at_ns } = path.offer(now, len) {
                    sent_bits += len as u128 * 8;
                    let allowed = (at_ns - start + 1) as u128 * rate_bps as u128 / NS_PER_S as u128;
                    prop_assert!(sent_bits <= allowed + 1, "{sent_bits} bits by {at_ns} ns");
                }
            }
        }

        #[test]
        fn random_loss_is_near_its_probability(loss in 0.0..0.5f64, seed: u64) {
            const PACKETS: u64 = 20_000;
            let mut path = Path::new(Conditions { loss, ..Conditions::default() }, seed);
            let arrived = deliveries(&mut path, PACKETS, 1).len() as f64;
            let sigma = (loss * (1.0 - loss) / PACKETS as f64).sqrt();
            prop_assert!((1.0 - arrived / PACKETS as f64 - loss).abs() <= 6.0 * sigma + 1e-9);
        }
    }
}
