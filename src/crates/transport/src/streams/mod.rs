//! The ordered byte streams of a session, which the `kcp` transport uses for TCP connections (dataplane.md §2).
//!
//! | Module | Job |
//! |---|---|
//! | `set` | Holds the streams of a session, and the frames that they have yet to send. |
//! | `stream` | Retransmits and reassembles the data of one stream. |
//! | `send_buffer` | Holds the bytes that a stream may have to retransmit. |
//! | `subflow` | Carries the data of one stream over a TCP connection instead of the session's packets. |
//! | `ids` | Knows which end opens which stream IDs, and which of them have been used. |
//! | `windows` | Sizes the receive windows and the send buffers of a session's streams. |

pub(crate) mod ids;
mod send_buffer;
mod set;
pub(crate) mod stream;
mod subflow;
mod windows;

pub use set::{Progress, StreamEvent, Streams};
pub use subflow::{Candidate, Subflow, SubflowEnd};

use std::time::Duration;

/// The limit on open streams in one kcp session, including closed streams that still await acknowledgements.
pub(crate) const MAX_STREAMS_PER_SESSION: usize = 16_384;
/// How far a new stream ID may be ahead of the lowest unopened ID. A target peer rejects a packet that exceeds this.
pub(crate) const STREAM_AHEAD_MAX: u64 = 65_536;
/// The number of bytes that may be sent on a new stream before the first window update.
pub(crate) const WINDOW_INITIAL_BYTES: u64 = 256 << 10;
/// The smallest receive window of a kcp stream, which the stream has even if the shared memory budget is used up.
pub(crate) const WINDOW_MIN_BYTES: u64 = 96 << 10;
const WINDOW_MAX_BYTES: u64 = 64 << 20;
/// The number of a stream's first bytes that do not count towards growing its receive window, because socket buffers
/// absorb them even if the application never reads.
const WINDOW_UNPROVEN_BYTES: u64 = 384 << 10;
/// The shortest interval over which kcp measures how fast a stream is read, in order to size its receive window.
const WINDOW_SPAN_MIN: Duration = Duration::from_millis(4);
/// The bandwidth in bytes per second that a new kcp session assumes. Multiplied by the RTT, it sizes the receive
/// windows until a stream's read rate has been measured.
pub(crate) const WINDOW_ASSUMED_RATE: u32 = 24_000_000;
/// The largest receive window that a new kcp session gives a stream before any read rate has been measured.
pub(crate) const WINDOW_ASSUMED_MAX_BYTES: u64 = 16 << 20;
/// The limit on out-of-order ranges buffered for one stream.
const PIECES_MAX: usize = 65_536;
/// The limit on buffered, unsent bytes for all streams of a kcp session together. It is divided evenly among them.
const UNSENT_ALL_BYTES: usize = 32 << 20;
/// The most unsent bytes that one kcp stream may buffer.
const UNSENT_MAX_BYTES: usize = 256 << 10;
/// The number of unsent bytes that a kcp stream can always buffer, even if its share of the session's limit is smaller.
const UNSENT_MIN_BYTES: usize = 16 << 10;
