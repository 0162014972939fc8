//! What the proxy does with a carrier besides moving bytes. Only a TCP connection is reused and tuned, because a kcp
//! session opens another stream at no cost and has its own congestion control.

use crate::{kcp::KcpStream, stream::Carrier, tcp::TlsStream};
use std::task::{Context, Poll};

pub(crate) trait ProxyCarrier: Carrier + Sized {
    fn as_tcp(&self) -> Option<&TlsStream>;
    fn as_tcp_mut(&mut self) -> Option<&mut TlsStream>;
    /// Returns the carrier if another stream may follow on it.
    fn reuse(self) -> Option<Self>;

    /// See [`TlsStream::is_over`].
    fn is_over(&self) -> bool {
        self.as_tcp().is_some_and(TlsStream::is_over)
    }

    /// See [`TlsStream::poll_done`].
    fn poll_done(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        self.as_tcp_mut().map_or(Poll::Ready(()), |stream| stream.poll_done(cx))
    }

    /// See [`TlsStream::let_go`].
    fn let_go(&self) {
        self.as_tcp().into_iter().for_each(TlsStream::let_go);
    }
}

impl ProxyCarrier for TlsStream {
    fn as_tcp(&self) -> Option<&TlsStream> {
        Some(self)
    }

    fn as_tcp_mut(&mut self) -> Option<&mut TlsStream> {
        Some(self)
    }

    fn reuse(self) -> Option<Self> {
        self.next_stream()
    }
}

impl ProxyCarrier for KcpStream {
    fn as_tcp(&self) -> Option<&TlsStream> {
        None
    }

    fn as_tcp_mut(&mut self) -> Option<&mut TlsStream> {
        None
    }

    fn reuse(self) -> Option<Self> {
        None
    }
}
