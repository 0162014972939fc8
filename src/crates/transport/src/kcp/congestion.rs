//! How fast a path carries and how much may be on it, learned from acknowledgements; and the pace of sending.
//!
//! After BBR (draft-cardwell-iccrg-bbr-congestion-control-00): the rate is the largest delivery rate of the last
//! rounds, probed upwards in turns and never lowered by loss alone. A session keeps what it learned while idle, so a new
//! stream starts at the path's rate.

mod company;
mod cycle;
mod shared;

use super::{ACK_DELAY, ACK_PAUSE, GROUP_DELAY, MTU_BYTES, PTO_MIN, RTT_INITIAL};
use arctic_core::model::Mono;
use company::{Company, Found, LOOK_EVERY_ROUNDS, empty_below};
use cycle::{Cycle, DRAIN_ROUND_TRIPS, LOSS_MADE_UP, Measured};
use serde::{Deserialize, Serialize};
use shared::SharedWindow;
use std::{collections::VecDeque, time::Duration};

const WINDOW_MIN_BYTES: u64 = 4 * MTU_BYTES as u64;
const WINDOW_INITIAL_BYTES: u64 = 32 * MTU_BYTES as u64;
const WINDOW_MAX_BYTES: u64 = 64 << 20;
/// A rate is forgotten after so many rounds, and not before this: where a round trip takes no time, one slow moment of a
/// busy host would fill all of them.
const RATE_ROUNDS: u64 = 10;
const RATE_WINDOW: Duration = Duration::from_millis(100);
/// The shortest round trip is forgotten after this and so many round trips, unless a look at the queue has told before that
/// the path is longer now.
const RTT_WINDOW: Duration = Duration::from_secs(10);
const RTT_WINDOW_ROUNDS: u32 = 2 * LOOK_EVERY_ROUNDS as u32;
const STARTUP_GAIN: f64 = 2.885;
const DRAIN_GAIN: f64 = 1.0 / STARTUP_GAIN;
const WINDOW_GAIN: f64 = 2.0;
/// Round trips of a round all longer than the shortest by this part: the queue grows, so the pipe is full.
const QUEUE_PART: f64 = 1.2;
const QUEUE_SAMPLES: u32 = 8;
/// Who pauses for longer sees anew whether others are there, and how much room they leave.
const COMPANY_KNOWN: Duration = Duration::from_secs(2);
/// A window is spread over the round trip, and a little quicker than that.
const SHARED_PACE: f64 = 1.2;
/// Both hosts look at their sockets when they have the time: what leaves and arrives meanwhile has room beyond the path.
const TURN: Duration = Duration::from_millis(4);
/// Once window or pace are used up, what leaves next waits for as much more, so that it leaves together.
const TRAIN: Duration = Duration::from_micros(500);
const TRAIN_MAX_BYTES: u64 = 44 * MTU_BYTES as u64;
/// Packets a round trip that leave however slow the path seems.
const PACE_MIN_PACKETS: f64 = 2.0;
/// What may leave at once after a wait; timers are no finer than a millisecond.
const BURST: Duration = Duration::from_millis(2);
const BURST_MIN_BYTES: u64 = 4 * MTU_BYTES as u64;
/// In the first round trips packets leave in larger trains, whose arrival tells what the path carries: of so many bytes, by
/// clocks as exact as this.
const TRAIN_FIRST_BYTES: u64 = WINDOW_INITIAL_BYTES;
const TRAIN_MIN_BYTES: u64 = 8 * MTU_BYTES as u64;
const TRAIN_CLOCK: Duration = Duration::from_millis(1);
/// So near to what trains say the path is full.
const TRAIN_FULL: f64 = 0.85;
/// What is tried beyond it, lest the end of the search fills the queue.
const TRAIN_MOST: f64 = 1.25;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Phase {
    Startup,
    Drain,
    Probe,
    /// Releases a part to see who it is that fills the queue.
    Look,
    /// Others do.
    Shared,
}

