//! Estimates what the TCP connections between hosts would send on a real network.

use arctic_host::env::BoxStream;
use std::{
    io,
    pin::Pin,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    task::{Context, Poll, ready},
};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

/// The Ethernet, IPv4 and TCP headers of a segment, and those of its ACK.
const HEADER_BYTES: usize = 2 * 66;
const SEGMENT_BYTES: usize = 1400;

pub(crate) struct Counted {
    inner: BoxStream,
    sent: Arc<AtomicU64>,
}

impl Counted {
    /// Begins with this end's share of the segments that open and close a connection.
    pub(crate) fn boxed(inner: BoxStream, sent: Arc<AtomicU64>) -> BoxStream {
        sent.fetch_add(2 * HEADER_BYTES as u64, Ordering::Relaxed);
        Box::new(Self { inner, sent })
    }
}

impl AsyncRead for Counted {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, into: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.inner).poll_read(cx, into)
    }
}

impl AsyncWrite for Counted {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, data: &[u8]) -> Poll<io::Result<usize>> {
        let bytes = ready!(Pin::new(&mut self.inner).poll_write(cx, data))?;
        self.sent.fetch_add((bytes + bytes.div_ceil(SEGMENT_BYTES) * HEADER_BYTES) as u64, Ordering::Relaxed);
        Poll::Ready(Ok(bytes))
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.inner).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.inner).poll_shutdown(cx)
    }
}
