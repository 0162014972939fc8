//! Notices that this host's processor, and not the path, limits a session. `auto` then prefers `tcp`, which costs less.

use crate::packet::PacketCounts;
use arctic_core::model::Mono;
use std::time::Duration;

/// The period over which the work and the loss of a session are measured. A first transfer is slow until one has ended.
const PERIOD: Duration = Duration::from_millis(500);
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
    /// Returns whether a period has just ended that shows the limit.
    pub fn note_work(&mut self, now: Mono, work: Duration, packets: impl FnOnce() -> PacketCounts) -> bool {
        self.work += work;
        let period = now.saturating_since(self.since);
        if period < PERIOD {
            return false;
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
        let is_renewed = until > self.until;
        *self = Self { since: now, work: Duration::ZERO, packets, until };
        is_renewed
    }

    pub fn is_reached(&self, now: Mono) -> bool {
        self.until.is_some_and(|until| now < until)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Runs one period for each entry of work in percent, packets and losses. Returns the verdict after each.
    fn verdicts<const N: usize>(limit: &mut ProcessorLimit, periods: [(u32, u64, u64); N]) -> [bool; N] {
        periods.map(|(percent, settled, lost)| {
            let (now, before) = (limit.since + PERIOD, limit.packets);
            let totals = PacketCounts { settled: before.settled + settled, lost: before.lost + lost };
            let is_shown = limit.note_work(now, PERIOD * percent / 100, || totals);
            assert_eq!(is_shown, limit.until == Some(now + REMEMBERED_FOR));
            limit.is_reached(now)
        })
    }

    #[test]
    fn only_a_busy_period_without_loss_shows_the_limit() {
        let periods = [(30, 50_000, 0), (90, 50_000, 500), (90, 10, 0), (60, 50_000, 20)];
        assert_eq!(verdicts(&mut ProcessorLimit::default(), periods), [false, false, false, true]);
    }

    #[test]
    fn the_limit_outlasts_an_idle_session_but_neither_loss_nor_five_minutes() {
        let limit = &mut ProcessorLimit::default();
        let periods = [(60, 50_000, 0), (0, 2, 1), (10, 5000, 50), (60, 50_000, 0)];
        assert_eq!(verdicts(limit, periods), [true, true, false, true]);
        assert!(!limit.is_reached(limit.since + REMEMBERED_FOR));
    }
}
