//! The stamp of a policy's state, which orders two copies in a merge. It is part of the record's digest, so every release must
//! advance it in the same way. A stamp is a multiple of `STEP_MS` in the far future.

use super::PolicyState;
use arctic_core::model::{PeerId, UnixTime};

/// The earliest stamp, in ms since 1970. It falls in the year 3084.
const FUTURE_MS: u64 = 1 << 45;
const STEP_MS: u64 = 1 << 12;
/// An edit advances the stamp by up to this many steps, so that simultaneous edits get different stamps.
const STEPS_MAX: u64 = 1 << 16;

/// Rounds a time in the far future down to a stamp. Returns `None` for a real time.
pub(super) fn round(time: UnixTime) -> Option<u64> {
    (time.as_ms() >= FUTURE_MS).then(|| time.as_ms() / STEP_MS * STEP_MS)
}

pub(super) fn shifted(now: UnixTime) -> UnixTime {
    UnixTime::from_ms(FUTURE_MS + now.as_ms().min(FUTURE_MS))
}

impl PolicyState {
    pub fn stamp(&self) -> Option<(UnixTime, PeerId)> {
        self.stamp
    }

    pub(super) fn stamp_after(&mut self, earlier: Option<(UnixTime, PeerId)>) {
        let advance = (1 + self.digest() % STEPS_MAX) * STEP_MS;
        let advanced = |(time, by)| (UnixTime::from_ms(round(time).unwrap_or(FUTURE_MS) + advance), by);
        self.stamp = self.stamp.max(earlier).map(advanced);
    }
}
