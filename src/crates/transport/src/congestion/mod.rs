//! Congestion control: how fast a session sends, and how much it may have in flight. docs/internals/transport.md
//! explains the design and lists its departures from BBRv3 (draft-ietf-ccwg-bbr).
//!
//! | Module | Job |
//! |---|---|
//! | `rtt` | Estimates the RTT, with and without a queue. |
//! | `rate` | Samples the delivery rate. |
//! | `max_bw` | Estimates the path's rate from those samples. |
//! | `queue` | Tells how full the bottleneck's queue is. |
//! | `random_loss` | Tells random loss from the loss that congestion causes. |
//! | `overflow` | Bounds the data in flight while the queue keeps overflowing. |
//! | `round` | Collects what was acknowledged and lost in one round trip. |
//! | `bbr` | The control loop, which turns these estimates into a pacing rate and a window. |
//! | `probing` | Decides how often and how hard the control loop probes for more bandwidth. |
//! | `resume` | Starts at a rate that a packet train or an earlier session suggests. |
//! | `one_way` | Measures the queue in the sender's direction from the receiver's timestamps. |
//! | `low_delay` | The control loop that replaces `bbr` beside a call or other peers' transfers, and for the class `background`. |
//! | `mode` | Chooses between the two loops. |
//! | `ceiling` | Caps the rate of either loop while other people need the line. |
//! | `pacer` | Spreads packets over time. |

mod bbr;
mod ceiling;
mod low_delay;
mod max_bw;
mod mode;
mod one_way;
mod overflow;
mod pacer;
mod probing;
mod queue;
mod random_loss;
mod rate;
mod resume;
mod round;
mod rtt;

pub use resume::{RATE_LIFETIME, SavedRate};

use crate::packet::{
    MTU_BYTES,
    frame::{CrossTraffic, Feedback},
};
use arctic_core::model::{Congestion, Mono, TrafficClass};
use bbr::Bbr;
pub(crate) use bbr::TIMER;
use ceiling::{Ceiling, Observation};
use mode::Mode;
use pacer::Pacer;
use random_loss::Tally;
use rate::{DeliveryState, RateSampler};
pub(crate) use rtt::RttEstimator;
use std::time::Duration;

const PACKET_BYTES: f64 = MTU_BYTES as f64;
const INITIAL_WINDOW: f64 = 32.0 * PACKET_BYTES;
/// Nobody fills a queue whose packets arrive in less than this share of the time in which they were sent.
const DRAINING_STRETCH: f64 = 0.8;

/// A packet in flight, and the state of the sender when it was sent.
#[derive(Debug, Clone, Copy)]
pub(crate) struct SentPacket {
    pub at: Mono,
    pub bytes: u64,
    /// Whether the packet exceeds the confirmed MTU. Its loss then says nothing about congestion (RFC 9000 §14.4).
    pub is_mtu_probe: bool,
    pub dscp: u8,
    /// Whether the packet's DSCP differs from that of most traffic. A router may queue it separately, so its RTT says nothing
    /// about the queue of the other packets.
    pub is_aside: bool,
    delivery: DeliveryState,
    /// Whether the packet bypassed the window and the pacer. `paced_bytes` is the total size of all packets so far that did not.
    is_exempt: bool,
    paced_bytes: u64,
    /// Whether the sender was well below the path's rate, so that it cannot have caused the packet's loss.
    is_below_rate: bool,
    /// Whether the sender had emptied the queue in order to measure the RTT with this packet.
    probes_rtt: bool,
    /// The other traffic on this host's uplink in kB/s, and whether the sender was slower than BBR in order to give way.
    other_kbytes: u32,
    is_held_back: bool,
}

/// The packets that one ACK frame newly acknowledged.
struct Ack {
    now: Mono,
    /// When the frame would have arrived if the peer had not delayed it.
    arrived: Mono,
    /// When the highest packet reached the peer, in microseconds on its clock, if other traffic shares an uplink.
    reached_us: Option<u32>,
    /// The lowest recent RTT, without the peer's delay.
    min_rtt: Duration,
    /// The packet that was sent last.
    newest: SentPacket,
    delivered: u64,
    /// The delivery rate in bytes per second.
    sample: Option<f64>,
    /// The bytes that are still in flight.
    in_flight: u64,
}

pub(crate) struct CongestionController {
    pub rtt: RttEstimator,
    sampler: RateSampler,
    bbr: Bbr,
    mode: Mode,
    ceiling: Ceiling,
    /// Whether the ceiling is in force, and the bytes per second below which it would harm videos and games.
    gives_way: bool,
    pub live_rate: f64,
    /// This path's part of the other traffic in kB/s, on this host's uplink and on the peer's.
    other_kbytes: [u32; 2],
    /// Whether the ceiling or the class `background` keeps the sender slower than BBR would.
    is_held_back: bool,
    paced_bytes: u64,
    exempt_in_flight: u64,
    pacer: Pacer,
    in_flight: u64,
    is_exempt: bool,
    /// The packets of the ACK frame that is being processed: the one that was sent last, and the size of all of them.
    newly_acked: Option<(SentPacket, u64)>,
    /// The acknowledged bytes of packets with a minority DSCP. They are added to the next delivery rate sample of the main DSCP.
    acked_aside: u64,
}

