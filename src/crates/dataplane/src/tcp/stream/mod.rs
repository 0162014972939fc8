//! A handshaken TLS connection to another engine, driven by polls from one task.
//!
//! The end of the peer's bytes is its empty frame, or close_notify where one connection carries one stream, and nothing
//! else: a TCP end without it is an error, so a cut connection is never taken for a finished one. A stream that is cut takes
//! the connection along unless both ends say last words. Holds no buffers of its own while nothing moves.

mod compat;

use super::{
    compat::Protocol,
    frames::{CUT, DONE, END, FRAME_MAX_BYTES, Frames, HEAD_BYTES},
    pacing::Restart,
    tls::{Records, Secured},
};
use crate::{
    buffers::{Buffered, READ_BYTES, WINDOW_MIN_BYTES, with_plain, with_sealed},
    stream::{Carrier, RoundTrip},
};
use arctic_core::model::Transport;
use arctic_linux::sockets::{self, DataSegments, SendingTime};
use std::{
    io,
    sync::{Arc, Mutex},
    task::{Context, Poll, ready},
    time::Duration,
};
use tokio::{io::Interest, net::TcpStream};

/// The receive buffer of a new connection between gateways, until its first transfer sizes it. It holds what arrives behind a
/// loss in the first flights, when nothing can be read yet. A smaller one would end the sender's slow start.
const FIRST_WINDOW_BYTES: usize = 512 << 10;
/// On a shorter path the sender could fill that buffer before the agent has sized it, and slow start is over at once anyway.
const FIRST_WINDOW_FROM_RTT: Duration = Duration::from_millis(20);

/// A frame of up to so many bytes has one record with its head. A longer one has its own, and is copied at neither end.
const JOINED_MAX_BYTES: usize = 2 << 10;

/// Sent ahead of a reader that reads at a rate: two round trips of it, so that it never waits, and some turns.
const AHEAD_ROUND_TRIPS: u32 = 2;
const AHEAD_MIN_BYTES: usize = 64 << 10;
/// Where the kernel has not seen a round trip yet.
const AHEAD_UNKNOWN: Duration = Duration::from_millis(100);

fn ahead_bytes(bytes_per_s: u64, round_trip: Duration) -> usize {
    let bytes = bytes_per_s as f64 * (round_trip * AHEAD_ROUND_TRIPS).as_secs_f64();
    (AHEAD_MIN_BYTES + bytes as usize).min(sockets::WAN_BUFFER_BYTES)
}

/// So much of a stream the exit hands on whether its server reads or not.
const HANDED_ON_BYTES: u64 = 16 << 10;

pub(crate) struct TlsStream {
    tcp: Arc<TcpStream>,
    records: Box<Records>,
    /// Sealed, and not taken by the socket.
    unsent: Buffered,
    /// Where streams follow each other.
    frames: Option<Frames>,
    knows_tickets: bool,
    closing: Closing,
    /// The receive buffer that the memory budget allows. It stays with the connection, like the window that was offered.
    window: usize,
    /// How far the other end may send ahead of a reader with a bandwidth limit.
    ahead: Option<usize>,
    /// Of the present stream.
    sent: u64,
    /// What the connection had carried when its present stream began, and most that one stream did.
    carried_before: u64,
    most_carried: u64,
    busy_before: SendingTime,
    restart: Arc<Mutex<Restart>>,
    /// When they were last asked for.
    segments_before: DataSegments,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Closing {
    Open,
    /// The peer is told that the own direction has ended.
    Notified,
    /// And hears no more of this stream.
    LastWord,
    /// Nothing leaves this connection any more.
    Finished,
}

impl TlsStream {
    pub fn new(tcp: TcpStream, Secured { records, protocol, .. }: Secured) -> Self {
        let protocol = Protocol::negotiated(protocol.as_deref());
        let stream = Self {
            tcp: Arc::new(tcp),
            records: Box::new(records),
            unsent: Buffered::default(),
            knows_tickets: protocol.knows_tickets(),
            frames: protocol.has_frames().then(|| Frames::new(protocol.has_last_words())),
            closing: Closing::Open,
            window: WINDOW_MIN_BYTES,
            ahead: None,
            sent: 0,
            carried_before: 0,
            most_carried: 0,
            busy_before: SendingTime::default(),
            restart: Arc::default(),
            segments_before: DataSegments::default(),
        };
        let round_trip = sockets::shortest_round_trip(&stream.tcp).ok().flatten();
        let is_long = round_trip.is_some_and(|round_trip| round_trip >= FIRST_WINDOW_FROM_RTT);
        // It fails only on a connection that has failed, and the next read reports that.
        let _ = sockets::set_window(&stream.tcp, if is_long { FIRST_WINDOW_BYTES } else { WINDOW_MIN_BYTES });
        stream
    }

