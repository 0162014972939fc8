//! A stream that is waiting for the target peer's reply. The header and the client's bytes are sent immediately, and
//! are buffered in case they must be sent again.

use super::{carrier::ProxyCarrier, hedge::Reply};
use crate::{
    buffers::{READ_BYTES, with_plain},
    shaper::SendQuota,
    stats::ServiceCounters,
    stream::{Carrier, Received},
};
use arctic_core::wire::stream::{REPLY_BYTES, StreamHeader, decode_reply};
use arctic_transport::budget::Share;
use socket2::SockRef;
use std::{
    io,
    mem::MaybeUninit,
    sync::Arc,
    task::{Context, Poll, ready},
};
use tokio::net::TcpStream;

/// The most client bytes that the source peer sends before the target peer replies. These bytes are buffered, so that
/// they can be sent again if the connection is dead. The limit exceeds what a new connection can send in one RTT.
const HELD_MAX_BYTES: usize = 256 << 10;
/// Replaces `HELD_MAX_BYTES` while memory is scarce. Each byte is stored twice, because the carrier has its own copy.
const HELD_MIN_BYTES: usize = 16 << 10;
/// Memory counts as scarce once this share of the budget is in use.
const BUDGET_USED_MAX: f64 = 0.5;

/// The progress, on one connection, of a stream that is waiting for the target peer's reply.
#[derive(Default)]
pub(super) struct Progress {
    /// The number of bytes of the stream header and client data that have been written to this connection to the target peer.
    pub sent: usize,
    /// Whether the client's bytes have been passed to this connection. Even a write that fails may have sent some.
    pub has_data: bool,
    /// Whether only the stream header is sent before the reply.
    pub withholds_data: bool,
    /// The bytes received so far: the target peer's reply to the stream header, followed by the server's first bytes.
    pub arrived: Vec<u8>,
}

pub(super) struct Opening {
    counters: Arc<ServiceCounters>,
    pub quota: SendQuota,
    pub header: StreamHeader,
    pub header_bytes: usize,
    pub held: Vec<u8>,
    /// Whether the client reset its connection after it had sent data. The reset is remembered because reading the
    /// socket again would show a clean end.
    pub client_was_reset: bool,
    client_ended: bool,
    pub memory: Share,
}

impl Opening {
    pub(crate) fn new(header: StreamHeader, quota: SendQuota, counters: Arc<ServiceCounters>, memory: Share) -> Self {
        Self {
            counters,
            quota,
            header,
            header_bytes: 0,
            held: vec![],
            client_was_reset: false,
            client_ended: false,
            memory,
        }
    }

    /// Encodes the stream header again before the stream is sent on another connection to the target peer.
    /// Connections that are used in parallel have the same ticket, so a header that is partly sent never changes.
    pub(crate) fn begin(&mut self) {
        let header = self.header.encode();
        let length = header.len();
        self.held.splice(..self.header_bytes, header);
        self.header_bytes = length;
    }

    /// Returns whether the client has sent data and has not reset its connection. This host has already acknowledged
    /// that data, so giving up on the flow would lose bytes that the client considers delivered.
    pub(crate) fn owes_delivery(&self, client: Option<&TcpStream>) -> bool {
        let Some(client) = client.filter(|_| !self.client_was_reset) else { return false };
        self.held.len() > self.header_bytes
            || SockRef::from(client).peek(&mut [MaybeUninit::uninit()]).is_ok_and(|bytes| bytes > 0)
    }

