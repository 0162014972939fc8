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
//! | `pacer` | Spreads packets over time. |

mod bbr;
mod max_bw;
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

use super::MTU_BYTES;
use arctic_core::model::Mono;
use bbr::Bbr;
use pacer::Pacer;
use random_loss::Tally;
use rate::{DeliveryState, RateSampler};
use rtt::RttEstimator;
use std::time::Duration;

const PACKET_BYTES: f64 = MTU_BYTES as f64;
const INITIAL_WINDOW: f64 = 32.0 * PACKET_BYTES;

/// A packet in flight, and the state of the sender when it was sent.
#[derive(Debug, Clone, Copy)]
pub(super) struct SentPacket {
    pub at: Mono,
    pub bytes: u64,
    /// Whether the packet exceeds the confirmed MTU. Its loss then says nothing about congestion (RFC 9000 §14.4).
    pub is_mtu_probe: bool,
    delivery: DeliveryState,
    /// Whether the sender was well below the path's rate, so that it cannot have caused the packet's loss.
    is_below_rate: bool,
    /// Whether the sender had emptied the queue in order to measure the RTT with this packet.
    probes_rtt: bool,
}

/// The packets that one ACK frame newly acknowledged.
struct Ack {
    now: Mono,
    /// When the frame would have arrived if the peer had not delayed it.
    arrived: Mono,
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

pub(super) struct CongestionController {
    pub rtt: RttEstimator,
    sampler: RateSampler,
    bbr: Bbr,
    pacer: Pacer,
    in_flight: u64,
    is_exempt: bool,
    /// The packets of the ACK frame that is being processed: the one that was sent last, and the size of all of them.
    newly_acked: Option<(SentPacket, u64)>,
}

impl CongestionController {
    pub fn new(now: Mono, rtt: Duration, saved: Option<SavedRate>) -> Self {
        let mut controller = Self {
            rtt: RttEstimator::new(now, rtt),
            sampler: RateSampler::new(now),
            bbr: Bbr::new(now, rtt, saved),
            pacer: Pacer::new(now),
            in_flight: 0,
            is_exempt: false,
            newly_acked: None,
        };
        controller.update_pacer();
        controller
    }

    /// Forgets the path's rate, because the peer has moved to another path (RFC 9000 §9.4).
    pub fn on_new_path(&mut self, now: Mono) {
        self.bbr = Bbr::new(now, self.rtt.smoothed(), None);
        self.update_pacer();
    }

    /// Returns to Startup after an outage. Behind an overflowing queue, that would only add to the congestion.
    pub fn restart(&mut self, now: Mono) {
        if !self.bbr.is_bounded() {
            self.bbr.restart(now);
            self.update_pacer();
        }
    }

    /// Returns the path's rate for later sessions, once the path has been full.
    pub fn saved_rate(&self) -> Option<SavedRate> {
        self.bbr.saved_rate()
    }

    /// Returns the bytes that the path has been seen to deliver in `time`.
    pub fn delivered_within(&self, time: Duration) -> u64 {
        (self.bbr.max_bw() * time.as_secs_f64()) as u64
    }

    /// Returns the bytes that the path is expected to deliver in `time`, also if that rate is not confirmed yet.
    pub fn expected_within(&self, time: Duration) -> u64 {
        (self.bbr.expected_bw() * time.as_secs_f64()) as u64
    }

    /// Returns the share of lost packets against which parity should protect, once that is known.
    pub fn loss_for_parity(&self) -> Option<f64> {
        self.bbr.loss_for_parity()
    }

    /// Returns when the pacer lets the next packet leave.
    pub fn next_send(&self) -> Mono {
        self.pacer.next_send()
    }

    pub fn may_send(&self, now: Mono) -> bool {
        self.next_send() <= now && self.has_room()
    }

    /// Returns whether the window has room, and the pacer is at most one packet away from sending.
    pub fn may_send_early(&self, now: Mono) -> bool {
        self.has_room() && self.next_send() <= now + self.pacer.packet_time()
    }

    pub fn in_flight(&self) -> u64 {
        self.in_flight
    }

    pub fn has_room(&self) -> bool {
        self.pacer.has_room(self.in_flight)
    }

    /// Sets whether the next packets leave regardless of the controller. They do not use up its pacing rate, and their rate
    /// is the application's.
    pub fn set_exempt(&mut self, is_exempt: bool) {
        self.is_exempt = is_exempt;
        if is_exempt {
            self.sampler.on_app_limited(self.in_flight);
        }
    }

    pub fn on_sent(&mut self, now: Mono, bytes: u64) -> SentPacket {
        if self.bbr.expire(now) {
            self.update_pacer();
        }
        let delivery = self.sampler.on_sent(now, self.in_flight);
        self.in_flight += bytes;
        if !self.is_exempt {
            self.pacer.on_sent(now, bytes, self.in_flight);
        }
        let is_below_rate = self.bbr.is_below_rate(delivery.is_app_limited, self.in_flight);
        let probes_rtt = self.bbr.on_sent(now);
        SentPacket { at: now, bytes, is_mtu_probe: false, delivery, is_below_rate, probes_rtt }
    }

    /// Records that the session has nothing to send.
    pub fn on_app_limited(&mut self) {
        if self.has_room() {
            self.sampler.on_app_limited(self.in_flight);
        }
    }

    pub fn on_lost(&mut self, packet: &SentPacket) {
        self.in_flight -= packet.bytes;
        if !packet.is_mtu_probe {
            self.bbr.count(packet, Tally { packets: 1.0, lost: 1.0 });
        }
    }

    /// Records one newly acknowledged packet. `was_lost` tells that it had been declared lost, but was only late.
    pub fn on_acked(&mut self, now: Mono, packet: &SentPacket, was_lost: bool) {
        if !was_lost {
            self.in_flight -= packet.bytes;
            self.bbr.count(packet, Tally { packets: 1.0, lost: 0.0 });
        } else if !packet.is_mtu_probe {
            self.bbr.count(packet, Tally { packets: 0.0, lost: -1.0 });
        }
        self.bbr.on_acked(now, packet);
        let (newest, bytes) = self.newly_acked.get_or_insert((*packet, 0));
        *bytes += packet.bytes;
        if packet.at >= newest.at {
            *newest = *packet;
        }
    }

    /// Updates the estimates after all packets of an ACK frame have been recorded. The peer held the frame back for
    /// `delay`. It rebuilt `rebuilt` of the `packets` from parity, so the path lost those and did not deliver them.
    pub fn on_ack_frame(&mut self, now: Mono, delay: Duration, packets: u64, rebuilt: u64) {
        let Some((newest, bytes)) = self.newly_acked.take() else { return };
        let rebuilt = rebuilt.min(packets);
        self.bbr.count(&newest, Tally { packets: 0.0, lost: rebuilt as f64 });
        let delivered = bytes - bytes * rebuilt / packets;
        let min_rtt = self.rtt.min();
        let sample = self.sampler.on_acked(now, &newest, delivered, min_rtt);
        let arrived = Mono::from_duration(now.since_start().saturating_sub(delay));
        self.bbr.on_ack_frame(&Ack { now, arrived, min_rtt, newest, delivered, sample, in_flight: self.in_flight });
        self.update_pacer();
    }

    fn update_pacer(&mut self) {
        self.pacer.set_limits(self.bbr.limits(), self.in_flight);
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
