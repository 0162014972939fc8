//! The control loop. It has the states of BBRv3 (draft-ietf-ccwg-bbr), and uses that document's names.
//!
//! ```text
//! Startup --> Drain --> ProbeBwCruise --> ProbeBwUp --> ProbeBwDown --> ProbeBwCruise --> ...
//!                          |     ^
//!                          v     |
//!                         ProbeRtt
//! ```

use super::{
    Ack, INITIAL_WINDOW, PACKET_BYTES, SentPacket,
    max_bw::MaxBandwidth,
    overflow::Overflow,
    pacer::Limits,
    probing::Probing,
    queue::Queue,
    random_loss::{ExcessLoss, RandomLoss, Tally},
    resume::{RATE_LIFETIME, Resume, SavedRate},
    round::Round,
    rtt::BaseRtt,
};
use arctic_core::model::Mono;
use std::time::Duration;

const STARTUP_GAIN: f64 = 2.77;
const DRAIN_PACING_GAIN: f64 = 0.5;
const DOWN_PACING_GAIN: f64 = 0.75;
const CWND_GAIN: f64 = 2.0;
const PROBE_RTT_CWND_GAIN: f64 = 0.85;
/// On a very slow link, BBR's four packets would stall the sender after most losses, and between a radio's bursts.
const MIN_WINDOW: f64 = 6.0 * PACKET_BYTES;
const MAX_WINDOW: f64 = (64 << 20) as f64;
/// Startup goes on while the rate grows by this factor, and for `FULL_BW_ROUNDS` rounds without that growth.
const FULL_BW_GROWTH: f64 = 1.25;
const FULL_BW_ROUNDS: u32 = 3;
/// For this many rounds at the start, every probe sends faster to make up for loss that may be random, even without proof.
const CLIMBING_ROUNDS: u64 = 24;
/// The most RTTs that Drain lasts, because a queue that others fill never drains.
const DRAIN_RTTS: u32 = 3;
/// A round counts as having a standing queue if its mean RTT exceeds the base RTT by this factor.
const QUEUE_FACTOR: f64 = 1.25;
/// Loss comes from a policer if the mean RTT exceeds the base RTT by no more than this factor.
const POLICER_RTT_FACTOR: f64 = 1.05;
/// Behind a queue that overflows, `max_bw` is at most this multiple of the mean delivery rate.
const FULL_QUEUE_BW_FACTOR: f64 = 2.0;
/// The least extra data of a probe, the smallest burst, and the least data sent per RTT. On a slow link, a share of the
/// bandwidth-delay product would be less than a packet.
const QUANTUM: f64 = 2.0 * PACKET_BYTES;
/// The least data that ProbeBwDown and ProbeRtt send, so that their measurements rest on several packets.
const DOWN_MIN_BYTES: f64 = 6.0 * PACKET_BYTES;
const PROBE_RTT_MIN_PACKETS: u32 = 8;
/// Packets of ProbeBwDown count as sent below the path's rate only if the last round delivered this share of `max_bw`.
const BELOW_RATE_SHARE: f64 = 0.8;
/// After a scheduling delay, the sender may send the data of a tenth of the RTT in one burst. These are the bounds of that
/// time. A short path often has a short queue, which a longer burst would overflow.
const CATCH_UP_MIN: Duration = Duration::from_millis(2);
const CATCH_UP_MAX: Duration = Duration::from_millis(4);
/// A sender whose host was paused catches up on the data of the RTT divided by this number.
const PAUSE_RTT_DIVISOR: u32 = 8;
/// The resolution of the hosts' timers.
pub(crate) const TIMER: Duration = Duration::from_millis(1);

#[derive(Debug, Clone, Copy, PartialEq)]
enum State {
    /// Finds the path's rate. `full_bw` is the rate after the last round that grew, and `full_bw_count` counts the rounds since.
    Startup { full_bw: f64, full_bw_count: u32 },
    /// Empties the queue that Startup has built.
    Drain,
    /// Sends at the path's rate.
    ProbeBwCruise,
    /// Sends faster for one RTT, to find more bandwidth.
    ProbeBwUp { gain: f64 },
    /// Empties the queue that the probe has built, and measures the random loss meanwhile.
    ProbeBwDown { at_least: Duration },
    /// Keeps less in flight than the path holds, and measures the base RTT meanwhile.
    ProbeRtt { window: f64, first_sent_at: Option<Mono>, packets: u32 },
}

