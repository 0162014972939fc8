//! The control loop that keeps the bottleneck's queue nearly empty (docs/internals/calls.md).
//!
//! The rate grows slowly until a queue or loss appears. It is then cut to a little below the rate that has arrived, and the
//! queue is drained. All senders at a bottleneck see the same queue, so they drain it together and learn the true base delay.
//! Times are in seconds, and rates in bytes per second.

mod loss;
mod retreat;

pub(super) use loss::LossSignal;

use super::{
    PACKET_BYTES,
    one_way::{OneWay, Reading},
    pacer::Limits,
};
use crate::packet::frame::CrossTraffic;
use arctic_core::model::Mono;
use retreat::Retreat;
use std::time::Duration;

const RATE_MIN: f64 = 6.0 * PACKET_BYTES;
/// The rate is at least this share of that of the session's calls, so that they cannot starve its other traffic.
const BESIDE_CALLS: f64 = 0.25;
/// The loop begins at the share `START` of the rate that BBR has found. That rate may be too high, so below `START_RTT`,
/// where the rate grows back quickly, the share is reduced by up to half.
const START: f64 = 0.7;
const START_RTT: f64 = 0.16;
/// An application-limited sender is idle while it uses less than this share of its rate.
const IDLE_BELOW: f64 = 0.3;
/// The rate grows only while the sender uses at least this share of it.
const USED_ABOVE: f64 = 0.5;
/// The window allows for this much queue, which bounds the harm when the link suddenly slows down.
const WINDOW_QUEUE: f64 = 0.02;
const WINDOW_GAIN: f64 = 1.1;
/// After a scheduling delay, the sender may send this much time's worth of data in one burst.
const CATCH_UP: f64 = 0.003;
/// The queueing delay that is tolerated includes the time to send one packet, but at most this much of it.
const PACKET_TIME_MAX: f64 = 0.004;

/// A rate cut lowers the sending rate to this share of the rate at which data has reached the peer.
const BETA: f64 = 0.89;
/// In a rate cut, the rate at which data has reached the peer counts as at least this share of the old sending rate.
const CUT_MIN: f64 = 0.4;
/// If packets take this many times longer to arrive than to leave (`Reading::stretch`), the queue grows so quickly that the
/// window may have held the sender below its pacing rate.
const STEEP: f64 = 1.1;
/// After a cut, the sender drains the share `DRAINED` of the queue. It does so by sending at `DRAIN_GAIN` times its
/// rate, for at most one RTT plus `DRAIN_MAX`.
const DRAINED: f64 = 0.75;
const DRAIN_GAIN: f64 = 0.4;
const DRAIN_MAX: f64 = 0.3;

/// A change of the rate shows in the measured queue only after the RTT plus this time. That sum is called the *lag*.
const READING_LAG: f64 = 0.04;
/// The rate grows by the share `SLOPE` in a second, or by `SLOPE_PER_LAG` in one lag if that is less.
const SLOPE: f64 = 0.12;
const SLOPE_PER_LAG: f64 = 0.025;
/// If the rate has grown by the share `CYCLE` without a cut, the link has probably become faster. The slope then rises by
/// `ACCELERATION` times its usual value for each further 100 % of growth.
const CYCLE: f64 = 0.18;
const ACCELERATION: f64 = 23.0;
/// In one lag, the rate grows by at most the share `GROWTH_MAX`. Beside a call, it may add at most `OVERSHOOT` seconds of queue.
const GROWTH_MAX: f64 = 0.25;
const OVERSHOOT: f64 = 0.03;
/// Beside a call, the rate waits this long after loss has shown the bottleneck, because each probe costs the call
/// packets. The wait doubles up to `PLATEAU_MAX` while the bottleneck's rate stays within the factor `SAME_RATE`.
const PLATEAU: f64 = 4.0;
const PLATEAU_MAX: f64 = 16.0;
const SAME_RATE: f64 = 1.2;
/// A link's variation is the share by which its rate changes between cuts, averaged over `VARIATION_CUTS` cuts. Each
/// unit of variation above `STEADY` adds `VARIATION_SLOPE` times the usual slope.
const STEADY: f64 = 0.08;
const VARIATION_CUTS: f64 = 6.0;
const VARIATION_SLOPE: f64 = 20.0;
/// The time constant with which `total_peak`, the highest recent total rate of all peers, decays.
const PEAK_MEMORY: f64 = 30.0;
/// The *bias* is the mean rate of all peers divided by this sender's, up to this factor. Cuts and growth are multiplied by
/// these powers of it, which evens out the shares within a few cycles.
const BIAS_MAX: f64 = 4.0;
const CUT_BIAS: f64 = 0.15;
const GROWTH_BIAS: f64 = 1.2;
/// Below this bias, the sender may be faster than other peers because it tolerates more queue, so it lowers its noise estimate.
const AHEAD_BELOW: f64 = 0.85;

