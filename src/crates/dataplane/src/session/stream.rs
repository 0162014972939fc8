//! A task's handle to one kcp stream.

use super::Driver;
use crate::{
    buffers::{READ_BYTES, with_plain},
    stream::{Carrier, RoundTrip},
};
use arctic_core::model::{Mono, TrafficClass, Transport};
use arctic_transport::{
    Instance,
    multiplexer::{Multiplexer, Progress},
    packet::frame::{End, StreamId},
    session::Handle,
};
use bytes::{BufMut, Bytes};
use std::{
    future::poll_fn,
    io,
    sync::Arc,
    task::{Context, Poll, Waker, ready},
    time::Duration,
};

/// A kcp stream. Dropping it resets the stream, unless both directions have ended.
pub(crate) struct KcpStream {
    view: View,
}

/// A reference to a stream that does not reset the stream when dropped.
#[derive(Clone)]
struct View {
    driver: Arc<Driver>,
    session: Handle,
    stream: StreamId,
}

/// What a task waits for.
#[derive(Clone, Copy)]
enum Interest {
    Read,
    Write,
    Failure,
}

/// The tasks that are waiting to read a stream, to write to it, or for its failure.
#[derive(Default)]
pub(super) struct Wakers {
    pub reader: Option<Waker>,
    pub writer: Option<Waker>,
    pub failure: Option<Waker>,
}

impl View {
    /// Runs `work` on the stream's session, if the session still exists.
    fn with_session<T>(&self, work: impl FnOnce(&mut Multiplexer) -> T) -> Option<T> {
        self.driver.with_streams(self.session, |state| state.peer.multiplexer(self.session).map(work))
    }

    /// Runs an operation on the stream, and stores the task's waker if the operation would block.
    fn with(
        &self,
        cx: &mut Context<'_>,
        interest: Interest,
        work: impl FnOnce(&mut Multiplexer, Mono) -> Progress,
    ) -> Poll<io::Result<Progress>> {
        let progress = self.driver.with_streams(self.session, |state| {
            let progress = state.peer.multiplexer(self.session).map(|streams| work(streams, self.driver.now()));
            if progress == Some(Progress::Blocked) {
                let Wakers { reader, writer, failure } = state.wakers.entry((self.session, self.stream)).or_default();
                *[reader, writer, failure][interest as usize] = Some(cx.waker().clone());
            }
            progress.unwrap_or(Progress::Reset { untouched: false })
        });
        match progress {
            Progress::Blocked => Poll::Pending,
            // The target peer acknowledged none of the stream, so it may not have seen it.
            Progress::Reset { untouched: true } => Poll::Ready(Err(io::ErrorKind::NotConnected.into())),
            Progress::Reset { untouched: false } => Poll::Ready(Err(io::ErrorKind::ConnectionReset.into())),
            progress => Poll::Ready(Ok(progress)),
        }
    }

    fn poll_read(&self, cx: &mut Context<'_>, wanted: usize, mut out: impl BufMut) -> Poll<io::Result<usize>> {
        let read = |session: &mut Multiplexer, now| session.read(now, self.stream, wanted, &mut out);
        Poll::Ready(match ready!(self.with(cx, Interest::Read, read))? {
            Progress::Moved(n) => Ok(n),
            Progress::Ended(End::Finished) => Ok(0),
            _ => Err(io::ErrorKind::UnexpectedEof.into()),
        })
    }

    fn poll_write(
        &self,
        cx: &mut Context<'_>,
        write: impl FnOnce(&mut Multiplexer, StreamId) -> Progress,
    ) -> Poll<io::Result<usize>> {
        match ready!(self.with(cx, Interest::Write, |session, _| write(session, self.stream)))? {
            Progress::Moved(n) => Poll::Ready(Ok(n)),
            _ => Poll::Ready(Err(io::ErrorKind::BrokenPipe.into())),
        }
    }

    fn poll_end(&self, cx: &mut Context<'_>, end: End) -> Poll<io::Result<()>> {
        self.with(cx, Interest::Write, |session, _| session.streams.end(self.stream, end)).map_ok(drop)
    }
}

impl KcpStream {
    pub(super) fn new(driver: Arc<Driver>, session: Handle, stream: StreamId) -> Self {
        Self { view: View { driver, session, stream } }
    }

    /// Returns the target peer's process, if it has named itself and the session has not ended.
    pub(crate) fn instance(&self) -> Option<Instance> {
        self.view.driver.with_peer(|peer| peer.instance(self.view.session))
    }

    /// Returns the time since the session last received a packet.
    pub(crate) fn silence(&self) -> Option<Duration> {
        let now = self.view.driver.now();
        self.view.with_session(|session| now - session.last_heard)
    }

    /// Returns whether the target peer is known to have acknowledged any of the stream. Returns false if the session has ended.
    pub(crate) fn is_acknowledged(&self) -> bool {
        self.view.with_session(|session| session.streams.is_untouched(self.view.stream)) == Some(false)
    }

    /// Returns whether the stream belongs to the peer's current session, and has not been reset.
    pub(crate) fn is_usable(&self) -> bool {
        let is_current = self.view.driver.with_peer(|peer| peer.current()) == Some(self.view.session);
        is_current && self.view.with_session(|session| session.streams.is_reset(self.view.stream)) == Some(false)
    }