    fn apply_window(&self) {
        // It fails only on a connection that has failed, and the next read reports that.
        let _ = match self.ahead.filter(|ahead| *ahead < self.window) {
            Some(ahead) => sockets::bound_arrivals(&self.tcp, ahead),
            None => sockets::set_window(&self.tcp, self.window),
        };
    }

    pub fn tcp(&self) -> &Arc<TcpStream> {
        &self.tcp
    }

    /// Whether the exit carries a stream with a ticket once, however often it comes.
    pub fn knows_tickets(&self) -> bool {
        self.knows_tickets
    }

    fn has_last_words(&self) -> bool {
        self.frames.as_ref().is_some_and(Frames::has_last_words)
    }

    /// Bytes of the largest stream that it carried: its window has grown by them.
    pub fn most_carried(&self) -> u64 {
        self.most_carried
    }

    /// Reads once, and writes what that brings of the present stream to `out`; how many bytes that is.
    fn poll_read(&mut self, cx: &mut Context<'_>, wanted: usize, out: &mut [u8]) -> Poll<io::Result<usize>> {
        with_sealed(|sealed| {
            let read = ready!(self.poll_socket(cx, &mut sealed[..wanted]))?;
            let (mut input, mut filled) = (&sealed[..read], 0);
            while !input.is_empty() {
                let opened = self.records.open(&mut input, &mut out[filled..])?;
                filled += self.frames.as_mut().map_or(opened, |frames| frames.strip(&mut out[filled..][..opened]));
            }
            Poll::Ready(Ok(filled))
        })
    }

    fn poll_socket(&mut self, cx: &mut Context<'_>, into: &mut [u8]) -> Poll<io::Result<usize>> {
        loop {
            if self.tcp.poll_read_ready(cx)?.is_pending() {
                self.records.shrink();
                return Poll::Pending;
            }
            match sockets::try_read_wan(&self.tcp, into) {
                Ok(0) => return Poll::Ready(Err(truncated())),
                Err(e) if e.kind() == io::ErrorKind::WouldBlock => {}
                read => return Poll::Ready(read),
            }
        }
    }

    /// Sends the records that `seal` writes, behind all others. What the socket does not take now is left to a flush.
    fn send(&mut self, seal: impl FnOnce(&mut Records, &mut &mut [u8]) -> io::Result<()>) -> io::Result<()> {
        with_sealed(|sealed| {
            let (room, mut rest) = (sealed.len(), &mut *sealed);
            seal(&mut self.records, &mut rest)?;
            let length = room - rest.len();
            let written = match self.unsent.rest() {
                [] => self.tcp.try_write(&sealed[..length]),
                _ => Ok(0),
            };
            self.unsent.append(&sealed[*written.as_ref().unwrap_or(&0)..length]);
            written.map(drop).or_else(|e| if e.kind() == io::ErrorKind::WouldBlock { Ok(()) } else { Err(e) })
        })
    }

    fn say(&mut self, words: &[u8], closing: Closing) -> io::Result<()> {
        self.closing = closing;
        self.send(|records, out| records.seal(words, out))
    }

    fn is_exit(&self) -> bool {
        self.records.is_server()
    }

    fn poll_last_word(&mut self, cx: &mut Context<'_>, word: [u8; HEAD_BYTES]) -> Poll<io::Result<()>> {
        ready!(self.poll_flush(cx))?;
        if matches!(self.closing, Closing::Open | Closing::Notified) {
            self.say(&word, Closing::LastWord)?;
        }
        self.poll_flush(cx)
    }