pub(super) struct Bbr {
    state: State,
    entered_at: Mono,
    round: Round,
    /// The mean delivery rate of the last round, in bytes per second.
    mean_bw: f64,
    max_bw: MaxBandwidth,
    base_rtt: BaseRtt,
    random_loss: RandomLoss,
    excess_loss: ExcessLoss,
    queue: Queue,
    overflow: Overflow,
    probing: Probing,
    /// The estimate that Startup jumps to, until it is reached or has proved wrong.
    resume: Option<Resume>,
    /// The path's rate when the sender last filled the path.
    saved_rate: Option<SavedRate>,
}

impl Bbr {
    pub(crate) fn new(now: Mono, rtt: Duration, saved: Option<SavedRate>) -> Self {
        Self {
            state: State::Startup { full_bw: 0.0, full_bw_count: 0 },
            entered_at: now,
            round: Round::new(now),
            mean_bw: 0.0,
            max_bw: MaxBandwidth::default(),
            base_rtt: BaseRtt::new(now, rtt),
            random_loss: RandomLoss::default(),
            excess_loss: ExcessLoss::new(now),
            queue: Queue::new(now, rtt),
            overflow: Overflow::new(rtt),
            probing: Probing::new(now),
            resume: Some(Resume::new(now, rtt, saved)),
            saved_rate: None,
        }
    }

    /// Returns to Startup, which resumes from the last measured rate as if an earlier session had saved it.
    pub(crate) fn restart(&mut self, now: Mono) {
        let before = std::mem::replace(self, Self::new(now, self.base_rtt.get(), self.saved_rate));
        self.random_loss = before.random_loss;
        self.queue = before.queue;
        self.overflow = before.overflow;
    }

    /// Returns to Startup and discards the saved rate, which is too low because the low-delay loop was limiting the sender.
    pub(crate) fn start_afresh(&mut self, now: Mono) {
        self.saved_rate = None;
        self.restart(now);
    }

    /// Returns to Startup if the saved rate has not been confirmed for too long, and returns whether it did.
    pub(crate) fn expire(&mut self, now: Mono) -> bool {
        let relied_on = self.saved_rate.or_else(|| self.resume.as_ref()?.estimate());
        let is_expired = relied_on.is_some_and(|rate| now >= rate.expires);
        if is_expired {
            // Keep the current delivery rate as the estimate, so that flows that never fill the path are not slowed down.
            let mean_bw = self.mean_bw;
            self.restart(now);
            self.max_bw = MaxBandwidth::starting_at(now, mean_bw);
        }
        is_expired
    }

    /// Returns whether an overflowing queue limits the data in flight.
    pub(crate) fn is_bounded(&self) -> bool {
        self.overflow.bound().is_some()
    }

    pub(crate) fn saved_rate(&self) -> Option<SavedRate> {
        self.saved_rate
    }

    pub(crate) fn max_bw(&self) -> f64 {
        self.max_bw.get()
    }

    pub(crate) fn expected_bw(&self) -> f64 {
        let estimate = self.resume.as_ref().and_then(Resume::estimate);
        estimate.map_or(0.0, |estimate| estimate.bytes_per_second).max(self.max_bw())
    }

    /// Returns the path's rate once Startup has found it, or has a good estimate of it.
    pub(crate) fn known_rate(&self) -> Option<f64> {
        match self.state {
            State::Startup { .. } => self.resume.as_ref()?.full_rate(),
            _ => Some(self.send_rate()),
        }
    }

    pub(crate) fn loss_for_parity(&self) -> Option<f64> {
        self.random_loss.for_parity()
    }

    /// Returns the rate at which the sender must send so that `delivery_rate` arrives despite random loss.
    fn send_rate_for(&self, delivery_rate: f64) -> f64 {
        // While searching for bandwidth, compensate for unproven random loss too. Otherwise that loss could keep the sender
        // below the path's rate, where it cannot learn whether the queue has room.
        let is_climbing = match self.state {
            State::Startup { .. } => true,
            State::ProbeBwUp { .. } => self.probing.is_growing() || self.max_bw.rounds() < CLIMBING_ROUNDS,
            _ => false,
        };
        delivery_rate
            / (1.0
                - if is_climbing && !self.is_bounded() { self.random_loss.at_most() } else { self.random_loss.get() })
    }

