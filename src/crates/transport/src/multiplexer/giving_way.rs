//! Lets both ends know when one of them gives way, because an operator usually looks at the end that downloads.

use super::{Multiplexer, space::Space};
use arctic_core::model::{GivingWay, Mono};
use std::time::Duration;

/// How often a sender repeats its GIVING_WAY frame, which is never retransmitted, and for how long one counts.
const REPEAT_INTERVAL: Duration = Duration::from_millis(300);
const LIFETIME: Duration = Duration::from_secs(1);

/// The GIVING_WAY frames of one path.
#[derive(Default)]
pub(crate) struct Notices {
    next_at: Mono,
    received_at: Option<Mono>,
}

impl Space {
    fn gives_way(&self, now: Mono) -> bool {
        self.congestion.gives_way() && now - self.last_acked < LIFETIME
    }

    /// Returns whether a GIVING_WAY frame is due, and takes it as sent.
    pub(super) fn poll_giving_way(&mut self, now: Mono) -> bool {
        let is_due = self.gives_way(now) && now >= self.notices.next_at;
        if is_due {
            self.notices.next_at = now + REPEAT_INTERVAL;
        }
        is_due
    }

    pub(super) fn on_giving_way(&mut self, now: Mono) {
        self.notices.received_at = Some(now);
    }
}

impl Multiplexer {
    /// Returns the directions in which any path gives way.
    pub fn giving_way(&self, now: Mono) -> Option<GivingWay> {
        let sending = self.spaces.all.iter().any(|space| space.gives_way(now));
        let receiving =
            self.spaces.all.iter().filter_map(|space| space.notices.received_at).any(|at| now - at < LIFETIME);
        match (sending, receiving) {
            (true, true) => Some(GivingWay::Both),
            (true, false) => Some(GivingWay::Sending),
            (false, true) => Some(GivingWay::Receiving),
            (false, false) => None,
        }
    }
}