impl CongestionController {
    pub(crate) fn new(now: Mono, rtt: Duration, saved: Option<SavedRate>) -> Self {
        let mut controller = Self {
            rtt: RttEstimator::new(now, rtt),
            sampler: RateSampler::new(now),
            bbr: Bbr::new(now, rtt, saved),
            mode: Mode::default(),
            ceiling: Ceiling::new(),
            gives_way: false,
            live_rate: 0.0,
            other_kbytes: [0; 2],
            is_held_back: false,
            paced_bytes: 0,
            exempt_in_flight: 0,
            pacer: Pacer::new(now),
            in_flight: 0,
            is_exempt: false,
            newly_acked: None,
            acked_aside: 0,
        };
        controller.update_pacer();
        controller
    }

    /// Returns to Startup after an outage. It does nothing behind an overflowing queue, where Startup would add to the congestion.
    pub(crate) fn restart(&mut self, now: Mono) {
        if !self.bbr.is_bounded() {
            self.bbr.restart(now);
            self.mode.leave_low_delay();
            self.update_pacer();
        }
    }

    pub(crate) fn report(&self) -> Congestion {
        let pacer::Limits { rate, window, bound, .. } = self.pacer.limits;
        Congestion {
            mode: self.mode.report(&self.bbr),
            window_bytes: window.min(bound) as u64,
            pacing_bps: 8 * rate as u64,
        }
    }

    /// Returns the path's rate for later sessions, once the path has been full.
    pub(crate) fn saved_rate(&self) -> Option<SavedRate> {
        self.bbr.saved_rate()
    }

    /// Returns the bytes that the path has been seen to deliver in `time`.
    pub(crate) fn delivered_within(&self, time: Duration) -> u64 {
        (self.bbr.max_bw() * time.as_secs_f64()) as u64
    }

    /// Returns the bytes that the path is expected to deliver in `time`, also if that rate is not confirmed yet.
    pub(crate) fn expected_within(&self, time: Duration) -> u64 {
        (self.bbr.expected_bw() * time.as_secs_f64()) as u64
    }

    /// Returns the share of lost packets against which parity should protect, once that is known.
    pub(crate) fn loss_for_parity(&self) -> Option<f64> {
        self.bbr.loss_for_parity()
    }

    /// Returns when the pacer lets the next packet leave.
    pub(crate) fn next_send(&self) -> Mono {
        self.pacer.next_send()
    }

    pub(crate) fn may_send(&self, now: Mono) -> bool {
        self.next_send() <= now && self.has_room()
    }

    /// Returns whether the window has room, and the pacer is at most one packet away from sending.
    pub(crate) fn may_send_early(&self, now: Mono) -> bool {
        self.has_room() && self.next_send() <= now + self.pacer.packet_time()
    }

    pub(crate) fn in_flight(&self) -> u64 {
        self.in_flight
    }

    pub(crate) fn has_room(&self) -> bool {
        self.pacer.has_room(self.in_window())
    }

    /// Returns the bytes in flight that count against the window.
    fn in_window(&self) -> u64 {
        self.in_flight - if self.mode.keeps_queue_short() { self.exempt_in_flight } else { 0 }
    }

    /// Exempts the next packet, which belongs to a call, from the congestion window and the pacer.
    pub(crate) fn spare_next(&mut self) {
        self.is_exempt = true;
    }

    fn leave_flight(&mut self, packet: &SentPacket) {
        self.in_flight -= packet.bytes;
        self.exempt_in_flight -= if packet.is_exempt { packet.bytes } else { 0 };
    }

    /// Sets whether the next packets bypass the window and the pacer. They do not use up the pacing rate, and their delivery
    /// rate samples count as application-limited.
    pub(crate) fn set_exempt(&mut self, is_exempt: bool) {
        self.is_exempt = is_exempt;
        if is_exempt {
            self.pacer.is_paced = false;
            self.sampler.on_app_limited(self.in_flight);
        }
    }

