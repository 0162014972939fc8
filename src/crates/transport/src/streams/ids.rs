//! Which end opens which stream IDs, and which of them have been used.

use super::STREAM_AHEAD_MAX;
use crate::{
    Role,
    multiplexer::Violation,
    packet::{frame::StreamId, ranges::RangeSet},
};

pub(crate) struct StreamIds {
    /// The distance between two IDs of one end: 2 if both ends open streams, and otherwise 1.
    step: u64,
    /// This end's next ID, if it opens streams.
    next: Option<StreamId>,
    /// The IDs that the peer has used, divided by `step`.
    opened: RangeSet,
}

impl StreamIds {
    pub fn one_way(role: Role) -> Self {
        Self { step: 1, next: (role == Role::Source).then_some(0), opened: RangeSet::default() }
    }

    pub fn two_way(opens_even: bool) -> Self {
        Self { step: 2, next: Some(u64::from(!opens_even)), opened: RangeSet::default() }
    }

    pub fn is_two_way(&self) -> bool {
        self.step == 2
    }

    pub fn opens_all(&self) -> bool {
        !self.is_two_way() && self.next.is_some()
    }

    pub fn open(&mut self) -> Option<StreamId> {
        self.next.replace(self.next? + self.step)
    }

    /// Returns how many of the peer's IDs come before this one, or `None` if the ID belongs to this end.
    fn ordinal(&self, id: StreamId) -> Option<u64> {
        self.next.is_none_or(|own| own % self.step != id % self.step).then(|| id / self.step)
    }

    /// Returns whether this end is the one that opens the stream with this ID.
    pub fn is_own(&self, id: StreamId) -> bool {
        self.ordinal(id).is_none()
    }

    /// Returns whether a frame with this ID opens a stream.
    pub fn is_new(&self, id: StreamId) -> bool {
        self.ordinal(id).is_some_and(|ordinal| !self.opened.contains(ordinal))
    }

    pub fn mark_opened(&mut self, id: StreamId) {
        if let Some(ordinal) = self.ordinal(id) {
            self.opened.insert(ordinal, ordinal + 1);
        }
    }

    pub fn check_ahead(&self, id: StreamId) -> Result<(), Violation> {
        let contiguous = self.opened.first().map_or(0, |(start, end)| if start == 0 { end } else { 0 });
        match self.ordinal(id) {
            Some(ordinal) if ordinal > contiguous + STREAM_AHEAD_MAX => Err(Violation::StreamAhead),
            _ => Ok(()),
        }
    }
}
