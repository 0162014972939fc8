//! Opens the streams of bursts, and keeps one ready for each peer that has recently had a TCP connection.
//!
//! A new stream may send only little until its receiver has granted a window, which takes an RTT. A stream that is opened with a
//! connection's SYN has that window by the time its burst begins.

use crate::{
    proxy::{Source, burst_header},
    session::KcpStream,
    stream::Carrier,
};
use arctic_core::model::{Mono, PeerId, lock};
use std::{
    collections::BTreeMap,
    sync::{Mutex, atomic::Ordering::Relaxed},
    task::{Context, Poll, Waker},
    time::Duration,
};

/// How long a stream is kept ready without use. Its window takes memory from the peer's budget meanwhile.
pub(super) const READY_FOR: Duration = Duration::from_secs(600);

/// A stream that has only its header so far.
pub(super) struct Ready {
    pub stream: KcpStream,
    pub ticket: u64,
    opened_at: Mono,
}

#[derive(Default)]
pub(super) struct Streams(Mutex<BTreeMap<PeerId, Ready>>);

/// Writes the first bytes of a stream, for which it always has room.
pub(super) fn write_start(stream: &mut KcpStream, bytes: &[u8]) -> Option<()> {
    let written = stream.poll_send(&mut Context::from_waker(Waker::noop()), bytes);
    matches!(written, Poll::Ready(Ok(count)) if count == bytes.len()).then_some(())
}

fn open(source: &Source, peer: PeerId) -> Option<Ready> {
    let mut stream = source.sessions.driver(peer)?.hold()?;
    let ticket = source.next_ticket.fetch_add(1, Relaxed);
    write_start(&mut stream, &burst_header(ticket).encode())?;
    Some(Ready { stream, ticket, opened_at: source.sessions.now() })
}

impl Streams {
    /// Makes sure that a stream is ready, if there is a session.
    pub(super) fn prepare(&self, source: &Source, peer: PeerId) {
        let mut all = lock(&self.0);
        if !all.get(&peer).is_some_and(|ready| ready.stream.is_usable()) {
            all.remove(&peer);
            all.extend(open(source, peer).map(|ready| (peer, ready)));
        }
    }

    /// Returns a stream for a burst, and prepares the next one.
    pub(super) fn take(&self, source: &Source, peer: PeerId) -> Option<Ready> {
        self.prepare(source, peer);
        let taken = lock(&self.0).remove(&peer).or_else(|| open(source, peer));
        self.prepare(source, peer);
        taken
    }

    pub(super) fn expire(&self, now: Mono) {
        lock(&self.0).retain(|_, ready| now.saturating_since(ready.opened_at) < READY_FOR && ready.stream.is_usable());
    }

    pub(super) fn clear(&self) {
        lock(&self.0).clear();
    }
}
