//! Measures how far a path reorders packets, so that loss detection waits for them (RFC 9002 §6.1, RFC 8985 §6.2).

use arctic_core::model::Mono;
use std::time::Duration;

/// The most packets of reordering that loss detection waits for. The receiver's replay window rejects later packets anyway.
const PACKETS_MAX: u64 = 8192;
/// An observation counts for at least this long and at most twice as long, so that one event does not delay the
/// recovery from every later loss.
const MEMORY: Duration = Duration::from_secs(30);

/// How late a packet was acknowledged: by how many later packets it was overtaken, and by how much its time in flight
/// exceeded the smoothed RTT.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Lateness {
    pub packets: u64,
    pub time: Duration,
}

impl Lateness {
    fn max(self, other: Self) -> Self {
        Self { packets: self.packets.max(other.packets), time: self.time.max(other.time) }
    }
}

#[derive(Default)]
pub(crate) struct Reordering {
    current: Lateness,
    previous: Lateness,
    current_since: Mono,
}

impl Reordering {
    /// Returns the greatest recent lateness.
    pub(crate) fn get(&self) -> Lateness {
        self.current.max(self.previous)
    }

    /// Records a packet that was acknowledged after a later one.
    pub(crate) fn record(&mut self, lateness: Lateness) {
        self.current = self.current.max(Lateness { packets: lateness.packets.min(PACKETS_MAX), ..lateness });
    }

    pub(crate) fn forget_old(&mut self, now: Mono) {
        if now - self.current_since >= MEMORY {
            self.previous = std::mem::take(&mut self.current);
            self.current_since = now;
        }
    }
}
