//! A stream until its reply: header and the client's bytes go out without waiting, and all of them are kept.

use crate::{
    buffers::{READ_BYTES, with_plain},
    carrier::{Carrier, Received},
    counters::ServiceCounters,
    limits::HELD_MAX_BYTES,
    shaper::Turns,
};
use arctic_core::wire::stream::{REPLY_BYTES, StreamError, StreamHeader, StreamReply, decode_reply};
use socket2::SockRef;
use std::{
    io,
    mem::MaybeUninit,
    sync::Arc,
    task::{Context, Poll, ready},
};
use tokio::net::TcpStream;

pub(crate) enum ReplyError {
    ClientLeft,
    Carrier(io::Error),
    Protocol(StreamError),
}

pub(crate) struct Opening {
    counters: Arc<ServiceCounters>,
    pub turns: Turns,
    pub header: StreamHeader,
    pub header_bytes: usize,
    pub held: Vec<u8>,
    pub sent: usize,
    /// Reply, and behind it the server's first bytes.
    pub arrived: Vec<u8>,
    /// Whether the header that was sent last names the ticket.
    pub has_ticket: bool,
    /// The client reset its connection after it had sent data. Reading the socket again would show a clean end.
    pub client_was_reset: bool,
    client_ended: bool,
}

impl Opening {
    pub fn new(header: StreamHeader, turns: Turns, counters: Arc<ServiceCounters>) -> Self {
        let (held, arrived) = (vec![], vec![]);
        Self {
            counters,
            turns,
            header,
            header_bytes: 0,
            held,
            sent: 0,
            arrived,
            has_ticket: false,
            client_was_reset: false,
            client_ended: false,
        }
    }

    /// Starts from its first byte, for a session.
    pub fn begin(&mut self, knows_tickets: bool) {
        let ticket = self.header.ticket.filter(|_| knows_tickets);
        self.has_ticket = ticket.is_some();
        let header = StreamHeader { ticket, ..self.header }.encode();
        let length = header.len();
        self.held.splice(..self.header_bytes, header);
        (self.header_bytes, self.sent) = (length, 0);
        self.arrived.clear();
    }

    /// Whether the client has sent data that it still expects to arrive. Its kernel counts that data as delivered.
    pub fn owes_delivery(&self, client: Option<&TcpStream>) -> bool {
        let Some(client) = client.filter(|_| !self.client_was_reset) else { return false };
        self.held.len() > self.header_bytes
            || SockRef::from(client).peek(&mut [MaybeUninit::uninit()]).is_ok_and(|bytes| bytes > 0)
    }

    /// Ready once the carrier has taken all that is held.
    fn poll_send<S: Carrier>(&mut self, cx: &mut Context<'_>, carrier: &mut S) -> Poll<io::Result<()>> {
        while self.sent < self.held.len() {
            self.sent += ready!(carrier.poll_send(cx, &self.held[self.sent..]))?;
        }
        Poll::Ready(Ok(()))
    }

    pub fn poll<S: Carrier>(
        &mut self,
        cx: &mut Context<'_>,
        carrier: &mut S,
        client: Option<&TcpStream>,
    ) -> Poll<Result<StreamReply, ReplyError>> {
        if let Some(client) = client {
            // Reading first lets the client's first bytes travel in the header's packet.
            match self.read_client(cx, client) {
                Ok(()) => {}
                Err(_) if self.held.len() == self.header_bytes => return Poll::Ready(Err(ReplyError::ClientLeft)),
                Err(_) => (self.client_ended, self.client_was_reset) = (true, true),
            }
        }
        if let Poll::Ready(Err(e)) = self.poll_send(cx, carrier) {
            return self.after_error(cx, carrier, e);
        }
        if let Poll::Ready(Err(e)) = carrier.poll_flush(cx) {
            return self.after_error(cx, carrier, e);
        }
        self.poll_reply(cx, carrier)
    }

    /// A connection that takes no more bytes may still have brought the exit's refusal.
    fn after_error<S: Carrier>(
        &mut self,
        cx: &mut Context<'_>,
        carrier: &mut S,
        e: io::Error,
    ) -> Poll<Result<StreamReply, ReplyError>> {
        match self.poll_reply(cx, carrier) {
            Poll::Pending => Poll::Ready(Err(ReplyError::Carrier(e))),
            ready => ready,
        }
    }

    fn poll_reply<S: Carrier>(
        &mut self,
        cx: &mut Context<'_>,
        carrier: &mut S,
    ) -> Poll<Result<StreamReply, ReplyError>> {
        while self.arrived.len() < REPLY_BYTES {
            let received = carrier.poll_append(cx, &mut self.arrived);
            if let Received::Closed = ready!(received).map_err(ReplyError::Carrier)? {
                return Poll::Ready(Err(ReplyError::Carrier(io::ErrorKind::UnexpectedEof.into())));
            }
        }
        let mut reply = [0; REPLY_BYTES];
        reply.copy_from_slice(&self.arrived[..REPLY_BYTES]);
        self.arrived.drain(..REPLY_BYTES);
        Poll::Ready(decode_reply(reply).map_err(ReplyError::Protocol))
    }

    fn read_client(&mut self, cx: &mut Context<'_>, client: &TcpStream) -> io::Result<()> {
        while !self.client_ended && self.held.len() < HELD_MAX_BYTES {
            let Poll::Ready(turn) = self.turns.poll_room(cx) else { return Ok(()) };
            match client.poll_read_ready(cx) {
                Poll::Ready(ready) => ready?,
                Poll::Pending => return Ok(()),
            }
            let read = with_plain(|plain| {
                let room = turn.min(READ_BYTES).min(HELD_MAX_BYTES - self.held.len());
                let read = client.try_read(&mut plain[..room]);
                if let Ok(n) = read {
                    self.turns.went(n);
                    self.held.extend_from_slice(&plain[..n]);
                    self.counters.meter.count(true, n as u64);
                }
                read
            });
            match read {
                // The relay will meet the same end again and pass it on.
                Ok(0) => self.client_ended = true,
                Ok(_) => {}
                Err(e) if e.kind() == io::ErrorKind::WouldBlock => {}
                Err(e) => return Err(e),
            }
        }
        Ok(())
    }
}
