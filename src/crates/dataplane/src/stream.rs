//! The byte stream between two engines, which both transports implement.

use crate::buffers::{READ_BYTES, with_plain};
use arctic_core::model::Transport;
use std::{
    future::poll_fn,
    io,
    task::{Context, Poll, ready},
    time::Duration,
};

/// A function that returns the current RTT of a stream between two peers, or `None` once the stream's connection or
/// session has ended.
pub(crate) type RoundTrip = Box<dyn Fn() -> Option<Duration> + Send + Sync>;

/// The result of reading from a [`Carrier`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Received {
    Bytes,
    /// The peer has cleanly ended its direction of the stream.
    Closed,
}

/// One stream to another peer over either transport, polled from a single task. The stream is reset if it is dropped
/// before it has ended.
pub(crate) trait Carrier: Send + 'static {
    /// Returns the transport that carries the stream's data now. That changes if a kcp stream moves.
    fn transport(&self) -> Transport;
    /// Reads at most `wanted` bytes from the network and writes their plaintext to `out`, which must be the buffer from
    /// [`with_plain`]. Returns the number of bytes written, or 0 once the peer has cleanly ended its direction.
    fn poll_receive(&mut self, cx: &mut Context<'_>, wanted: usize, out: &mut [u8]) -> Poll<io::Result<usize>>;
    /// Receives the next bytes and appends them to `arrived`.
    fn poll_append(&mut self, cx: &mut Context<'_>, arrived: &mut Vec<u8>) -> Poll<io::Result<Received>> {
        with_plain(|plain| {
            let bytes = ready!(self.poll_receive(cx, READ_BYTES, plain))?;
            arrived.extend_from_slice(&plain[..bytes]);
            Poll::Ready(Ok(if bytes == 0 { Received::Closed } else { Received::Bytes }))
        })
    }
    /// Sends part or all of `data` to the other peer, and returns the number of bytes accepted. Accepted bytes that
    /// cannot be sent immediately are buffered.
    fn poll_send(&mut self, cx: &mut Context<'_>, data: &[u8]) -> Poll<io::Result<usize>>;
    /// Returns `Ready` when the carrier can accept more data.
    fn poll_flush(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>>;
    /// Cleanly ends the sending direction after all data sent so far.
    fn poll_close(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>>;
    /// Cleanly ends the sending direction like `poll_close`, for the case that the other direction has already ended
    /// and its data was passed on. The `tcp` transport can then send its end-of-data frame and its confirmation of the
    /// whole stream in one packet.
    fn poll_close_last(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.poll_close(cx)
    }
    /// Aborts the sending direction after all data sent so far.
    fn poll_cut(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>>;
    /// Returns whether the peer has acknowledged all sent data, including the end of the stream.
    fn is_delivered(&self) -> bool {
        self.undelivered_bytes() == 0
    }
    /// Returns the number of sent bytes that the peer has not acknowledged.
    fn undelivered_bytes(&self) -> usize;
    /// Returns the number of accepted bytes that have not been transmitted once.
    fn unsent_bytes(&self) -> usize {
        0
    }
    /// Returns whether unsent data waits only for the other peer's receive window, and not for the path.
    fn is_peer_window_full(&self) -> bool {
        false
    }
    /// Returns the total time that other tasks have worked on this stream and on those that share its session.
    fn session_work(&self) -> Duration {
        Duration::ZERO
    }
    /// Limits the number of bytes that may be queued in the stream without having been transmitted yet.
    fn set_unsent_max(&mut self, bytes: usize);
    /// Returns the size of the receive buffer in bytes, or `None` for a carrier that sizes its own window.
    fn window(&self) -> Option<usize> {
        None
    }
    fn set_window(&mut self, _bytes: usize) {}
    /// Returns the bytes of receive buffer memory that hold out-of-order data, which waits for a lost segment.
    fn out_of_order_memory(&self) -> usize {
        0
    }
    /// Marks the stream as idle. A carrier that sizes its own receive window returns the window's memory to the budget
    /// that all flows share.
    fn release_window(&mut self) {}
    /// Reads and discards data until the peer ends or resets the stream.
    fn poll_discard(&mut self, cx: &mut Context<'_>) -> Poll<()>;
    /// Completes once the stream is known to have failed, even while nothing reads or writes.
    fn failed(&self) -> impl Future<Output = ()> + Send + 'static
    where
        Self: Sized;
    /// Returns `Ready` if the other peer aborts a stream that it has already half-closed. A read cannot detect this
    /// abort, because reads keep returning the clean end of the data.
    fn poll_gone(&mut self, _: &mut Context<'_>) -> Poll<()> {
        Poll::Pending
    }
    /// Returns a function that reads the current RTT to the peer, even while the stream is in use.
    fn round_trip(&self) -> RoundTrip;
    /// Tells the transport that a bandwidth limit caps reads from this stream at this rate (0 means no limit), so that
    /// the transport can keep its receive window small.
    fn expect_reads_at(&mut self, bytes_per_s: u64);
}

/// Appends the next bytes that arrive on a stream from the other peer to `into`.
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
