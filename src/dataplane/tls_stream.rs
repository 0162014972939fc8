//! A handshaken TLS connection to another engine, driven by polls from one task.
//!
//! The end of the peer's bytes is its empty frame, or close_notify where one connection carries one stream, and nothing
//! else: a TCP end without it is an error, so a cut connection is never taken for a finished one. A stream that is cut takes
//! the connection along unless both ends say last words. Holds no buffers of its own while nothing moves.

use super::{
    carrier::{Carrier, Received},
    flows::RoundTrip,
    frames::{CUT, DONE, END, FRAME_MAX_BYTES, Frames, HEAD_BYTES, append},
    limits::REKEY_BYTES,
};
use crate::{
    model::Transport,
    os::sockets::{self, DataSegments, SendingTime},
    wire::stream::{LAST_WORDS_PROTOCOL, STREAMS_PROTOCOL, TICKETS_PROTOCOL},
};
use std::{
    cell::RefCell,
    io::{self, BufRead, IoSlice, Write},
    sync::Arc,
    task::{Context, Poll, ready},
    time::Duration,
};
use tokio::{io::Interest, net::TcpStream};

/// What one read takes from a socket.
pub(super) const READ_BYTES: usize = 128 << 10;
const PAGE_BYTES: usize = 4096;

/// Working space of a thread, used within one poll and never across.
pub(super) struct Scratch<'a> {
    /// Begins with a page: `frames::append` says why.
    pub raw: &'a mut [u8],
    pub plain: &'a mut Vec<u8>,
}

thread_local! {
    static SCRATCH: RefCell<(Vec<u8>, Vec<u8>)> =
        RefCell::new((vec![0; READ_BYTES + PAGE_BYTES], Vec::with_capacity(READ_BYTES)));
}

