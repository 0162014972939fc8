//! The buffer limits of a stream: its receive window, which comes from the memory budget, and its unsent bytes.

use super::Multiplexer;
use crate::{
    budget::Pool,
    kcp::{
        UNSENT_ALL_BYTES, UNSENT_MAX_BYTES, UNSENT_MIN_BYTES, WINDOW_INITIAL_BYTES, WINDOW_MIN_BYTES, frame::StreamId,
        stream::Stream,
    },
};
use arctic_core::model::Mono;
use std::time::Duration;

impl Multiplexer {
    pub(super) fn add_stream(&mut self, now: Mono, id: StreamId) {
        let mut stream = Stream::new(now, self.budget.share(Pool::Streams));
        // A new stream gets the window that earlier streams of this session needed, as an advance.
        if self.learned_window > WINDOW_INITIAL_BYTES {
            stream.receiving.share.advance((self.learned_window - WINDOW_MIN_BYTES) as usize);
        }
        if stream.receiving.window() > WINDOW_INITIAL_BYTES {
            stream.receiving.raise();
            stream.max_data_due = true;
            self.max_data_due.push_back(id);
        }
        self.streams.insert(id, stream);
    }

    /// Returns the RTT by which receive windows are sized, which is the longest among the paths that may carry data.
    pub(super) fn window_round_trip(&self, now: Mono) -> Duration {
        // The peer decides by itself when an overflow path joins.
        let used =
            self.spaces.all.iter().filter(|space| space.takes_streams() || now - space.last_heard < space.round_trip());
        used.map(|space| space.round_trip()).max().unwrap_or_default()
    }

    /// Returns the number of unsent bytes that each stream of the session may buffer.
    pub(super) fn unsent_max(&self) -> usize {
        (UNSENT_ALL_BYTES / self.streams.len().max(1)).clamp(UNSENT_MIN_BYTES, UNSENT_MAX_BYTES)
    }

    /// Lowers one stream's limit on unsent bytes below the session's limit.
    pub fn set_unsent_max(&mut self, id: StreamId, bytes: usize) {
        if let Some(stream) = self.streams.get_mut(&id) {
            stream.unsent_max = bytes;
        }
    }

    /// Frees the budget memory that an idle stream gained when its receive window grew. The peer keeps the flow control
    /// credit that it already has.
    pub fn release_window(&mut self, id: StreamId) {
        if let Some(stream) = self.streams.get_mut(&id) {
            stream.receiving.share.release_earned();
        }
    }

    /// Returns the number of written bytes that the peer has not acknowledged. An unacknowledged end of stream counts
    /// as one byte.
    pub fn undelivered_bytes(&self, id: StreamId) -> usize {
        self.streams.get(&id).filter(|stream| !stream.is_reset()).map_or(0, |stream| stream.sending.unacknowledged())
    }
}