/// A packet on its way, and what was known when it left.
#[derive(Debug, Clone, Copy)]
pub(super) struct SentPacket {
    pub at: Mono,
    pub bytes: u64,
    /// Larger than the path is known to carry: its loss says nothing else of that (RFC 9000 §14.4).
    pub is_mtu_probe: bool,
    delivered: u64,
    delivered_at: Mono,
    first_sent: Mono,
    app_limited: bool,
}

/// What a path carried, for who comes after (RFC 9959).
#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
pub struct Carried {
    /// Bytes a second.
    rate: f64,
    round_trip: Duration,
}

impl Carried {
    pub fn new(rate: f64, round_trip: Duration) -> Self {
        Self { rate, round_trip }
    }

    /// Whether it can be, wherever it comes from.
    pub fn is_sound(&self) -> bool {
        self.rate.is_finite() && self.rate > 0.0
    }

    /// Another path is told by its round trip.
    fn is_of(&self, round_trip: Duration) -> bool {
        round_trip >= self.round_trip / 2 && round_trip <= self.round_trip * 10
    }
}

/// Packets that left together arrive as far apart as the narrowest link lets them.
#[derive(Debug, Clone, Copy)]
struct Train {
    left: Mono,
    since: Mono,
    bytes: u64,
}

struct Sample {
    round: u64,
    at: Mono,
    rate: f64,
}

pub(super) struct CongestionController {
    srtt: Option<Duration>,
    rttvar: Duration,
    min_rtt: Option<(Duration, Mono)>,
    latest_rtt: Duration,
    pub bytes_in_flight: u64,
    delivered: u64,
    delivered_at: Mono,
    first_sent: Mono,
    /// Until as much is delivered, samples say what was offered and not what the path carries.
    app_limited_until: u64,
    round: u64,
    round_ends: u64,
    /// The largest rates of the last rounds, bytes a second, falling.
    rates: VecDeque<Sample>,
    /// Since the path is the one it is.
    highest_rate: f64,
    phase: Phase,
    train: Option<Train>,
    /// What the narrowest link seems to carry, from trains in the first round trips.
    train_rate: f64,
    /// It may be more: the train was over before the clock had moved.
    train_is_short: bool,
    /// Bytes of the jump that have arrived.
    validated: u64,
    full_rate: f64,
    full_rounds: u32,
    round_rtt: Option<Duration>,
    round_samples: u32,
    drains_since: Mono,
    cycle: Cycle,
    company: Company,
    /// Others were there before the look.
    was_shared: bool,
    shared: SharedWindow,
    /// Of all the above, worked out when that changes and not for each packet: bytes that may be on their way, bytes a second,
    /// and how much of a wait is made up for at once.
    window: u64,
    pace: f64,
    credit: Duration,
    next_send: Mono,
    /// The pace was used up: not before.
    resumes: Mono,
    /// The window was used up, and there is no room yet for a train.
    full: bool,
    /// The part of packets that the path loses.
    pub loss: f64,
}

impl CongestionController {
    pub fn new(now: Mono, round_trip: Duration, before: Option<Carried>) -> Self {
        let mut congestion = Self {
            srtt: None,
            rttvar: Duration::ZERO,
            min_rtt: None,
            latest_rtt: Duration::ZERO,
            bytes_in_flight: 0,
            delivered: 0,
            delivered_at: now,
            first_sent: now,
            app_limited_until: 0,
            round: 0,
            round_ends: 0,
            rates: VecDeque::new(),
            highest_rate: 0.0,
            phase: Phase::Startup,
            train: None,
            train_rate: before.filter(|before| before.is_of(round_trip)).map_or(0.0, |before| before.rate),
            train_is_short: false,
            validated: 0,
            full_rate: 0.0,
            full_rounds: 0,
            round_rtt: None,
            round_samples: 0,
            drains_since: now,
            cycle: Cycle::new(now, round_trip),
            company: Company::default(),
            was_shared: false,
            shared: SharedWindow::new(now, 0, None),
            window: 0,
            pace: 0.0,
            credit: BURST,
            next_send: now,
            resumes: now,
            full: false,
            loss: 0.0,
        };
        congestion.update_rtt(now, round_trip);
        congestion.update_limits();
        congestion
    }