    /// Appends at most `wanted` bytes to a buffer, and returns their number.
    pub(crate) fn poll_append(&self, cx: &mut Context<'_>, wanted: usize, out: impl BufMut) -> Poll<io::Result<usize>> {
        self.view.poll_read(cx, wanted, out)
    }

    /// Returns at most `wanted` of the next bytes if they need no copy, and otherwise none.
    pub(crate) fn read_shared(&self, wanted: usize) -> Bytes {
        self.view
            .with_session(|session| session.read_shared(self.view.driver.now(), self.view.stream, wanted))
            .unwrap_or_default()
    }

    /// Writes the start of bytes that the caller keeps anyway, so that the stream need not copy them.
    pub(crate) fn poll_send_shared(&self, cx: &mut Context<'_>, data: &Bytes) -> Poll<io::Result<usize>> {
        self.view.poll_write(cx, |session, stream| session.write_shared(stream, data))
    }

    pub(crate) fn keep_off_metered_paths(&self) {
        self.view.with_session(|session| session.streams.avoid_metered(self.view.stream));
    }

    pub(crate) fn schedule_as(&self, class: TrafficClass) {
        self.view.with_session(|session| session.streams.set_class(self.view.stream, class));
    }

    /// See [`arctic_transport::streams::Streams::set_ticket`].
    pub(crate) fn set_ticket(&self, ticket: u64) {
        self.view.with_session(|session| session.streams.set_ticket(self.view.stream, ticket));
    }

    /// Returns the session's smoothed RTT, or zero if the session has ended.
    pub(crate) fn smoothed_round_trip(&self) -> Duration {
        self.view.with_session(|session| session.round_trip()).unwrap_or_default()
    }
}

impl Carrier for KcpStream {
    fn transport(&self) -> Transport {
        let has_moved = self.view.with_session(|session| session.streams.has_subflow(self.view.stream));
        if has_moved == Some(true) { Transport::Tcp } else { Transport::Kcp }
    }

    fn poll_receive(&mut self, cx: &mut Context<'_>, wanted: usize, out: &mut [u8]) -> Poll<io::Result<usize>> {
        self.view.poll_read(cx, wanted, out)
    }

    fn poll_send(&mut self, cx: &mut Context<'_>, data: &[u8]) -> Poll<io::Result<usize>> {
        self.view.poll_write(cx, |session, stream| session.write(stream, data))
    }

    fn poll_flush(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.view.poll_write(cx, |session, stream| session.write(stream, &[])).map_ok(|_| ())
    }

    fn poll_close(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.view.poll_end(cx, End::Finished)
    }

    fn poll_cut(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.view.poll_end(cx, End::Cut)
    }

    fn is_delivered(&self) -> bool {
        self.view.with_session(|session| session.streams.is_delivered(self.view.stream)).unwrap_or(true)
    }

    fn undelivered_bytes(&self) -> usize {
        self.view.with_session(|session| session.streams.undelivered_bytes(self.view.stream)).unwrap_or(0)
    }

    fn unsent_bytes(&self) -> usize {
        self.view.with_session(|session| session.streams.unsent_bytes(self.view.stream)).unwrap_or(0)
    }

    fn is_peer_window_full(&self) -> bool {
        self.view.with_session(|session| session.streams.is_peer_window_full(self.view.stream)).unwrap_or(false)
    }

    fn session_work(&self) -> Duration {
        self.view.driver.work()
    }

    fn set_unsent_max(&mut self, bytes: usize) {
        self.view.with_session(|session| session.streams.set_unsent_max(self.view.stream, bytes));
    }

    fn release_window(&mut self) {
        self.view.with_session(|session| session.streams.release_window(self.view.stream));
    }

    fn poll_discard(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        with_plain(|plain| {
            while let Ok(1..) = ready!(self.view.poll_read(cx, READ_BYTES, &mut *plain)) {}
            Poll::Ready(())
        })
    }

    fn failed(&self) -> impl Future<Output = ()> + Send + 'static {
        let view = self.view.clone();
        poll_fn(move |cx| {
            let check = |session: &mut Multiplexer, _| match session.streams.is_reset(view.stream) {
                true => Progress::Reset { untouched: false },
                false => Progress::Blocked,
            };
            view.with(cx, Interest::Failure, check).map(|_| ())
        })
    }

    fn round_trip(&self) -> RoundTrip {
        let view = self.view.clone();
        Box::new(move || view.with_session(|session| session.round_trip()))
    }

    /// Ignores the bandwidth limit. A kcp stream's receive window grows only if its reader is fast, so it stays small anyway.
    fn expect_reads_at(&mut self, _bytes_per_s: u64) {}
}

impl Drop for KcpStream {
    fn drop(&mut self) {
        let View { driver, session, stream } = &self.view;
        driver.with_streams(*session, |state| {
            state.wakers.remove(&(*session, *stream));
            if let Some(multiplexer) = state.peer.multiplexer(*session) {
                multiplexer.streams.detach(*stream);
            }
        });
    }
}
