//! Measures the queue in the sender's direction from the receiver's timestamps. The RTT would also show the queue of the
//! other direction, which this sender cannot shorten.
//!
//! The two clocks differ by an unknown offset, so the queue is the delay above the lowest one, which is the *base*. Only the
//! lowest delay of each interval counts. That hides a radio's bursts, video frames, stalls of a host and most jitter.
//! Times are in seconds, and rates in bytes per second.

use super::{PACKET_BYTES, SentPacket};
use arctic_core::model::Mono;
use std::{collections::VecDeque, time::Duration};

/// The shortest interval between two readings. A reading is the measurement of the queue and the rates over one interval.
const INTERVAL: f64 = 0.025;
/// The limit on the length with which an interval counts, because a longer one includes a pause in sending.
const INTERVAL_MAX: f64 = 0.5;
/// Rates are measured over at least this time, this multiple of the noise and this much data, or else over a second.
const SPAN: f64 = 0.08;
const SPAN_NOISES: f64 = 20.0;
const SPAN_BYTES: f64 = 6.0 * PACKET_BYTES;
/// In each second, the base rises by this much for the drift of the clocks, and by this share of the noise.
const DRIFT: f64 = 0.0005;
const DRIFT_NOISES: f64 = 0.15;
/// The numbers of values over which the noise and the RTT are averaged.
const NOISE_READINGS: f64 = 32.0;
const RTT_SAMPLES: f64 = 16.0;
/// Jitter makes closely spaced packets wait for each other. That looks like a queue and also lowers the measured noise, so
/// the noise counts as at least this multiple of what was measured on the idle path.
const IDLE_NOISES: f64 = 1.3;
/// The time constant with which `fade_idle_noise` lowers the noise that was measured on the idle path.
const IDLE_NOISE_FADING: f64 = 3.0;
/// A delay of up to `TOLERANCE` plus `TOLERANCE_NOISES` times the noise does not count as a queue.
const TOLERANCE: f64 = 0.004;
const TOLERANCE_NOISES: f64 = 3.0;

/// What the packets of one interval have shown.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Reading {
    /// When the first and the last of them were sent.
    pub start: Mono,
    pub end: Mono,
    pub length: f64,
    pub queue: f64,
    /// The queueing delay that noise can explain, and for how long the measured delay has exceeded it.
    pub tolerance: f64,
    pub standing_for: f64,
    /// The rate of the packets that the controller has paced, and that of the others.
    pub paced_rate: f64,
    pub exempt_rate: f64,
    /// The time over which recent packets arrived, divided by the time over which they were sent. It exceeds 1 if a queue grows.
    pub stretch: f64,
    /// The mean time in flight without the queue, and its mean deviation.
    pub rtt: f64,
    pub rtt_deviation: f64,
    pub is_app_limited: bool,
}

#[derive(Clone, Copy)]
struct Sample {
    sent_at: Mono,
    delay: f64,
    paced_bytes: u64,
}

struct Interval {
    start: Mono,
    lowest: Sample,
    is_app_limited: bool,
}

/// A moving average whose first values all have the same weight.
#[derive(Default)]
struct Average {
    value: f64,
    count: f64,
}

impl Average {
    fn add(&mut self, value: f64, most: f64) {
        self.count = (self.count + 1.0).min(most);
        self.value += (value - self.value) / self.count;
    }

    /// Adds a sample of the noise. The sample is capped, so that a single step or spike of the delay has little effect.
    fn add_noise(&mut self, value: f64) {
        self.add(value.min(3.0 * self.value + TOLERANCE / 2.0), NOISE_READINGS);
    }
}

#[derive(Default)]
pub(super) struct OneWay {
    /// The latest difference between the two clocks in microseconds, and the same as a delay that does not wrap around.
    latest: Option<(u32, f64)>,
    interval: Option<Interval>,
    /// The lowest samples of the intervals over which rates are measured.
    span: VecDeque<Sample>,
    /// The lowest delays of the last two intervals, newest first.
    recent: [f64; 2],
    base: f64,
    noise: Average,
    idle_noise: Average,
    rtt: Average,
    rtt_deviation: Average,
    exempt_bytes: u64,
    reading: Reading,
}

impl OneWay {
    /// Takes the present delay as that of the empty queue.
    pub(crate) fn rebase(&mut self) {
        self.base = self.recent[0].max(self.recent[1]);
    }

    /// Forgets a part of the idle path's noise. It may have come from a busy host, and a transfer cannot measure it again.
    pub(crate) fn fade_idle_noise(&mut self) {
        self.idle_noise.value /= 1.0 + self.reading.length / IDLE_NOISE_FADING;
    }

