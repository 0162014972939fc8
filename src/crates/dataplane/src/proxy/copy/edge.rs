//! The edge socket: the TCP connection between this agent and a local client or server.

use arctic_linux::sockets;
use std::{
    io,
    task::{Context, Poll, ready},
    time::Duration,
};
use tokio::net::TcpStream;

/// The idle time before the first keepalive probe to an application that has half-closed its connection.
const HALF_CLOSED_KEEPALIVE: Duration = Duration::from_secs(3600);

/// A TCP socket as Linux implements it. Data that arrived before a failure can still be read. The failure is reported
/// once, by the first read or write that meets it; later reads return zero. Dropping the socket resets the connection,
/// unless [`Edge::finish`] was called.
pub(super) trait Edge {
    fn poll_receive(&self, cx: &mut Context<'_>, into: &mut [u8]) -> Poll<io::Result<usize>>;
    fn poll_send(&self, cx: &mut Context<'_>, data: &[u8]) -> Poll<io::Result<usize>>;
    /// Sends a FIN after all queued data.
    fn finish(&self) -> io::Result<()>;
    /// Returns the number of bytes written to the client or server that it has not acknowledged yet. Bytes that were
    /// lost when the connection failed are not counted.
    fn undelivered_bytes(&self) -> usize;
    fn unread_bytes(&self) -> usize;
    /// Returns whether a FIN or a reset has arrived, even if unread data precedes it.
    fn has_peer_ended(&self) -> bool;
    fn round_trip(&self) -> Option<Duration>;
    fn set_window(&self, bytes: usize);
    fn set_unsent_max(&self, bytes: usize);
    /// Delays TCP keepalive probes to a client or server that has half-closed its connection, until the connection has
    /// been idle for `HALF_CLOSED_KEEPALIVE`.
    fn postpone_keepalive(&self);
    /// Stops acknowledging data. What has arrived can still be read.
    fn refuse_data(&self);
}

// Setting an option fails only on a connection that has failed, and the next read or write reports that.
impl Edge for TcpStream {
    fn poll_receive(&self, cx: &mut Context<'_>, into: &mut [u8]) -> Poll<io::Result<usize>> {
        loop {
            ready!(self.poll_read_ready(cx))?;
            match self.try_read(into) {
                Err(e) if e.kind() == io::ErrorKind::WouldBlock => {}
                read => return Poll::Ready(read),
            }
        }
    }

    fn poll_send(&self, cx: &mut Context<'_>, data: &[u8]) -> Poll<io::Result<usize>> {
        loop {
            ready!(self.poll_write_ready(cx))?;
            match self.try_write(data) {
                Err(e) if e.kind() == io::ErrorKind::WouldBlock => {}
                written => return Poll::Ready(written),
            }
        }
    }

    fn finish(&self) -> io::Result<()> {
        sockets::finish_sending(self)?;
        // Close without a reset: the stream is complete, and some systems discard unread data when a reset arrives.
        sockets::set_reset_on_drop(self, false)
    }

    fn undelivered_bytes(&self) -> usize {
        sockets::undelivered_bytes(self)
    }

    fn unread_bytes(&self) -> usize {
        sockets::unread_bytes(self)
    }

    fn has_peer_ended(&self) -> bool {
        sockets::has_peer_ended(self)
    }

    fn round_trip(&self) -> Option<Duration> {
        sockets::shortest_round_trip(self).ok().flatten()
    }

    fn refuse_data(&self) {
        let _ = sockets::refuse_data(self);
    }

    fn set_window(&self, bytes: usize) {
        let _ = sockets::set_window(self, bytes);
    }

    fn set_unsent_max(&self, bytes: usize) {
        let _ = sockets::set_unsent_max(self, bytes);
    }

    fn postpone_keepalive(&self) {
        let _ = sockets::set_keepalive_time(self, HALF_CLOSED_KEEPALIVE);
    }
}