    pub(crate) fn on_sent(&mut self, now: Mono, bytes: u64) -> SentPacket {
        if self.bbr.expire(now) || self.mode.ends_drain(now) {
            self.update_pacer();
        }
        if self.in_flight == 0 {
            // The next sample of the rate begins now.
            self.acked_aside = 0;
        }
        let delivery = self.sampler.on_sent(now, self.in_flight);
        self.in_flight += bytes;
        if self.is_exempt {
            self.exempt_in_flight += bytes;
            self.mode.one_way.on_exempt(bytes);
        } else {
            self.paced_bytes += bytes;
            self.pacer.on_sent(now, bytes, self.in_window());
        }
        let is_below_rate = self.bbr.is_below_rate(delivery.is_app_limited, self.in_flight);
        let probes_rtt = self.bbr.on_sent(now);
        let Self { is_exempt, paced_bytes, .. } = *self;
        SentPacket {
            at: now,
            bytes,
            is_mtu_probe: false,
            dscp: 0,
            is_aside: false,
            delivery,
            is_exempt,
            paced_bytes,
            is_below_rate,
            probes_rtt,
            other_kbytes: self.other_kbytes[0],
            is_held_back: self.is_held_back,
        }
    }

    /// Records that the session has nothing to send. If the window has room, the next rate samples are application-limited.
    pub(crate) fn on_app_limited(&mut self) {
        self.pacer.is_paced = false;
        if self.has_room() {
            self.sampler.on_app_limited(self.in_flight);
        }
    }

    /// Records that the next packet belongs to a download inside UDP.
    pub(crate) fn on_download(&mut self) {
        self.bbr.on_download();
    }

    /// Records the class of data that the path carries.
    pub(crate) fn on_class(&mut self, class: TrafficClass, bytes: usize) {
        self.ceiling.background.on_sent(class, bytes);
    }

    /// Returns whether the path leaves part of its line to traffic that does not pass through the sessions.
    pub(crate) fn gives_way(&self) -> bool {
        self.gives_way
    }

    fn count(&mut self, packet: &SentPacket, tally: Tally) {
        self.bbr.count(packet, tally);
        self.ceiling.count(tally);
    }

    pub(crate) fn on_lost(&mut self, packet: &SentPacket) {
        self.leave_flight(packet);
        if !packet.is_mtu_probe {
            self.mode.loss.on_lost(1);
            self.count(packet, Tally { packets: 1.0, lost: 1.0 });
        }
    }

    /// Records one newly acknowledged packet. `was_lost` is true if it had been declared lost, in which case that loss is undone.
    pub(crate) fn on_acked(&mut self, now: Mono, packet: &SentPacket, was_lost: bool) {
        if !was_lost {
            self.leave_flight(packet);
            self.count(packet, Tally { packets: 1.0, lost: 0.0 });
        } else if !packet.is_mtu_probe {
            self.mode.loss.on_late();
            self.count(packet, Tally { packets: 0.0, lost: -1.0 });
        }
        if packet.is_aside {
            return self.acked_aside += packet.bytes;
        }
        self.bbr.on_acked(now, packet);
        let (newest, bytes) = self.newly_acked.get_or_insert((*packet, 0));
        *bytes += packet.bytes + std::mem::take(&mut self.acked_aside);
        if packet.at >= newest.at {
            *newest = *packet;
        }
    }

    /// Records the feedback of the next ACK frame. `own` and `other_kbytes` are the traffic on this host's uplink.
    pub(crate) fn on_feedback(&mut self, now: Mono, feedback: Feedback, own: CrossTraffic, other_kbytes: u32) {
        // Each peer that has a transfer makes room for its part of the other traffic.
        let part = |kbytes: u32, uplink: CrossTraffic| kbytes / u32::from(uplink.peers.max(1));
        self.other_kbytes = [part(other_kbytes, own), part(feedback.other_kbytes, feedback.cross_traffic)];
        self.mode.on_feedback(now, feedback, own);
    }

    /// Records that an ACK frame's highest packet is newly acknowledged.
    pub(crate) fn on_highest_acked(&mut self, now: Mono, packet: &SentPacket) {
        self.mode.on_highest_acked(now, packet);
    }

    /// Returns and clears the flag that asks for all peers on this path's uplinks to keep the overloaded queue short.
    pub(crate) fn take_crowded(&mut self) -> bool {
        std::mem::take(&mut self.mode.finds_crowd)
    }

    /// Returns the other traffic at both ends of the path, as of the latest ACK frame.
    pub(crate) fn cross_traffic(&self) -> CrossTraffic {
        self.mode.cross_traffic
    }

    /// Returns how long the latest packet waited on its way to the peer.
    pub(crate) fn queue_delay(&self) -> Duration {
        self.rtt.latest().saturating_sub(self.rtt.min()).min(self.mode.one_way.latest_queue().unwrap_or(Duration::MAX))
    }

    /// Returns whether the delay towards the peer is higher than the path's jitter explains.
    pub(crate) fn has_standing_queue(&self) -> bool {
        self.mode.one_way.reading().standing_for > 0.0
    }

