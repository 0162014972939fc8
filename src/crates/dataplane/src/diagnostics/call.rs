//! A stream between two engines that ends at the API of the exit's agent and not at a server: calls by the ways that
//! services take.

use crate::{
    permits::Permit,
    stream::{Carrier, Received},
};
use arctic_core::model::PeerId;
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

/// Either end of such a stream. Dropped before its end, it is reset.
pub struct Called {
    carrier: Box<dyn Carrier>,
    /// The connection under the carrier, if that is TCP.
    tcp: Option<Arc<TcpStream>>,
    arrived: Vec<u8>,
    taken: usize,
    /// A session that no service needs lasts as long as this.
    _needed: Option<Permit<PeerId>>,
}

impl Called {
    /// `arrived`: what has been read already.
    pub(crate) fn new(
        mut carrier: impl Carrier,
        tcp: Option<Arc<TcpStream>>,
        arrived: Vec<u8>,
        needed: Option<Permit<PeerId>>,
    ) -> Self {
        // Calls are few and their reader is the agent itself, so they are outside the memory budget of flows.
        carrier.set_window(WAN_BUFFER_BYTES);
        carrier.set_unsent_max(WAN_UNSENT_BYTES as usize);
        Self { carrier: Box::new(carrier), tcp, arrived, taken: 0, _needed: needed }
    }

    /// The socket that the kernel has for it alone, to ask about; none of kcp.
    pub fn socket(&self) -> Option<OwnedFd> {
        self.tcp.as_ref()?.as_fd().try_clone_to_owned().ok()
    }
}

impl AsyncRead for Called {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, into: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let Self { carrier, arrived, taken, .. } = &mut *self;
        // What was written and has not left yet.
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
