//! Measures a path's rate and loss in consecutive intervals.

use super::{Alarm, Context};
use crate::multiplexer::Figures;
use arctic_core::model::Mono;
use std::time::Duration;

/// An interval lasts at least this long, and at least as long as a cycle of the congestion control's probes.
const INTERVAL_MIN: Duration = Duration::from_secs(1);
const INTERVAL_RTTS: u32 = 6;

/// What a path has done in one interval.
#[derive(Debug, Clone, Copy)]
pub(super) struct Reading {
    pub bytes_per_second: f64,
    pub packets_per_second: f64,
    pub loss: f64,
    /// Whether data waited for the path most of the time, so that the rate is the path's and not the sender's.
    pub is_full: bool,
}

#[derive(Default)]
pub(in crate::session::paths) struct Meter {
    /// When the current interval began, and the path's figures at that time.
    start: Option<(Mono, Figures)>,
    /// How often the multiplexer has stopped sending in this interval, and how often data was left waiting.
    stops: u32,
    full_stops: u32,
}

impl Meter {
    pub(crate) fn on_all_sent(&mut self, is_full: bool) {
        self.stops = self.stops.saturating_add(1);
        self.full_stops = self.full_stops.saturating_add(is_full.into());
    }

    /// Returns the bytes per second since the current interval began.
    pub(super) fn rate_so_far(&self, now: Mono, figures: &Figures) -> Option<f64> {
        let (began, before) = self.start.as_ref()?;
        Some(figures.delivered_bytes.saturating_sub(before.delivered_bytes) as f64 / (now - *began).as_secs_f64())
    }

    /// Returns the reading of an interval that has ended, and begins the next one.
    pub(super) fn read(&mut self, cx: &Context<'_>, figures: &Figures, alarm: &mut Alarm) -> Option<Reading> {
        let interval = INTERVAL_MIN.max(INTERVAL_RTTS * figures.min_round_trip);
        if self.start.is_some_and(|(began, _)| !alarm.is_due(began + interval)) {
            return None;
        }
        alarm.ring_in(interval);
        let rate = self.rate_so_far(cx.now, figures);
        let ended = std::mem::replace(self, Self { start: Some((cx.now, *figures)), ..Self::default() });
        let (began, before) = ended.start?;

        let seconds = (cx.now - began).as_secs_f64();
        let settled = figures.counts.settled.saturating_sub(before.counts.settled) as f64;
        Some(Reading {
            bytes_per_second: rate?,
            packets_per_second: settled / seconds,
            loss: figures.counts.lost.saturating_sub(before.counts.lost) as f64 / settled.max(1.0),
            is_full: ended.full_stops > ended.stops / 2,
        })
    }
}
