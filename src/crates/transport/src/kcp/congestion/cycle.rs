//! The pace of a sender that knows its path: a probe for more, a drain of what that has queued, then some round trips at the
//! rate. A link with a queue is kept busy by a few packets that wait in it, and a small probe shows whether it is still full.

use arctic_core::model::Mono;
use std::time::Duration;

const PROBE_GAIN: f64 = 1.25;
const SMALL_PROBE_GAIN: f64 = 1.1;
const ARRIVES_MIN: f64 = 0.6;
const DRAIN_GAIN: f64 = 0.75;
/// What a queue of the own making needs at most to drain.
pub(super) const DRAIN_ROUND_TRIPS: u32 = 3;
const CRUISE_ROUND_TRIPS: u32 = 6;
/// Without a queue to steer by: a little less than was measured, so that a standing one drains.
const MARGIN: f64 = 0.99;
/// And lost packets are made up for by half; by all, a full queue would stay full.
pub(super) const LOSS_MADE_UP: f64 = 0.5;
/// How long packets are to wait for the link: a part of the round trip, and no less than a timer is late or one takes.
const WAIT_PART: f64 = 0.012;
const WAIT_MIN: Duration = Duration::from_millis(1);
/// A link has a queue where they have waited so many times as long.
const QUEUE_WAITS: u32 = 4;
/// Times in a round trip that the wait is looked at.
const SPANS: u32 = 8;
/// Another wait is mended within so many round trips, by at most this part of the rate.
const STEER_ROUND_TRIPS: f64 = 2.0;
const STEER_MAX: f64 = 0.1;
/// Upwards by less, and no more loss than this is made up for whole: jitter behind a policer looks like a queue.
const STEER_UP_MAX: f64 = 0.01;
const LOSS_WHOLE_MAX: f64 = 0.02;
/// The largest of noisy rates is too large: in each round trip this part of the steering becomes lasting.
const TRIM_PART: f64 = 0.25;
/// A probe that finds so much more is followed by the next at once; two in a row that find that much have met another path.
const FOUND: f64 = 1.07;
const GROWN: f64 = 1.15;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Step {
    Probe,
    Drain,
    Cruise,
}

/// The least of the round trips in this span and the one before.
#[derive(Clone, Copy)]
struct Least([Duration; 2]);

impl Least {
    fn add(&mut self, rtt: Duration) {
        self.0[0] = self.0[0].min(rtt);
    }

    fn next_span(&mut self, rtt: Duration) {
        self.0 = [rtt, self.0[0]];
    }

    fn get(self) -> Duration {
        self.0[0].min(self.0[1])
    }
}

/// What the controller knows at an acknowledgement.
pub(super) struct Measured {
    pub rate: f64,
    pub rtt: Duration,
    pub min_rtt: Duration,
    pub packet_time: Duration,
    /// No more is on its way than the path holds.
    pub is_drained: bool,
    /// The packet left while the sender had more to send.
    pub is_busy: bool,
}

pub(super) struct Cycle {
    step: Step,
    since: Mono,
    /// The rate before the probe, and how many times as much the last one had found.
    rate: f64,
    growth: f64,
    /// Round trips of the last moments, without their jitter; and of the last cycles, in which the queue was empty once.
    recent: Least,
    recent_since: Mono,
    empty: Least,
    wanted_wait: Duration,
    /// The part of the rate by which the wait is mended now.
    steering: f64,
    trim: f64,
    /// Whether packets waited for the link in this cycle; and in this or the last one that could tell.
    has_waited: bool,
    has_queue: bool,
    was_busy: bool,
}

impl Cycle {
    pub fn new(now: Mono, min_rtt: Duration) -> Self {
        Self {
            step: Step::Drain,
            since: now,
            rate: f64::MAX,
            growth: 1.0,
            recent: Least([min_rtt; 2]),
            recent_since: now,
            empty: Least([min_rtt; 2]),
            wanted_wait: WAIT_MIN,
            steering: 0.0,
            trim: 0.0,
            has_waited: false,
            has_queue: false,
            was_busy: false,
        }
    }

