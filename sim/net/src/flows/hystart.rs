//! HyStart, with which Linux's CUBIC ends slow start before the first loss. Times are in nanoseconds.

/// HyStart ignores windows of fewer packets.
const WINDOW_MIN: f64 = 16.0;
/// Acknowledgements form a train while they are at most this far apart.
const TRAIN_GAP_NS: u64 = 2_000_000;
/// A round is delayed if its lowest RTT is an eighth above the minimum, within these bounds, after this many samples.
const DELAY_NS: (u64, u64) = (4_000_000, 16_000_000);
const SAMPLES: u32 = 8;

/// What the sender knows when an acknowledgement arrives.
pub(super) struct Sample {
    pub acked: usize,
    pub next_to_send: usize,
    pub window: f64,
    pub rtt_ns: u64,
    pub min_rtt_ns: u64,
}

/// The state of the current round.
#[derive(Default)]
pub(super) struct HyStart {
    /// The first packet of the next round.
    end: usize,
    began_ns: u64,
    train_ends_ns: u64,
    lowest_rtt_ns: u64,
    samples: u32,
}

impl HyStart {
    /// Returns whether slow start ends, because the acknowledgements fill half of the RTT or a whole round is late.
    pub(crate) fn on_ack(&mut self, now: u64, sample: Sample) -> bool {
        if sample.acked >= self.end {
            let end = sample.next_to_send;
            *self = Self { end, began_ns: now, train_ends_ns: now, lowest_rtt_ns: u64::MAX, samples: 0 };
        }
        if sample.window < WINDOW_MIN {
            return false;
        }

        if now - self.train_ends_ns <= TRAIN_GAP_NS {
            self.train_ends_ns = now;
        }
        self.lowest_rtt_ns = self.lowest_rtt_ns.min(sample.rtt_ns);
        self.samples += 1;

        let allowed = (sample.min_rtt_ns / 8).clamp(DELAY_NS.0, DELAY_NS.1);
        self.train_ends_ns - self.began_ns > sample.min_rtt_ns / 2
            || (self.samples > SAMPLES && self.lowest_rtt_ns > sample.min_rtt_ns + allowed)
    }
}
