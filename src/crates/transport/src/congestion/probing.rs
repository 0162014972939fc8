//! Decides how often and how hard the sender probes for more bandwidth.
//!
//! A probe that finds nothing only builds a queue. A link whose rate is steady therefore gets small, rare probes, and
//! any other link gets BBR's usual ones. A probe that finds bandwidth is followed at once by one twice as large.

use arctic_core::model::Mono;
use std::time::Duration;

/// The pacing gain of a probe, and the number of RTTs between probes, on a steady link and on any other.
const STEADY: (f64, u32) = (1.125, 6);
const VARYING: (f64, u32) = (1.25, 2);
const GAIN_MAX: f64 = 2.0;
/// A link is steady if its rate changed by less than this share in the last cycle, and no queue stood in that time.
const STEADY_CHANGE: f64 = 0.05;
/// A probe has found bandwidth if this share of its additional data was delivered in time.
const FOUND_SHARE: f64 = 0.6;

/// A probe whose packets have not all been acknowledged.
#[derive(Debug, Clone, Copy)]
struct Pending {
    gain: f64,
    /// The rate at which the probe counts as a success.
    found_from: f64,
    /// The bytes in flight that the probe aimed at.
    target: f64,
}

pub(super) struct Probing {
    /// When the last probe ended, or the wait for the next one began for another reason.
    since: Mono,
    pending: Option<Pending>,
    is_steady: bool,
    /// Whether the current probe follows one that found bandwidth.
    is_growing: bool,
    /// The rate at the start of the current cycle, and whether a queue has stood since then.
    cycle_bw: f64,
    had_queue: bool,
}

impl Probing {
    pub(crate) fn new(now: Mono) -> Self {
        Self { since: now, pending: None, is_steady: false, is_growing: false, cycle_bw: 0.0, had_queue: false }
    }

    /// Starts the wait for the next probe again, and discards the result of the last one.
    pub(crate) fn postpone(&mut self, now: Mono) {
        self.since = now;
        self.pending = None;
    }

    pub(crate) fn on_queue(&mut self) {
        self.had_queue = true;
    }

    pub(crate) fn is_growing(&self) -> bool {
        self.is_growing
    }

    pub(crate) fn is_pending(&self) -> bool {
        self.pending.is_some()
    }

    pub(crate) fn is_due(&self, now: Mono, rtt: Duration) -> bool {
        let (_, rtts) = if self.is_steady { STEADY } else { VARYING };
        !self.is_pending() && now - self.since >= rtt * rtts
    }

    /// Starts a cycle, and returns the pacing gain of its probe.
    pub(crate) fn start_cycle(&mut self, max_bw: f64) -> f64 {
        self.is_steady = !self.had_queue && (self.cycle_bw - max_bw).abs() < STEADY_CHANGE * max_bw;
        self.cycle_bw = max_bw;
        self.had_queue = false;
        self.is_growing = false;
        if self.is_steady { STEADY.0 } else { VARYING.0 }
    }

    /// Starts a series of growing probes, because the path has carried the expected rate. Returns the next probe's pacing gain.
    pub(crate) fn start_growing(&mut self) -> f64 {
        self.is_steady = false;
        self.is_growing = true;
        VARYING.0
    }

    /// Records that all packets of a probe have been sent.
    pub(crate) fn on_probe_sent(&mut self, now: Mono, gain: f64, max_bw: f64, bdp: f64) {
        let found_from = max_bw * (1.0 + (gain - 1.0) * FOUND_SHARE);
        self.since = now;
        self.pending = Some(Pending { gain, found_from, target: gain * bdp });
    }

    /// Returns the bytes that may stay in flight while the sender waits for the result of a probe that is likely to
    /// succeed. Draining that probe would leave the link idle.
    pub(crate) fn growth_target(&self) -> Option<f64> {
        self.pending.filter(|_| self.is_growing).map(|pending| pending.target)
    }

    /// Ends the pending probe if the packet sent at `sent_at` came after it. If it succeeded, returns the next probe's gain.
    pub(crate) fn on_acked(&mut self, sent_at: Mono, max_bw: f64) -> Option<f64> {
        let pending = self.pending.take_if(|_| sent_at >= self.since).filter(|pending| max_bw >= pending.found_from)?;
        self.start_growing();
        Some((2.0 * pending.gain - 1.0).min(GAIN_MAX))
    }
}
