//! Chooses the ceiling of the class `background` while the line seems to have other users, and notices when they have left.
//!
//! A long queue shows a transfer at any rate. A policer hides it from a slow sender, because a near connection loses fewer packets
//! than a far path does anyway, and a short queue is often empty. There, the path sends a *probe*: a moment at almost the line's
//! rate, which only an idle line carries without congestion.

use crate::congestion::ceiling::{
    BACKGROUND, LASTING,
    samples::{SECOND, Sample, Samples},
};
use arctic_core::model::Mono;
use std::time::Duration;

/// A policer builds no queue. It has other users if it drops steadily for this many samples, because a lone
/// sender's first cut would have ended the loss.
pub(super) const POLICED_SAMPLES: usize = 18;
/// The others have a transfer if this many samples have no calm run of this length.
const TRANSFER_SAMPLES: usize = 14;
const CALM_RUN: usize = 4;
/// A queue is long if it has reached this many seconds.
const LONG_QUEUE: f64 = 0.025;

/// How long a new episode waits for congestion, and how long congestion then prolongs it.
const TRIAL: Duration = Duration::from_millis(1500);
const HOLD: Duration = Duration::from_millis(3000);
/// How long a sign of a transfer counts at a long queue.
const VISIBLE_TRANSFER_HOLD: Duration = Duration::from_millis(700);
/// The same elsewhere, for the first signs, which a page can also cause, and for later ones. These are not whole seconds, or the
/// probes could keep meeting periodic traffic.
const FIRST_TRANSFER_HOLD: Duration = Duration::from_millis(1450);
const LATER_TRANSFER_HOLD: Duration = Duration::from_millis(2450);
/// The time in which the path's own queue usually drains below a new ceiling, and the time that a long one can take.
const DRAIN: Duration = Duration::from_millis(200);
const LONG_DRAIN: Duration = Duration::from_millis(800);

/// A probe sends at this share of the line's rate for this long, after the line has been calm for this long.
const PROBE_SHARE: f64 = 0.85;
const PROBE_LENGTH: Duration = Duration::from_millis(300);
const PROBE_AFTER: Duration = Duration::from_millis(1000);
/// A queue has no bucket of tokens to use up first, and a longer probe would make the neighbour back off several times.
const SHORT_PROBE_LENGTH: Duration = Duration::from_millis(80);
/// A probe also fails on a line that has become slower. Each failure thus lowers the line's rate by the loss beyond this share,
/// which a neighbour explains.
const PROBE_LOSS: f64 = 0.03;
/// The least and the most by which it does. A short probe has few packets, so its loss says little. Behind a policer the loss
/// counts twice, because the policer's burst lets the first half of the probe pass.
const SHORT_PROBE_SLOWDOWN: (f64, f64) = (0.01, 0.04);
const PROBE_SLOWDOWN: (f64, f64) = (0.02, 0.5);

/// The line has become slower if the path delivers less than this share of its ceiling. Its rate is then multiplied by `SLOWDOWN`.
const DELIVERED_MIN: f64 = 0.7;
const SLOWDOWN: f64 = 0.9;
/// The same factor after an episode that has found nobody.
const SLOWDOWN_AFTER_TRIAL: f64 = 0.96;

pub(super) struct Episode {
    began_at: Mono,
    until: Mono,
    /// The rate of the full line.
    pub capacity: f64,
    pub ceiling: f64,
    /// When the ceiling last changed.
    changed_at: Mono,
    last_cut: Cut,
    /// When the line was last congested below the ceiling.
    congested_at: Option<Mono>,
    has_long_queue: bool,
    has_transfer: bool,
    /// When a probe is due. Where none is needed, the others' transfer counts as finished then.
    check_at: Mono,
    probe: Option<Probe>,
    /// The probes that must still pass before the episode may end.
    probes_due: u32,
}

/// A step down to one of the two shares.
struct Cut {
    at: Mono,
    delivered_before: f64,
}

struct Probe {
    began_at: Mono,
    until: Mono,
    has_failed: bool,
}

impl Episode {
    pub(crate) fn new(now: Mono, samples: &Samples, capacity: f64) -> Self {
        Self {
            began_at: now,
            until: now + TRIAL,
            capacity,
            ceiling: capacity,
            changed_at: now,
            last_cut: Cut { at: now, delivered_before: samples.mean(2, |sample| sample.delivered) },
            congested_at: None,
            has_long_queue: false,
            has_transfer: false,
            check_at: now + PROBE_AFTER,
            probe: None,
            probes_due: 0,
        }
    }

    pub(crate) fn is_over(&self, now: Mono) -> bool {
        now >= self.until && self.probe.is_none() && self.probes_due == 0 && !self.has_transfer
    }

    /// Returns the line's rate after the episode. If the last cut has ended the congestion, the path may have caused it itself.
    pub(crate) fn final_capacity(&self) -> f64 {
        if self.has_long_queue && self.congested_at.is_none_or(|at| at < self.last_cut.at + LONG_DRAIN) {
            self.last_cut.delivered_before.max(self.ceiling)
        } else if self.congested_at.is_none() {
            SLOWDOWN_AFTER_TRIAL * self.capacity
        } else {
            self.capacity
        }
    }