    /// Known once the path was full.
    pub fn carried(&self) -> Option<Carried> {
        let rate = self.rate().filter(|_| self.phase != Phase::Startup)?;
        Some(Carried { rate, round_trip: self.min_rtt() })
    }

    pub fn srtt(&self) -> Duration {
        self.srtt.unwrap_or(RTT_INITIAL)
    }

    pub fn update_rtt(&mut self, now: Mono, rtt: Duration) {
        self.latest_rtt = rtt;
        self.round_rtt = Some(self.round_rtt.map_or(rtt, |least| least.min(rtt)));
        self.round_samples += 1;
        match self.srtt {
            None => (self.srtt, self.rttvar) = (Some(rtt), rtt / 2),
            Some(srtt) => {
                self.rttvar = (self.rttvar * 3 + srtt.abs_diff(rtt)) / 4;
                self.srtt = Some((srtt * 7 + rtt) / 8);
            }
        }
        if self.min_rtt.is_some_and(|(least, _)| empty_below(rtt) < least) {
            self.company.on_shorter_path();
        }
        let forgotten_after = RTT_WINDOW.max(self.srtt() * RTT_WINDOW_ROUNDS);
        if self.min_rtt.is_none_or(|(least, at)| rtt <= least || now - at > forgotten_after) {
            self.min_rtt = Some((rtt, now));
        }
    }

    /// Silence after which a probe is sent (RFC 9002 §6.2).
    pub fn probe_timeout(&self) -> Duration {
        let spread = (self.rttvar * 4).max(Duration::from_millis(5));
        (self.srtt() + spread + ACK_DELAY + GROUP_DELAY).max(PTO_MIN)
    }

    /// A packet is lost if a later one was acknowledged and it left this long ago.
    pub fn loss_delay(&self) -> Duration {
        self.srtt().max(self.latest_rtt) * 9 / 8 + GROUP_DELAY
    }

    fn rate(&self) -> Option<f64> {
        self.rates.front().map(|sample| sample.rate)
    }

    pub fn min_rtt(&self) -> Duration {
        self.min_rtt.map_or(RTT_INITIAL, |(rtt, _)| rtt)
    }

    /// What the link takes for a full packet. The shortest round trip is of a small one, which matters where that is long.
    fn packet_time(&self) -> Duration {
        if self.phase == Phase::Startup {
            // The rate may be that of a few messages.
            return Duration::ZERO;
        }
        let time = Duration::from_secs_f64(MTU_BYTES as f64 / self.highest_rate.max(self.train_rate).max(1.0));
        time.min(self.min_rtt())
    }

    /// A round trip without the time that its packet, and one that keeps the link busy, take to cross it.
    fn without_packets(&self, rtt: Duration) -> Duration {
        rtt.saturating_sub(2 * self.packet_time())
    }

    fn bdp(&self, gain: f64) -> Option<u64> {
        self.rate().map(|rate| (rate * self.min_rtt().as_secs_f64() * gain) as u64)
    }

    /// Bytes that the path carries in a time.
    pub fn carried_within(&self, time: Duration) -> u64 {
        (self.rate().unwrap_or(0.0) * time.as_secs_f64()) as u64
    }

    /// The same before that is proven.
    pub fn expected_within(&self, time: Duration) -> u64 {
        let hoped = if self.phase == Phase::Startup { self.train_rate } else { 0.0 };
        self.carried_within(time).max((hoped * time.as_secs_f64()) as u64)
    }

    /// What the path carries as trains tell, if they do.
    fn carries(&self) -> Option<f64> {
        Some(self.train_rate).filter(|rate| *rate > 0.0 && !self.train_is_short)
    }

