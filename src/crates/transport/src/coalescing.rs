//! Receive coalescing. A link delivers datagrams one at a time, and waking up for each costs more than processing it.
//! So during bulk transfers over all but short paths, the driver polls the socket on a timer instead.

use arctic_core::model::Mono;
use std::time::Duration;

/// The resolution of Tokio's timers, which round a delay up to the next tick.
const TICK: Duration = Duration::from_millis(1);
/// The delay that ends at the next tick.
pub const UNTIL_TICK: Duration = Duration::from_micros(100);
/// The lowest RTTs at which the kcp socket may be polled on every tick, and on every second tick, instead of on each
/// datagram's arrival. On average, the polling adds 3 % to these RTTs.
const FAR: [Duration; 2] = [Duration::from_millis(16), Duration::from_millis(30)];
/// The same for a session that keeps its queue short, which it does by small changes of the delay.
const FAR_BESIDE_CALL: [Duration; 1] = [Duration::from_millis(100)];
/// The period over which received kcp datagrams are counted to detect a bulk transfer.
const COUNTED_FOR: Duration = Duration::from_millis(8);
/// The longest average gap between received kcp datagrams that still counts as a bulk transfer.
const BULK_EVERY: Duration = Duration::from_micros(400);
/// With shorter gaps, the socket is polled on every tick. Waiting longer would save little, and could overflow the small
/// receive buffer of an unprivileged container.
const DENSE_EVERY: Duration = Duration::from_micros(30);

/// Returns for how many ticks the datagrams of a session with this minimum RTT may wait.
pub fn affordable_ticks(round_trip: Duration, keeps_queue_short: bool) -> u32 {
    let steps = if keeps_queue_short { &FAR_BESIDE_CALL[..] } else { &FAR };
    steps.iter().map(|step| u32::from(round_trip >= *step)).sum()
}

#[derive(Default)]
pub struct Coalescing {
    since: Mono,
    datagrams: u32,
    ticks: u32,
}

impl Coalescing {
    /// Records the number of kcp datagrams received, which may be zero. Returns the delay after which to poll the socket, or
    /// `None` to wake for each datagram. `affordable` returns the least [`affordable_ticks`] of the sessions that polling
    /// would delay.
    pub fn fetched(&mut self, now: Mono, datagrams: u32, affordable: impl FnOnce() -> u32) -> Option<Duration> {
        self.datagrams += datagrams;
        let counted = now - self.since;
        if counted >= COUNTED_FOR {
            let ticks = match counted.checked_div(self.datagrams) {
                Some(gap) if gap < DENSE_EVERY => affordable().min(1),
                Some(gap) if gap <= BULK_EVERY => affordable(),
                _ => 0,
            };
            *self = Self { since: now, datagrams: 0, ticks };
        }
        Some(UNTIL_TICK + TICK * self.ticks.checked_sub(1)?)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Feeds one datagram count per millisecond to the detector of bulk transfers. Returns the milliseconds between two
    /// polls after each count, or 0 if each datagram wakes the reader.
    fn intervals(round_trip_ms: u64, has_call: bool, datagrams: impl IntoIterator<Item = u32>) -> Vec<u128> {
        let (mut coalescing, affordable) =
            (Coalescing::default(), || affordable_ticks(Duration::from_millis(round_trip_ms), has_call));
        let delays = (1..).zip(datagrams).map(|(ms, count)| coalescing.fetched(Mono::from_ms(ms), count, affordable));
        delays.map(|delay| delay.unwrap_or_default().as_micros().div_ceil(1000)).collect()
    }

    fn in_the_end((round_trip_ms, has_call, each_ms): (u64, bool, u32)) -> u128 {
        intervals(round_trip_ms, has_call, [each_ms; 20])[19]
    }

    #[test]
    fn coalesces_only_bulk_traffic_and_only_if_the_delay_is_small_beside_the_rtt() {
        assert_eq!([(16, false, 3), (100, true, 3), (600, false, 40)].map(in_the_end), [1; 3]);
        assert_eq!([(100, false, 2), (15, false, 40), (99, true, 40)].map(in_the_end), [0; 3]);
    }

    #[test]
    fn waits_twice_as_long_on_a_long_path_unless_there_is_a_call_or_the_traffic_is_dense() {
        assert_eq!([(30, false, 3), (600, false, 33)].map(in_the_end), [2; 2]);
        assert_eq!([(29, false, 8), (600, true, 8), (600, false, 34)].map(in_the_end), [1; 3]);
    }

    #[test]
    fn coalescing_stops_within_16_ms_after_bulk_traffic_ends() {
        let after = intervals(200, false, [40; 17].into_iter().chain([0; 16]));
        assert!(after[16] > 0 && after[32] == 0);
    }
}