    /// `is_counted` says whether an uplink's counters show the others, which makes probes unnecessary.
    pub(crate) fn review(&mut self, now: Mono, samples: &Samples, is_counted: bool) {
        self.has_long_queue |= samples.latest().queue > LONG_QUEUE;
        if self.is_out_of_reach(samples) {
            self.capacity *= SLOWDOWN;
        }
        match self.probe.take() {
            Some(probe) => self.follow_probe(now, samples, probe),
            None => self.watch(now, samples, is_counted),
        }

        let share = match &self.probe {
            Some(probe) if now < probe.until => PROBE_SHARE,
            _ if self.has_transfer => BACKGROUND.beside_transfer,
            _ => BACKGROUND.beside_bursts,
        };
        if std::mem::replace(&mut self.ceiling, share * self.capacity) != self.ceiling {
            self.changed_at = now;
        }
    }

    fn is_out_of_reach(&self, samples: &Samples) -> bool {
        // A transfer's long queue holds the path back too, although the line is as fast as before.
        let is_behind_transfer = self.has_transfer && samples.peak(SECOND, |sample| sample.queued) > 0.0;
        !is_behind_transfer
            && samples.count_since(self.changed_at) >= SECOND
            && samples.mean(SECOND, |sample| sample.backlogged) > LASTING
            && samples.mean(SECOND, |sample| sample.delivered) < DELIVERED_MIN * self.ceiling
    }

    fn watch(&mut self, now: Mono, samples: &Samples, is_counted: bool) {
        let drained_at = self.began_at + DRAIN;
        if samples.shows_full_line(drained_at) {
            self.on_congestion(now);
            if !self.has_transfer && is_clearly_full(&samples.latest()) {
                self.check_at = now + PROBE_AFTER;
            }
        }
        if shows_transfer(samples, drained_at) {
            self.on_transfer(now, samples);
        }

        if now >= self.check_at && (self.has_long_queue || is_counted) {
            self.has_transfer = false;
            self.probes_due = 0;
        } else if now >= self.check_at {
            let length = if samples.has_short_queue() { SHORT_PROBE_LENGTH } else { PROBE_LENGTH };
            self.probe = Some(Probe { began_at: now, until: now + length, has_failed: false });
        }
    }

    fn follow_probe(&mut self, now: Mono, samples: &Samples, mut probe: Probe) {
        // The probe's first packets are in a sample that began before it.
        let later_samples = samples.count_since(probe.began_at);
        probe.has_failed |= later_samples > 0 && samples.last(2).any(Sample::is_full);
        if later_samples == 0 || samples.sent_until() < probe.until {
            self.probe = Some(probe);
            return;
        }

        if probe.has_failed {
            let (weight, (least, most)) =
                if samples.has_short_queue() { (1.0, SHORT_PROBE_SLOWDOWN) } else { (2.0, PROBE_SLOWDOWN) };
            self.capacity *= 1.0 - (weight * (samples.excess_loss(later_samples) - PROBE_LOSS)).clamp(least, most);
            self.on_congestion(now);
            self.on_transfer(probe.began_at, samples);
        } else {
            self.has_transfer = false;
            self.probes_due = self.probes_due.saturating_sub(1);
            self.check_at = now + PROBE_AFTER;
        }
    }

    fn on_congestion(&mut self, now: Mono) {
        self.congested_at = Some(now);
        self.until = self.until.max(now + HOLD);
    }

    fn on_transfer(&mut self, now: Mono, samples: &Samples) {
        if !std::mem::replace(&mut self.has_transfer, true) {
            self.last_cut = Cut { at: now, delivered_before: samples.mean(SECOND, |sample| sample.delivered) };
        }

        if self.has_long_queue {
            self.check_at = now + VISIBLE_TRANSFER_HOLD;
        } else {
            let is_new = now < self.last_cut.at + FIRST_TRANSFER_HOLD;
            self.check_at = now + if is_new { FIRST_TRANSFER_HOLD } else { LATER_TRANSFER_HOLD };
            // The neighbour may just have backed off, so two probes must pass.
            self.probes_due = 2;
        }
        self.until = self.check_at;
    }
}

/// A single loss counts as congestion if others have preceded it, but is often random.
fn is_clearly_full(sample: &Sample) -> bool {
    sample.queued > 0.0 || sample.uses_short_queue || (sample.is_congested && sample.tally.lost > 1.0)
}

/// Returns whether the packets that were sent after a time have met congestion without a pause.
fn shows_transfer(samples: &Samples, since: Mono) -> bool {
    let is_congested = |sample: &Sample| is_clearly_full(sample) && sample.sent_from >= since;
    let is_never_calm =
        (CALM_RUN..=TRANSFER_SAMPLES).all(|end| samples.last(end).skip(end - CALM_RUN).any(is_congested));
    is_never_calm || (samples.count_since(since) >= POLICED_SAMPLES && samples.has_steady_loss(POLICED_SAMPLES))
}