/// If the share `QUEUE_STAYS` of the delay remains after `FUTILE_CUTS` rate cuts in a row, the path has become longer. The sender
/// then takes the delay as its new base, and restores its rate.
const FUTILE_CUTS: f64 = 3.0;
const QUEUE_STAYS: f64 = 0.6;
/// Loss is random if it causes this many cuts in a row. A cut counts only if the rate that arrives has fallen to at
/// most `FALLING` times that of the last cut, and at least the share `RANDOM_PASSES` of the packets gets through.
const FUTILE_LOSS_CUTS: f64 = 4.0;
const FALLING: f64 = 0.97;
const RANDOM_PASSES: f64 = 0.75;
/// Beside a call, this much growth between two cuts for loss shows that the first cut stopped the loss, so it is not random.
const LOSSLESS_GROWTH: f64 = 0.04;
/// If the tolerated queueing delay is higher than this, a short queue that other peers keep overflowing can go unnoticed.
const CLEAR_TOLERANCE: f64 = 0.01;
/// Without a call, BBR takes over if keeping the queue short costs more than this share of the peers' best recent total rate.
const SACRIFICE_MAX: f64 = 0.5;
/// When rate cuts turn out not to have helped, the earlier rate is restored, up to this multiple of the current one.
const RESTORED: f64 = 3.0;
/// The link counts as contested by other traffic once this many cuts have lowered the rate to `CONTESTED_FALL` times its earlier
/// value. Growth lowers the count, by `GROWTH_FORGIVES` cuts for each 100 %.
const CONTESTED_CUTS: f64 = 8.0;
const CONTESTED_FALL: f64 = 0.5;
const GROWTH_FORGIVES: f64 = 15.0;

#[derive(Default)]
pub(super) struct LowDelay {
    rate: f64,
    /// The number of peers among which the initial rate was divided. It is `None` after the first cut.
    starting_among: Option<f64>,
    /// The delivery rate just before the last cut, and how much it varies from cut to cut.
    capacity: f64,
    variation: f64,
    /// The rate of all peers when a queue last appeared, and its recent peak.
    total: f64,
    total_peak: f64,
    peers: u16,
    is_draining: bool,
    /// When the latest change of the rate is complete. Measurements of packets that were sent earlier are ignored.
    settled_at: Mono,
    grows_from: Mono,
    plateau: f64,
    /// The growth since the last cut, without the acceleration.
    grown: f64,
    /// The cuts since the queue was last empty, and the shortest queue among them.
    episode: Retreat,
    episode_queue: f64,
    /// The cuts in a row that loss has caused at ever lower rates.
    lossy: Retreat,
    contest: Retreat,
    last_cut: Option<Cut>,
}

/// A rate cut, with the state that is needed to undo it if its cause turns out to have been temporary.
struct Cut {
    at: Mono,
    rate_before: f64,
    grown_before: f64,
    is_for_loss: bool,
}

impl LowDelay {
    /// `found` is the link's rate as far as BBR knows it, and `sent` the rate at which this sender's data arrives.
    pub(crate) fn new(now: Mono, found: f64, sent: f64, rtt: f64, cross_traffic: CrossTraffic) -> Self {
        let peers = f64::from(cross_traffic.peers.max(1));
        let rate = (START * sent.min(found).max((rtt / START_RTT).clamp(0.5, 1.0) * found / peers)).max(RATE_MIN);
        let starting_among = Some(peers);
        Self { rate, starting_among, capacity: rate, settled_at: now, grown: 2.5 * CYCLE, ..Self::default() }
    }

