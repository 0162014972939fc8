//! Takes a connection out of HTTP, so that it can carry relayed bytes, datagrams or test data.
//!
//! A request on a channel names a separate connection with a ticket (cluster.md §12). A request in plain HTTP upgrades
//! its own connection.

use arctic_core::{
    model::lock,
    wire::{channel::Ticket, detour::READY},
};
use arctic_host::env::{BoxFuture, BoxStream};
use bytes::{Buf, Bytes};
use hyper::upgrade::OnUpgrade;
use hyper_util::rt::TokioIo;
use std::{
    collections::BTreeMap,
    io,
    pin::Pin,
    sync::Mutex,
    task::{Context, Poll},
    time::Duration,
};
use tokio::{
    io::{AsyncRead, AsyncReadExt, AsyncWrite, ReadBuf},
    sync::{oneshot, watch},
    time::timeout,
};

/// How long a request and its connection wait for each other.
const SWITCH_TIMEOUT: Duration = Duration::from_secs(10);

/// A connection from which some bytes have already been read. It returns those bytes first.
pub struct Prefixed {
    head: Bytes,
    pub(super) stream: BoxStream,
}

impl Prefixed {
    pub fn new(head: impl Into<Bytes>, stream: BoxStream) -> Self {
        Self { head: head.into(), stream }
    }
}

impl AsyncRead for Prefixed {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, into: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        if self.head.is_empty() {
            return Pin::new(&mut self.stream).poll_read(cx, into);
        }
        let bytes = self.head.len().min(into.remaining());
        into.put_slice(&self.head[..bytes]);
        self.head.advance(bytes);
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for Prefixed {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(cx, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write_vectored(cx, slices)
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

/// The connection that an API request is about. It may not have arrived yet.
pub struct Switched(BoxFuture<'static, io::Result<Prefixed>>);

impl From<OnUpgrade> for Switched {
    fn from(upgrade: OnUpgrade) -> Self {
        Self(Box::pin(async {
            let parts = upgrade.await.map_err(io::Error::other)?.downcast::<TokioIo<Prefixed>>();
            let parts = parts.map_err(|_| io::Error::other("the API server did not accept this connection"))?;
            Ok(Prefixed::new(parts.read_buf, parts.io.into_inner().stream))
        }))
    }
}

impl Switched {
    pub async fn connection(self) -> io::Result<Prefixed> {
        timeout(SWITCH_TIMEOUT, self.0).await?
    }

    /// Returns the connection as it was accepted, once the other end has said that it is ready.
    pub async fn ready(self) -> io::Result<BoxStream> {
        let mut connection = self.connection().await?;
        let is_ready = timeout(SWITCH_TIMEOUT, connection.read_u8()).await?? == READY;
        if is_ready && connection.head.is_empty() {
            Ok(connection.stream)
        } else {
            Err(io::ErrorKind::InvalidData.into())
        }
    }
}

/// The tickets whose connections have not arrived yet.
#[derive(Default)]
pub struct Tickets {
    expected: Mutex<BTreeMap<Ticket, oneshot::Sender<BoxStream>>>,
    added: watch::Sender<()>,
}

impl Tickets {
    /// Registers `ticket` at once, and returns a future for the connection that presents it.
    pub fn receive(&self, ticket: Ticket) -> impl Future<Output = io::Result<BoxStream>> + use<> {
        let (sender, receiver) = oneshot::channel();
        let mut expected = lock(&self.expected);
        expected.retain(|_, waiting| !waiting.is_closed());
        expected.insert(ticket, sender);
        self.added.send_replace(());
        async { timeout(SWITCH_TIMEOUT, receiver).await?.map_err(io::Error::other) }
    }

    pub fn expect(&self, ticket: Ticket) -> Switched {
        let received = self.receive(ticket);
        Switched(Box::pin(async { Ok(Prefixed::new("", received.await?)) }))
    }

    /// Reads the ticket of a connection, and hands the connection to the request that names it. That request travels
    /// separately, so it may come later.
    pub async fn present(&self, mut stream: BoxStream) -> io::Result<()> {
        let presenting = async {
            let mut ticket = Ticket([0; 16]);
            stream.read_exact(&mut ticket.0).await?;
            let mut added = self.added.subscribe();
            loop {
                if let Some(waiting) = lock(&self.expected).remove(&ticket) {
                    return waiting.send(stream).map_err(|_| io::ErrorKind::BrokenPipe.into());
                }
                added.changed().await.map_err(io::Error::other)?;
            }
        };
        timeout(SWITCH_TIMEOUT, presenting).await?
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::io::{AsyncWriteExt, duplex};

    async fn presenting(ticket: Ticket) -> BoxStream {
        let (here, mut there) = duplex(64);
        there.write_all(&[&ticket.0[..], b"x"].concat()).await.unwrap();
        Box::new(here)
    }

    #[tokio::test(start_paused = true)]
    async fn a_ticket_admits_one_connection_even_if_that_comes_before_the_request() {
        let (tickets, ticket) = (Tickets::default(), Ticket([1; 16]));
        let (presented, received) =
            tokio::join!(biased; tickets.present(presenting(ticket).await), async { tickets.receive(ticket).await });
        presented.unwrap();
        assert_eq!(received.unwrap().read_u8().await.unwrap(), b'x');
        let replayed = tickets.present(presenting(ticket).await).await;
        assert_eq!(replayed.unwrap_err().kind(), io::ErrorKind::TimedOut);
    }

    #[tokio::test(start_paused = true)]
    async fn a_wrong_ticket_reaches_no_request() {
        let tickets = Tickets::default();
        let received = tickets.receive(Ticket([1; 16]));
        let (presented, received) = tokio::join!(tickets.present(presenting(Ticket([2; 16])).await), received);
        assert!(presented.is_err() && received.is_err());
    }
}
