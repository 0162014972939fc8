//! An established TLS connection to another peer, polled from a single task.
//!
//! Only an empty frame ends the peer's data. A TCP FIN without one is an error, so a truncated stream is never mistaken for a
//! complete one. The connection outlasts an aborted stream. An idle connection holds no buffers of its own.

mod greeting;

use super::{
    frames::{CUT, DONE, END, FRAME_MAX_BYTES, Frames, HEAD_BYTES},
    tls::{Records, Secured},
};
use crate::{
    buffers::{Buffered, READ_BYTES, WINDOW_MIN_BYTES, with_plain, with_sealed},
    stream::{Carrier, RoundTrip},
};
use arctic_core::model::Transport;
use arctic_host::env::UsageSource;
use arctic_linux::sockets;
use greeting::Greeting;
use std::{
    io,
    sync::Arc,
    task::{Context, Poll, ready},
    time::Duration,
};
use tokio::{io::Interest, net::TcpStream};

/// The receive buffer size of a new connection between peers, until its first transfer resizes the buffer. If an early
/// segment is lost, the buffer must hold everything sent until the retransmission arrives. Otherwise the sender would
/// hit the window and leave slow start.
const FIRST_WINDOW_BYTES: usize = 512 << 10;
/// The lowest RTT at which a new connection between peers starts with a large receive buffer (`FIRST_WINDOW_BYTES`). On
/// a shorter path, the sender could fill that buffer before the agent has resized it, and slow start ends quickly
/// anyway.
const FIRST_WINDOW_FROM_RTT: Duration = Duration::from_millis(20);

/// The maximum size in bytes of a stream frame that shares one TLS record with its length field. A longer frame gets
/// its own records, so that neither end has to copy it.
const JOINED_MAX_BYTES: usize = 2 << 10;

/// The number of RTTs of data that the receive window holds for a stream under a bandwidth limit, so that the reader
/// never waits for the sender.
const AHEAD_ROUND_TRIPS: u32 = 2;
/// The bytes added to the receive window of a stream under a bandwidth limit. The rate limiter grants its quota in
/// chunks, and this leaves space for a few of them.
const AHEAD_MIN_BYTES: usize = 64 << 10;
/// The RTT that is assumed when sizing the receive window of a stream under a bandwidth limit, if the kernel has not
/// measured an RTT yet.
const AHEAD_UNKNOWN: Duration = Duration::from_millis(100);

fn ahead_bytes(bytes_per_s: u64, round_trip: Duration) -> usize {
    let bytes = bytes_per_s as f64 * (round_trip * AHEAD_ROUND_TRIPS).as_secs_f64();
    (AHEAD_MIN_BYTES + bytes as usize).min(sockets::WAN_BUFFER_BYTES)
}

/// The number of bytes that the target peer can always write to a destination's socket, even if the destination does
/// not read. If the source peer sent no more than this, it can reuse the TLS connection without waiting for the target
/// peer to confirm the stream's end.
const HANDED_ON_BYTES: u64 = 16 << 10;

/// The number of congestion windows that a stream sends on a reused connection before congestion control restarts.
///
/// BBR remembers the rate of the previous stream, which a slow reader, other flows or a slower link may have limited. It
/// would raise that rate by only a quarter every eight RTTs, while its startup doubles it in each. A short stream is
/// better served by the known rate, because a startup ends by overfilling the queue.
const RESTART_AFTER_WINDOWS: u64 = 2;

pub(crate) struct TlsStream {
    tcp: Arc<TcpStream>,
    records: Box<Records>,
    /// Encrypted bytes that the socket has not accepted yet.
    unsent: Buffered,
    frames: Frames,
    greeting: Greeting,
    closing: Closing,
    /// The connection's receive buffer size in bytes, as granted by the memory budget that all flows share. The size
    /// outlives each stream, as the advertised window does.
    window: usize,
    /// The cap in bytes on the receive window while a bandwidth limit applies to the stream, or `None` without a limit.
    ahead: Option<usize>,
    /// The number of bytes sent in the current stream.
    sent: u64,
    /// The total bytes that the connection had carried when the current stream began, from which that stream's size is computed.
    carried_before: u64,
    /// The size in bytes of the connection's largest stream so far, which indicates how far its congestion window has grown.
    most_carried: u64,
    /// The value of `sent` at which congestion control restarts, if the connection has carried an earlier stream.
    restart_at: Option<u64>,
    /// Counts the connection as traffic with its peer until it is dropped.
    pub(super) usage: Option<UsageSource>,
    /// The pool's generation when the connection was opened. It is reused only while that is unchanged, and never if this is
    /// `None`.
    pub(super) generation: Option<u64>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Closing {
    Open,
    /// This end has sent `END`, but no final frame yet.
    Notified,
    /// The state in which this end has sent the stream's final frame (`DONE` or `CUT`).
    FinalFrameSent,
}

impl TlsStream {
    pub(crate) fn new(tcp: TcpStream, Secured { records, .. }: Secured) -> Self {
        let stream = Self {
            tcp: Arc::new(tcp),
            greeting: Greeting::new(!records.is_server()),
            records: Box::new(records),
            unsent: Buffered::default(),
            frames: Frames::default(),
            closing: Closing::Open,
            window: WINDOW_MIN_BYTES,
            ahead: None,
            sent: 0,
            carried_before: 0,
            most_carried: 0,
            restart_at: None,
            usage: None,
            generation: None,
        };
        let round_trip = sockets::shortest_round_trip(&stream.tcp).ok().flatten();
        let is_long = round_trip.is_some_and(|round_trip| round_trip >= FIRST_WINDOW_FROM_RTT);
        // This fails only if the connection has failed, which the next read reports.
        let _ = sockets::set_window(&stream.tcp, if is_long { FIRST_WINDOW_BYTES } else { WINDOW_MIN_BYTES });
        stream
    }