    /// Divides the initial rate among peers that start at the same time, because each has measured the whole link for itself.
    pub(crate) fn on_cross_traffic(&mut self, cross_traffic: CrossTraffic) {
        // The total rate falls when a peer finishes. Forget its peak, so that `wastes_link` does not take that for an unused
        // link.
        if cross_traffic.peers < std::mem::replace(&mut self.peers, cross_traffic.peers) {
            self.total_peak = 0.0;
        }
        if let Some(before) = self.starting_among.as_mut().filter(|before| **before < cross_traffic.peers.into()) {
            self.rate = (self.rate * *before / f64::from(cross_traffic.peers)).max(RATE_MIN);
            *before = cross_traffic.peers.into();
        }
    }

    pub(crate) fn limits(&self, reading: &Reading) -> Limits {
        let rate = if self.is_draining { DRAIN_GAIN * self.rate } else { self.rate };
        let flight = WINDOW_GAIN * (reading.rtt + 2.0 * reading.rtt_deviation) + WINDOW_QUEUE;
        let window = self.rate * flight + 3.0 * PACKET_BYTES;
        Limits {
            rate,
            target: f64::MAX,
            window,
            bound: f64::MAX,
            burst: rate * CATCH_UP,
            pause: Duration::ZERO,
            only_bursts: false,
        }
    }

    /// Replaces the rate by one that is known to be low, so that it grows quickly from there.
    pub(crate) fn set_rate(&mut self, rate: f64) {
        self.rate = rate.max(RATE_MIN);
        self.is_draining = false;
        self.grown = 1.4 * CYCLE;
    }

    pub(crate) fn limit_rate(&mut self, most: f64) {
        self.rate = self.rate.min(most);
    }

    /// Stops draining once the queue should be empty. Returns true if it has just stopped, so that the caller updates the pacer.
    pub(crate) fn ends_drain(&mut self, now: Mono) -> bool {
        now >= self.settled_at && std::mem::take(&mut self.is_draining)
    }

    /// Returns whether other traffic, which does not slow down, takes whatever bandwidth this sender gives up.
    pub(crate) fn is_contested(&self, cross_traffic: CrossTraffic, was_contested: bool) -> bool {
        let has_fallen = self.rate <= (CONTESTED_FALL * self.contest.rate).max(RATE_MIN);
        let cuts = if was_contested { CONTESTED_CUTS / 2.0 } else { CONTESTED_CUTS };
        let has_yielded = (has_fallen || was_contested) && self.contest.has_left_room(cross_traffic);
        self.contest.cuts >= cuts && has_yielded
    }

    /// Returns whether the peers together have cut their rates to a fraction of their recent peak while there is no call.
    /// That happens if the path's own delay keeps changing and is mistaken for a queue.
    pub(crate) fn wastes_link(&self, cross_traffic: CrossTraffic) -> bool {
        let has_fallen = cross_traffic.total().max(self.rate) < (1.0 - SACRIFICE_MAX) * self.total_peak;
        !cross_traffic.has_call && self.episode.cuts > 0.0 && has_fallen
    }

    pub(crate) fn on_reading(
        &mut self,
        now: Mono,
        cross_traffic: CrossTraffic,
        one_way: &mut OneWay,
        loss: &mut LossSignal,
    ) {
        let reading = one_way.reading();
        let has_queue = reading.queue > reading.tolerance + (PACKET_BYTES / self.rate).min(PACKET_TIME_MAX);
        let is_idle = reading.is_app_limited && reading.paced_rate < IDLE_BELOW * self.rate;
        let fading = 1.0 + reading.length / PEAK_MEMORY;
        self.total_peak = cross_traffic.total().max(self.total_peak / fading);
        self.review_cut(now, &reading, loss);
        if is_idle || reading.start < self.settled_at {
            return loss.skip(reading.paced_rate < RATE_MIN && !has_queue && cross_traffic.peers == 0);
        }
        if self.bias(cross_traffic) < AHEAD_BELOW {
            one_way.fade_idle_noise();
        }
        // A sender that is much faster than the other peers may have mistaken the overflow of the shared queue for random loss.
        if cross_traffic.is_crowded && self.bias(cross_traffic) <= 1.0 / BIAS_MAX {
            loss.doubt_background();
        }
        match loss.test(reading.queue > reading.tolerance, self.rate * reading.rtt / PACKET_BYTES) {
            Some(passed) => self.on_loss(now, &reading, cross_traffic, passed, loss),
            None if has_queue => self.on_queue(now, &reading, cross_traffic, one_way, loss),
            None => self.grow(now, &reading, cross_traffic),
        }
        self.rate = self.rate.max(BESIDE_CALLS * reading.exempt_rate).max(RATE_MIN);
    }