    fn send_rate(&self) -> f64 {
        self.send_rate_for(self.max_bw())
    }

    /// Returns the base RTT, with an allowance for the hosts' timers that matters on a very short path.
    fn rtt(&self) -> Duration {
        self.base_rtt.get().max(TIMER) + TIMER
    }

    /// Returns the bandwidth-delay product, with one spare packet because only whole packets can be in flight.
    fn bdp(&self) -> f64 {
        self.send_rate() * self.rtt().as_secs_f64() + PACKET_BYTES
    }

    pub(crate) fn limits(&self) -> Limits {
        // The sender never stops, however low the estimate has fallen.
        let rate = self.send_rate().max(QUANTUM / self.rtt().as_secs_f64().max(0.1));
        let bdp = self.bdp();
        let paced = |rate: f64, target: f64| (rate, target, CWND_GAIN * target);
        let (rate, target, window) = match self.state {
            State::Startup { .. } => self.startup_limits(),
            State::Drain => paced(DRAIN_PACING_GAIN * rate, bdp),
            State::ProbeBwCruise => paced(rate, self.probing.growth_target().map_or(bdp, |target| target.max(bdp))),
            State::ProbeBwUp { gain } => paced(gain * rate, gain * bdp),
            State::ProbeBwDown { .. } => paced(DOWN_PACING_GAIN * rate, bdp),
            State::ProbeRtt { window, .. } => (rate, f64::MAX, window),
        };
        let sends_train = self.resume.as_ref().is_some_and(Resume::wants_train);
        let catch_up = (self.rtt() / 10).clamp(CATCH_UP_MIN, CATCH_UP_MAX);
        let burst = (rate * catch_up.as_secs_f64()).max(if sends_train { INITIAL_WINDOW } else { QUANTUM });
        let only_bursts = self.resume.as_ref().is_some_and(Resume::wants_only_trains);
        // A full queue drops the tail of a burst, which would cost a slow sender far more than a fast one.
        let (bound, burst) =
            self.overflow.bound().map_or((f64::MAX, burst), |bound| (bound, rate * catch_up.as_secs_f64()));
        // The bottleneck was idle during a pause, so the data that was due can wait in its queue, unless that is short. A
        // download inside UDP needs this, because it would take the backlog for congestion.
        let pause = if self.round.has_download && !self.is_bounded() && self.known_rate().is_some() {
            self.rtt() / PAUSE_RTT_DIVISOR
        } else {
            Duration::ZERO
        };
        Limits { rate, target, window: window.clamp(MIN_WINDOW, MAX_WINDOW), bound, burst, pause, only_bursts }
    }

    fn startup_limits(&self) -> (f64, f64, f64) {
        let initial_rate = INITIAL_WINDOW / self.base_rtt.get().max(TIMER).as_secs_f64();
        let rate = STARTUP_GAIN * self.send_rate().max(initial_rate);
        let window = (STARTUP_GAIN * self.bdp()).max(INITIAL_WINDOW);
        let (rate, window) =
            self.resume.as_ref().map_or((rate, window), |resume| resume.jump(rate, window, self.rtt()));
        (rate, f64::MAX, window)
    }

    /// Returns whether the sender is now well below the path's rate, so that it causes no loss.
    pub(crate) fn is_below_rate(&self, is_app_limited: bool, in_flight: u64) -> bool {
        let is_down = matches!(self.state, State::ProbeBwDown { .. });
        (is_down && self.mean_bw >= BELOW_RATE_SHARE * self.max_bw()) || (is_app_limited && self.is_idle(in_flight))
    }

    fn is_idle(&self, in_flight: u64) -> bool {
        in_flight as f64 <= (self.bdp() / 2.0).max(QUANTUM)
    }

