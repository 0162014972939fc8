//! Which end opens which stream IDs, and which of them have been used.

use super::STREAM_AHEAD_MAX;
use crate::{
    multiplexer::Violation,
    packet::{frame::StreamId, ranges::RangeSet},
};

/// One end opens the streams with even IDs, and the other those with odd ones.
pub(crate) struct StreamIds {
    /// This end's next ID.
    next: StreamId,
    /// The IDs that the peer has used, divided by two.
    opened: RangeSet,
}

impl StreamIds {
    pub(crate) fn new(opens_even: bool) -> Self {
        Self { next: u64::from(!opens_even), opened: RangeSet::default() }
    }

    pub(crate) fn open(&mut self) -> StreamId {
        let id = self.next;
        self.next += 2;
        id
    }

    /// Returns how many of the peer's IDs come before this one, or `None` if the ID belongs to this end.
    fn ordinal(&self, id: StreamId) -> Option<u64> {
        (self.next % 2 != id % 2).then_some(id / 2)
    }

    /// Returns whether this end is the one that opens the stream with this ID.
    pub(crate) fn is_own(&self, id: StreamId) -> bool {
        self.ordinal(id).is_none()
    }

    /// Returns whether a frame with this ID opens a stream.
    pub(crate) fn is_new(&self, id: StreamId) -> bool {
        self.ordinal(id).is_some_and(|ordinal| !self.opened.contains(ordinal))
    }

    pub(crate) fn mark_opened(&mut self, id: StreamId) {
        if let Some(ordinal) = self.ordinal(id) {
            self.opened.insert(ordinal, ordinal + 1);
        }
    }

    pub(crate) fn check_ahead(&self, id: StreamId) -> Result<(), Violation> {
        let contiguous = self.opened.first().map_or(0, |(start, end)| if start == 0 { end } else { 0 });
        match self.ordinal(id) {
            Some(ordinal) if ordinal > contiguous + STREAM_AHEAD_MAX => Err(Violation::StreamAhead),
            _ => Ok(()),
        }
    }
}