    /// Undoes the last cut if its cause has passed before the cut could have any effect. That cause was a pause of the link
    /// or of a host, or a burst of loss.
    fn review_cut(&mut self, now: Mono, reading: &Reading, loss: &LossSignal) {
        let Some(cut) = &self.last_cut else { return };
        let shows_old_rate = reading.end <= cut.at;
        let has_passed = if cut.is_for_loss { !shows_old_rate && loss.has_ceased() } else { shows_old_rate };
        if has_passed && reading.queue < reading.tolerance / 2.0 && !reading.is_app_limited {
            self.rate = cut.rate_before;
            self.grown = cut.grown_before;
            self.settled_at = now;
            self.grows_from = now;
            self.contest.forgive(1.0);
            self.last_cut = None;
        } else if !shows_old_rate {
            self.last_cut = None;
        }
    }

    fn on_queue(
        &mut self,
        now: Mono,
        reading: &Reading,
        cross_traffic: CrossTraffic,
        one_way: &mut OneWay,
        loss: &mut LossSignal,
    ) {
        let capacity = self.arrived(reading, 1.0);
        if self.episode.cuts == 0.0 {
            self.measure_variation(capacity, cross_traffic.total());
            self.episode_queue = reading.queue;
            self.lossy = Retreat::default();
            if cross_traffic.peers == 0 || reading.tolerance < CLEAR_TOLERANCE {
                loss.on_room();
            } else {
                loss.on_overload();
            }
        }
        self.episode.on_cut(self.rate, cross_traffic);
        let stays = reading.queue > QUEUE_STAYS * self.episode_queue && (1.0 / STEEP..STEEP).contains(&reading.stretch);
        self.episode_queue = self.episode_queue.min(reading.queue);
        if stays && self.episode.cuts >= FUTILE_CUTS && self.episode.has_left_room(cross_traffic) {
            one_way.rebase();
            self.contest.on_cut(self.rate, cross_traffic);
            self.restore(now, self.episode.rate);
        } else {
            self.cut(now, reading, cross_traffic, capacity);
        }
    }

    /// Updates the estimate of how much the link's rate varies. A change counts only as far as the total of all peers changed
    /// too. Otherwise taking bandwidth from other peers would count as variation, which speeds up growth further.
    fn measure_variation(&mut self, capacity: f64, total: f64) {
        let change = |from: f64, to: f64| if from > 0.0 { (to / from).ln().abs() } else { f64::INFINITY };
        let most = if self.starting_among.is_some() { 0.0 } else { 0.5 };
        let change = change(self.capacity, capacity).min(change(self.total, total)).min(most);
        self.variation += (change - self.variation) / VARIATION_CUTS;
        self.total = total;
    }

    fn on_loss(
        &mut self,
        now: Mono,
        reading: &Reading,
        cross_traffic: CrossTraffic,
        passed: f64,
        loss: &mut LossSignal,
    ) {
        let capacity = self.arrived(reading, passed);
        let had_ended = cross_traffic.has_call && self.lossy.cuts > 0.0 && self.grown > LOSSLESS_GROWTH;
        if passed < RANDOM_PASSES
            || had_ended
            || capacity > FALLING * self.capacity
            || reading.queue > reading.tolerance
        {
            loss.on_overload();
            if cross_traffic.has_call && self.lossy.cuts > 0.0 && reading.queue < reading.tolerance {
                let is_same = (1.0 / SAME_RATE..SAME_RATE).contains(&(capacity / self.capacity));
                self.plateau = if is_same { (2.0 * self.plateau).clamp(PLATEAU, PLATEAU_MAX) } else { PLATEAU };
                self.grows_from = now + Duration::from_secs_f64(self.plateau);
            }
            self.lossy = Retreat::default();
        }
        self.lossy.on_cut(self.rate, cross_traffic);
        if self.lossy.cuts >= FUTILE_LOSS_CUTS && self.lossy.has_left_room(cross_traffic) {
            loss.on_room();
            self.restore(now, self.lossy.rate);
        } else {
            self.cut(now, reading, cross_traffic, capacity);
        }
    }