    /// Whether the link lets packets wait, where another one drops them.
    pub fn has_queue(&self) -> bool {
        self.has_queue
    }

    /// By which part the link carries less than the largest rate; not above zero.
    pub fn trim(&self) -> f64 {
        self.trim
    }

    fn wait(&self) -> Duration {
        self.recent.get().saturating_sub(self.empty.get())
    }

    /// The pace as a multiple of the rate that arrives. `is_alone`: what waits for the link is of this sender.
    pub fn gain(&self, loss: f64, is_alone: bool) -> f64 {
        let steers = is_alone && self.has_queue;
        let (margin, whole) = if steers { (1.0, loss.min(LOSS_WHOLE_MAX)) } else { (MARGIN, 0.0) };
        let cruise = margin * (1.0 + whole + (loss - whole) * LOSS_MADE_UP);
        // More is to arrive of a probe however much gets lost, or the rate would fall with each cycle.
        let arrives = (1.0 - loss).max(ARRIVES_MIN);
        match self.step {
            Step::Probe if steers && self.growth < FOUND => SMALL_PROBE_GAIN / arrives,
            Step::Probe => PROBE_GAIN / arrives,
            Step::Drain => DRAIN_GAIN * cruise,
            Step::Cruise if steers => cruise * (1.0 + (self.steering + self.trim).clamp(-STEER_MAX, STEER_UP_MAX)),
            Step::Cruise => cruise,
        }
    }

    /// Whether the path carries much more than it did.
    pub fn on_acked(&mut self, now: Mono, measured: &Measured) -> bool {
        let Measured { rate, rtt, min_rtt, packet_time, is_drained, is_busy } = *measured;
        if now - self.recent_since > min_rtt / SPANS {
            self.steer(now, measured);
            self.recent.next_span(rtt);
            self.recent_since = now;
        }
        self.recent.add(rtt);
        self.empty.add(rtt);
        self.wanted_wait = min_rtt.mul_f64(WAIT_PART).max(WAIT_MIN).max(packet_time);
        self.has_waited |= self.wait() > self.wanted_wait * QUEUE_WAITS;
        self.has_queue |= self.has_waited;
        self.was_busy &= is_busy;
        let is_after = |round_trips| now - self.since > min_rtt * round_trips;
        let has_found = !self.has_waited && rate >= self.rate * FOUND;
        self.step = match self.step {
            Step::Probe if is_after(1) => Step::Drain,
            Step::Drain if is_drained || is_after(DRAIN_ROUND_TRIPS) => Step::Cruise,
            Step::Cruise if is_after(if has_found { 1 } else { CRUISE_ROUND_TRIPS }) => Step::Probe,
            _ => return false,
        };
        self.since = now;
        self.step == Step::Probe && self.begin(rate, rtt)
    }

    fn steer(&mut self, now: Mono, measured: &Measured) {
        // For a round trip acknowledgements tell of the queue that is drained already.
        let tells = self.step == Step::Cruise && now - self.since > measured.rtt && measured.is_busy;
        let lacking = if tells { self.wanted_wait.as_secs_f64() - self.wait().as_secs_f64() } else { 0.0 };
        self.steering = lacking / (STEER_ROUND_TRIPS * measured.min_rtt.max(WAIT_MIN).as_secs_f64());
        // An empty queue does not tell how much is lacking.
        let regained = if tells && self.wait() < self.wanted_wait / 2 { -self.trim } else { 0.0 };
        self.trim = (self.trim + (self.steering * TRIM_PART + regained) / f64::from(SPANS)).clamp(-STEER_MAX, 0.0);
    }

    fn begin(&mut self, rate: f64, rtt: Duration) -> bool {
        self.empty.next_span(rtt);
        self.has_queue &= self.has_waited || !self.was_busy;
        (self.has_waited, self.was_busy) = (false, true);
        let growth = rate / std::mem::replace(&mut self.rate, rate);
        std::mem::replace(&mut self.growth, growth) >= GROWN && growth >= GROWN
    }
}
