//! Adds up the times and bytes of a flow, over its last few seconds and over its whole life.

use crate::{Wait, WaitTimes};
use arctic_core::model::Mono;
use serde::{Deserialize, Serialize};
use std::{mem::take, time::Duration};

/// The recent times of a flow cover between one and two periods of this length.
pub(crate) const PERIOD: Duration = Duration::from_secs(5);
/// What a longer wait for the next request counts as, except in the total. It must not outweigh the work that follows.
const UNUSED_WEIGHT: Duration = Duration::from_secs(1);

/// A stretch of a flow's life at one agent.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Period {
    pub times: WaitTimes,
    /// The bytes that the local client or server has sent.
    pub sent: u64,
    /// The bytes that have arrived for it.
    pub received: u64,
    /// The most bytes within one RTT.
    pub peak: u64,
}

#[derive(Default)]
pub(crate) struct Ledger {
    pub total: Period,
    previous: Period,
    current: Period,
    /// What the service's counters do not include yet.
    unsettled: WaitTimes,
    /// The RTT whose bytes are being counted.
    round_ends_at: Mono,
    round_bytes: u64,
}

impl Ledger {
    pub(crate) fn spend(&mut self, wait: Wait, time: Duration) {
        self.total.times.spend(wait, time);

        if time < PERIOD {
            self.current.times.spend(wait, time);
            self.unsettled.spend(wait, time);
        } else {
            let weight = if matches!(wait, Wait::Pausing | Wait::Arriving) { PERIOD } else { UNUSED_WEIGHT };
            self.unsettled.spend(wait, weight);
            self.current = Period::default();
            self.previous = Period::default();
            self.previous.times.spend(wait, weight);
        }
    }

    /// Records a response of the server. It counts in full, because the mean response time is computed from it.
    pub(crate) fn spend_on_response(&mut self, time: Duration) {
        if time >= PERIOD {
            self.current = Period::default();
            self.previous = Period::default();
        }

        for times in [&mut self.total.times, &mut self.unsettled, &mut self.current.times] {
            times.spend(Wait::Responding, time);
            times.responses += 1;
        }
    }

    /// Moves the latest `time` of one state to another. What the service's counters already include stays there.
    pub(crate) fn shift(&mut self, time: Duration, from: Wait, to: Wait) {
        let earlier = time.saturating_sub(self.current.times.of(from));
        self.previous.times.shift(earlier, from, to);
        for times in [&mut self.total.times, &mut self.current.times, &mut self.unsettled] {
            times.shift(time, from, to);
        }
    }

    pub(crate) fn count(&mut self, now: Mono, round_trip: Duration, sent: u64, received: u64) {
        if now >= self.round_ends_at {
            self.round_ends_at = now + round_trip;
            self.round_bytes = 0;
        }
        self.round_bytes += sent + received;

        for period in [&mut self.total, &mut self.current] {
            period.sent += sent;
            period.received += received;
            period.peak = period.peak.max(self.round_bytes);
        }
    }

    /// Begins a new period if one is due, and returns the times that no earlier call has returned.
    pub(crate) fn settle(&mut self) -> WaitTimes {
        if self.current.times.total() >= PERIOD {
            self.previous = take(&mut self.current);
        }
        take(&mut self.unsettled)
    }

    pub(crate) fn recent(&self) -> Period {
        let mut recent = self.previous;
        recent.times += self.current.times;
        recent.sent += self.current.sent;
        recent.received += self.current.received;
        recent.peak = recent.peak.max(self.current.peak);
        recent
    }
}
