//! A task's handle to one kcp stream.

use super::shared::{Shared, Wakers};
use crate::{
    buffers::{READ_BYTES, with_plain},
    stream::{Carrier, RoundTrip},
};
use arctic_compat::kcp::endpoint::Handle;
use arctic_core::model::{Mono, Transport};
use arctic_transport::{
    Instance,
    kcp::{
        Multiplexer, Progress,
        frame::{End, StreamId},
    },
};
use std::{
    future::poll_fn,
    io,
    sync::Arc,
    task::{Context, Poll, Waker, ready},
    time::Duration,
};

/// A kcp stream. Dropping it resets the stream, unless both directions have ended.
pub(crate) struct KcpStream(View);

/// A reference to a stream that does not reset the stream when dropped.
#[derive(Clone)]
struct View {
    shared: Arc<Shared>,
    session: Handle,
    stream: StreamId,
}

impl KcpStream {
    pub(super) fn new(shared: Arc<Shared>, session: Handle, stream: StreamId) -> Self {
        Self(View { shared, session, stream })
    }
}

impl View {
    /// Runs `work` on the stream's session, if the session still exists.
    fn with_session<T>(&self, work: impl FnOnce(&mut Multiplexer) -> T) -> Option<T> {
        self.shared.run_for(self.session, |state| state.endpoint.session(self.session).map(work))
    }

    /// Runs an operation on a kcp stream. If the operation would block, stores the task's waker in the field that
    /// `slot` selects.
    fn with(
        &self,
        cx: &mut Context<'_>,
        slot: impl FnOnce(&mut Wakers) -> &mut Option<Waker>,
        work: impl FnOnce(&mut Multiplexer, Mono) -> Progress,
    ) -> Poll<io::Result<Progress>> {
        let now = self.shared.now();
        let progress = self.shared.run_for(self.session, |state| {
            let progress = match state.endpoint.session(self.session) {
                Some(session) => work(session, now),
                None => Progress::Reset { untouched: false },
            };
            if progress == Progress::Blocked {
                let wakers = state.wakers.entry((self.session, self.stream)).or_default();
                *slot(wakers) = Some(cx.waker().clone());
            }
            progress
        });
        match progress {
            Progress::Blocked => Poll::Pending,
            // The target peer acknowledged none of the stream, so it may not have seen it.
            Progress::Reset { untouched: true } => Poll::Ready(Err(io::ErrorKind::NotConnected.into())),
            Progress::Reset { untouched: false } => Poll::Ready(Err(io::ErrorKind::ConnectionReset.into())),
            progress => Poll::Ready(Ok(progress)),
        }
    }

    fn poll_read(&self, cx: &mut Context<'_>, mut out: &mut [u8]) -> Poll<io::Result<usize>> {
        let read = |session: &mut Multiplexer, now| session.read(now, self.stream, out.len(), &mut out);
        Poll::Ready(match ready!(self.with(cx, |w| &mut w.reader, read))? {
            Progress::Moved(n) => Ok(n),
            Progress::Ended(End::Finished) => Ok(0),
            _ => Err(io::ErrorKind::UnexpectedEof.into()),
        })
    }

    fn poll_write(&self, cx: &mut Context<'_>, data: &[u8]) -> Poll<io::Result<usize>> {
        match ready!(self.with(cx, |w| &mut w.writer, |session, _| session.write(self.stream, data)))? {
            Progress::Moved(n) => Poll::Ready(Ok(n)),
            _ => Poll::Ready(Err(io::ErrorKind::BrokenPipe.into())),
        }
    }

    fn poll_end(&self, cx: &mut Context<'_>, end: End) -> Poll<io::Result<()>> {
        self.with(cx, |w| &mut w.writer, |session, _| session.end(self.stream, end)).map_ok(drop)
    }
}

impl KcpStream {
    /// Returns the target peer's process, if it has named itself and the session has not ended.
    pub fn instance(&self) -> Option<Instance> {
        self.0.shared.lock().endpoint.peer_instance(self.0.session)
    }

    /// Returns the time since the session last received a packet.
    pub fn silence(&self) -> Option<Duration> {
        self.0.with_session(|session| self.0.shared.now() - session.last_heard)
    }

    /// Returns whether the target peer is known to have acknowledged any of the stream. Returns false if the session
    /// has ended.
    pub fn is_acknowledged(&self) -> bool {
        self.0.with_session(|session| session.is_untouched(self.0.stream)) == Some(false)
    }

    pub fn keep_off_metered_paths(&self) {
        self.0.with_session(|session| session.avoid_metered(self.0.stream));
    }

    /// Returns the session's smoothed RTT, or zero if the session has ended.
    pub fn smoothed_round_trip(&self) -> Duration {
        self.0.with_session(|session| session.round_trip()).unwrap_or_default()
    }
}

impl Carrier for KcpStream {
    fn transport(&self) -> Transport {
        Transport::Kcp
    }

    fn poll_receive(&mut self, cx: &mut Context<'_>, wanted: usize, out: &mut [u8]) -> Poll<io::Result<usize>> {
        self.0.poll_read(cx, &mut out[..wanted])
    }

    fn poll_send(&mut self, cx: &mut Context<'_>, data: &[u8]) -> Poll<io::Result<usize>> {
        self.0.poll_write(cx, data)
    }

    fn poll_flush(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.0.poll_write(cx, &[]).map_ok(|_| ())
    }

    fn poll_close(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.0.poll_end(cx, End::Finished)
    }

    fn poll_cut(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.0.poll_end(cx, End::Cut)
    }

    fn is_delivered(&self) -> bool {
        self.0.with_session(|session| session.is_delivered(self.0.stream)).unwrap_or(true)
    }

    fn undelivered_bytes(&self) -> usize {
        self.0.with_session(|session| session.undelivered_bytes(self.0.stream)).unwrap_or(0)
    }

    fn set_unsent_max(&mut self, bytes: usize) {
        self.0.with_session(|session| session.set_unsent_max(self.0.stream, bytes));
    }

    fn release_window(&mut self) {
        self.0.with_session(|session| session.release_window(self.0.stream));
    }

    fn poll_discard(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        with_plain(|plain| {
            while let Ok(1..) = ready!(self.0.poll_read(cx, &mut plain[..READ_BYTES])) {}
            Poll::Ready(())
        })
    }

    fn failed(&self) -> impl Future<Output = ()> + Send + 'static {
        let view = self.0.clone();
        poll_fn(move |cx| {
            let check = |session: &mut Multiplexer, _| match session.is_reset(view.stream) {
                true => Progress::Reset { untouched: false },
                false => Progress::Blocked,
            };
            view.with(cx, |w| &mut w.failure, check).map(|_| ())
        })
    }

    fn round_trip(&self) -> RoundTrip {
        let view = self.0.clone();
        Box::new(move || view.with_session(|session| session.round_trip()))
    }

    /// Ignores the bandwidth limit. A kcp stream's receive window grows only if its reader is fast, so it stays small
    /// anyway.
    fn expect_reads_at(&mut self, _bytes_per_s: u64) {}
}

impl Drop for KcpStream {
    fn drop(&mut self) {
        let View { shared, session, stream } = &self.0;
        shared.run_for(*session, |state| {
            state.wakers.remove(&(*session, *stream));
            if let Some(session) = state.endpoint.session(*session) {
                session.detach(*stream);
            }
        });
    }
}