    /// Whether the TLS and TCP layers are still as after the handshake: for a connection nobody uses yet. Registers for
    /// the next arrival.
    pub fn poll_ended(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        with_plain(|plain| self.poll_receive(cx, READ_BYTES, plain).map(drop))
    }

    /// Whether the peer has said its last word of the stream, and waits for that of this end.
    pub fn is_over(&self) -> bool {
        self.has_last_words() && self.frames.as_ref().is_some_and(Frames::is_over)
    }

    /// After both directions have ended in order: says the last word, and waits for that of the peer.
    pub fn poll_done(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        if !self.has_last_words() || ready!(self.poll_last_word(cx, DONE)).is_err() {
            return Poll::Ready(());
        }
        if self.may_be_followed() { Poll::Ready(()) } else { self.poll_gone(cx) }
    }

    /// Decides when the congestion control of this connection is restarted.
    pub(super) fn restart(&self) -> &Arc<Mutex<Restart>> {
        &self.restart
    }

    /// The segments that the connection has carried since the last call.
    pub(super) fn take_segments(&mut self) -> DataSegments {
        let now = DataSegments::of(&**self.tcp()).unwrap_or(self.segments_before);
        now.since(std::mem::replace(&mut self.segments_before, now))
    }

    /// The stream ended in order: dropping it is no reset.
    pub fn let_go(&self) {
        // A failure here means the connection is gone already.
        let _ = sockets::set_reset_on_drop(self.tcp(), false);
    }

    /// Whether the connection can carry another stream. The target has finished this stream, or finishes it when the
    /// next one arrives; the target's final frame for this stream is then skipped.
    pub fn may_be_followed(&self) -> bool {
        let Some(frames) = &self.frames else { return false };
        frames.is_over() || (frames.is_ended() && !self.is_exit() && self.sent <= HANDED_ON_BYTES)
    }

    /// Prepares the connection for the next stream, if one may follow.
    pub fn next_stream(mut self) -> Option<Self> {
        let said = if self.has_last_words() { Closing::LastWord } else { Closing::Notified };
        if self.closing != said || !self.unsent.rest().is_empty() || !self.may_be_followed() {
            return None;
        }
        let carried = sockets::carried_bytes(&self.tcp).ok()?;
        if self.is_exit() {
            sockets::set_reset_on_drop(&self.tcp, true).ok()?;
        }
        let busy = SendingTime::of(&*self.tcp).ok()?;
        if busy.since(std::mem::replace(&mut self.busy_before, busy)).waited_for_reader() {
            // BBR takes the rate of a slow reader for the link's, and would be long in finding more.
            sockets::find_rate_anew(&*self.tcp).ok()?;
            self.restart = Arc::default();
        }
        self.frames.as_mut()?.next_stream();
        (self.closing, self.sent) = (Closing::Open, 0);
        self.most_carried = self.most_carried.max(carried - self.carried_before);
        self.carried_before = carried;
        Some(self)
    }
}

impl Carrier for TlsStream {
    fn transport(&self) -> Transport {
        Transport::Tcp
    }

    fn poll_receive(&mut self, cx: &mut Context<'_>, wanted: usize, out: &mut [u8]) -> Poll<io::Result<usize>> {
        let mut filled = self.frames.as_mut().map_or(0, |frames| frames.take_ahead(out));
        while filled == 0 {
            match &self.frames {
                // Of a cut behind it `poll_gone` tells.
                Some(frames) if frames.is_ended() => break,
                Some(frames) if frames.is_over() => return Poll::Ready(Err(io::ErrorKind::ConnectionReset.into())),
                Some(_) if self.records.is_closed() => return Poll::Ready(Err(truncated())),
                None if self.records.is_closed() => break,
                _ => filled = ready!(self.poll_read(cx, wanted, out))?,
            }
        }
        Poll::Ready(Ok(filled))
    }

    fn poll_send(&mut self, cx: &mut Context<'_>, data: &[u8]) -> Poll<io::Result<usize>> {
        ready!(self.poll_flush(cx))?;
        let (data, has_frames) = (&data[..data.len().min(READ_BYTES)], self.frames.is_some());
        self.send(|records, out| match has_frames {
            true => data.chunks(FRAME_MAX_BYTES).try_for_each(|frame| seal_frame(records, frame, out)),
            false => records.seal(data, out),
        })?;
        self.sent += data.len() as u64;
        match self.poll_flush(cx) {
            Poll::Ready(Err(e)) => Poll::Ready(Err(e)),
            _ => Poll::Ready(Ok(data.len())),
        }
    }