pub(super) fn with_scratch<T>(work: impl FnOnce(&mut Scratch<'_>) -> T) -> T {
    SCRATCH.with_borrow_mut(|(raw, plain)| {
        let page = raw.as_ptr().align_offset(PAGE_BYTES);
        work(&mut Scratch { raw: &mut raw[page..][..READ_BYTES], plain })
    })
}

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

pub(super) struct TlsStream {
    tcp: Arc<TcpStream>,
    tls: Box<rustls::Connection>,
    /// Where streams follow each other.
    frames: Option<Frames>,
    closed: bool,
    closing: Closing,
    /// Of the present stream.
    sent: u64,
    sent_under_key: u64,
    rekey_bytes: u64,
    /// What the connection had carried when its present stream began, and most that one stream did.
    carried_before: u64,
    most_carried: u64,
    busy_before: SendingTime,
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
    pub fn new(tcp: TcpStream, tls: rustls::Connection) -> Self {
        Self {
            tcp: Arc::new(tcp),
            frames: match tls.alpn_protocol() {
                Some(LAST_WORDS_PROTOCOL) => Some(Frames::new(true)),
                Some(STREAMS_PROTOCOL) => Some(Frames::new(false)),
                _ => None,
            },
            tls: Box::new(tls),
            closed: false,
            closing: Closing::Open,
            sent: 0,
            sent_under_key: 0,
            rekey_bytes: REKEY_BYTES,
            carried_before: 0,
            most_carried: 0,
            busy_before: SendingTime::default(),
            segments_before: DataSegments::default(),
        }
    }

    pub fn tcp(&self) -> &Arc<TcpStream> {
        &self.tcp
    }

    /// Whether the exit carries a stream with a ticket once, however often it comes.
    pub fn knows_tickets(&self) -> bool {
        self.frames.is_some() || self.tls.alpn_protocol() == Some(TICKETS_PROTOCOL)
    }

    fn has_last_words(&self) -> bool {
        self.frames.as_ref().is_some_and(Frames::has_last_words)
    }

    /// Bytes of the largest stream that it carried: its window has grown by them.
    pub fn most_carried(&self) -> u64 {
        self.most_carried
    }

    #[cfg(test)]
    pub fn set_rekey_bytes(&mut self, bytes: u64) {
        self.rekey_bytes = bytes;
    }

    fn decrypt(&mut self, mut raw: &[u8], out: &mut Vec<u8>) -> io::Result<()> {
        while !raw.is_empty() && !self.closed {
            if self.tls.read_tls(&mut raw)? == 0 {
                return Err(io::Error::new(io::ErrorKind::InvalidData, "TLS takes no more bytes"));
            }
            match self.tls.process_new_packets() {
                Ok(state) => self.closed = state.peer_has_closed(),
                Err(e) => {
                    // The alert that says why; whether it leaves does not change the outcome.
                    let _ = self.tls.write_tls(&mut SocketWriter(&self.tcp));
                    return Err(io::Error::new(io::ErrorKind::InvalidData, e));
                }
            }
            self.take_plaintext(out)?;
        }
        Ok(())
    }

    fn take_plaintext(&mut self, out: &mut Vec<u8>) -> io::Result<()> {
        let mut reader = self.tls.reader();
        loop {
            let taken = match reader.fill_buf() {
                Ok(chunk) => {
                    match &mut self.frames {
                        Some(frames) => frames.read(chunk, out),
                        None => append(out, chunk),
                    }
                    chunk.len()
                }
                Err(e) if e.kind() == io::ErrorKind::WouldBlock => 0,
                Err(e) => return Err(e),
            };
            if taken == 0 {
                return Ok(());
            }
            reader.consume(taken);
        }
    }

    fn finish(&mut self) -> Poll<io::Result<()>> {
        if self.closing != Closing::Finished {
            self.closing = Closing::Finished;
            sockets::finish_sending(&self.tcp)?;
        }
        Poll::Ready(Ok(()))
    }

    fn is_exit(&self) -> bool {
        matches!(*self.tls, rustls::Connection::Server(_))
    }

    /// Whether the next stream can begin: the exit is through with this one, or will be when that comes, and its last word is
    /// passed over.
    fn may_be_followed(&self) -> bool {
        let Some(frames) = &self.frames else { return false };
        frames.is_over() || (frames.is_ended() && !self.is_exit() && self.sent <= HANDED_ON_BYTES)
    }

    fn poll_last_word(&mut self, cx: &mut Context<'_>, word: [u8; HEAD_BYTES]) -> Poll<io::Result<()>> {
        ready!(self.poll_flush(cx))?;
        if matches!(self.closing, Closing::Open | Closing::Notified) {
            self.tls.writer().write_all(&word)?;
            self.closing = Closing::LastWord;
        }
        self.poll_flush(cx)
    }

    /// Whether the TLS and TCP layers are still as after the handshake: for a connection nobody uses yet. Registers for
    /// the next arrival.
    pub fn poll_ended(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        with_scratch(|scratch| {
            scratch.plain.clear();
            self.poll_receive(cx, scratch.raw, scratch.plain).map(|_| ())
        })
    }
}

impl Carrier for TlsStream {
    fn transport(&self) -> Transport {
        Transport::Tcp
    }

    fn poll_receive(&mut self, cx: &mut Context<'_>, raw: &mut [u8], out: &mut Vec<u8>) -> Poll<io::Result<Received>> {
        let before = out.len();
        loop {
            if let Some(frames) = &mut self.frames {
                frames.read(&[], out);
            }
            self.take_plaintext(out)?;
            if out.len() > before {
                return Poll::Ready(Ok(Received::Bytes));
            }
            match &self.frames {
                // Of a cut behind it `poll_gone` tells.
                Some(frames) if frames.is_ended() => return Poll::Ready(Ok(Received::Closed)),
                Some(frames) if frames.is_over() => return Poll::Ready(Err(io::ErrorKind::ConnectionReset.into())),
                Some(_) if self.closed => return Poll::Ready(Err(truncated())),
                None if self.closed => return Poll::Ready(Ok(Received::Closed)),
                _ => {}
            }
            ready!(self.tcp.poll_read_ready(cx))?;
            match self.tcp.try_read(raw) {
                Ok(0) => return Poll::Ready(Err(truncated())),
                Ok(n) => self.decrypt(&raw[..n], out)?,
                Err(e) if e.kind() == io::ErrorKind::WouldBlock => {}
                Err(e) => return Poll::Ready(Err(e)),
            }
        }
    }

    fn poll_send(&mut self, cx: &mut Context<'_>, data: &[u8]) -> Poll<io::Result<usize>> {
        ready!(self.poll_flush(cx))?;
        let taken = match &self.frames {
            None => self.tls.writer().write(data)?,
            Some(_) if data.is_empty() => 0,
            Some(_) => {
                let data = &data[..data.len().min(FRAME_MAX_BYTES)];
                let head = Frames::head(data.len());
                let taken = self.tls.writer().write_vectored(&[IoSlice::new(&head), IoSlice::new(data)])?;
                if taken != head.len() + data.len() {
                    return Poll::Ready(Err(io::Error::other("TLS took a part of a frame")));
                }
                data.len()
            }
        };
        self.sent += taken as u64;
        self.sent_under_key += taken as u64;
        if self.sent_under_key >= self.rekey_bytes {
            self.sent_under_key = 0;
            self.tls.refresh_traffic_keys().map_err(io::Error::other)?;
        }
        match self.poll_flush(cx) {
            Poll::Ready(Err(e)) => Poll::Ready(Err(e)),
            _ => Poll::Ready(Ok(taken)),
        }
    }

    fn poll_flush(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        // Behind the FIN only an answer to a key update could want to leave, and no key is used any more.
        while self.tls.wants_write() && self.closing != Closing::Finished {
            ready!(self.tcp.poll_write_ready(cx))?;
            match self.tls.write_tls(&mut SocketWriter(&self.tcp)) {
                Ok(0) => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
                Ok(_) => {}
                Err(e) if e.kind() == io::ErrorKind::WouldBlock => {}
                Err(e) => return Poll::Ready(Err(e)),
            }
        }
        Poll::Ready(Ok(()))
    }

    fn poll_close(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        if self.closing == Closing::Open {
            match &self.frames {
                Some(_) => self.tls.writer().write_all(&END)?,
                None => self.tls.send_close_notify(),
            }
            self.closing = Closing::Notified;
        }
        ready!(self.poll_flush(cx))?;
        if self.frames.is_some() { Poll::Ready(Ok(())) } else { self.finish() }
    }

    fn poll_close_last(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        if self.closing == Closing::Open && self.has_last_words() {
            self.tls.writer().write_all(&[END, DONE].concat())?;
            self.closing = Closing::LastWord;
        }
        self.poll_close(cx)
    }

    fn poll_cut(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        if self.has_last_words() {
            return self.poll_last_word(cx, CUT);
        }
        ready!(self.poll_flush(cx))?;
        self.finish()
    }

    fn is_delivered(&self) -> bool {
        // What an exit still sends delays no next stream, for its source says where that begins.
        // A connection that cannot tell is gone.
        self.is_exit() && self.is_over() || sockets::unacknowledged_bytes(self.tcp()).map_or(true, |bytes| bytes == 0)
    }

    fn poll_discard(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        if self.has_last_words() {
            return self.poll_gone(cx);
        }
        loop {
            let read = ready!(self.tcp.poll_read_ready(cx)).and_then(|()| {
                with_scratch(|scratch| match self.tcp.try_read(scratch.raw) {
                    Err(e) if e.kind() == io::ErrorKind::WouldBlock => Ok(1),
                    other => other,
                })
            });
            if !matches!(read, Ok(1..)) {
                return Poll::Ready(());
            }
        }
    }

    fn poll_gone(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        if self.frames.is_none() {
            // There the end of the connection is that of the direction.
            return Poll::Pending;
        }
        with_scratch(|scratch| {
            loop {
                if self.is_over() || ready!(self.tcp.poll_read_ready(cx)).is_err() {
                    return Poll::Ready(());
                }
                scratch.plain.clear();
                match self.tcp.try_read(scratch.raw) {
                    Err(e) if e.kind() == io::ErrorKind::WouldBlock => {}
                    // TLS has words of its own; the next stream begins only where this one is over.
                    Ok(n @ 1..)
                        if self.decrypt(&scratch.raw[..n], scratch.plain).is_ok()
                            && !self.frames.as_ref().is_some_and(Frames::is_ahead) => {}
                    _ => return Poll::Ready(()),
                }
            }
        })
    }

    fn is_over(&self) -> bool {
        self.has_last_words() && self.frames.as_ref().is_some_and(Frames::is_over)
    }

    fn is_ended(&self) -> bool {
        self.frames.as_ref().is_some_and(Frames::is_ended)
    }

    fn poll_done(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        if !self.has_last_words() || ready!(self.poll_last_word(cx, DONE)).is_err() {
            return Poll::Ready(());
        }
        if self.may_be_followed() { Poll::Ready(()) } else { self.poll_gone(cx) }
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
    fn connection(&self) -> Option<&Arc<TcpStream>> {
        Some(self.tcp())
    }
    fn take_segments(&mut self) -> DataSegments {
        let now = DataSegments::of(&**self.tcp()).unwrap_or(self.segments_before);
        now.since(std::mem::replace(&mut self.segments_before, now))
    }
    fn let_go(&self) {
        // A failure here means the connection is gone already.
        let _ = sockets::set_reset_on_drop(self.tcp(), false);
    }
    fn next_stream(mut self) -> Option<Self> {
        let said = if self.has_last_words() { Closing::LastWord } else { Closing::Notified };
        if self.closing != said || self.tls.wants_write() || !self.may_be_followed() {
            return None;
        }
        let carried = sockets::carried_bytes(&self.tcp).ok()?;
        if self.is_exit() {
            sockets::set_reset_on_drop(&self.tcp, true).ok()?;
        }
        let busy = SendingTime::of(&*self.tcp).ok()?;
        if busy.since(std::mem::replace(&mut self.busy_before, busy)).waited_for_reader() {
            sockets::find_rate_anew(&*self.tcp).ok()?;
        }
        self.frames.as_mut()?.next_stream();
        (self.closing, self.sent) = (Closing::Open, 0);
        self.most_carried = self.most_carried.max(carried - self.carried_before);
        self.carried_before = carried;
        Some(self)
    }
    fn expect_reads_at(&self, bytes_per_s: u64) {
        let room = match bytes_per_s {
            0 => sockets::WAN_BUFFER_BYTES,
            rate => {
                let round_trip = sockets::shortest_round_trip(self.tcp()).ok().flatten().unwrap_or(AHEAD_UNKNOWN);
                ahead_bytes(rate, round_trip)
            }
        };
        // Without it the stream is as exact, with more on its way.
        let _ = sockets::bound_arrivals(self.tcp(), room);
    }
}

fn truncated() -> io::Error {
    io::Error::new(io::ErrorKind::UnexpectedEof, "connection ended without close_notify")
}

/// Writes of rustls straight to the socket.
struct SocketWriter<'a>(&'a TcpStream);

impl Write for SocketWriter<'_> {
    fn write(&mut self, buf: &[u8]) -> io::Result<usize> {
        self.0.try_write(buf)
    }
    fn write_vectored(&mut self, bufs: &[IoSlice<'_>]) -> io::Result<usize> {
        self.0.try_write_vectored(bufs)
    }
    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
