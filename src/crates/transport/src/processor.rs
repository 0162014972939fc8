//! Notices that this host's processor, and not the path, limits a session. `auto` then prefers `tcp`, which costs less.

use crate::packet::PacketCounts;
use arctic_core::model::Mono;
use std::time::Duration;

/// The period over which the work and the loss of a session are measured.
const PERIOD: Duration = Duration::from_secs(1);
/// A path that loses more than one packet in this many is worth the cost of `kcp`.
const LOSSY_ONE_IN: u64 = 500;
/// A period with fewer packets says nothing. Its work may be a single pass during which the whole process was paused.
const PACKETS_MIN: u64 = 1000;
/// How long the limit is remembered. Flows by `tcp` leave the session idle, so only a later flow by `kcp` can show it again.
const REMEMBERED_FOR: Duration = Duration::from_secs(300);

#[derive(Default)]
pub struct ProcessorLimit {
    since: Mono,
    work: Duration,
    /// The session's totals when the period began.
    packets: PacketCounts,
    until: Option<Mono>,
}

impl ProcessorLimit {
    /// Records the time that one pass over the session has taken. `packets` returns the totals of both directions.
    pub fn note_work(&mut self, now: Mono, work: Duration, packets: impl FnOnce() -> PacketCounts) {
        self.work += work;
        let period = now.saturating_since(self.since);
        if period < PERIOD {
            return;
        }
        let packets = packets();
        let settled = packets.settled.saturating_sub(self.packets.settled);
        let is_lossy = packets.lost.saturating_sub(self.packets.lost) * LOSSY_ONE_IN > settled;
        // Copying the flows' data from and to their sockets takes about as long again as the passes.
        let is_busy = self.work * 5 >= period * 2;
        let until = match settled {
            ..PACKETS_MIN => self.until,
            _ if is_lossy => None,
            _ if is_busy => Some(now + REMEMBERED_FOR),
            _ => self.until,
        };
        *self = Self { since: now, work: Duration::ZERO, packets, until };
    }

    pub fn is_reached(&self, now: Mono) -> bool {
        self.until.is_some_and(|until| now < until)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Runs one period for each entry of work in milliseconds, packets and losses. Returns the verdict after each.
    fn verdicts<const N: usize>(limit: &mut ProcessorLimit, periods: [(u64, u64, u64); N]) -> [bool; N] {
        periods.map(|(work_ms, settled, lost)| {
            let (now, before) = (limit.since + PERIOD, limit.packets);
            let totals = PacketCounts { settled: before.settled + settled, lost: before.lost + lost };
            limit.note_work(now, Duration::from_millis(work_ms), || totals);
            limit.is_reached(now)
        })
    }

    #[test]
    fn only_a_busy_second_without_loss_shows_the_limit() {
        let periods = [(300, 50_000, 0), (900, 50_000, 500), (900, 10, 0), (600, 50_000, 20)];
        assert_eq!(verdicts(&mut ProcessorLimit::default(), periods), [false, false, false, true]);
    }

    #[test]
    fn the_limit_outlasts_an_idle_session_but_neither_loss_nor_five_minutes() {
        let limit = &mut ProcessorLimit::default();
        let periods = [(600, 50_000, 0), (0, 2, 1), (100, 5000, 50), (600, 50_000, 0)];
        assert_eq!(verdicts(limit, periods), [true, true, false, true]);
        assert!(!limit.is_reached(limit.since + REMEMBERED_FOR));
    }
}
