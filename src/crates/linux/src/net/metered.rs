//! A connection of the control plane that counts as traffic with a peer.

use super::Accepted;
use crate::sockets::usage_collector;
use arctic_core::model::PeerId;
use arctic_host::env::{BoxStream, UsageMeter, UsageSource};
use std::{
    io,
    os::fd::AsRawFd,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
};
use tokio::{
    io::{AsyncRead, AsyncWrite, ReadBuf, empty},
    net::TcpStream,
};

struct Metered {
    /// The registration with the usage meter. It reads the stream's file descriptor, so it must be dropped before the stream.
    _source: UsageSource,
    stream: BoxStream,
}

pub(super) fn socket_of(stream: &BoxStream) -> Option<&TcpStream> {
    let any = (**stream).as_any();
    // Leave out a connection that may yet be handed to the data plane, because its file descriptor would go with it.
    let accepted = || any.downcast_ref::<Accepted>().filter(|accepted| accepted.engines.is_none())?.tcp.as_ref();
    any.downcast_ref::<TcpStream>().or_else(accepted)
}

pub(super) fn wrap(stream: &mut BoxStream, peer: PeerId, meter: &Arc<UsageMeter>) {
    let Some(tcp) = socket_of(stream) else { return };
    // This fails only if the connection has failed, which the next read reports.
    let Ok(remote) = tcp.peer_addr() else { return };
    let source = meter.register(usage_collector(tcp.as_raw_fd(), remote.ip(), peer));
    *stream = Box::new(Metered { _source: source, stream: std::mem::replace(stream, Box::new(empty())) });
}

impl AsyncRead for Metered {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, into: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_read(cx, into)
    }
}

impl AsyncWrite for Metered {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, data: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(cx, data)
    }
    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        data: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write_vectored(cx, data)
    }
    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }
    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }
    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}