    /// Updates the estimates after all packets of an ACK frame have been recorded. The peer held the frame back for
    /// `delay`. It rebuilt `rebuilt` of the `packets` from parity, so the path lost those and did not deliver them.
    pub(crate) fn on_ack_frame(&mut self, now: Mono, delay: Duration, packets: u64, rebuilt: u64) {
        let Some((mut newest, bytes)) = self.newly_acked.take() else { return };
        let rebuilt = rebuilt.min(packets);
        self.count(&newest, Tally { packets: 0.0, lost: rebuilt as f64 });
        self.mode.loss.on_lost(rebuilt);
        self.mode.loss.on_ack_frame(packets - rebuilt);
        let delivered = bytes - bytes * rebuilt / packets;
        let min_rtt = self.rtt.min();
        let sample = self.sampler.on_acked(now, &newest, delivered, min_rtt);
        let arrived = Mono::from_duration(now.since_start().saturating_sub(delay));

        self.review_ceiling(now, &newest, delivered);
        // BBR keeps its estimate while the sender gives way, so that it can return to the full rate at once.
        newest.delivery.is_app_limited |= newest.is_held_back;
        self.bbr.on_ack_frame(&Ack {
            now,
            arrived,
            reached_us: self.mode.arrived_us.take().filter(|_| self.mode.cross_traffic != CrossTraffic::default()),
            min_rtt,
            newest,
            delivered,
            sample,
            in_flight: self.in_flight,
        });
        self.mode.on_ack_frame(now, &mut self.bbr, &self.ceiling);
        self.update_pacer();
    }

    fn review_ceiling(&mut self, now: Mono, newest: &SentPacket, delivered_bytes: u64) {
        let reading = self.mode.one_way.reading();
        let packet_time = PACKET_BYTES / self.bbr.max_bw().max(1.0);
        let seen = Observation {
            sent_at: newest.at,
            delivered_bytes,
            others: [newest.other_kbytes, self.other_kbytes[1]].map(|kbytes| 1e3 * f64::from(kbytes)),
            queue: if reading.stretch < DRAINING_STRETCH { 0.0 } else { reading.queue - packet_time },
            tolerance: self.mode.one_way.present_tolerance(),
            // A download inside UDP has its own window, so it looks application-limited even while it fills the path.
            is_backlogged: !newest.delivery.is_app_limited || self.bbr.has_download(),
        };
        self.ceiling.on_ack_frame(now, &seen, self.bbr.max_bw());
    }

    fn update_pacer(&mut self) {
        let mut limits = self.mode.limits().unwrap_or_else(|| self.bbr.limits());
        let ceiling = self.ceiling.get().map(|rate| rate.max(self.live_rate));
        self.gives_way = ceiling.is_some();
        self.is_held_back = self.ceiling.background.is_active();
        if let Some(rate) = ceiling.filter(|rate| *rate < limits.rate) {
            self.is_held_back = true;
            limits.burst *= rate / limits.rate;
            limits.rate = rate;
        }
        self.pacer.set_limits(limits, self.in_window());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_trains_follow_a_train_that_shared_one_ack() {
        let mut controller = CongestionController::new(Mono::default(), Duration::from_millis(600), None);
        let send_at = |controller: &mut CongestionController, ms| {
            let now = Mono::from_ms(ms);
            let next = || controller.may_send(now).then(|| controller.on_sent(now, MTU_BYTES as u64));
            std::iter::from_fn(next).collect::<Vec<_>>()
        };
        let (train, now) = (send_at(&mut controller, 1000), Mono::from_ms(1615));
        train.iter().for_each(|packet| controller.on_acked(now, packet, false));
        controller.on_ack_frame(now, Duration::ZERO, train.len() as u64, 0);
        let bursts = (1615..2215).map(|ms| send_at(&mut controller, ms).len()).filter(|packets| *packets > 0);
        let bursts: Vec<usize> = bursts.collect();
        assert!(bursts.len() >= 2 && bursts.iter().all(|packets| *packets >= 20), "{bursts:?}");
    }

    // The peer acknowledges a packet that it has rebuilt, so only its count of such packets reveals the loss.
    #[test]
    fn packets_that_parity_rebuilt_count_towards_the_loss_rate() {
        let mut controller = CongestionController::new(Mono::default(), Duration::from_millis(50), None);
        for n in 1..=2000 {
            let (sent_at, now) = (Mono::from_ms(n * 100), Mono::from_ms(n * 100 + 50));
            controller.on_app_limited();
            let packet = controller.on_sent(sent_at, 200);
            controller.on_acked(now, &packet, false);
            controller.on_ack_frame(now, Duration::ZERO, 1, u64::from(n % 10 == 0));
        }
        let loss = controller.loss_for_parity().unwrap();
        assert!((0.09..0.11).contains(&loss), "one in ten lost gave a rate of {loss}");
    }
}
