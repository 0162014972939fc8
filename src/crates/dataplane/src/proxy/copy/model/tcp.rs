//! A model of a TCP connection between two Linux hosts, and the edge socket and the carrier that are built on it.

use crate::{
    proxy::copy::edge::Edge,
    stream::{Carrier, RoundTrip},
};
use arctic_core::model::{Transport, lock};
use std::{
    collections::VecDeque,
    io::{self, ErrorKind},
    sync::{Arc, Mutex},
    task::{Context, Poll, Waker, ready},
    time::Duration,
};

/// One unit of data in the TCP model: a byte, or one of the two markers that end a stream between peers.
type Symbol = u16;
const END: Symbol = 256;
const CUT: Symbol = 257;

#[derive(Debug, Clone, Copy)]
pub(crate) struct Buffers {
    pub send: usize,
    pub receive: usize,
}

struct Kernel {
    buffers: Buffers,
    unacknowledged: VecDeque<Symbol>,
    unread: VecDeque<Symbol>,
    acknowledged: usize,
    fin_queued: bool,
    fin_acknowledged: bool,
    fin_received: bool,
    /// Whether the application has closed the simulated socket, while the kernel still delivers the remaining data.
    is_orphan: bool,
    /// Whether the simulated kernel has forgotten the connection, so that it responds to every segment with a reset.
    is_gone: bool,
    reset_queued: bool,
    error: Option<ErrorKind>,
    reader: Option<Waker>,
    writer: Option<Waker>,
}

impl Kernel {
    fn new(buffers: Buffers) -> Self {
        Self {
            buffers,
            unacknowledged: VecDeque::new(),
            unread: VecDeque::new(),
            acknowledged: 0,
            fin_queued: false,
            fin_acknowledged: false,
            fin_received: false,
            is_orphan: false,
            is_gone: false,
            reset_queued: false,
            error: None,
            reader: None,
            writer: None,
        }
    }

    fn abort(&mut self) {
        (self.is_gone, self.reset_queued) = (true, true);
        self.unacknowledged.clear();
    }

    fn on_reset(&mut self) {
        if self.is_gone || (self.fin_acknowledged && self.fin_received) {
            return;
        }
        let is_close_wait = self.fin_received && !self.fin_queued;
        self.error = Some(if is_close_wait { ErrorKind::BrokenPipe } else { ErrorKind::ConnectionReset });
        self.is_gone = true;
        self.unacknowledged.clear();
        wake(&mut self.reader);
        wake(&mut self.writer);
    }

    /// Sends at most `most` units of data (bytes or end markers), or a FIN or a reset, on the simulated TCP connection.
    /// Returns whether anything happened.
    fn transmit(&mut self, to: &mut Self, most: usize) -> bool {
        if std::mem::take(&mut self.reset_queued) {
            to.on_reset();
            return true;
        }
        let has_fin = self.fin_queued && !self.fin_acknowledged;
        if self.is_gone || (self.unacknowledged.is_empty() && !has_fin) {
            return false;
        }
        if to.is_gone || (to.is_orphan && !self.unacknowledged.is_empty()) {
            let was_queued = to.reset_queued;
            to.abort();
            return !was_queued;
        }
        let count = most.min(self.unacknowledged.len()).min(to.buffers.receive - to.unread.len());
        to.unread.extend(self.unacknowledged.drain(..count));
        self.acknowledged += count;
        if has_fin && self.unacknowledged.is_empty() {
            (self.fin_acknowledged, to.fin_received) = (true, true);
        } else if count == 0 {
            return false;
        }
        wake(&mut to.reader);
        wake(&mut self.writer);
        true
    }
}

fn wake(waker: &mut Option<Waker>) {
    if let Some(waker) = waker.take() {
        waker.wake();
    }
}

#[derive(Clone)]
pub(crate) struct Connection(Arc<Mutex<[Kernel; 2]>>);

impl Connection {
    pub(crate) fn new(buffers: [Buffers; 2]) -> (Self, [Socket; 2]) {
        let connection = Self(Arc::new(Mutex::new(buffers.map(Kernel::new))));
        let sockets = [0, 1].map(|side| Socket { connection: connection.clone(), side, is_orderly: false.into() });
        (connection, sockets)
    }