    fn poll_flush(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        while !self.unsent.rest().is_empty() {
            ready!(self.tcp.poll_write_ready(cx))?;
            match self.tcp.try_write(self.unsent.rest()) {
                Ok(0) => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
                Ok(written) => self.unsent.advance(written),
                Err(e) if e.kind() == io::ErrorKind::WouldBlock => {}
                Err(e) => return Poll::Ready(Err(e)),
            }
        }
        Poll::Ready(Ok(()))
    }

    fn poll_close(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        if self.frames.is_none() {
            return self.poll_close_unframed(cx);
        }
        if self.closing == Closing::Open {
            self.say(&END, Closing::Notified)?;
        }
        self.poll_flush(cx)
    }

    fn poll_close_last(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        if self.closing == Closing::Open && self.has_last_words() {
            self.say([END, DONE].as_flattened(), Closing::LastWord)?;
        }
        self.poll_close(cx)
    }

    fn poll_cut(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        if self.has_last_words() { self.poll_last_word(cx, CUT) } else { self.poll_end_connection(cx) }
    }

    fn undelivered_bytes(&self) -> usize {
        // What an exit still sends delays no next stream, for its source says where that begins.
        if self.is_exit() && self.is_over() {
            return 0;
        }
        self.unsent.rest().len() + sockets::undelivered_bytes(self.tcp())
    }

    fn set_unsent_max(&mut self, bytes: usize) {
        // It fails only on a connection that has failed, and the next write reports that.
        let _ = sockets::set_unsent_max(self.tcp(), bytes);
    }

    fn window(&self) -> Option<usize> {
        Some(self.window)
    }

    fn set_window(&mut self, bytes: usize) {
        self.window = bytes;
        self.apply_window();
    }

    fn poll_discard(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        if self.has_last_words() { self.poll_gone(cx) } else { self.poll_discard_connection(cx) }
    }

    fn poll_gone(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        if self.frames.is_none() {
            // There the end of the connection is that of the direction.
            return Poll::Pending;
        }
        with_plain(|plain| {
            // TLS has words of its own; the next stream begins only where this one is over.
            while !self.is_over()
                && ready!(self.poll_read(cx, READ_BYTES, plain)).is_ok()
                && !self.frames.as_ref().is_some_and(Frames::is_ahead)
            {}
            Poll::Ready(())
        })
    }

    fn failed(&self) -> impl Future<Output = ()> + Send + 'static {
        let tcp = self.tcp().clone();
        async move {
            let _ = tcp.ready(Interest::ERROR).await;
        }
    }
    fn round_trip(&self) -> RoundTrip {
        // Not held: the socket is to go with the stream.
        let tcp = Arc::downgrade(self.tcp());
        Box::new(move || sockets::round_trip(&*tcp.upgrade()?).ok().flatten())
    }

    fn expect_reads_at(&mut self, bytes_per_s: u64) {
        let room = (bytes_per_s > 0).then(|| {
            let round_trip = sockets::shortest_round_trip(self.tcp()).ok().flatten().unwrap_or(AHEAD_UNKNOWN);
            ahead_bytes(bytes_per_s, round_trip)
        });
        if std::mem::replace(&mut self.ahead, room) != room {
            self.apply_window();
        }
    }
}

fn truncated() -> io::Error {
    io::Error::new(io::ErrorKind::UnexpectedEof, "the connection closed without a TLS close_notify")
}

fn seal_frame(records: &mut Records, frame: &[u8], out: &mut &mut [u8]) -> io::Result<()> {
    let head = Frames::head(frame.len());
    if frame.len() > JOINED_MAX_BYTES {
        records.seal(&head, out)?;
        return records.seal(frame, out);
    }
    let mut joined = [0; HEAD_BYTES + JOINED_MAX_BYTES];
    joined[..HEAD_BYTES].copy_from_slice(&head);
    joined[HEAD_BYTES..][..frame.len()].copy_from_slice(frame);
    records.seal(&joined[..HEAD_BYTES + frame.len()], out)
}