    /// What is tried before it was carried: half of what trains say.
    fn jump(&self) -> f64 {
        self.train_rate / 2.0
    }

    fn update_limits(&mut self) {
        self.window = self.congestion_window();
        self.pace = self.pacing_rate();
        let time_of = |bytes: u64| Duration::from_secs_f64(bytes as f64 / self.pace);
        self.credit = match self.phase {
            Phase::Startup => BURST.max(time_of(TRAIN_FIRST_BYTES)),
            Phase::Probe if self.cycle.has_queue() => time_of(BURST_MIN_BYTES).clamp(TURN, BURST * 5),
            _ => time_of(BURST_MIN_BYTES).clamp(BURST, BURST * 5),
        };
        self.full &= self.room() < self.train();
    }

    fn congestion_window(&self) -> u64 {
        let bdp = match self.phase {
            Phase::Startup => {
                let jump = (self.jump() * self.min_rtt().as_secs_f64()) as u64;
                self.bdp(STARTUP_GAIN).max((jump > 0).then(|| jump + self.validated.min(jump)))
            }
            Phase::Look => return self.company.released.clamp(WINDOW_MIN_BYTES, WINDOW_MAX_BYTES),
            Phase::Shared => return self.shared.bytes().clamp(WINDOW_MIN_BYTES, WINDOW_MAX_BYTES),
            _ => self.bdp(WINDOW_GAIN),
        };
        match bdp {
            None => WINDOW_INITIAL_BYTES,
            // Acknowledgements come in lumps: room for two of them.
            Some(bdp) => {
                (bdp + self.carried_within(TURN) + 2 * BURST_MIN_BYTES).clamp(self.window_min(), WINDOW_MAX_BYTES)
            }
        }
    }

    /// Small requests teach nothing: what is assumed without them holds until more is known.
    fn window_min(&self) -> u64 {
        if self.phase == Phase::Startup { WINDOW_INITIAL_BYTES } else { WINDOW_MIN_BYTES }
    }

    fn pacing_rate(&self) -> f64 {
        let rtt = self.srtt().max(Duration::from_millis(1)).as_secs_f64();
        if matches!(self.phase, Phase::Look | Phase::Shared) {
            return SHARED_PACE * self.window as f64 / rtt;
        }
        let assumed = WINDOW_INITIAL_BYTES as f64 / rtt;
        let (rate, made_up) = (self.rate().unwrap_or(assumed), 1.0 + self.loss * LOSS_MADE_UP);
        let pace = match self.phase {
            Phase::Startup => {
                let most = self.carries().map_or(f64::MAX, |carries| TRAIN_MOST * carries);
                // What arrives of the jump is followed by twice as much, as in slow start.
                let jump = self.jump() * if self.validated > WINDOW_INITIAL_BYTES { 2.0 } else { 1.0 };
                ((rate.max(assumed) * STARTUP_GAIN).max(jump) * made_up).min(most)
            }
            Phase::Drain => rate * DRAIN_GAIN * made_up,
            _ => rate * self.cycle.gain(self.loss, self.company.is_alone(self.round)),
        };
        pace.max(PACE_MIN_PACKETS * MTU_BYTES as f64 / rtt)
    }

    /// When the next packet may leave.
    pub fn next_send(&self) -> Mono {
        self.next_send.max(self.resumes)
    }

    pub fn may_send(&self, now: Mono) -> bool {
        self.next_send() <= now && self.has_room()
    }

    pub fn has_room(&self) -> bool {
        !self.full && self.room() >= MTU_BYTES as u64
    }

    fn room(&self) -> u64 {
        self.window.saturating_sub(self.bytes_in_flight)
    }

    /// What should leave together.
    fn train(&self) -> u64 {
        self.carried_within(TRAIN).min(self.window / 4).clamp(MTU_BYTES as u64, TRAIN_MAX_BYTES)
    }

