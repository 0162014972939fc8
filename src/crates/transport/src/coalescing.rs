//! Receive coalescing. A link delivers datagrams one at a time, and waking up for each costs more than processing it.
//! So during bulk transfers over all but short paths, the driver polls the socket once per timer tick instead.

use arctic_core::model::Mono;
use std::time::Duration;

/// The delay between two reads of the kcp socket during a bulk transfer, when the socket is polled on a timer to save a
/// wakeup for each datagram. Tokio's timers round the delay up to the next millisecond.
pub const COALESCE_DELAY: Duration = Duration::from_micros(100);
/// The lowest RTT at which the kcp socket may be polled once per millisecond instead of on each datagram's arrival. On average,
/// the polling adds 3 % to this RTT.
const FAR: Duration = Duration::from_millis(16);
/// The same for a session that keeps its queue short, which it does by small changes of the delay.
const FAR_BESIDE_CALL: Duration = Duration::from_millis(100);
/// The period over which received kcp datagrams are counted to detect a bulk transfer.
const COUNTED_FOR: Duration = Duration::from_millis(8);
/// The longest average gap between received kcp datagrams that still counts as a bulk transfer.
const BULK_EVERY: Duration = Duration::from_micros(400);

/// Returns whether a session with this minimum RTT can afford the delay of polling.
pub fn can_wait(round_trip: Duration, keeps_queue_short: bool) -> bool {
    round_trip >= if keeps_queue_short { FAR_BESIDE_CALL } else { FAR }
}

#[derive(Default)]
pub struct Coalescing {
    since: Mono,
    datagrams: u32,
    is_on: bool,
}

impl Coalescing {
    /// Records the number of kcp datagrams received, which may be zero, and returns whether to poll the socket on a
    /// timer instead of waking for each datagram. `all_can_wait` applies [`can_wait`] to the sessions that such polling
    /// would delay.
    pub fn fetched(&mut self, now: Mono, datagrams: u32, all_can_wait: impl FnOnce() -> bool) -> bool {
        self.datagrams += datagrams;
        let counted = now - self.since;
        if counted >= COUNTED_FOR {
            let is_on = BULK_EVERY * self.datagrams >= counted && all_can_wait();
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
    fn coalesces(round_trip_ms: u64, has_call: bool, datagrams: impl IntoIterator<Item = u32>) -> Vec<bool> {
        let (mut coalescing, all_can_wait) =
            (Coalescing::default(), || can_wait(Duration::from_millis(round_trip_ms), has_call));
        (1..).zip(datagrams).map(|(ms, count)| coalescing.fetched(Mono::from_ms(ms), count, all_can_wait)).collect()
    }

    #[test]
    fn coalesces_only_bulk_traffic_and_only_if_the_delay_is_small_beside_the_rtt() {
        let in_the_end = |(round_trip_ms, has_call, each_ms)| coalesces(round_trip_ms, has_call, [each_ms; 20])[19];
        assert_eq!([(16, false, 3), (100, true, 3), (600, false, 40)].map(in_the_end), [true; 3]);
        assert_eq!([(100, false, 2), (15, false, 40), (99, true, 40)].map(in_the_end), [false; 3]);
    }

    #[test]
    fn coalescing_stops_within_16_ms_after_bulk_traffic_ends() {
        let after = coalesces(200, false, [40; 17].into_iter().chain([0; 16]));
        assert!(after[16] && !after[32]);
    }
}
