//! Decides which streams are *live*: they fit into the path, so they may keep their rate before other traffic is served.

use super::{
    behaviour::Kind,
    flows::{Flow, LIGHT_RATE},
};
use arctic_core::model::{Mono, TrafficClass};
use std::time::Duration;

/// Live flows take at most this share of a path's rate together. That is three quarters, with room for headers and bursts.
const SHARE_MAX: f64 = 0.86;
/// The time over which a rate is averaged. It spans the key frames of a video.
const RATE_SPAN: Duration = Duration::from_secs(2);

/// The mean bytes per second of about `RATE_SPAN`.
#[derive(Default)]
pub(super) struct Rate {
    bytes: f64,
    seconds: f64,
    at: Option<Mono>,
}

impl Rate {
    pub(crate) fn is_heavy(&self) -> bool {
        self.bytes > LIGHT_RATE as f64 * RATE_SPAN.as_secs_f64()
    }

    /// Returns the rate that a path needs for these flows to stay live.
    pub(crate) fn needed(&self, now: Mono) -> f64 {
        let is_recent = self.at.is_some_and(|at| now - at < RATE_SPAN);
        if is_recent { self.bytes / self.seconds.max(RATE_SPAN.as_secs_f64() / 4.0) / SHARE_MAX } else { 0.0 }
    }

    fn add(&mut self, now: Mono, bytes: usize) -> f64 {
        let (passed, span) =
            (self.at.replace(now).map_or(0.0, |before| (now - before).as_secs_f64()), RATE_SPAN.as_secs_f64());
        let fading = span / (span + passed);
        self.bytes = self.bytes * fading + bytes as f64;
        self.seconds = (self.seconds + passed) * fading;
        self.bytes / self.seconds.max(span / 4.0)
    }
}

impl Flow {
    /// Counts a packet, and decides whether the flow is live. `together` is the rate of the path's live flows.
    pub(super) fn review_rate(&mut self, now: Mono, bytes: usize, capacity: Option<f64>, together: &mut Rate) {
        let own = self.rate.add(now, bytes);
        let all = if self.is_live { together.add(now, bytes) } else { together.add(now, 0) + own };
        let is_live = own.max(all) <= SHARE_MAX * capacity.unwrap_or(f64::INFINITY)
            && matches!(self.kind, Kind::Messages | Kind::Call | Kind::Stream)
            && self.class != TrafficClass::Background;
        if std::mem::replace(&mut self.is_live, is_live) != is_live {
            together.bytes = (together.bytes + together.seconds * if is_live { own } else { -own }).max(0.0);
            if is_live {
                self.forget_congestion();
            }
        }
    }
}
