//! Tests that parity backs off on a full link and stays on a lossy one, in virtual time. Each test compares a stream
//! with the same stream on the same link without parity.

use crate::iptun::{backoff::Backoff, repair::Repair, wireguard::MessageId};
use arctic_core::model::{Mono, Rng};
use std::{collections::VecDeque, time::Duration};

/// The IPv4, UDP and WireGuard overhead of a message.
const HEADERS_BYTES: usize = 60;
/// A datagram of 1,200 bytes with its IPv4 and UDP headers.
const PACKET_BYTES: usize = 1228;

#[derive(Debug, Clone, Copy)]
struct Link {
    mbps: f64,
    round_trip_ms: f64,
    /// The size of the bottleneck's queue or token bucket, as time at the link's rate.
    buffer_ms: f64,
    /// A policer drops what a queue of the same size would drop, but delays nothing.
    is_policer: bool,
    /// The random loss in each direction.
    loss: f64,
    /// The average number of consecutive messages that random loss takes.
    burst: f64,
}

const LINK: Link = Link { mbps: 10.0, round_trip_ms: 60.0, buffer_ms: 30.0, is_policer: false, loss: 0.0, burst: 1.0 };

/// The releases at the two ends. An earlier release differs only in that it has no back-off.
#[derive(Debug, Clone, Copy, PartialEq)]
enum Ends {
    Current,
    EarlierSender,
    EarlierReceiver,
    BothEarlier,
    WithoutParity,
}

#[derive(Debug, Clone, Copy, Default)]
struct Outcome {
    sent: u64,
    delivered: u64,
    offered_bytes: usize,
}

impl Outcome {
    fn lost(self) -> f64 {
        1.0 - self.delivered as f64 / self.sent as f64
    }

    fn more_bytes_than(self, other: Self) -> f64 {
        self.offered_bytes as f64 / other.offered_bytes as f64 - 1.0
    }
}

/// One direction of a link.
#[derive(Default)]
struct Direction {
    next_number: u64,
    /// When the bottleneck will have sent all that it has accepted.
    free_at: Mono,
    is_in_burst: bool,
    in_flight: VecDeque<(Mono, MessageId, Vec<u8>)>,
}

impl Direction {
    fn next_id(&self) -> MessageId {
        MessageId { index: 1, number: self.next_number }
    }

    fn offer(&mut self, now: Mono, link: Link, message: Vec<u8>, rng: &mut Rng) {
        let (id, start) = (self.next_id(), self.free_at.max(now));
        self.next_number += 1;
        if start - now > milliseconds(link.buffer_ms) {
            return;
        }
        self.free_at = start + time_to_send(message.len() + HEADERS_BYTES, link.mbps);
        let chance = match self.is_in_burst {
            _ if link.burst == 1.0 => link.loss,
            true => 1.0 - 1.0 / link.burst,
            false => link.loss / (1.0 - link.loss) / link.burst,
        };
        self.is_in_burst = uniform(rng, 0.0, 1.0) < chance;
        if !self.is_in_burst {
            let left = if link.is_policer { now } else { self.free_at };
            self.in_flight.push_back((left + milliseconds(link.round_trip_ms / 2.0), id, message));
        }
    }
}

/// A stream of packets at a constant average rate, which does not react to loss.
struct Stream {
    ends: Ends,
    sender: Repair,
    receiver: Repair,
    there: Direction,
    back: Direction,
    packet_bytes: usize,
    interval: Duration,
    now: Mono,
    rng: Rng,
    outcome: Outcome,
}

impl Stream {
    /// Creates a stream whose packets take `mbps` on the link, without parity.
    fn new(ends: Ends, mbps: f64, packet_bytes: usize, seed: u8) -> Self {
        let [sender, receiver] = [(); 2].map(|()| {
            let mut repair = Repair::default();
            repair.peer_supports = ends != Ends::WithoutParity;
            repair
        });
        let (there, back, outcome) = Default::default();
        let interval = time_to_send(packet_bytes + HEADERS_BYTES, mbps);
        let (now, rng) = (Mono::from_ms(1), Rng::from_seed([seed; 32]));
        Self { ends, sender, receiver, there, back, packet_bytes, interval, now, rng, outcome }
    }

