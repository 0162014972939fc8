//! Receive coalescing. A link delivers datagrams one at a time, and waking up for each costs more than processing it.
//! So during bulk transfers over high-RTT paths, the driver polls the socket once per timer tick instead.

use arctic_core::model::Mono;
use std::time::Duration;

/// The delay between two reads of the kcp socket during a bulk transfer, when the socket is polled on a timer to save a
/// wakeup for each datagram. Tokio's timers round the delay up to the next millisecond.
pub const COALESCE_DELAY: Duration = Duration::from_micros(100);
/// The lowest RTT at which the kcp socket may be polled once per millisecond instead of on each datagram's arrival. The
/// polling adds at most 1 % to this RTT.
const FAR: Duration = Duration::from_millis(100);
/// The period over which received kcp datagrams are counted to detect a bulk transfer.
const COUNTED_FOR: Duration = Duration::from_millis(8);
/// The longest average gap between received kcp datagrams that still counts as a bulk transfer.
const BULK_EVERY: Duration = Duration::from_micros(400);

#[derive(Default)]
pub struct Coalescing {
    since: Mono,
    datagrams: u32,
    is_on: bool,
}

impl Coalescing {
    /// Records the number of kcp datagrams received, which may be zero, and returns whether to poll the socket on a
    /// timer instead of waking for each datagram. `round_trip` returns the lowest RTT among the sessions that such
    /// polling would delay.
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

    /// Feeds one datagram count per millisecond to the detector of bulk transfers, and returns whether receive
    /// coalescing is on after each count.
    fn coalesces(round_trip_ms: Option<u64>, datagrams: impl IntoIterator<Item = u32>) -> Vec<bool> {
        let (mut coalescing, round_trip) = (Coalescing::default(), || round_trip_ms.map(Duration::from_millis));
        (1..).zip(datagrams).map(|(ms, count)| coalescing.fetched(Mono::from_ms(ms), count, round_trip)).collect()
    }

    #[test]
    fn coalesces_only_bulk_traffic_and_only_if_all_sessions_have_a_high_rtt() {
        let in_the_end = |(round_trip_ms, each_ms)| coalesces(round_trip_ms, [each_ms; 20])[19];
        let cases = [(Some(100), 3), (Some(600), 40), (Some(100), 2), (Some(99), 40), (None, 40)];
        assert_eq!(cases.map(in_the_end), [true, true, false, false, false]);
    }

    #[test]
    fn coalescing_stops_within_16_ms_after_bulk_traffic_ends() {
        let after = coalesces(Some(200), [40; 17].into_iter().chain([0; 16]));
        assert!(after[16] && !after[32]);
    }
}
