//! Delivers the rest of a stream to a client or server after the other end of the connection has closed.

use super::edge::Edge;
use crate::{
    buffers::{READ_BYTES, with_plain},
    proxy::deliveries::Delivery,
};
use arctic_transport::budget::Share;
use std::{
    sync::Arc,
    task::{Context, Poll},
    time::Duration,
};
use tokio::time::Instant;

/// The most bytes that the agent reads and discards from a client or server that keeps sending after the other end of
/// its flow has closed. At this limit the agent stops reading. The count restarts whenever that application accepts
/// more of the data that is left for it.
const DISCARD_MAX_BYTES: usize = 256 << 10;
/// How long the agent waits for a client or server to resume reading before it resets that application's connection.
/// The timeout applies only once the other end of the flow has closed and the application has sent another
/// `DISCARD_MAX_BYTES`. Such an application is assumed to be blocked in a write.
const BLOCKED_WRITER_TIMEOUT: Duration = Duration::from_secs(30);
const BACKOFF_MIN: Duration = Duration::from_millis(10);
const BACKOFF_MAX: Duration = Duration::from_millis(250);

/// The backoff between checks of whether a client or server has acknowledged the last data of its flow. Polling is
/// needed because the kernel has no event for acknowledgements.
pub(super) struct Backoff(Duration);

impl Backoff {
    pub(crate) fn new() -> Self {
        Self(BACKOFF_MIN)
    }

    pub(crate) fn pause(&mut self) -> Duration {
        let pause = self.0;
        self.0 = (2 * pause).min(BACKOFF_MAX);
        pause
    }
}

/// Counts the bytes that an application sends after the other end has closed.
///
/// The application learns of the reset only after it has read all earlier data. If it never reads because it is blocked
/// in a write, it would wait forever, whereas a direct connection would fail the write.
pub(super) struct Discard {
    bytes: usize,
    /// The progress of delivery to the client or server at the last check, as (bytes written, bytes unacknowledged). A
    /// change shows that the application is still reading.
    position: (u64, usize),
    /// When delivery to the client or server last made progress. `BLOCKED_WRITER_TIMEOUT` is counted from this time.
    since: Instant,
}

impl Discard {
    pub(crate) fn new(now: Instant) -> Self {
        Self { bytes: 0, position: (0, 0), since: now }
    }

    pub(crate) fn has_room(&self) -> bool {
        self.bytes < DISCARD_MAX_BYTES
    }

    pub(crate) fn count(&mut self, bytes: usize) {
        self.bytes += bytes;
    }

    /// Reads and discards data from the local client or server, up to `DISCARD_MAX_BYTES`. Returns `Ready` when that
    /// application has stopped sending.
    pub(crate) fn poll_edge(&mut self, cx: &mut Context<'_>, edge: &impl Edge) -> Poll<()> {
        with_plain(|plain| {
            while self.has_room() {
                match std::task::ready!(edge.poll_receive(cx, &mut plain[..READ_BYTES])) {
                    Ok(bytes @ 1..) => self.count(bytes),
                    _ => return Poll::Ready(()),
                }
            }
            Poll::Pending
        })
    }

    /// Records the progress of delivery, and returns whether the application is blocked in a write and must be reset. `written`
    /// and `undelivered` are the byte counts of the socket to the application. A change in either restarts the timeout.
    pub(crate) fn is_writer_blocked(&mut self, now: Instant, written: u64, undelivered: usize) -> bool {
        if self.position != (written, undelivered) {
            *self = Self { bytes: 0, position: (written, undelivered), since: now };
        }
        !self.has_room() && now - self.since >= BLOCKED_WRITER_TIMEOUT
    }
}

/// Keeps an edge socket open until the application has acknowledged all data. A reset would drop that data immediately,
/// and the kernel abandons a closed socket after a few minutes even if its reader is alive.
pub(super) struct Linger<E> {
    edge: Arc<E>,
    delivery: Delivery,
    share: Share,
    discard: Discard,
    backoff: Backoff,
    next_check: Instant,
}

impl<E: Edge> Linger<E> {
    pub(crate) fn new(now: Instant, edge: Arc<E>, delivery: Delivery, share: Share) -> Self {
        Self { edge, delivery, share, discard: Discard::new(now), backoff: Backoff::new(), next_check: now }
    }

    pub(crate) fn next_check(&self) -> Instant {
        self.next_check
    }

    /// Returns `Ready` when the socket to the client or server may be dropped: all data is delivered, or that
    /// application is blocked in a write.
    pub(crate) fn poll(&mut self, cx: &mut Context<'_>, now: Instant) -> Poll<()> {
        if now >= self.next_check {
            let undelivered = self.edge.undelivered_bytes();
            if undelivered == 0 || self.discard.is_writer_blocked(now, 0, undelivered) {
                return Poll::Ready(());
            }
            self.share.set_backlog(undelivered);
            self.delivery.report(Some(undelivered));
            self.next_check = now + self.backoff.pause();
        }
        let _ = self.discard.poll_edge(cx, &*self.edge);
        Poll::Pending
    }
}