    /// Estimates the rate at which data has reached the peer, given that the bottleneck let the share `passed` through.
    fn arrived(&self, reading: &Reading, passed: f64) -> f64 {
        let is_held = !reading.is_app_limited
            && (reading.stretch > STEEP || reading.queue > reading.tolerance + 2.0 * WINDOW_QUEUE);
        let arrived = if is_held {
            reading.paced_rate / reading.stretch.max(CUT_MIN)
        } else {
            self.rate / reading.stretch.max(1.0)
        };
        (arrived * passed).clamp(CUT_MIN * self.rate, self.rate)
    }

    fn cut(&mut self, now: Mono, reading: &Reading, cross_traffic: CrossTraffic, capacity: f64) {
        let is_for_loss = self.lossy.cuts > 0.0;
        self.contest.on_cut(self.rate, cross_traffic);
        self.last_cut = Some(Cut { at: now, rate_before: self.rate, grown_before: self.grown, is_for_loss });
        let bias = self.bias(cross_traffic);
        let kept = capacity / self.rate * (BETA * bias.powf(CUT_BIAS)).min(1.0);
        // Faster peers can keep the queue overflowing however far a slow sender backs off, so loss cuts a slow sender's rate
        // less.
        self.rate *= if is_for_loss && !cross_traffic.has_call { kept.powf(1.0 / bias.max(1.0)) } else { kept };
        // The queue has gone on growing while the acknowledgement was under way, until the window was full.
        let queue =
            (reading.queue - reading.tolerance / 2.0).max(0.0) + (reading.stretch - 1.0).clamp(0.0, 0.2) * reading.rtt;
        // Calls do not slow down, so if they have most of the link, drain for longer. Any delay left would look like a longer
        // path.
        let slowness =
            if !is_for_loss && reading.exempt_rate > self.rate { 1.0 + reading.exempt_rate / self.rate } else { 1.0 };
        let drain = (slowness * DRAINED * queue / (1.0 - DRAIN_GAIN)).min(DRAIN_MAX + reading.rtt);
        self.settled_at = now + Duration::from_secs_f64(drain);
        self.is_draining = true;
        self.capacity = capacity;
        self.grown = 0.0;
        self.starting_among = None;
    }

    fn restore(&mut self, now: Mono, rate: f64) {
        self.rate = rate.min(RESTORED * self.rate);
        self.grown = CYCLE;
        self.episode = Retreat::default();
        self.lossy = Retreat::default();
        self.settled_at = now;
        self.grows_from = now;
    }

    fn grow(&mut self, now: Mono, reading: &Reading, cross_traffic: CrossTraffic) {
        let lag = reading.rtt + READING_LAG;
        let slope = SLOPE.min(SLOPE_PER_LAG / lag) * (1.0 + VARIATION_SLOPE * self.excess_variation());
        self.episode = Retreat::default();
        self.contest.forgive(GROWTH_FORGIVES * slope * reading.length);
        if reading.is_app_limited || reading.paced_rate < USED_ABOVE * self.rate || now < self.grows_from {
            return;
        }
        self.grown += slope * reading.length;
        let slope =
            slope * (1.0 + ACCELERATION * (self.grown - CYCLE).max(0.0)) * self.bias(cross_traffic).powf(GROWTH_BIAS);
        let most = if cross_traffic.has_call { GROWTH_MAX.min(OVERSHOOT / lag) } else { GROWTH_MAX };
        self.rate *= 1.0 + (slope.min(most / lag) * reading.length).min(GROWTH_MAX);
    }

    fn excess_variation(&self) -> f64 {
        (self.variation - STEADY).max(0.0)
    }

    fn bias(&self, cross_traffic: CrossTraffic) -> f64 {
        if cross_traffic.share() > 0.0 {
            (cross_traffic.share() / self.rate).clamp(1.0 / BIAS_MAX, BIAS_MAX)
        } else {
            1.0
        }
    }
}
