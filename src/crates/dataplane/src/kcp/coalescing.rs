//! A link delivers datagrams one by one, and to be woken for each costs more than all else that is done with it. So what far
//! peers send in bulk is left to gather, and fetched with each tick of the clock.

use arctic_core::model::Mono;
use std::time::Duration;

/// Until the next tick: timers of tokio count milliseconds.
pub(super) const GATHER_FOR: Duration = Duration::from_micros(100);
/// Of this round trip a tick is a hundredth.
const FAR: Duration = Duration::from_millis(100);
/// Datagrams are counted for so long, and are bulk at one for each so much of it.
const COUNTED_FOR: Duration = Duration::from_millis(8);
const BULK_EVERY: Duration = Duration::from_micros(400);

#[derive(Default)]
pub(super) struct Coalescing {
    since: Mono,
    datagrams: u32,
    is_on: bool,
}

impl Coalescing {
    /// So many datagrams were fetched, perhaps none: whether the next ones are left to gather. `round_trip`: the shortest of
    /// those whom that would keep waiting.
    pub fn fetched(&mut self, now: Mono, datagrams: u32, round_trip: impl FnOnce() -> Option<Duration>) -> bool {
        self.datagrams += datagrams;
        let counted = now - self.since;
        if counted >= COUNTED_FOR {
            let is_on = BULK_EVERY * self.datagrams >= counted && round_trip().is_some_and(|shortest| shortest >= FAR);
            *self = Self { since: now, datagrams: 0, is_on };
        }
        self.is_on
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Whether it gathers after each millisecond, in which so many datagrams came.
    fn gathers(round_trip_ms: Option<u64>, datagrams: impl IntoIterator<Item = u32>) -> Vec<bool> {
        let (mut coalescing, round_trip) = (Coalescing::default(), || round_trip_ms.map(Duration::from_millis));
        (1..).zip(datagrams).map(|(ms, count)| coalescing.fetched(Mono::from_ms(ms), count, round_trip)).collect()
    }

    #[test]
    fn only_bulk_is_left_to_gather_and_only_where_all_are_far() {
        let in_the_end = |(round_trip_ms, each_ms)| gathers(round_trip_ms, [each_ms; 20])[19];
        let cases = [(Some(100), 3), (Some(600), 40), (Some(100), 2), (Some(99), 40), (None, 40)];
        assert_eq!(cases.map(in_the_end), [true, true, false, false, false]);
    }

    #[test]
    fn within_16_ms_of_the_end_of_bulk_datagrams_wake_the_driver_again() {
        let after = gathers(Some(200), [40; 17].into_iter().chain([0; 16]));
        assert!(after[16] && !after[32]);
    }
}