    pub fn on_sent(&mut self, now: Mono, bytes: u64) -> SentPacket {
        if self.bytes_in_flight == 0 {
            if self.phase == Phase::Shared && now - self.delivered_at > COMPANY_KNOWN {
                self.sample(now, self.highest_rate);
                self.probe(now);
                self.update_limits();
            }
            (self.first_sent, self.delivered_at) = (now, now);
        }
        self.bytes_in_flight += bytes;
        let earliest = Mono::from_duration(now.since_start().saturating_sub(self.credit));
        self.next_send = self.next_send.max(earliest) + Duration::from_nanos((bytes as f64 * 1e9 / self.pace) as u64);
        if self.next_send > now && self.pace * TRAIN.as_secs_f64() >= (2 * MTU_BYTES) as f64 {
            self.resumes = self.next_send + TRAIN;
        }
        self.full |= self.room() < MTU_BYTES as u64;
        SentPacket {
            at: now,
            bytes,
            is_mtu_probe: false,
            delivered: self.delivered,
            delivered_at: self.delivered_at,
            first_sent: self.first_sent,
            // What leaves first after an idle time is no measure of the path either.
            app_limited: self.app_limited_until >= self.delivered.max(1),
        }
    }

    /// Nothing is left to be sent although more might be.
    pub fn on_app_limited(&mut self) {
        if self.room() >= MTU_BYTES as u64 {
            self.app_limited_until = (self.delivered + self.bytes_in_flight).max(1);
        }
    }

    pub fn on_lost(&mut self, now: Mono, packet: &SentPacket) {
        self.bytes_in_flight = self.bytes_in_flight.saturating_sub(packet.bytes);
        if packet.is_mtu_probe {
            return self.update_limits();
        }
        self.company.on_lost(packet.bytes);
        // What gets lost while the queue is empty says nothing of the others.
        if self.phase == Phase::Shared && self.latest_rtt > empty_below(self.min_rtt()) {
            self.shared.on_lost(now, packet.at);
        }
        self.update_limits();
    }

    /// Packets were acknowledged together; `newest` is the one that left last.
    /// `arrived`: when the last of them reached the peer, but for the way back. `rebuilt`: those of the bytes that
    /// parity stood in for. The path did not carry them, and who counted them would never see that it is full.
    pub fn on_acked(&mut self, now: Mono, arrived: Mono, bytes: u64, rebuilt: u64, newest: &SentPacket) {
        if self.phase == Phase::Startup {
            self.measure_train(arrived, bytes - rebuilt, newest.at);
            let has_jumped = self.bytes_in_flight > 2 * WINDOW_INITIAL_BYTES;
            self.validated = if has_jumped { self.validated + bytes - rebuilt } else { 0 };
        }
        self.bytes_in_flight = self.bytes_in_flight.saturating_sub(bytes);
        self.delivered += bytes - rebuilt;
        self.company.on_acked(bytes);
        self.delivered_at = now;
        self.first_sent = newest.at;
        let round_over = newest.delivered >= self.round_ends;
        if round_over {
            self.round += 1;
            self.round_ends = self.delivered;
        }
        let took = (newest.at - newest.first_sent).max(now - newest.delivered_at);
        if took >= self.min_rtt() && !took.is_zero() {
            let rate = (self.delivered - newest.delivered) as f64 / took.as_secs_f64();
            if !newest.app_limited || self.rate().is_none_or(|known| rate >= known) {
                self.sample(now, rate);
            }
        }
        if round_over && !newest.app_limited {
            self.check_pipe_full(now);
        }
        self.check_queue(now);
        if self.phase == Phase::Shared && !newest.app_limited {
            self.shared.on_acked(now, self.latest_rtt, bytes);
        }
        if round_over {
            self.check_company(now);
            (self.round_rtt, self.round_samples) = (None, 0);
        }
        self.turn(now, !newest.app_limited);
        self.update_limits();
    }