    fn apply_window(&self) {
        // This fails only if the connection has failed, which the next read reports.
        let _ = match self.ahead.filter(|ahead| *ahead < self.window) {
            Some(ahead) => sockets::bound_arrivals(&self.tcp, ahead),
            None => sockets::set_window(&self.tcp, self.window),
        };
    }

    pub(crate) fn tcp(&self) -> &Arc<TcpStream> {
        &self.tcp
    }

    /// Returns the size in bytes of the largest stream that the connection has carried, which indicates how far its
    /// congestion window has grown.
    pub(crate) fn most_carried(&self) -> u64 {
        self.most_carried
    }

    /// Returns the bytes that have been read of an incomplete TLS record.
    pub(crate) fn undecrypted_bytes(&self) -> usize {
        self.records.begun_bytes()
    }

    /// Reads from the socket once, and writes the current stream's decrypted data to `out`. Returns the number of bytes written.
    fn poll_read(&mut self, cx: &mut Context<'_>, wanted: usize, out: &mut [u8]) -> Poll<io::Result<usize>> {
        with_sealed(|sealed| {
            let read = ready!(self.poll_socket(cx, &mut sealed[..wanted]))?;
            let (mut input, mut filled) = (&sealed[..read], 0);
            while !input.is_empty() {
                let opened = self.records.open(&mut input, &mut out[filled..])?;
                let opened = self.greeting.strip(&mut out[filled..][..opened]);
                filled += self.frames.strip(&mut out[filled..][..opened]);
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

    /// Sends the TLS records that `seal` writes, after any buffered data. Bytes that the socket does not accept are
    /// buffered until the next flush.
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

    /// Sends at most `READ_BYTES` of the current stream. Whatever the socket does not accept is buffered until the next flush.
    pub(crate) fn send_data(&mut self, data: &[u8]) -> io::Result<()> {
        self.send_parts([data])
    }

    /// Like [`Self::send_data`], for data in a few parts.
    pub(crate) fn send_parts<'a>(&mut self, parts: impl IntoIterator<Item = &'a [u8]>) -> io::Result<()> {
        let mut bytes = 0;
        self.send(|records, out| {
            for frame in parts.into_iter().flat_map(|part| part.chunks(FRAME_MAX_BYTES)) {
                seal_frame(records, frame, out)?;
                bytes += frame.len();
            }
            Ok(())
        })?;
        self.sent += bytes as u64;
        Ok(())
    }

    fn send_marker(&mut self, marker: &[u8], closing: Closing) -> io::Result<()> {
        self.closing = closing;
        self.send(|records, out| records.seal(marker, out))
    }

    fn is_exit(&self) -> bool {
        self.records.is_server()
    }

    fn poll_final_frame(&mut self, cx: &mut Context<'_>, marker: [u8; HEAD_BYTES]) -> Poll<io::Result<()>> {
        ready!(self.poll_flush(cx))?;
        if self.closing != Closing::FinalFrameSent {
            self.send_marker(&marker, Closing::FinalFrameSent)?;
        }
        self.poll_flush(cx)
    }

    /// Returns `Ready` if an idle connection has closed, failed or received unexpected data. Otherwise registers the
    /// waker for the next arrival.
    pub(crate) fn poll_ended(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        with_plain(|plain| self.poll_receive(cx, READ_BYTES, plain).map(drop))
    }

    /// Returns whether the peer has sent the frame that finishes the stream (`DONE` or `CUT`), and so expects such a
    /// frame from this end.
    pub(crate) fn is_over(&self) -> bool {
        self.frames.is_over()
    }

    /// Confirms the end of a stream with the `DONE` frame, and waits for the peer's final frame (`DONE` or `CUT`). Call
    /// this after both directions have ended cleanly.
    pub(crate) fn poll_done(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        if ready!(self.poll_final_frame(cx, DONE)).is_err() {
            return Poll::Ready(());
        }
        if self.may_be_followed() { Poll::Ready(()) } else { self.poll_gone(cx) }
    }

    /// Tells the source peer that this process will read no further stream from the connection, like GOAWAY (RFC 9113
    /// §6.8). A stream that is already under way can then safely go to another process.
    pub(crate) fn decline_streams(&mut self) {
        // If the notice is lost, the source peer resets the client of such a stream.
        let _ = self.send(Records::close);
        self.disable_reset_on_drop();
    }

    /// Returns whether the target peer has certainly not read the current stream, whose connection ended before the reply.
    pub(crate) fn was_declined(&self) -> bool {
        self.records.is_closed()
    }

    /// Makes a drop close the connection normally instead of resetting it. Call this after the stream has ended cleanly.
    pub(crate) fn disable_reset_on_drop(&self) {
        // A failure here means that the connection has already closed.
        let _ = sockets::set_reset_on_drop(self.tcp(), false);
    }

    /// Returns whether the other peer has finished the current stream, so that the TLS connection can carry another.
    /// Normally this requires the other peer's final frame (`DONE` or `CUT`). A source peer that has sent at most
    /// `HANDED_ON_BYTES` waits only for the end of the target peer's data, and discards the final frame when it
    /// arrives.
    pub(crate) fn may_be_followed(&self) -> bool {
        self.frames.is_over() || (self.frames.is_ended() && !self.is_exit() && self.sent <= HANDED_ON_BYTES)
    }

    /// Prepares the TLS connection for its next stream. Returns `None` if the connection cannot be reused.
    pub(crate) fn next_stream(mut self) -> Option<Self> {
        if self.closing != Closing::FinalFrameSent || !self.unsent.rest().is_empty() || !self.may_be_followed() {
            return None;
        }
        let carried = sockets::carried_bytes(&self.tcp).ok()?;
        if self.is_exit() {
            sockets::set_reset_on_drop(&self.tcp, true).ok()?;
        }
        self.restart_at = Some(RESTART_AFTER_WINDOWS * sockets::congestion_window_bytes(&self.tcp).ok()?);
        self.frames.next_stream();
        self.closing = Closing::Open;
        self.sent = 0;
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
        let mut filled = self.frames.take_ahead(out);
        // `poll_gone` reports an abort that follows the clean end.
        while filled == 0 && !self.frames.is_ended() {
            if self.frames.is_over() {
                return Poll::Ready(Err(io::ErrorKind::ConnectionReset.into()));
            }
            if self.records.is_closed() {
                return Poll::Ready(Err(truncated()));
            }
            filled = ready!(self.poll_read(cx, wanted, out))?;
        }
        Poll::Ready(Ok(filled))
    }

    fn poll_send(&mut self, cx: &mut Context<'_>, data: &[u8]) -> Poll<io::Result<usize>> {
        ready!(self.poll_flush(cx))?;
        let data = &data[..data.len().min(READ_BYTES)];
        self.send_data(data)?;
        if self.restart_at.take_if(|at| self.sent > *at).is_some()
            && let Err(e) = sockets::restart_congestion_control(&*self.tcp)
        {
            tracing::debug!("cannot restart congestion control on a reused connection: {e}");
        }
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
        if self.closing == Closing::Open {
            self.send_marker(&END, Closing::Notified)?;
        }
        self.poll_flush(cx)
    }

    fn poll_close_last(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        if self.closing == Closing::Open {
            self.send_marker([END, DONE].as_flattened(), Closing::FinalFrameSent)?;
        }
        self.poll_close(cx)
    }

    fn poll_cut(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.poll_final_frame(cx, CUT)
    }

    fn undelivered_bytes(&self) -> usize {
        // Once the source peer has sent its final frame, the target peer need not wait for acknowledgements. Its remaining data
        // cannot delay the next stream, because the source peer decides where that stream begins.
        if self.is_exit() && self.is_over() {
            return 0;
        }
        self.unsent.rest().len() + sockets::undelivered_bytes(self.tcp())
    }

    fn unsent_bytes(&self) -> usize {
        self.unsent.rest().len() + sockets::unsent_bytes(self.tcp())
    }

    fn is_peer_window_full(&self) -> bool {
        sockets::is_peer_window_full(self.tcp())
    }

    fn set_unsent_max(&mut self, bytes: usize) {
        // This fails only if the connection has failed, which the next write reports.
        let _ = sockets::set_unsent_max(self.tcp(), bytes);
    }

    fn window(&self) -> Option<usize> {
        Some(self.window)
    }

    fn out_of_order_memory(&self) -> usize {
        sockets::out_of_order_memory(&self.tcp)
    }

    fn set_window(&mut self, bytes: usize) {
        self.window = bytes;
        self.apply_window();
    }

    fn poll_discard(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        self.poll_gone(cx)
    }

    fn poll_gone(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        with_plain(|plain| {
            // Read until the peer's final frame, an error or bytes of the next stream arrive. One read may yield only TLS control
            // records.
            while !self.is_over() && ready!(self.poll_read(cx, READ_BYTES, plain)).is_ok() && !self.frames.is_ahead() {}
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
        // Use a weak reference, so that the socket closes when the stream is dropped.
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