    /// Returns how long the latest packet waited, if the peer sends timestamps.
    pub(crate) fn latest_queue(&self) -> Option<Duration> {
        Duration::try_from_secs_f64((self.latest?.1 - self.base).max(0.0)).ok()
    }

    /// Returns the queueing delay that the present noise explains. Unlike a reading's tolerance, it ignores the noise of the idle
    /// path, which other people's traffic may have caused.
    pub(crate) fn present_tolerance(&self) -> f64 {
        TOLERANCE + TOLERANCE_NOISES * self.noise.value
    }

    pub(crate) fn reading(&self) -> Reading {
        Reading { rtt: self.rtt.value, rtt_deviation: self.rtt_deviation.value, ..self.reading }
    }

    pub(crate) fn on_exempt(&mut self, bytes: u64) {
        self.exempt_bytes += bytes;
    }

    /// Records when a packet reached the peer, and returns whether that completes a reading.
    pub(crate) fn on_arrival(&mut self, now: Mono, packet: &SentPacket, arrived_us: u32) -> bool {
        let offset = arrived_us.wrapping_sub(packet.at.since_start().as_micros() as u32);
        let delay = self.latest.map_or(0.0, |(last, delay)| delay + f64::from(offset.wrapping_sub(last) as i32) * 1e-6);
        self.latest = Some((offset, delay));
        let queue = (delay - self.base - self.reading.tolerance).max(0.0);
        let rtt = ((now - packet.at).as_secs_f64() - queue).max(0.0);
        self.rtt.add(rtt, RTT_SAMPLES);
        self.rtt_deviation.add((rtt - self.rtt.value).abs(), RTT_SAMPLES);

        let sample = Sample { sent_at: packet.at, delay, paced_bytes: packet.paced_bytes };
        let interval =
            self.interval.get_or_insert(Interval { start: packet.at, lowest: sample, is_app_limited: false });
        if delay < interval.lowest.delay {
            interval.lowest = sample;
        }
        interval.is_app_limited |= packet.delivery.is_app_limited;
        let ended = self.interval.take_if(|interval| (packet.at - interval.start).as_secs_f64() >= INTERVAL);
        ended.map(|interval| self.read(interval, packet.at)).is_some()
    }

    fn read(&mut self, Interval { start, lowest, is_app_limited }: Interval, end: Mono) {
        let since = |older: &Sample| {
            (
                (lowest.sent_at - older.sent_at).as_secs_f64(),
                lowest.paced_bytes.saturating_sub(older.paced_bytes) as f64,
            )
        };
        let length = self.span.back().map_or(0.0, |last| since(last).0);
        let least = SPAN + SPAN_NOISES * self.noise.value;
        while self
            .span
            .get(1)
            .map(since)
            .is_some_and(|(time, bytes)| time >= 1.0 || (time >= least && bytes >= SPAN_BYTES))
        {
            self.span.pop_front();
        }
        self.span.push_back(lowest);
        let (time, bytes) = since(&self.span[0]);

        // The noise is the second difference of the delay, so a queue that grows or drains evenly does not add to it.
        let bend = (lowest.delay - 2.0 * self.recent[0] + self.recent[1]).abs() / 2.0;
        self.noise.add_noise(bend);
        if is_app_limited && bytes < SPAN_BYTES {
            self.idle_noise.add_noise(bend);
        }
        let level = lowest.delay.midpoint(self.recent[0]);
        self.base = level.min(self.base + DRIFT * length + DRIFT_NOISES * self.noise.value * length.min(INTERVAL_MAX));
        self.recent = [lowest.delay, self.recent[0]];

        let tolerance = TOLERANCE + TOLERANCE_NOISES * self.noise.value.max(IDLE_NOISES * self.idle_noise.value);
        let (before, time) = (self.reading, time.max(INTERVAL));
        self.reading = Reading {
            start,
            end,
            length: length.min(INTERVAL_MAX),
            queue: lowest.delay - self.base,
            tolerance,
            standing_for: if level - self.base > tolerance {
                before.standing_for + length.min(INTERVAL_MAX)
            } else {
                0.0
            },
            paced_rate: bytes / time,
            // This is the mean of about one second.
            exempt_rate: (before.exempt_rate + std::mem::take(&mut self.exempt_bytes) as f64) / (1.0 + length),
            stretch: (1.0 + (lowest.delay - self.span[0].delay) / time).max(0.0),
            is_app_limited,
            ..before
        };
    }
}