    fn measure_train(&mut self, arrived: Mono, bytes: u64, left: Mono) {
        match &mut self.train {
            Some(train) if left - train.left <= TRAIN => {
                train.bytes += bytes;
                if train.bytes >= TRAIN_MIN_BYTES {
                    let took = arrived - train.since;
                    let rate = train.bytes as f64 / took.max(TRAIN_CLOCK).as_secs_f64();
                    // A short one only tells that it is no less.
                    if took >= TRAIN_CLOCK || self.train_is_short || rate > TRAIN_MOST * self.train_rate {
                        (self.train_rate, self.train_is_short) = (rate, took < TRAIN_CLOCK);
                    }
                }
            }
            other => *other = Some(Train { left, since: arrived, bytes: 0 }),
        }
    }

    fn sample(&mut self, now: Mono, rate: f64) {
        self.highest_rate = self.highest_rate.max(rate);
        while self.rates.back().is_some_and(|other| other.rate <= rate) {
            self.rates.pop_back();
        }
        self.rates.push_back(Sample { round: self.round, at: now, rate });
        let is_old = |sample: &Sample| sample.round + RATE_ROUNDS < self.round && now - sample.at > RATE_WINDOW;
        while self.rates.len() > 1 && is_old(&self.rates[0]) {
            self.rates.pop_front();
        }
    }

    fn check_pipe_full(&mut self, now: Mono) {
        let (Phase::Startup, Some(rate)) = (self.phase, self.rate()) else { return };
        if self.carries().is_some_and(|carries| rate >= carries * TRAIN_FULL) {
            self.drain(now);
        } else if rate >= self.full_rate * 1.25 {
            (self.full_rate, self.full_rounds) = (rate, 0);
        } else {
            self.full_rounds += 1;
            if self.full_rounds >= 3 {
                self.drain(now);
            }
        }
    }

    fn check_queue(&mut self, now: Mono) {
        let limit = self.min_rtt().mul_f64(QUEUE_PART) + ACK_DELAY;
        if self.phase == Phase::Startup
            && self.round_samples >= QUEUE_SAMPLES
            && self.round_rtt.is_some_and(|r| r > limit)
        {
            self.drain(now);
        }
    }

    fn drain(&mut self, now: Mono) {
        (self.phase, self.drains_since) = (Phase::Drain, now);
    }

    /// At the end of a round: whether somebody else fills the queue.
    fn check_company(&mut self, now: Mono) {
        let Some(least) = self.round_rtt else { return };
        let (round, min_rtt) = (self.round, self.min_rtt());
        if self.company.on_round(round, self.without_packets(least), min_rtt) {
            // As good as seen again.
            self.min_rtt = Some((min_rtt, now));
        }
        let is_shared = self.phase == Phase::Shared;
        match self.phase {
            Phase::Shared if self.company.has_left(round) => self.probe(now),
            Phase::Probe | Phase::Shared if self.company.is_worth_a_look(round, is_shared) => {
                self.company.look(round, least, self.bytes_in_flight, self.highest_rate);
                (self.phase, self.was_shared) = (Phase::Look, is_shared);
            }
            Phase::Look => match self.company.found(round, least, min_rtt, self.was_shared) {
                None => {}
                Some(Found::LongerPath) => {
                    self.min_rtt = Some((least, now));
                    self.start_up();
                }
                Some(Found::Nobody) => self.probe(now),
                Some(Found::Others) => {
                    if !self.was_shared {
                        let carries = self.carries();
                        let rate = self.highest_rate.max(carries.unwrap_or_default());
                        let even = (rate * least.as_secs_f64() / 2.0) as u64;
                        self.shared = SharedWindow::new(now, self.company.part(even), carries.map(|_| even));
                    }
                    self.phase = Phase::Shared;
                }
            },
            _ => {}
        }
    }

    /// The path carries another rate than it did: it is found as at the beginning.
    fn start_up(&mut self) {
        self.phase = Phase::Startup;
        (self.full_rate, self.full_rounds, self.train_rate, self.highest_rate) = (0.0, 0, 0.0, 0.0);
    }