    fn with<T>(&self, side: usize, work: impl FnOnce(&mut Kernel, &mut Kernel) -> T) -> T {
        let [first, second] = &mut *lock(&self.0);
        if side == 0 { work(first, second) } else { work(second, first) }
    }

    /// Lets one side of the modelled connection send its pending data. Returns whether anything happened.
    pub(crate) fn transmit(&self, side: usize, most: usize) -> bool {
        self.with(side, |from, to| from.transmit(to, most))
    }

    /// Simulates the timeout after which one side's kernel forgets a closed socket whose FIN was acknowledged. If
    /// `is_probed` is set, the other side sends a keepalive probe and gets a reset.
    pub(crate) fn expire(&self, side: usize, is_probed: bool) {
        self.with(side, |own, _| {
            if own.is_orphan && own.fin_acknowledged && !own.is_gone {
                (own.is_gone, own.reset_queued) = (true, is_probed);
            }
        });
    }

    /// Returns how many bytes from one side of the simulated TCP connection were acknowledged, and whether that side's
    /// FIN was acknowledged.
    pub(crate) fn acknowledged(&self, side: usize) -> (usize, bool) {
        self.with(side, |own, _| (own.acknowledged, own.fin_acknowledged))
    }

    /// Returns whether `epoll` would report an error.
    pub(crate) fn has_error(&self, side: usize) -> bool {
        self.with(side, |own, _| own.error.is_some())
    }
}

pub(crate) struct Socket {
    connection: Connection,
    side: usize,
    /// Whether `SO_LINGER` is off, so that closing the simulated socket sends a FIN instead of a reset.
    is_orderly: Mutex<bool>,
}

impl Socket {
    fn with<T>(&self, work: impl FnOnce(&mut Kernel) -> T) -> T {
        self.connection.with(self.side, |own, _| work(own))
    }

    pub(crate) fn close_in_order(&self) {
        *lock(&self.is_orderly) = true;
    }

    /// Closes the socket with `SO_LINGER` 0.
    pub(crate) fn reset(self) {
        *lock(&self.is_orderly) = false;
    }

    pub(crate) fn room(&self) -> usize {
        self.with(|own| if own.is_gone { usize::MAX } else { own.buffers.send - own.unacknowledged.len() })
    }

    fn poll_write(
        &self,
        cx: &mut Context<'_>,
        symbols: impl ExactSizeIterator<Item = Symbol>,
    ) -> Poll<io::Result<usize>> {
        self.with(|own| {
            if own.is_gone || own.fin_queued {
                return Poll::Ready(Err(own.error.take().unwrap_or(ErrorKind::BrokenPipe).into()));
            }
            let count = symbols.len().min(own.buffers.send - own.unacknowledged.len());
            if count == 0 {
                own.writer = Some(cx.waker().clone());
                return Poll::Pending;
            }
            own.unacknowledged.extend(symbols.take(count));
            Poll::Ready(Ok(count))
        })
    }

    /// Reads from the simulated connection up to the next end-of-stream marker, or returns that marker if it comes
    /// first.
    fn poll_read(&self, cx: &mut Context<'_>, into: &mut [u8]) -> Poll<io::Result<Result<usize, Symbol>>> {
        self.with(|own| {
            if let Some(mark) = own.unread.pop_front_if(|symbol| *symbol >= END) {
                return Poll::Ready(Ok(Err(mark)));
            }
            let count = own.unread.iter().take(into.len()).take_while(|symbol| **symbol < END).count();
            into.iter_mut().zip(own.unread.drain(..count)).for_each(|(byte, symbol)| *byte = symbol as u8);
            if count > 0 || own.fin_received {
                return Poll::Ready(Ok(Ok(count)));
            }
            if own.is_gone {
                return Poll::Ready(own.error.take().map_or(Ok(Ok(0)), |kind| Err(kind.into())));
            }
            own.reader = Some(cx.waker().clone());
            Poll::Pending
        })
    }
}

