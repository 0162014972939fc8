//! A CUBIC flow (RFC 9438) that always has data, as a competitor in virtual time. Most hosts send with CUBIC.

use crate::path::{Path, Verdict};
use std::{collections::BTreeMap, time::Duration};

const PACKET_BYTES: usize = 1500;
/// The factor by which a loss reduces the window.
const BETA: f64 = 0.7;
/// The growth of the window, in packets per cubic second.
const C: f64 = 0.4;

/// Windows are counted in packets, and times in nanoseconds.
pub(crate) struct Cubic {
    /// The RTT of the link without a queue.
    rtt_ns: u64,
    pub window: f64,
    /// The window just before the last loss.
    window_max: f64,
    /// The seconds after which the window is back at `window_max`.
    plateau_after: f64,
    /// The window that Reno would have, below which CUBIC never falls.
    reno_window: f64,
    /// When the window was last reduced, or `None` during slow start.
    reduced_at: Option<u64>,
    /// When each packet in flight will be acknowledged or found lost, with its send time and whether it arrives.
    in_flight: BTreeMap<(u64, u64), (u64, bool)>,
    sent: u64,
    /// The delivery time of the latest packet. A loss shows only when the packets ahead of it have arrived.
    latest_delivery_ns: u64,
    pub delivered_bytes: u64,
}

impl Cubic {
    pub(crate) fn new(rtt: Duration) -> Cubic {
        Cubic {
            rtt_ns: rtt.as_nanos() as u64,
            window: 10.0,
            window_max: 0.0,
            plateau_after: 0.0,
            reno_window: 0.0,
            reduced_at: None,
            in_flight: BTreeMap::new(),
            sent: 0,
            latest_delivery_ns: 0,
            delivered_bytes: 0,
        }
    }

    /// Handles the acknowledgements that are due, fills the window, and returns when to run again.
    pub(crate) fn run(&mut self, now: u64, path: &mut Path) -> u64 {
        while let Some(entry) = self.in_flight.first_entry().filter(|entry| entry.key().0 <= now) {
            match entry.remove() {
                (sent_at, true) => self.on_ack(now, sent_at),
                (sent_at, false) => self.on_loss(now, sent_at),
            }
        }
        while (self.in_flight.len() + 1) as f64 <= self.window {
            let verdict = path.offer(now, PACKET_BYTES);
            if let Verdict::Deliver { at_ns } = verdict {
                self.latest_delivery_ns = at_ns;
            }
            let known_at = (self.latest_delivery_ns + self.rtt_ns / 2).max(now + self.rtt_ns);
            self.sent += 1;
            self.in_flight.insert((known_at, self.sent), (now, matches!(verdict, Verdict::Deliver { .. })));
        }
        self.in_flight.first_key_value().map_or(u64::MAX, |((at, _), _)| *at)
    }

    pub(crate) fn is_in_slow_start(&self) -> bool {
        self.reduced_at.is_none()
    }

    /// Returns whether a packet was sent before the last reduction of the window.
    pub(crate) fn is_recovering(&self, sent_at: u64) -> bool {
        self.reduced_at.is_some_and(|reduced_at| sent_at <= reduced_at)
    }

    /// Ends slow start without a loss, so that the window goes on growing from its present size.
    pub(crate) fn leave_slow_start(&mut self, now: u64) {
        if self.is_in_slow_start() {
            (self.window_max, self.reno_window, self.reduced_at) = (self.window, self.window, Some(now));
            self.plateau_after = 0.0;
        }
    }

    pub(crate) fn on_ack(&mut self, now: u64, sent_at: u64) {
        self.delivered_bytes += PACKET_BYTES as u64;
        let Some(reduced_at) = self.reduced_at else { return self.window += 1.0 };
        let since = (now - reduced_at + now - sent_at) as f64 / 1e9;
        let cubic = C * (since - self.plateau_after).powi(3) + self.window_max;
        self.reno_window += 3.0 * (1.0 - BETA) / (1.0 + BETA) / self.window;
        self.window += (cubic.max(self.reno_window) - self.window).clamp(0.0, self.window / 2.0) / self.window;
    }

    pub(crate) fn on_loss(&mut self, now: u64, sent_at: u64) {
        if self.reduced_at.is_none_or(|reduced_at| sent_at > reduced_at) {
            self.window_max = self.window;
            self.plateau_after = (self.window_max * (1.0 - BETA) / C).cbrt();
            self.window = (self.window * BETA).max(2.0);
            (self.reno_window, self.reduced_at) = (self.window, Some(now));
        }
    }
}