    fn probe(&mut self, now: Mono) {
        (self.phase, self.cycle) = (Phase::Probe, Cycle::new(now, self.min_rtt()));
    }

    fn turn(&mut self, now: Mono, is_busy: bool) {
        // What will get lost is on its way too.
        let Some((rate, bdp)) = self.rate().zip(self.bdp(1.0 + self.loss + self.cycle.trim())) else { return };
        match self.phase {
            Phase::Startup | Phase::Look | Phase::Shared => {}
            // A queue that others fill does not drain.
            Phase::Drain
                if self.bytes_in_flight <= bdp || now - self.drains_since > self.srtt() * DRAIN_ROUND_TRIPS =>
            {
                self.probe(now);
            }
            Phase::Drain => {}
            Phase::Probe => {
                let (rtt, min_rtt) = (self.latest_rtt, self.min_rtt());
                // Alone, who waits for a round trip that shows the empty queue leaves the link idle until then.
                let is_empty = self.company.loses_at_random() || self.without_packets(rtt) <= empty_below(min_rtt);
                let packet_time = self.packet_time();
                let is_drained = self.bytes_in_flight <= bdp + self.carried_within(ACK_PAUSE + packet_time) && is_empty;
                if self.cycle.on_acked(now, &Measured { rate, rtt, min_rtt, packet_time, is_drained, is_busy }) {
                    self.start_up();
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    // Else a sender that once took a queue for a longer path yields to all others from then on.
    #[test]
    fn what_a_full_queue_lost_is_no_random_loss() {
        let long = Duration::from_millis(110);
        let mut congestion = CongestionController::new(Mono::from_ms(0), long, None);
        for round in 1..40 {
            congestion.company.on_acked(99_000);
            congestion.company.on_lost(1_000);
            congestion.company.on_round(round, long, long);
        }
        assert!(congestion.company.loses_at_random());
        congestion.update_rtt(Mono::from_ms(9000), Duration::from_millis(105));
        assert!(congestion.company.loses_at_random(), "the path is the same");
        congestion.update_rtt(Mono::from_ms(9000), Duration::from_millis(60));
        assert!(!congestion.company.loses_at_random());
    }

    /// Of a quiet session: a small packet a second, and a large probe that gets lost.
    fn after_a_quiet_minute(first_ms: u64, later_ms: u64) -> CongestionController {
        let mut congestion = CongestionController::new(Mono::from_ms(0), Duration::from_millis(first_ms), None);
        for second in 1..60 {
            let (left, now) = (Mono::from_ms(second * 1000), Mono::from_ms(second * 1000 + later_ms));
            congestion.on_app_limited();
            let probe = SentPacket { is_mtu_probe: true, ..congestion.on_sent(left, 1500) };
            let packet = congestion.on_sent(left, 100);
            congestion.update_rtt(now, now - left);
            congestion.on_acked(now, now, 100, 0, &packet);
            congestion.on_lost(now, &probe);
        }
        congestion
    }

    #[test]
    fn probes_that_are_too_large_are_no_random_loss() {
        assert!(!after_a_quiet_minute(40, 40).company.loses_at_random());
    }

    #[test]
    fn a_quiet_session_learns_of_a_longer_path() {
        assert_eq!(after_a_quiet_minute(40, 70).min_rtt(), Duration::from_millis(70));
    }

    #[test]
    fn after_a_pause_others_are_looked_for_anew() {
        let phase_after = |pause| {
            let start = Mono::from_ms(1000);
            let mut congestion = CongestionController::new(start, Duration::from_millis(60), None);
            congestion.phase = Phase::Shared;
            congestion.on_sent(start + pause, 1000);
            congestion.phase
        };
        assert_eq!(phase_after(Duration::from_secs(1)), Phase::Shared);
        assert_eq!(phase_after(Duration::from_secs(3)), Phase::Probe);
    }
}