    /// Sends the client's data so far, and waits for the target peer's reply.
    pub(crate) fn poll<S: ProxyCarrier>(
        &mut self,
        cx: &mut Context<'_>,
        carrier: &mut S,
        progress: &mut Progress,
        client: Option<&TcpStream>,
    ) -> Poll<Reply> {
        if let Some(client) = client {
            // Reading first lets the client's first bytes travel in the header's packet.
            match self.read_client(cx, client) {
                Ok(()) => {}
                Err(_) if self.held.len() == self.header_bytes => return Poll::Ready(Reply::ClientLeft),
                Err(_) => {
                    self.client_ended = true;
                    self.client_was_reset = true;
                }
            }
        }
        let sendable = if progress.withholds_data { self.header_bytes } else { self.held.len() };
        if sendable > self.header_bytes && !progress.has_data {
            // Check for a failure or a reply first, because data written to a failed connection would count as possibly
            // delivered.
            if let Poll::Ready(reply) = progress.poll_reply(cx, carrier) {
                return Poll::Ready(reply);
            }
            progress.has_data = true;
        }
        let sent = match progress.poll_send(cx, carrier, &self.held[..sendable]) {
            Poll::Ready(Err(e)) => Poll::Ready(Err(e)),
            _ => carrier.poll_flush(cx),
        };
        // Even if sending failed, the target peer's refusal may already have arrived.
        match (progress.poll_reply(cx, carrier), sent) {
            (Poll::Pending, Poll::Ready(Err(e))) => Poll::Ready(Reply::Broken(e)),
            (Poll::Ready(Reply::Broken(_)), _) if carrier.as_tcp().is_some_and(|tcp| tcp.was_declined()) => {
                Poll::Ready(Reply::Declined)
            }
            (reply, _) => reply,
        }
    }

    fn held_max(&mut self) -> usize {
        let has_more =
            self.held.len() >= HELD_MIN_BYTES && self.memory.try_set_backlog(2 * HELD_MAX_BYTES, BUDGET_USED_MAX);
        if has_more { HELD_MAX_BYTES } else { HELD_MIN_BYTES }
    }

    fn read_client(&mut self, cx: &mut Context<'_>, client: &TcpStream) -> io::Result<()> {
        while !self.client_ended && self.held.len() < self.held_max() {
            let Poll::Ready(granted) = self.quota.poll_quota(cx) else { return Ok(()) };
            match client.poll_read_ready(cx) {
                Poll::Ready(ready) => ready?,
                Poll::Pending => return Ok(()),
            }
            let read = with_plain(|plain| {
                let room = granted.min(READ_BYTES).min(self.held_max() - self.held.len());
                let read = client.try_read(&mut plain[..room]);
                if let Ok(n) = read {
                    self.quota.consume(n);
                    self.held.extend_from_slice(&plain[..n]);
                    self.counters.meter.count(true, n as u64);
                }
                read
            });
            match read {
                // The copy loop will read the same end of stream again and pass it on.
                Ok(0) => self.client_ended = true,
                Ok(_) => {}
                Err(e) if e.kind() == io::ErrorKind::WouldBlock => {}
                Err(e) => return Err(e),
            }
        }
        Ok(())
    }
}

impl Progress {
    /// Sends the buffered header and client data, and returns `Ready` once the transport has accepted all of it.
    fn poll_send<S: Carrier>(&mut self, cx: &mut Context<'_>, carrier: &mut S, held: &[u8]) -> Poll<io::Result<()>> {
        while self.sent < held.len() {
            self.sent += ready!(carrier.poll_send(cx, &held[self.sent..]))?;
        }
        Poll::Ready(Ok(()))
    }

    fn poll_reply<S: Carrier>(&mut self, cx: &mut Context<'_>, carrier: &mut S) -> Poll<Reply> {
        while self.arrived.len() < REPLY_BYTES {
            match ready!(carrier.poll_append(cx, &mut self.arrived)) {
                Ok(Received::Bytes) => {}
                Ok(Received::Closed) => return Poll::Ready(Reply::Broken(io::ErrorKind::UnexpectedEof.into())),
                Err(e) => return Poll::Ready(Reply::Broken(e)),
            }
        }
        let mut reply = [0; REPLY_BYTES];
        reply.copy_from_slice(&self.arrived[..REPLY_BYTES]);
        self.arrived.drain(..REPLY_BYTES);
        Poll::Ready(match decode_reply(reply) {
            Ok(Ok(())) => Reply::Accepted,
            Ok(Err(refusal)) => Reply::Refused(refusal),
            Err(e) => Reply::Malformed(e),
        })
    }
}
