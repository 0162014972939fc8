//! A stream until its reply: header and the client's bytes go out without waiting, and all of them are kept.

use super::{
    buffers::{READ_BYTES, with_plain},
    carrier::{Carrier, Received},
    counters::ServiceCounters,
    limits::HELD_MAX_BYTES,
    shaper::Turns,
};
use crate::wire::stream::{REPLY_BYTES, StreamError, StreamHeader, StreamReply, decode_reply};
use std::{
    io,
    sync::Arc,
    task::{Context, Poll, ready},
};
use tokio::net::TcpStream;

pub(super) enum ReplyError {
    ClientLeft,
    Carrier(io::Error),
    Protocol(StreamError),
}

pub(super) struct Opening {
    counters: Arc<ServiceCounters>,
    pub turns: Turns,
    pub header: StreamHeader,
    pub header_bytes: usize,
    pub held: Vec<u8>,
    pub sent: usize,
    /// Reply, and behind it the server's first bytes.
    pub arrived: Vec<u8>,
    client_ended: bool,
}

impl Opening {
    pub fn new(header: StreamHeader, turns: Turns, counters: Arc<ServiceCounters>) -> Self {
        let (held, arrived) = (vec![], vec![]);
        Self { counters, turns, header, header_bytes: 0, held, sent: 0, arrived, client_ended: false }
    }

    /// Starts from its first byte, for a session.
    pub fn begin(&mut self, knows_tickets: bool) {
        let ticket = self.header.ticket.filter(|_| knows_tickets);
        let header = StreamHeader { ticket, ..self.header }.encode();
        let length = header.len();
        self.held.splice(..self.header_bytes, header);
        (self.header_bytes, self.sent) = (length, 0);
        self.arrived.clear();
    }

    pub fn poll<S: Carrier>(
        &mut self,
        cx: &mut Context<'_>,
        carrier: &mut S,
        client: Option<&TcpStream>,
    ) -> Poll<Result<StreamReply, ReplyError>> {
        if let Some(client) = client {
            // Reading first lets the client's first bytes travel in the header's packet.
            self.read_client(cx, client).map_err(|_| ReplyError::ClientLeft)?;
        }
        while self.sent < self.held.len() {
            match carrier.poll_send(cx, &self.held[self.sent..]) {
                Poll::Ready(Ok(n)) => self.sent += n,
                Poll::Ready(Err(e)) => return self.after_error(cx, carrier, e),
                Poll::Pending => break,
            }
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
