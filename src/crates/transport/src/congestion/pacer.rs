//! Applies the control loop's limits to each packet: it spreads packets over time, and keeps them within the window.

use super::PACKET_BYTES;
use arctic_core::model::Mono;
use std::time::Duration;

/// When the rate or the window is used up, the sender waits until it may send this much time's worth of packets, because
/// one system call for a batch costs far less than one for each packet.
const BATCH: Duration = Duration::from_micros(500);
const BATCH_MAX_BYTES: f64 = 44.0 * PACKET_BYTES;
/// The share of the pacing rate that is left when the window is almost full.
const SLOWEST: f64 = 0.25;

#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Limits {
    /// The pacing rate in bytes per second.
    pub rate: f64,
    /// The bytes in flight above which the pacing rate is reduced. The reduction grows as they approach `window`.
    pub target: f64,
    /// The most bytes in flight.
    pub window: f64,
    /// A further limit on the bytes in flight, which does not affect the pacing rate.
    pub bound: f64,
    /// The bytes that may leave at once after a pause.
    pub burst: f64,
    /// The longest pause of the host that the sender makes up for, if it had data to send.
    pub pause: Duration,
    /// Whether the sender waits for a whole `burst` when it has used up its rate.
    pub only_bursts: bool,
}

pub(super) struct Pacer {
    pub limits: Limits,
    /// How far `next_send` may lag behind the present, which is the time that `burst` takes.
    credit: Duration,
    next_send: Mono,
    /// The time at which the next batch is complete.
    next_batch: Mono,
    /// Whether the window was used up, and has no room for a batch yet.
    is_full: bool,
    /// Whether only the pacing rate has held the sender back lately. If it is late then, its host did not run.
    pub is_paced: bool,
}

impl Pacer {
    pub(crate) fn new(now: Mono) -> Self {
        Self {
            limits: Limits::default(),
            credit: Duration::ZERO,
            next_send: now,
            next_batch: now,
            is_full: false,
            is_paced: false,
        }
    }

    pub(crate) fn set_limits(&mut self, limits: Limits, in_flight: u64) {
        self.limits = limits;
        self.credit = Duration::from_secs_f64(limits.burst / limits.rate);
        let batch = (limits.rate * BATCH.as_secs_f64())
            .min(limits.window.min(limits.bound) / 4.0)
            .clamp(PACKET_BYTES, BATCH_MAX_BYTES);
        self.is_full &= self.room(in_flight) < batch;
    }

    pub(crate) fn next_send(&self) -> Mono {
        self.next_send.max(self.next_batch)
    }

    pub(crate) fn packet_time(&self) -> Duration {
        Duration::from_secs_f64(PACKET_BYTES / self.limits.rate)
    }

    pub(crate) fn has_room(&self, in_flight: u64) -> bool {
        in_flight == 0 || (!self.is_full && self.room(in_flight) >= PACKET_BYTES)
    }

    fn room(&self, in_flight: u64) -> f64 {
        self.limits.window.min(self.limits.bound) - in_flight as f64
    }

    pub(crate) fn on_sent(&mut self, now: Mono, bytes: u64, in_flight: u64) {
        let Limits { rate, target, window, .. } = self.limits;
        let room = window - in_flight as f64;
        let rate = if window > target { rate * (room / (window - target)).clamp(SLOWEST, 1.0) } else { rate };
        let credit = if self.is_paced { self.credit.max(self.limits.pause) } else { self.credit };
        let earliest = Mono::from_duration(now.since_start().saturating_sub(credit));
        self.next_send = self.next_send.max(earliest) + Duration::from_nanos((bytes as f64 * 1e9 / rate) as u64);
        if self.next_send > now && self.limits.only_bursts {
            self.next_batch = self.next_send + self.credit;
        } else if self.next_send > now && rate * BATCH.as_secs_f64() >= 2.0 * PACKET_BYTES {
            self.next_batch = self.next_send + BATCH;
        }
        self.is_full |= self.room(in_flight) < PACKET_BYTES;
        self.is_paced = (self.is_paced || self.next_send > now) && !self.is_full;
    }
}