    /// Records a sent packet, and returns whether it is sent in ProbeRtt and so measures the base RTT.
    pub(crate) fn on_sent(&mut self, now: Mono) -> bool {
        let State::ProbeRtt { first_sent_at, packets, .. } = &mut self.state else { return false };
        first_sent_at.get_or_insert(now);
        *packets += 1;
        true
    }

    pub(crate) fn has_download(&self) -> bool {
        self.round.has_download
    }

    pub(crate) fn on_download(&mut self) {
        self.round.has_download = true;
    }

    /// Adds `tally` to the counts of acknowledged and lost packets. `packet` tells whether they were sent below the path's rate.
    pub(crate) fn count(&mut self, packet: &SentPacket, tally: Tally) {
        self.round.count(packet, tally);
        self.queue.count(tally);
    }

    pub(crate) fn on_acked(&mut self, now: Mono, packet: &SentPacket) {
        self.round.on_acked(now - packet.at);
        self.base_rtt.on_acked(now, packet);
    }

    pub(crate) fn on_ack_frame(&mut self, ack: &Ack) {
        let is_app_limited = ack.newest.delivery.is_app_limited;
        self.round.on_ack_frame(ack);
        self.queue.on_ack_frame(ack);
        self.overflow.on_ack_frame(&self.queue);
        self.max_bw.on_ack_frame(ack, self.rtt());
        self.check_resume(ack);
        if self.round.ends(ack) {
            self.end_round(ack.now, is_app_limited);
        }
        match self.probing.on_acked(ack.newest.at, self.max_bw()) {
            Some(gain) => self.enter(ack.now, State::ProbeBwUp { gain }),
            None => self.advance(ack.now, ack.in_flight as f64 <= self.bdp()),
        }
    }

    fn check_resume(&mut self, ack: &Ack) {
        let (send_rate, rtt) = (self.send_rate(), self.rtt());
        let Some(resume) = &mut self.resume else { return };
        resume.on_ack_frame(ack, self.base_rtt.get());
        if resume.is_reached(send_rate) {
            // The estimate may have been too low, so a probe follows at once.
            let gain = self.probing.start_growing();
            self.enter(ack.now, State::ProbeBwUp { gain });
        } else if resume.has_failed(ack, rtt, &self.random_loss, self.round.at_rate) {
            self.resume = None;
        }
    }

    fn end_round(&mut self, now: Mono, is_app_limited: bool) {
        let round = std::mem::replace(&mut self.round, Round::new(now));
        let mean_bw_before = std::mem::replace(&mut self.mean_bw, round.mean_rate(now));
        let mean_rtt = round.rtt.get().unwrap_or(self.base_rtt.get());
        let has_queue = mean_rtt > self.rtt().mul_f64(QUEUE_FACTOR);
        self.random_loss.on_round(round.below_rate, round.at_rate);
        self.random_loss.on_queue(self.queue.take_with_room(), self.queue.is_standing());
        // Light traffic builds no queue, so it cannot prove that its loss is random. It must not start a bound on the data in
        // flight, which would slow the next transfer.
        if !is_app_limited || self.is_bounded() {
            self.overflow.on_round(now, &round, &self.queue, &self.random_loss, self.send_rate(), self.bdp());
        }
        if is_app_limited && self.is_idle(round.max_in_flight) {
            self.base_rtt.on_idle_round(mean_rtt);
            self.probing.postpone(now);
        } else {
            self.base_rtt.on_round(now, mean_rtt);
        }
        if has_queue {
            self.probing.on_queue();
        }
        self.max_bw.on_round(is_app_limited);
        let lossy_rounds = self.excess_loss.on_round(&round, &self.random_loss);
        let is_overloaded = has_queue || lossy_rounds > 0;
        // One lossy round may be due to random loss or a probe, so it shows congestion only if it also ends Startup.
        let is_congested = match self.state {
            // A download inside UDP has its own window, so it looks application-limited even while it fills the path.
            State::Startup { .. } if !is_app_limited || (round.has_download && is_overloaded) => {
                self.check_full_bw(now, is_overloaded) && lossy_rounds > 0
            }
            _ => lossy_rounds > 1,
        };
        if is_congested {
            self.on_congestion(now, self.mean_bw.max(mean_bw_before), mean_rtt);
        }
        if !is_app_limited && !matches!(self.state, State::Startup { .. }) {
            let (bytes_per_second, rtt) = (self.send_rate(), self.base_rtt.get());
            self.saved_rate = Some(SavedRate { bytes_per_second, rtt, expires: now + RATE_LIFETIME });
        }
    }