    fn run(&mut self, link: Link, seconds: f64) -> Outcome {
        let end = self.now + Duration::from_secs_f64(seconds);
        while self.now < end {
            let mut packet = vec![0; self.packet_bytes];
            packet[0] = 0x45;
            let parity = self.sender.sent(self.now, self.there.next_id(), &packet);
            self.outcome.sent += 1;
            self.offer(link, packet);
            self.offer_parity(link, parity);
            // Uneven intervals keep the queue from always dropping the same kind of message.
            let next = self.now + self.interval.mul_f64(uniform(&mut self.rng, 0.5, 1.5));
            self.pass(link, next);
        }
        std::mem::take(&mut self.outcome)
    }

    fn offer(&mut self, link: Link, message: Vec<u8>) {
        self.outcome.offered_bytes += message.len() + HEADERS_BYTES;
        self.there.offer(self.now, link, message, &mut self.rng);
    }

    fn offer_parity(&mut self, link: Link, messages: impl IntoIterator<Item = Vec<u8>>) {
        for message in messages {
            assert!(self.sender.goes_with(self.there.next_id()));
            self.offer(link, message);
        }
    }

    fn pass(&mut self, link: Link, until: Mono) {
        loop {
            let arrivals = [&self.there, &self.back].map(|direction| Some(direction.in_flight.front()?.0));
            let next = arrivals.into_iter().chain([self.sender.deadline()]).flatten().min();
            let Some(now) = next.filter(|next| *next <= until) else { break };
            self.now = now;
            if let Some((_, id, message)) = self.there.in_flight.pop_front_if(|(at, ..)| *at <= now) {
                self.receive(link, id, &message);
            } else if let Some((_, id, report)) = self.back.in_flight.pop_front_if(|(at, ..)| *at <= now) {
                if matches!(self.ends, Ends::EarlierSender | Ends::BothEarlier) {
                    self.sender.outbound = Backoff::for_sender();
                }
                self.sender.arrived(now, id, &report, &mut vec![]);
            } else {
                let due = self.sender.due(now);
                self.offer_parity(link, due);
            }
        }
        self.now = until;
    }

    fn receive(&mut self, link: Link, id: MessageId, message: &[u8]) {
        if matches!(self.ends, Ends::EarlierReceiver | Ends::BothEarlier) {
            self.receiver.inbound = Backoff::for_receiver();
        }
        let mut solved = vec![];
        let is_packet = self.receiver.arrived(self.now, id, message, &mut solved);
        self.outcome.delivered += u64::from(is_packet) + solved.len() as u64;
        if is_packet && let Some(report) = self.receiver.report(self.now) {
            // Reports are too far apart to share a burst of losses.
            self.back.offer(self.now, Link { burst: 1.0, ..link }, report.to_vec(), &mut self.rng);
        }
    }
}

fn milliseconds(count: f64) -> Duration {
    Duration::from_secs_f64(count / 1e3)
}

fn time_to_send(bytes: usize, mbps: f64) -> Duration {
    Duration::from_secs_f64(bytes as f64 * 8e-6 / mbps)
}

fn uniform(rng: &mut Rng, low: f64, high: f64) -> f64 {
    low + (high - low) * rng.below(1 << 30) as f64 / f64::from(1 << 30)
}

fn log_uniform(rng: &mut Rng, low: f64, high: f64) -> f64 {
    uniform(rng, low.ln(), high.ln()).exp()
}

/// Returns the rate on the link of a stream that carries `mbps` of UDP payload.
fn with_headers(mbps: f64) -> f64 {
    mbps * (PACKET_BYTES + HEADERS_BYTES) as f64 / 1200.0
}

