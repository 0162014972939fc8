//! A call's packets, and its score by the E-model (ITU-T G.107) for G.711 with loss concealment.

use crate::model::OrderBy;
use std::time::Duration;

const CODEC_MS: f64 = 25.0;
/// The codec's packet-loss robustness factor, Bpl, for random loss (ITU-T G.113, Appendix I).
const LOSS_ROBUSTNESS: f64 = 25.1;
/// A call is scored in intervals of this length, and the receiver is assumed to choose the best playout delay for each.
const STRETCH: Duration = Duration::from_secs(5);

/// What each direction of a call sends.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct Call {
    /// The size of each IP packet.
    pub bytes: usize,
    /// The number of packets that leave together, and the time between two such frames.
    pub burst: usize,
    pub interval: Duration,
}

impl Call {
    pub const VOICE: Call = Call { bytes: 200, burst: 1, interval: Duration::from_millis(20) };

    /// Returns a video call with 30 frames a second.
    pub fn video(mbps: f64) -> Call {
        let frame = (mbps * 125_000.0 / 30.0) as usize;
        let burst = frame.div_ceil(1200);
        Call { bytes: frame / burst, burst, interval: Duration::from_secs(1) / 30 }
    }

    pub fn packets_within(&self, time: Duration) -> usize {
        time.div_duration_f64(self.interval) as usize * self.burst
    }

    pub fn bytes_per_second(&self) -> f64 {
        (self.bytes * self.burst) as f64 / self.interval.as_secs_f64()
    }

    /// Judges one direction. `delays` has the one-way delay of each packet in ms, which is infinite for a lost one.
    pub fn judge(&self, delays: &[f64]) -> CallQuality {
        let scores: Vec<f64> = delays.chunks(self.packets_within(STRETCH)).map(best_score).collect();
        let arrived = arrived(delays);
        let [median_ms, p99_ms] =
            [50, 99].map(|p| arrived.get(arrived.len() * p / 100).map_or(f64::INFINITY, |ms| *ms));
        let loss = 1.0 - arrived.len() as f64 / delays.len() as f64;
        CallQuality { score: scores.iter().sum::<f64>() / scores.len() as f64, median_ms, p99_ms, loss }
    }
}

#[derive(Debug, Clone, Copy, PartialEq)]
pub struct CallQuality {
    /// The mean opinion score (MOS), from 1 to 4.4.
    pub score: f64,
    pub median_ms: f64,
    pub p99_ms: f64,
    pub loss: f64,
}

impl CallQuality {
    /// Returns the worse figures of the two directions under load. The delays are the increase over those on the idle link.
    pub fn compared(loaded: [CallQuality; 2], idle: [CallQuality; 2]) -> CallQuality {
        let added = |of: fn(&CallQuality) -> f64| (of(&loaded[0]) - of(&idle[0])).max(of(&loaded[1]) - of(&idle[1]));
        CallQuality {
            score: loaded[0].score.min(loaded[1].score),
            median_ms: added(|way| way.median_ms),
            p99_ms: added(|way| way.p99_ms),
            loss: loaded[0].loss.max(loaded[1].loss),
        }
    }
}

fn arrived(delays: &[f64]) -> Vec<f64> {
    let mut sorted: Vec<f64> = delays.iter().copied().filter(|ms| ms.is_finite()).collect();
    sorted.order_by(f64::total_cmp);
    sorted
}

/// Returns the score at the best playout delay. A packet that arrives later counts as lost.
fn best_score(delays: &[f64]) -> f64 {
    let at = |(played, ms): (u32, f64)| score(ms + CODEC_MS, 100.0 * (1.0 - f64::from(played) / delays.len() as f64));
    (1..).zip(arrived(delays)).map(at).fold(1.0, f64::max)
}

/// Returns the mean opinion score for a one-way delay and a loss rate. The delay term follows Cole and Rosenbluth (2001).
fn score(delay_ms: f64, loss_percent: f64) -> f64 {
    let of_delay = 0.024 * delay_ms + 0.11 * (delay_ms - 177.3).max(0.0);
    let rating = (93.2 - of_delay - 95.0 * loss_percent / (loss_percent + LOSS_ROBUSTNESS)).max(0.0);
    1.0 + 0.035 * rating + 7e-6 * rating * (rating - 60.0) * (100.0 - rating)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn delay_and_loss_lower_the_score_and_a_very_late_packet_counts_as_lost() {
        let tenths = |usual: f64, every_25th: f64| {
            let delays: Vec<f64> = (0..500).map(|n| if n % 25 == 0 { every_25th } else { usual }).collect();
            (Call::VOICE.judge(&delays).score * 10.0).round()
        };
        let lost = f64::INFINITY;
        let scores =
            [tenths(20.0, 20.0), tenths(20.0, lost), tenths(20.0, 2000.0), tenths(375.0, 375.0), tenths(lost, lost)];
        assert_eq!(scores, [44.0, 40.0, 40.0, 31.0, 10.0]);
    }
}