    /// Leaves Startup if the rate has stopped growing, and returns whether it did. With a queue or with loss, one
    /// round without growth is proof enough.
    fn check_full_bw(&mut self, now: Mono, is_overloaded: bool) -> bool {
        let State::Startup { full_bw, full_bw_count } = &mut self.state else { return false };
        if self.max_bw.get() >= FULL_BW_GROWTH * *full_bw {
            *full_bw = self.max_bw.get();
            *full_bw_count = 0;
            return false;
        }
        *full_bw_count += 1;
        let is_full = is_overloaded || *full_bw_count >= FULL_BW_ROUNDS;
        if is_full {
            self.probing.postpone(now);
            self.enter(now, State::Drain);
        }
        is_full
    }

    /// Lowers `max_bw` after loss that the sender has caused.
    ///
    /// Loss without a queue comes from a policer. Its rate is the mean delivery rate, because the maximum only shows a burst
    /// that its token bucket allowed. A full queue means that the link has slowed down, often only briefly.
    fn on_congestion(&mut self, now: Mono, mean_bw: f64, mean_rtt: Duration) {
        let is_policed = mean_rtt <= self.rtt().mul_f64(POLICER_RTT_FACTOR);
        if !is_policed && self.max_bw() <= FULL_QUEUE_BW_FACTOR * mean_bw {
            return;
        }
        let limit = if is_policed { mean_bw } else { FULL_QUEUE_BW_FACTOR * mean_bw };
        self.max_bw = MaxBandwidth::starting_at(now, limit.min(self.max_bw()));
        self.excess_loss = ExcessLoss::new(now);
        self.probing.postpone(now);
        self.enter(now, State::ProbeBwDown { at_least: self.rtt() / 2 });
    }

    fn enter(&mut self, now: Mono, state: State) {
        if matches!(self.state, State::ProbeRtt { .. }) {
            self.base_rtt.on_probe_sent(now);
        }
        self.state = state;
        self.entered_at = now;
        self.resume = None;
    }

    /// Moves on to the next state if the current one has done its job.
    fn advance(&mut self, now: Mono, is_drained: bool) {
        let (rtt, elapsed) = (self.rtt(), now - self.entered_at);
        let next = match self.state {
            State::Drain if is_drained || elapsed > rtt * DRAIN_RTTS => State::ProbeBwCruise,
            State::ProbeBwCruise if !self.probing.is_pending() && self.base_rtt.is_probe_due(now) => {
                // Use the mean rate, as `max_bw` may be too high to empty the queue. A pause lowers the mean, hence the floor.
                let rate = self.send_rate_for(self.mean_bw.max(self.max_bw() / 2.0));
                let window = PROBE_RTT_CWND_GAIN * rate * rtt.as_secs_f64();
                State::ProbeRtt { window, first_sent_at: None, packets: 0 }
            }
            State::ProbeBwCruise if self.probing.is_due(now, rtt) => {
                self.random_loss.on_cycle();
                State::ProbeBwUp { gain: self.probing.start_cycle(self.max_bw()).max(1.0 + QUANTUM / self.bdp()) }
            }
            State::ProbeBwUp { gain } if elapsed >= rtt => {
                self.probing.on_probe_sent(now, gain, self.max_bw(), self.bdp());
                match self.probing.growth_target() {
                    Some(_) => State::ProbeBwCruise,
                    None => State::ProbeBwDown { at_least: rtt.mul_f64(DOWN_MIN_BYTES / self.bdp()).max(rtt / 8) },
                }
            }
            State::ProbeBwDown { at_least } if elapsed >= at_least && (is_drained || elapsed > rtt) => {
                State::ProbeBwCruise
            }
            State::ProbeRtt { first_sent_at: Some(at), packets: PROBE_RTT_MIN_PACKETS.., .. }
                if now - at >= rtt / 2 =>
            {
                State::ProbeBwCruise
            }
            _ => return,
        };
        self.enter(now, next);
    }
}
