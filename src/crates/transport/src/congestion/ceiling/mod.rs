//! Caps a path's rate while other people need its line (docs/internals/shared-lines.md). The control loop in charge goes on
//! working below that *ceiling*. Rates are in bytes per second, and a time with a ceiling is an *episode*.
//!
//! | Module | Job |
//! |---|---|
//! | `samples` | Keeps the rates, the queue and the loss of the last seconds. |
//! | `baseline` | Knows the jitter, the random loss and the queue's size. |
//! | `counted` | Gives way to the traffic that an uplink's counters show, if it competes. |
//! | `background` | Gives way to whatever causes congestion, for the class `background`. |

mod background;
mod baseline;
mod counted;
mod samples;

pub(super) use samples::Observation;

use super::{PACKET_BYTES, random_loss::Tally};
use arctic_core::model::Mono;
use background::Background;
use counted::Counted;
use samples::Samples;

/// The lowest ceiling, which keeps the path measured.
const RATE_MIN: f64 = 12.0 * PACKET_BYTES;
/// A condition lasts if it holds for more than this share of a second.
const LASTING: f64 = 0.9;

/// The shares of the line that a path keeps beside bursts such as web pages, and beside a transfer.
#[derive(Clone, Copy)]
struct Shares {
    beside_bursts: f64,
    beside_transfer: f64,
}

const NORMAL: Shares = Shares { beside_bursts: 0.6, beside_transfer: 0.5 };
const BACKGROUND: Shares = Shares { beside_bursts: 0.48, beside_transfer: 0.18 };

/// The host whose uplink carries other traffic.
#[derive(Clone, Copy)]
enum End {
    Sender,
    Receiver,
}

pub(super) struct Ceiling {
    samples: Samples,
    /// The two ends are judged apart, because a busy server's local traffic would hide that of an office.
    counted: [Counted; 2],
    pub background: Background,
}

impl Ceiling {
    pub(crate) fn new() -> Self {
        let counted = [End::Receiver, End::Sender].map(Counted::new);
        Self { samples: Samples::default(), counted, background: Background::default() }
    }

    pub(crate) fn count(&mut self, tally: Tally) {
        self.samples.count(tally);
    }

    /// `max_bw` is the path's rate as BBR knows it.
    pub(crate) fn on_ack_frame(&mut self, now: Mono, seen: &Observation, max_bw: f64) {
        if !self.samples.add(now, seen, self.get().is_some()) {
            return;
        }

        self.background.on_sample(now, &self.samples, self.is_counted());
        let shares = if self.background.is_active() { BACKGROUND } else { NORMAL };
        for end in 0..self.counted.len() {
            // Below one end's ceiling, the rate says nothing about the other end's line.
            if !self.is_counted() {
                self.counted[end].consider(now, &self.samples, max_bw, self.background.capacity().unwrap_or(0.0));
            }
            self.counted[end].review(now, &self.samples, shares);
        }
    }

    fn is_counted(&self) -> bool {
        self.counted.iter().any(|counted| counted.ceiling().is_some())
    }

    pub(crate) fn shows_longer_route(&self) -> bool {
        self.samples.shows_longer_route()
    }

    pub(crate) fn get(&self) -> Option<f64> {
        let ceilings = self.counted.iter().filter_map(Counted::ceiling).chain(self.background.ceiling());
        ceilings.reduce(f64::min).map(|rate| rate.max(RATE_MIN))
    }
}
