//! Recognizes live media: flows with a steady rate that fits the path, which lose packets instead of slowing down.

use super::flows::{Flow, LIGHT_RATE};
use arctic_core::model::{Mono, TrafficClass};
use std::time::Duration;

/// Live flows take at most this share of a path's rate together. That is three quarters, with room for headers and bursts.
const SHARE_MAX: f64 = 0.86;
/// A rate is the mean of about this many seconds, which spans the key frames of a video.
const MEMORY: f64 = 2.0;
/// A flow counts as unresponsive, and so can be live, if its queue outlasts this many of CoDel's congestion signals. A flow that
/// has just grown may be in slow start, so it gets four times as many.
const IGNORED_SIGNALS: u32 = 6;
/// A flow that looks like a download, or has not fitted, becomes live after `CALM_FOR` in which no packet has waited
/// longer than `BACKLOG`, and its rate has grown by no more than the factor `GROWTH_MAX`.
const BACKLOG: Duration = Duration::from_millis(15);
const GROWTH_MAX: f64 = 1.25;
const CALM_FOR: Duration = Duration::from_secs(2);
/// `CALM_FOR` begins only this long after a congestion signal, because a sender that obeys one has no backlog for a while.
const RECOVERY: Duration = Duration::from_secs(30);

/// A moving average of bytes per second.
#[derive(Default)]
pub(super) struct Rate {
    bytes: f64,
    seconds: f64,
    at: Option<Mono>,
}

impl Rate {
    pub fn is_heavy(&self) -> bool {
        self.bytes > LIGHT_RATE as f64 * MEMORY
    }

    fn add(&mut self, now: Mono, bytes: usize) -> f64 {
        let passed = self.at.replace(now).map_or(0.0, |before| (now - before).as_secs_f64());
        let fading = MEMORY / (MEMORY + passed);
        self.bytes = self.bytes * fading + bytes as f64;
        self.seconds = (self.seconds + passed) * fading;
        self.bytes / self.seconds.max(MEMORY / 4.0)
    }
}

impl Flow {
    /// Counts a packet, and decides whether the flow is live. `together` is the rate of the path's live flows.
    pub(super) fn review_rate(&mut self, now: Mono, bytes: usize, capacity: Option<f64>, together: &mut Rate) {
        let own = self.rate.add(now, bytes);
        let all = if self.is_live { together.add(now, bytes) } else { together.add(now, 0) + own };
        let fits =
            own.max(all) <= SHARE_MAX * capacity.unwrap_or(f64::INFINITY) && self.class != TrafficClass::Background;
        let has_backlog = self.packets.front().is_some_and(|packet| now - packet.queued_at > BACKLOG);
        let has_grown = own > GROWTH_MAX * self.calm.1;
        if self.is_congested() {
            self.calm.0 = now + RECOVERY;
        } else if !fits || has_backlog || has_grown {
            self.calm = (self.calm.0.max(now), own);
        }
        let is_live = fits
            && match self.signals {
                0 if own <= LIGHT_RATE as f64 => !self.looks_elastic,
                0 => self.is_live || now >= self.calm.0 + CALM_FOR,
                signals => signals > IGNORED_SIGNALS && (!has_grown || signals > 4 * IGNORED_SIGNALS),
            };
        if std::mem::replace(&mut self.is_live, is_live) != is_live {
            together.bytes = (together.bytes + together.seconds * if is_live { own } else { -own }).max(0.0);
            if is_live {
                self.forget_congestion();
            }
        }
    }
}
