//! The byte stream between two engines, which both transports implement.

use crate::buffers::{READ_BYTES, with_plain};
use arctic_core::model::Transport;
use std::{
    future::poll_fn,
    io,
    task::{Context, Poll, ready},
    time::Duration,
};

/// Reads the current RTT between the two peers, as long as the carrier exists.
pub(crate) type RoundTrip = Box<dyn Fn() -> Option<Duration> + Send + Sync>;

/// What a read of a carrier gave.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Received {
    Bytes,
    /// The peer has ended its direction in order.
    Closed,
}

/// One stream to another engine, driven by polls from one task. Dropped before its end, it is reset.
pub(crate) trait Carrier: Send + 'static {
    fn transport(&self) -> Transport;
    /// Takes at most `wanted` bytes from the path, and writes what they bring to `out`, which is that of [`with_plain`]. How
    /// many bytes that is: none once the peer has ended its direction in order.
    fn poll_receive(&mut self, cx: &mut Context<'_>, wanted: usize, out: &mut [u8]) -> Poll<io::Result<usize>>;
    /// The same for who keeps what has arrived.
    fn poll_append(&mut self, cx: &mut Context<'_>, arrived: &mut Vec<u8>) -> Poll<io::Result<Received>> {
        with_plain(|plain| {
            let bytes = ready!(self.poll_receive(cx, READ_BYTES, plain))?;
            arrived.extend_from_slice(&plain[..bytes]);
            Poll::Ready(Ok(if bytes == 0 { Received::Closed } else { Received::Bytes }))
        })
    }
    /// Takes some of `data`; what does not leave at once leaves later.
    fn poll_send(&mut self, cx: &mut Context<'_>, data: &[u8]) -> Poll<io::Result<usize>>;
    /// Ready when more would be taken.
    fn poll_flush(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>>;
    /// Ends the own direction in order, behind everything sent.
    fn poll_close(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>>;
    /// The same after that of the peer, all of which was handed on: the last word may go along.
    fn poll_close_last(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.poll_close(cx)
    }
    /// Ends the own direction as cut, behind everything sent.
    fn poll_cut(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>>;
    /// Whether the other end has all that was sent, the end included.
    fn is_delivered(&self) -> bool {
        self.undelivered_bytes() == 0
    }
    /// Bytes that were sent and that the other end has not acknowledged.
    fn undelivered_bytes(&self) -> usize;
    /// Limits the bytes that wait to be sent for the first time.
    fn set_unsent_max(&mut self, bytes: usize);
    /// The size of the receive buffer, or `None` for a carrier that sizes its own window.
    fn window(&self) -> Option<usize> {
        None
    }
    fn set_window(&mut self, _bytes: usize) {}
    /// The stream is idle: a carrier that sizes its own receive window returns that memory to the budget.
    fn release_window(&mut self) {}
    /// Reads and forgets until the peer ends or resets.
    fn poll_discard(&mut self, cx: &mut Context<'_>) -> Poll<()>;
    /// Ready once the stream is known to be lost, also while nobody reads or writes.
    fn failed(&self) -> impl Future<Output = ()> + Send + 'static
    where
        Self: Sized;
    /// Ready once the peer has cut the stream behind the end of its own direction, of which no read tells.
    fn poll_gone(&mut self, _: &mut Context<'_>) -> Poll<()> {
        Poll::Pending
    }
    /// Reads the round trip to the other engine, also while the stream is in use.
    fn round_trip(&self) -> RoundTrip;
    /// What arrives is read at this rate and no faster (bytes a second, 0 = any): the other end need not send further
    /// ahead than that takes.
    fn expect_reads_at(&mut self, bytes_per_s: u64);
}

/// Appends the next bytes that arrive to `into`.
pub(crate) async fn receive<S: Carrier>(carrier: &mut S, into: &mut Vec<u8>) -> io::Result<Received> {
    poll_fn(|cx| carrier.poll_append(cx, into)).await
}

/// Sends all of `bytes` and flushes the carrier.
pub(crate) async fn send<S: Carrier>(carrier: &mut S, mut bytes: &[u8]) -> io::Result<()> {
    while !bytes.is_empty() {
        let sent = poll_fn(|cx| carrier.poll_send(cx, bytes)).await?;
        bytes = &bytes[sent..];
    }
    poll_fn(|cx| carrier.poll_flush(cx)).await
}