/// Returns a random link without loss, and the size and the rate per second of the packets that fill it. The back-off
/// counts messages and not bytes, so the packets are small, which makes their parity quick to compute.
fn random_link(rng: &mut Rng) -> (Link, usize, f64) {
    let (packet_bytes, per_second) = (log_uniform(rng, 40.0, 200.0) as usize, log_uniform(rng, 200.0, 5000.0));
    let link = Link {
        mbps: per_second * (packet_bytes + HEADERS_BYTES) as f64 * 8e-6,
        round_trip_ms: log_uniform(rng, 10.0, 800.0),
        buffer_ms: log_uniform(rng, 10.0, 1000.0).max(5000.0 / per_second),
        is_policer: rng.below(4) == 0,
        ..LINK
    };
    (link, packet_bytes, per_second)
}

/// Runs a stream of `mbps` through the links, each for its number of seconds, and returns the outcome of each.
fn through<const N: usize>(ends: Ends, mbps: f64, links: [(Link, f64); N]) -> [Outcome; N] {
    let mut stream = Stream::new(ends, with_headers(mbps), PACKET_BYTES, 1);
    links.map(|(link, seconds)| stream.run(link, seconds))
}

/// Asserts that parity costs at most `lost` of the packets and adds at most `bytes` to what the link is offered.
#[track_caller]
fn assert_harmless(with: Outcome, without: Outcome, (lost, bytes): (f64, f64), case: &str) {
    let (more_lost, more_bytes) = (with.lost() - without.lost(), with.more_bytes_than(without));
    println!("{case}: {:.4} lost instead of {:.4}, {more_bytes:.3} more bytes", with.lost(), without.lost());
    assert!(more_lost <= lost && more_bytes <= bytes, "{case}: {more_lost} more lost, {more_bytes} more bytes");
}

#[test]
fn parity_backs_off_even_if_one_end_runs_an_earlier_release() {
    let run = |ends| {
        let (link, mut stream) = (Link { mbps: 1.0, ..LINK }, Stream::new(ends, 1.07, 60, 1));
        stream.run(link, 40.0);
        stream.run(link, 60.0)
    };
    let without = run(Ends::WithoutParity);
    for ends in [Ends::Current, Ends::EarlierSender, Ends::EarlierReceiver] {
        assert_harmless(run(ends), without, (0.005, 0.025), &format!("{ends:?}"));
    }
}

#[test]
fn parity_pauses_while_the_link_is_slow_and_returns_afterwards() {
    let (fast, slow) = (Link { mbps: 20.0, loss: 0.05, ..LINK }, Link { loss: 0.05, ..LINK });
    let links = [(fast, 2.0), (fast, 5.0), (slow, 60.0), (fast, 33.0), (fast, 5.0)];
    let [with, without] = [Ends::Current, Ends::WithoutParity].map(|ends| through(ends, 10.0, links));
    assert_harmless(with[2], without[2], (0.005, 0.03), "the slow link");
    for at in [1, 4] {
        assert!(with[at].lost() <= 0.001 && with[at].more_bytes_than(without[at]) <= 0.25, "{:?}", with[at]);
    }
}

fn check_random_full_link(seed: u8) {
    let mut rng = Rng::from_seed([seed; 32]);
    let (link, packet_bytes, per_second) = random_link(&mut rng);
    let loss = if rng.below(2) == 0 { 0.0 } else { uniform(&mut rng, 0.0, 0.15) };
    let link = Link { loss, burst: if rng.below(3) == 0 { 4.0 } else { 1.0 }, ..link };
    let (load, seconds) = (uniform(&mut rng, 0.95, 1.5), 60.0 * (1000.0 / per_second).max(1.0));
    let [with, without] = [Ends::Current, Ends::WithoutParity].map(|ends| {
        let mut stream = Stream::new(ends, load * link.mbps, packet_bytes, seed);
        stream.run(link, seconds / 3.0);
        stream.run(link, seconds)
    });
    assert_harmless(with, without, (0.005, 0.025), &format!("seed {seed}, load {load:.2}, {link:?}"));
}

