//! The buffer limits of a stream: its receive window, which comes from the memory budget, and its unsent bytes.

use super::{
    Streams, UNSENT_ALL_BYTES, UNSENT_MAX_BYTES, UNSENT_MIN_BYTES, WINDOW_INITIAL_BYTES, WINDOW_MIN_BYTES,
    stream::Stream,
};
use crate::{
    budget::Pool,
    multiplexer::space::{Space, Spaces},
    packet::frame::StreamId,
};
use arctic_core::model::Mono;
use std::time::Duration;

/// A stream buffers as much unsent data as the paths deliver in this time. More would delay replies in a busy connection.
const UNSENT_TIME: Duration = Duration::from_millis(50);

impl Spaces {
    /// Returns the RTT by which receive windows are sized, which is the longest among the paths that may carry data.
    pub(crate) fn window_round_trip(&self, now: Mono) -> Duration {
        // Include paths on which stream data arrives, because the peer alone decides when it uses an overflow path. Ignore
        // other idle paths: one that opened during an outage has an RTT of seconds, and a window grows only once per RTT.
        let brings_data = |space: &Space| space.last_stream_data.is_some_and(|at| now - at < space.round_trip());
        let used = self.all.iter().filter(|space| space.takes_streams() || brings_data(space));
        // Cap the smoothed RTT at twice the latest. A receiver has few samples, so one taken in an outage inflates it for
        // long.
        used.map(|space| space.round_trip().min(2 * space.congestion.rtt.latest())).max().unwrap_or_default()
    }
}

impl Streams {
    pub(super) fn add(&mut self, now: Mono, id: StreamId) {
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
        self.all.insert(id, stream);
    }

    /// Returns the number of unsent bytes that each stream of the session may buffer.
    pub(crate) fn unsent_max(&self, spaces: &Spaces) -> usize {
        // A path's lead is what the quicker paths deliver before its own packet would arrive. The path gets data only
        // while a stream's backlog exceeds that lead. The writer refills the backlog only once it has fallen to half of
        // the limit, so the limit must hold twice the lead.
        let needed = |space: &Space| space.congestion.expected_within(UNSENT_TIME) + 2 * space.lead;
        let needed = 2 * UNSENT_MIN_BYTES + spaces.active().map(needed).sum::<u64>() as usize;
        let is_measured = spaces.active().any(|space| space.congestion.saved_rate().is_some());
        let most = if is_measured { needed.min(UNSENT_MAX_BYTES) } else { UNSENT_MAX_BYTES };
        (UNSENT_ALL_BYTES / self.all.len().max(1)).clamp(UNSENT_MIN_BYTES, most)
    }

    /// Lowers one stream's limit on unsent bytes below the session's limit.
    pub fn set_unsent_max(&mut self, id: StreamId, bytes: usize) {
        if let Some(stream) = self.all.get_mut(&id) {
            stream.unsent_max = bytes;
        }
    }

    /// Frees the budget memory that an idle stream gained when its receive window grew. The peer keeps the flow control
    /// credit that it already has.
    pub fn release_window(&mut self, id: StreamId) {
        if let Some(stream) = self.all.get_mut(&id) {
            stream.receiving.share.release_earned();
        }
    }

    /// Returns whether a stream's unsent data waits only for the peer's receive window.
    pub fn is_peer_window_full(&self, id: StreamId) -> bool {
        self.all.get(&id).is_some_and(|stream| stream.sending.lacks_credit())
    }

    /// Returns the number of written bytes that have not been transmitted once.
    pub fn unsent_bytes(&self, id: StreamId) -> usize {
        self.all.get(&id).filter(|stream| !stream.is_reset()).map_or(0, |stream| stream.sending.unsent())
    }

    /// Returns the number of written bytes that the peer has not acknowledged. An unacknowledged end of stream counts
    /// as one byte.
    pub fn undelivered_bytes(&self, id: StreamId) -> usize {
        self.all.get(&id).filter(|stream| !stream.is_reset()).map_or(0, |stream| stream.sending.unacknowledged())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        budget::Budget,
        multiplexer::{Duty, Multiplexer, PathId},
        packet::frame::Frame,
    };

    #[test]
    fn a_standby_path_sizes_windows_only_once_it_brings_data() {
        let (now, standby) = (Mono::default(), PathId(1));
        let [short, long] = [50, 2000].map(Duration::from_millis);
        let mut session = Multiplexer::new(now, true, Budget::for_memory(1 << 30));
        for (path, rtt) in [(PathId(0), short), (standby, long)] {
            session.open_path(now, path, rtt, true, None);
            session.set_duty(path, Duty { takes_streams: path != standby, ..Duty::default() });
        }
        assert_eq!(session.spaces.window_round_trip(now), short);
        session.apply(now, standby, &Frame::Stream { stream: 1, offset: 0, end: None, data: &[0] }, None);
        assert_eq!(session.spaces.window_round_trip(now), long);
    }
}