impl Drop for Socket {
    fn drop(&mut self) {
        let is_orderly = *lock(&self.is_orderly);
        self.with(|own| match own.is_gone {
            true => {}
            false if is_orderly && own.unread.is_empty() => (own.is_orphan, own.fin_queued) = (true, true),
            false => own.abort(),
        });
    }
}

impl Edge for Socket {
    fn refuse_data(&self) {}

    fn poll_receive(&self, cx: &mut Context<'_>, into: &mut [u8]) -> Poll<io::Result<usize>> {
        self.poll_read(cx, into).map_ok(|read| read.expect("an edge carries no marks"))
    }
    fn poll_send(&self, cx: &mut Context<'_>, data: &[u8]) -> Poll<io::Result<usize>> {
        self.poll_write(cx, data.iter().map(|byte| Symbol::from(*byte)))
    }
    fn finish(&self) -> io::Result<()> {
        if self.with(|own| own.is_gone) {
            return Err(ErrorKind::NotConnected.into());
        }
        self.with(|own| own.fin_queued = true);
        self.close_in_order();
        Ok(())
    }
    fn undelivered_bytes(&self) -> usize {
        self.with(|own| own.unacknowledged.len() + usize::from(own.fin_queued && !own.fin_acknowledged && !own.is_gone))
    }
    fn unread_bytes(&self) -> usize {
        self.with(|own| own.unread.len())
    }
    fn has_peer_ended(&self) -> bool {
        self.with(|own| own.fin_received || own.is_gone)
    }
    fn round_trip(&self) -> Option<Duration> {
        None
    }
    fn set_window(&self, _: usize) {}
    fn set_unsent_max(&self, _: usize) {}
    // The model sends keepalive probes anyway, as a real socket eventually does.
    fn postpone_keepalive(&self) {}
}

/// A simulated connection between two peers, which ends a stream with a marker after its data, as the `tcp` and `kcp`
/// transports do.
pub(crate) struct Framed {
    socket: Socket,
    has_end: bool,
}

impl Framed {
    pub(crate) fn new(socket: Socket) -> Self {
        Self { socket, has_end: false }
    }

    fn poll_mark(&self, cx: &mut Context<'_>, mark: Symbol) -> Poll<io::Result<()>> {
        self.socket.poll_write(cx, [mark].into_iter()).map_ok(drop)
    }
}

impl Carrier for Framed {
    fn transport(&self) -> Transport {
        Transport::Tcp
    }
    fn poll_receive(&mut self, cx: &mut Context<'_>, wanted: usize, out: &mut [u8]) -> Poll<io::Result<usize>> {
        if self.has_end {
            return Poll::Ready(Ok(0));
        }
        Poll::Ready(match ready!(self.socket.poll_read(cx, &mut out[..wanted]))? {
            Ok(bytes @ 1..) => Ok(bytes),
            Err(END) => {
                self.has_end = true;
                Ok(0)
            }
            _ => Err(ErrorKind::ConnectionReset.into()),
        })
    }
    fn poll_send(&mut self, cx: &mut Context<'_>, data: &[u8]) -> Poll<io::Result<usize>> {
        self.socket.poll_send(cx, data)
    }
    fn poll_flush(&mut self, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }
    fn poll_close(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.poll_mark(cx, END)
    }
    fn poll_cut(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.poll_mark(cx, CUT)
    }
    fn undelivered_bytes(&self) -> usize {
        self.socket.undelivered_bytes()
    }
    fn set_unsent_max(&mut self, _: usize) {}
    fn poll_discard(&mut self, _: &mut Context<'_>) -> Poll<()> {
        unreachable!("the copy loop counts what it discards")
    }
    fn poll_gone(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        self.socket.poll_read(cx, &mut [0]).map(drop)
    }
    fn failed(&self) -> impl Future<Output = ()> + Send + 'static {
        std::future::pending()
    }
    fn round_trip(&self) -> RoundTrip {
        Box::new(|| None)
    }
    fn expect_reads_at(&mut self, _: u64) {}
}