fn check_random_link_with_spare_capacity(seed: u8) {
    let mut rng = Rng::from_seed([seed; 32]);
    let (link, packet_bytes, _) = random_link(&mut rng);
    let (burst, loss_max) = if rng.below(2) == 0 { (1.0, 0.2) } else { (uniform(&mut rng, 2.0, 5.0), 0.05) };
    let link = Link { loss: uniform(&mut rng, 0.005, loss_max), burst, ..link };
    let [now, earlier] = [Ends::Current, Ends::BothEarlier].map(|ends| {
        let mut stream = Stream::new(ends, 0.3 * link.mbps, packet_bytes, seed);
        stream.run(link, 3000.0 * stream.interval.as_secs_f64());
        stream.run(link, 30_000.0 * stream.interval.as_secs_f64())
    });
    // The few pauses may leave a twentieth of the link's losses unrepaired.
    assert_harmless(now, earlier, (link.loss / 20.0, 0.02), &format!("seed {seed}, {link:?}"));
}

#[test]
fn parity_does_no_harm_on_random_full_links() {
    (0..3).for_each(check_random_full_link);
}

#[test]
fn the_back_off_keeps_the_repair_on_a_random_link_with_spare_capacity() {
    check_random_link_with_spare_capacity(0);
}

mod slow {
    use super::*;

    #[test]
    fn either_back_off_keeps_a_full_link_close_to_its_state_without_parity() {
        let [without] = through(Ends::WithoutParity, 10.0, [(LINK, 120.0)]);
        let (fast, slow) = ((0.005, 0.02), (0.01, 0.06));
        for (ends, limits) in [(Ends::Current, fast), (Ends::EarlierSender, fast), (Ends::EarlierReceiver, slow)] {
            let [with] = through(ends, 10.0, [(LINK, 120.0)]);
            assert_harmless(with, without, limits, &format!("{ends:?}"));
        }
    }

    #[test]
    fn without_a_back_off_parity_feeds_congestion() {
        let [[with], [without]] =
            [Ends::BothEarlier, Ends::WithoutParity].map(|ends| through(ends, 10.0, [(LINK, 120.0)]));
        assert!(with.more_bytes_than(without) > 0.4 && with.lost() > without.lost() + 0.04, "{with:?}, {without:?}");
    }

    #[test]
    fn parity_backs_off_on_each_kind_of_full_link() {
        let cases = [
            (10.0, LINK),
            (9.0, LINK),
            (20.0, LINK),
            (10.0, Link { is_policer: true, buffer_ms: 80.0, ..LINK }),
            (9.0, Link { loss: 0.02, ..LINK }),
            (10.0, Link { buffer_ms: 1000.0, ..LINK }),
            (9.0, Link { buffer_ms: 1000.0, loss: 0.02, ..LINK }),
        ];
        for (mbps, link) in cases {
            let [[with], [without]] =
                [Ends::Current, Ends::WithoutParity].map(|ends| through(ends, mbps, [(link, 120.0)]));
            // A bloated queue takes a lot of parity before it drops anything.
            let bytes = if link.buffer_ms < 1000.0 { 0.02 } else { 0.07 };
            assert_harmless(with, without, (0.005, bytes), &format!("{mbps} Mbit/s into {link:?}"));
        }
    }

    // With parity, the second link loses less than the first one did without it.
    #[test]
    fn a_high_baseline_does_not_hide_later_congestion() {
        let links = [(Link { mbps: 20.0, loss: 0.4, ..LINK }, 5.0), (LINK, 30.0), (LINK, 60.0)];
        let [with, without] = [Ends::Current, Ends::WithoutParity].map(|ends| through(ends, 10.0, links));
        assert_harmless(with[2], without[2], (0.005, 0.03), "the full link");
    }

    #[test]
    fn parity_does_no_harm_on_many_random_full_links() {
        (3..24).for_each(check_random_full_link);
    }

    #[test]
    fn the_back_off_keeps_the_repair_on_many_random_links_with_spare_capacity() {
        (1..12).for_each(check_random_link_with_spare_capacity);
    }
}
