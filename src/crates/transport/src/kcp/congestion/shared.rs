//! The window beside others that fill the queue: what CUBIC would have (RFC 9438), so that both get their part.

use super::MTU_BYTES;
use arctic_core::model::Mono;
use std::time::Duration;

const CUT: f64 = 0.7;
/// At first the window grows by so much of what is acknowledged, half as quickly as in slow start, for cubic growth alone takes
/// many losses to an even part; where that is not known, until the first loss and to so many times its size.
const FIRST_GROWTH: f64 = 0.5;
const FIRST_MOST: f64 = 4.0;
/// Packets a cubic second.
const GROWTH: f64 = 0.4;

/// Seconds after a loss until the window is as large as it was.
fn back_at(largest: f64) -> f64 {
    (largest / MTU_BYTES as f64 * (1.0 - CUT) / GROWTH).cbrt()
}

#[derive(Debug, Clone, Copy)]
pub(super) struct SharedWindow {
    bytes: f64,
    largest: f64,
    since: Mono,
    /// What left before does not cut again.
    cut_at: Mono,
    /// Quick growth ends here.
    quick_until: f64,
    /// An even part of the link, if that is known: until the window was as large, no loss ends quick growth.
    even: f64,
}

impl SharedWindow {
    pub fn new(now: Mono, bytes: u64, even: Option<u64>) -> Self {
        let bytes = bytes as f64;
        let even = even.map(|even| even as f64);
        let quick_until = even.unwrap_or(bytes * FIRST_MOST);
        let mut window =
            Self { bytes, largest: bytes, since: now, cut_at: now, quick_until, even: even.unwrap_or_default() };
        window.begin(now);
        window
    }

    /// Grows from here on, as its part is not known (RFC 9438 §4.8).
    fn begin(&mut self, now: Mono) {
        let back = Duration::from_secs_f64(back_at(self.bytes));
        self.largest = self.bytes;
        self.since = Mono::from_duration(now.since_start().saturating_sub(back));
    }

    pub fn bytes(&self) -> u64 {
        self.bytes as u64
    }

    pub fn on_acked(&mut self, now: Mono, rtt: Duration, bytes: u64) {
        if self.bytes < self.quick_until {
            self.bytes += FIRST_GROWTH * bytes as f64;
            return self.begin(now);
        }
        self.even = 0.0;
        let packet = MTU_BYTES as f64;
        let (largest, since) = (self.largest / packet, (now - self.since).as_secs_f64());
        let cubic = GROWTH * (since + rtt.as_secs_f64() - back_at(self.largest)).powi(3) + largest;
        let linear = largest * CUT + 3.0 * (1.0 - CUT) / (1.0 + CUT) * since / rtt.as_secs_f64().max(1e-4);
        let more = (cubic.max(linear) * packet - self.bytes) / self.bytes;
        self.bytes += more.clamp(0.0, 0.5) * bytes as f64;
    }

    /// `left`: when the lost packet did.
    pub fn on_lost(&mut self, now: Mono, left: Mono) {
        if left < self.cut_at {
            return;
        }
        // Who lost before the last size was reached leaves room to others.
        self.largest = if self.bytes < self.largest { self.bytes * (1.0 + CUT) / 2.0 } else { self.bytes };
        self.bytes = (self.bytes * CUT).max(4.0 * MTU_BYTES as f64);
        (self.since, self.cut_at, self.quick_until) = (now, now, self.even);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_window_grows_quickly_until_the_first_loss() {
        let rtt = Duration::from_millis(250);
        let mut now = Mono::from_ms(10_000);
        let mut window = SharedWindow::new(now, 500_000, None);
        let mut grown_in_a_second = |window: &mut SharedWindow| {
            let before = window.bytes();
            for _ in 0..4 {
                now = now + rtt;
                window.on_acked(now, rtt, window.bytes());
            }
            window.bytes() as f64 / before as f64
        };
        assert!(grown_in_a_second(&mut window) > 3.0);
        window.on_lost(Mono::from_ms(12_000), Mono::from_ms(11_900));
        assert!(grown_in_a_second(&mut window) < 1.2);
    }

    #[test]
    fn the_window_grows_quickly_to_an_even_part_that_is_known() {
        let (rtt, mut now) = (Duration::from_millis(100), Mono::from_ms(10_000));
        let mut window = SharedWindow::new(now, 40_000, Some(600_000));
        let mut largest = 0;
        for round in 0..30 {
            now = now + rtt;
            window.on_acked(now, rtt, window.bytes());
            largest = largest.max(window.bytes());
            if round == 3 {
                window.on_lost(now, now);
            }
        }
        assert!((600_000..1_000_000).contains(&largest), "{largest}");
    }
}
