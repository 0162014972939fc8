//! The operations that Arctic's TCP proxy needs from a [`Carrier`] in addition to moving bytes. Only TCP connections
//! are reused and tuned, because a kcp session opens new streams at no cost and has its own congestion control.

use crate::{session::KcpStream, stream::Carrier, tcp::TlsStream};
use arctic_core::model::TrafficClass;
use std::task::{Context, Poll};

pub(crate) trait ProxyCarrier: Carrier + Sized {
    fn as_tcp(&self) -> Option<&TlsStream>;
    fn as_tcp_mut(&mut self) -> Option<&mut TlsStream>;
    /// Returns the connection if it can carry another stream.
    fn reuse(self) -> Option<Self>;

    /// Keeps the stream's data off metered uplinks. Only kcp can do that.
    fn avoid_metered(&self) {}

    /// Sets the traffic class of the data that this end sends. It has no effect over TCP, because only kcp has a scheduler.
    fn set_class(&self, _class: TrafficClass) {}

    /// Lets a kcp stream move to `tcp`, by naming it after the ticket in its header.
    fn allow_moves(&self, _ticket: u64) {}

    /// Returns whether the other peer has sent its final frame for the stream. See [`TlsStream::is_over`].
    fn is_over(&self) -> bool {
        self.as_tcp().is_some_and(TlsStream::is_over)
    }

    /// Confirms to the other peer that the stream has ended cleanly, and waits for its confirmation. See
    /// [`TlsStream::poll_done`].
    fn poll_done(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        self.as_tcp_mut().map_or(Poll::Ready(()), |stream| stream.poll_done(cx))
    }

    /// Makes dropping the connection close it normally instead of resetting it. See [`TlsStream::disable_reset_on_drop`].
    fn disable_reset_on_drop(&self) {
        self.as_tcp().into_iter().for_each(TlsStream::disable_reset_on_drop);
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
    fn set_class(&self, class: TrafficClass) {
        self.schedule_as(class);
    }

    fn allow_moves(&self, ticket: u64) {
        self.set_ticket(ticket);
    }

    fn avoid_metered(&self) {
        self.keep_off_metered_paths();
    }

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
