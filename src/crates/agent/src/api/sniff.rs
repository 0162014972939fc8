//! Tells TLS from plain HTTP on the API port by a connection's first byte.

use arctic_host::env::BoxStream;
use rustls::ServerConfig;
use std::{
    io,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, ReadBuf};
use tokio_rustls::TlsAcceptor;

/// The first byte of a TLS handshake record. No HTTP request begins with this byte.
const TLS_HANDSHAKE: u8 = 22;

/// An accepted connection whose first byte has been examined, and is still read first.
pub(crate) struct Sniffed {
    first: Option<u8>,
    stream: BoxStream,
}

impl Sniffed {
    /// Returns the stream that carries HTTP, after a TLS handshake if the client begins one, and whether it did.
    pub(super) async fn accept(mut stream: BoxStream, tls: Arc<ServerConfig>) -> io::Result<(Self, bool)> {
        let first = stream.read_u8().await?;
        let sniffed = Self { first: Some(first), stream };
        if first != TLS_HANDSHAKE {
            return Ok((sniffed, false));
        }
        Ok((Self { first: None, stream: Box::new(TlsAcceptor::from(tls).accept(sniffed).await?) }, true))
    }

    /// Returns the underlying stream after an HTTP upgrade, by which time the first byte has been read.
    pub(crate) fn into_inner(self) -> BoxStream {
        self.stream
    }
}

impl AsyncRead for Sniffed {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, into: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        if let Some(first) = self.first.take_if(|_| into.remaining() > 0) {
            into.put_slice(&[first]);
            return Poll::Ready(Ok(()));
        }
        Pin::new(&mut self.stream).poll_read(cx, into)
    }
}

impl AsyncWrite for Sniffed {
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
