//! A stream that ends at the target peer's API instead of a server. It lets API requests use the same transports as services.

use crate::stream::{Carrier, Received};
use arctic_linux::sockets::{WAN_BUFFER_BYTES, WAN_UNSENT_BYTES};
use std::{
    io,
    os::fd::{AsFd, OwnedFd},
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, ready},
};
use tokio::{
    io::{AsyncRead, AsyncWrite, ReadBuf},
    net::TcpStream,
};

/// Either end of an API request over a service transport. The stream is reset if it is dropped before it has ended.
pub(crate) struct Called {
    carrier: Box<dyn Carrier>,
    /// The TCP connection that carries the API request, or `None` over kcp.
    tcp: Option<Arc<TcpStream>>,
    arrived: Vec<u8>,
    taken: usize,
}

impl Called {
    /// Wraps a stream to another peer for an API request. `arrived` holds the bytes that were already read from the stream.
    pub(crate) fn new(mut carrier: impl Carrier, tcp: Option<Arc<TcpStream>>, arrived: Vec<u8>) -> Self {
        // Requests are rare and the agent itself reads them, so they do not count against the memory budget of flows.
        carrier.set_window(WAN_BUFFER_BYTES);
        carrier.set_unsent_max(WAN_UNSENT_BYTES as usize);
        Self { carrier: Box::new(carrier), tcp, arrived, taken: 0 }
    }

    /// Returns a duplicate of the request's TCP socket for reading statistics, or `None` over kcp.
    pub(crate) fn socket(&self) -> Option<OwnedFd> {
        self.tcp.as_ref()?.as_fd().try_clone_to_owned().ok()
    }
}

impl AsyncRead for Called {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, into: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let Self { carrier, arrived, taken, .. } = &mut *self;
        // Flush any data that was written but not yet sent.
        if let Poll::Ready(Err(e)) = carrier.poll_flush(cx) {
            return Poll::Ready(Err(e));
        }
        if *taken == arrived.len() {
            arrived.clear();
            *taken = 0;
            if ready!(carrier.poll_append(cx, arrived))? == Received::Closed {
                return Poll::Ready(Ok(()));
            }
        }
        let rest = &arrived[*taken..];
        let length = rest.len().min(into.remaining());
        into.put_slice(&rest[..length]);
        *taken += length;
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for Called {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, data: &[u8]) -> Poll<io::Result<usize>> {
        self.carrier.poll_send(cx, data)
    }
    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.carrier.poll_flush(cx)
    }
    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.carrier.poll_close(cx)
    }
}
