//! A connection of the control plane whose bytes go to an account of the usage record.

use super::UsageRecord;
use arctic_core::model::{Account, lock};
use arctic_host::env::BoxStream;
use std::{
    io,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, ready},
};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf, empty};

struct Counted {
    stream: BoxStream,
    account: Account,
    record: Arc<UsageRecord>,
}

impl UsageRecord {
    /// Adds all that `stream` carries from now on to `account`.
    pub(crate) fn count_stream(self: &Arc<Self>, account: Account, stream: &mut BoxStream) {
        let inner = std::mem::replace(stream, Box::new(empty()));
        *stream = Box::new(Counted { stream: inner, account, record: self.clone() });
    }
}

impl Counted {
    /// Counts the bytes that the other end has sent and received.
    fn count(&self, bytes: [usize; 2]) {
        lock(&self.record.counted).add(self.account.clone(), bytes.map(|bytes| bytes as u64));
    }
}

impl AsyncRead for Counted {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, into: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let before = into.filled().len();
        ready!(Pin::new(&mut self.stream).poll_read(cx, into))?;
        self.count([into.filled().len() - before, 0]);
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for Counted {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, data: &[u8]) -> Poll<io::Result<usize>> {
        let written = ready!(Pin::new(&mut self.stream).poll_write(cx, data))?;
        self.count([0, written]);
        Poll::Ready(Ok(written))
    }
    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }
    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}
