//! Notices that a program sends by a clock of its own, as `rsync --bwlimit` does.
//!
//! Such a program receives acknowledgements during its pauses, just like one that waits for them. However, one that waits
//! sends a fixed time after an arrival, however late that is. One with a clock keeps its beat while the arrivals shift.

use arctic_core::model::Mono;
use std::time::Duration;

/// A shorter pause does not end a burst.
const PAUSE_MIN: Duration = Duration::from_millis(10);
/// A smaller shift of the arrivals may be the noise of this host's scheduler.
const SHIFT_MIN: Duration = Duration::from_millis(2);
/// A burst is on the beat if it misses it by less than this share of the interval.
const BEAT_TOLERANCE: f64 = 0.125;
/// How many more bursts must speak for a clock than against one. The lead can grow to twice as many.
const LEAD_MIN: u8 = 4;

/// The time from the beginning of one burst to that of the next.
#[derive(Clone, Copy, Default)]
struct Beat {
    interval: Duration,
    bytes: u64,
    /// The silence before the next burst.
    lag: Duration,
}

#[derive(Default)]
pub(crate) struct Pace {
    previous: Beat,
    burst_at: Mono,
    burst_bytes: u64,
    lead: u8,
}

impl Pace {
    /// Records data from the program. `pause` is the time for which it has chosen not to send, and `lag` the time since data
    /// last moved in either direction.
    pub(crate) fn handle_send(&mut self, now: Mono, bytes: u64, pause: Duration, lag: Duration) {
        if pause >= PAUSE_MIN {
            let beat = Beat { interval: now - self.burst_at, bytes: self.burst_bytes, lag };
            self.weigh(beat);
            self.previous = beat;
            self.burst_at = now;
            self.burst_bytes = 0;
        }
        self.burst_bytes += bytes;
    }

    /// Returns whether the program follows a clock, and has not stopped.
    pub(crate) fn is_kept(&self, now: Mono) -> bool {
        self.lead >= LEAD_MIN && now - self.burst_at < 3 * self.previous.interval
    }

    fn weigh(&mut self, beat: Beat) {
        // A clock either ticks at a fixed interval, or pauses in proportion to what was sent.
        let interval = beat.interval.as_secs_f64();
        let fixed = self.previous.interval.as_secs_f64();
        let proportional = fixed * beat.bytes as f64 / self.previous.bytes.max(1) as f64;
        let miss = (interval - fixed).abs().min((interval - proportional).abs());
        let shift = beat.lag.abs_diff(self.previous.lag).as_secs_f64();

        if miss > BEAT_TOLERANCE * interval || shift <= miss {
            self.lead = self.lead.saturating_sub(1);
        } else if shift > 2.0 * miss + SHIFT_MIN.as_secs_f64() {
            self.lead = (self.lead + 1).min(2 * LEAD_MIN);
        }
    }
}
