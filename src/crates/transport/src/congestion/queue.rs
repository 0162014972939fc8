//! Tells from the RTT how full the bottleneck's queue is, whoever fills it.
//!
//! The base RTT cannot tell that, because it includes the queue of other senders. The lowest RTT is not enough either,
//! because a sender that joins a full link has never seen the queue empty. The queue provably has room only while the RTT
//! is both near its lowest value and well below its highest.

use super::{Ack, random_loss::Tally};
use arctic_core::model::Mono;
use std::time::Duration;

/// The lowest RTT is remembered for one to two of these periods, so that it follows a path that has become longer.
const FLOOR_PERIOD: Duration = Duration::from_secs(60);
/// The RTT is evaluated in short intervals (slices). Each lasts for this share of the lowest RTT and at least this many
/// packets.
const SLICE_RTT_SHARE: f64 = 0.125;
const SLICE_PACKETS: f64 = 4.0;
/// The weight of one slice in the shares of recent slices.
const SLICE_WEIGHT: f64 = 1.0 / 64.0;
/// Two RTTs differ only if they are this share apart, in addition to the jitter.
const RESOLUTION: f64 = 0.02;
/// The queue counts as having room only if the RTT is below its highest value by more than this multiple of the jitter.
const ROOM_JITTERS: u32 = 3;
/// An RTT is near the lowest one within this factor and this multiple of the jitter.
const NEAR_FACTOR: f64 = 1.1;
const NEAR_JITTERS: f64 = 6.0;

/// The packets that were acknowledged or lost in a short time, and the range of the RTT meanwhile.
struct Slice {
    start: Mono,
    tally: Tally,
    lowest: Duration,
    highest: Duration,
}

pub(super) struct Queue {
    slice: Slice,
    lowest_of_last_slice: Duration,
    latest: Duration,
    smoothed: Duration,
    /// The mean difference between consecutive samples (RFC 3550 §6.4.1).
    jitter: Duration,
    /// The lowest RTT of the current period and of the one before.
    floors: [Duration; 2],
    period_start: Mono,
    /// The highest RTT that has lasted for two slices. A scheduling delay on a host is too brief to raise it.
    top: Duration,
    /// The packets of the slices in which the queue had room, until they are taken.
    with_room: Tally,
    /// The shares of recent slices in which the queue had room, and in which it was not empty.
    room_share: f64,
    standing_share: f64,
}

impl Queue {
    pub(crate) fn new(now: Mono, rtt: Duration) -> Self {
        Self {
            slice: Slice { start: now, tally: Tally::default(), lowest: rtt, highest: rtt },
            lowest_of_last_slice: rtt,
            latest: rtt,
            smoothed: rtt,
            jitter: Duration::ZERO,
            floors: [rtt; 2],
            period_start: now,
            top: Duration::ZERO,
            with_room: Tally::default(),
            room_share: 0.0,
            standing_share: 0.0,
        }
    }

    pub(crate) fn rtt(&self) -> Duration {
        self.smoothed
    }

    fn floor(&self) -> Duration {
        self.floors[0].min(self.floors[1])
    }

    /// Returns the usual RTT with an empty queue.
    pub(crate) fn empty_rtt(&self) -> Duration {
        self.floor() + (self.jitter * 2).min(self.floor() / 2)
    }

    /// Returns whether the RTT is measurably higher than `rtt`.
    pub(crate) fn is_above(&self, rtt: Duration) -> bool {
        self.smoothed > rtt.mul_f64(1.0 + RESOLUTION) + self.jitter
    }

    pub(crate) fn is_standing(&self) -> bool {
        self.standing_share > 0.5
    }

    pub(crate) fn room_share(&self) -> f64 {
        self.room_share
    }

    /// Returns and resets the count of the packets that were sent while the queue had room, so that it cannot have dropped them.
    pub(crate) fn take_with_room(&mut self) -> Tally {
        std::mem::take(&mut self.with_room)
    }

    pub(crate) fn count(&mut self, tally: Tally) {
        self.slice.tally.add(tally);
    }

    pub(crate) fn on_ack_frame(&mut self, ack: &Ack) {
        let rtt = (ack.arrived - ack.newest.at).max(ack.min_rtt);
        self.jitter = (self.jitter * 31 + rtt.abs_diff(self.latest)) / 32;
        self.latest = rtt;
        self.smoothed = (self.smoothed * 3 + rtt) / 4;
        if ack.now - self.period_start > FLOOR_PERIOD {
            self.floors = [rtt, self.floors[0]];
            self.period_start = ack.now;
        }
        self.floors[0] = self.floors[0].min(rtt);
        self.slice.lowest = self.slice.lowest.min(rtt);
        self.slice.highest = self.slice.highest.max(rtt);
        let has_lasted = ack.now - self.slice.start >= self.floor().mul_f64(SLICE_RTT_SHARE);
        if has_lasted && self.slice.tally.packets >= SLICE_PACKETS {
            self.end_slice(ack.now);
        }
    }

    fn end_slice(&mut self, now: Mono) {
        // A loss is detected a few packets after it happens, so the latest RTT also counts for the next slice.
        let next = Slice { start: now, tally: Tally::default(), lowest: Duration::MAX, highest: self.latest };
        let Slice { tally, lowest, highest, .. } = std::mem::replace(&mut self.slice, next);
        self.top = self.top.max(lowest.min(self.lowest_of_last_slice));
        self.lowest_of_last_slice = lowest;
        let floor = self.floor();
        let near = floor.mul_f64(NEAR_FACTOR) + self.jitter.mul_f64(NEAR_JITTERS);
        let (used, room) = (highest.saturating_sub(floor), self.top.saturating_sub(highest));
        let has_room = lowest <= near && room > used.max(floor.mul_f64(RESOLUTION) + self.jitter * ROOM_JITTERS);
        if has_room {
            self.with_room.add(tally);
        }
        let is_standing = self.smoothed > self.empty_rtt().mul_f64(1.0 + RESOLUTION);
        self.room_share += (f64::from(has_room) - self.room_share) * SLICE_WEIGHT;
        self.standing_share += (f64::from(is_standing) - self.standing_share) * SLICE_WEIGHT;
    }
}
