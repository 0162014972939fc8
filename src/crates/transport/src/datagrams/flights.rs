//! Adds parity at both ends of a *flight*, which is a burst of a download's packets with a pause after it.
//!
//! A sender in slow start sends one flight in each RTT. The parity that would repair its last packets comes only with the next
//! flight, and a late repair of its first packets delays all of it. Linux's HyStart takes either delay for a queue, and ends slow
//! start for good. The path is idle between flights, so this parity displaces nothing.

use crate::congestion::TIMER;
use arctic_core::model::{Mono, TokenBucket};
use std::time::Duration;

/// A flight ends with a pause of the RTT divided by this number.
const PAUSE_DIVISOR: u32 = 16;
/// A flight of at least so many packets is followed by so many parity packets.
const TAILS: [(u32, u32); 2] = [(32, 3), (8, 2)];
/// The next flight gets a parity packet after this many packets.
const HEAD_PACKETS: u32 = 4;
/// On average, one flight in each RTT gets this parity, and this many in a row. More flights come from a receiver that
/// acknowledges rarely, whose download may well fill the path.
const FLIGHTS_IN_A_ROW: u32 = 3;

#[derive(Default)]
pub(super) struct Flights {
    /// The packets of the current flight, and when it ends unless another follows.
    packets: u32,
    ends_at: Mono,
    /// The parity packets that are due when it ends.
    tail: u32,
    /// Whether the current flight has had a parity packet after its end, and whether the previous one had.
    has_tail: bool,
    follows_tail: bool,
    rtt: Duration,
    allowance: TokenBucket,
}

impl Flights {
    /// Records a packet, and returns whether a parity packet should follow at once.
    pub(crate) fn on_packet(&mut self, now: Mono, rtt: Duration) -> bool {
        if now >= self.ends_at {
            self.packets = 0;
            self.follows_tail = std::mem::take(&mut self.has_tail);
        }
        self.packets = self.packets.saturating_add(1);
        self.ends_at = now + (rtt / PAUSE_DIVISOR).max(2 * TIMER);
        self.rtt = rtt;

        let is_allowed = self.allowance.debt(now) < FLIGHTS_IN_A_ROW * rtt;
        let tail = TAILS.into_iter().find(|(packets, _)| is_allowed && self.packets >= *packets);
        self.tail = tail.map_or(0, |(_, parity)| parity);
        self.follows_tail && self.packets == HEAD_PACKETS
    }

    pub(crate) fn due(&self) -> Option<Mono> {
        (self.tail > 0).then_some(self.ends_at)
    }

    pub(crate) fn on_parity(&mut self, now: Mono) {
        if self.due().is_some_and(|due| due <= now) {
            self.tail -= 1;
            if !std::mem::replace(&mut self.has_tail, true) {
                self.allowance.take(now, self.rtt);
            }
        }
    }
}
