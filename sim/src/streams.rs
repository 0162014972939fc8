//! Faults on established connections: resets, truncation, slow delivery, silence and flipped bits.

use arctic_host::env::BoxStream;
use std::{
    collections::{BTreeMap, VecDeque},
    io,
    pin::Pin,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    task::{Context, Poll, ready},
    time::Duration,
};
use tokio::{
    io::{AsyncRead, AsyncWrite, ReadBuf},
    time::{Sleep, sleep},
};
use turmoil::net::TcpStream;

/// The most bytes that a connection passes per read or write while a fault slows it to a trickle.
const DRIP_BYTES: usize = 16;
/// The pause after each read or write while a fault slows a connection to a trickle.
const DRIP_PAUSE: Duration = Duration::from_millis(5);

/// A fault that affects one connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum StreamFault {
    /// A fault in which the connection is reset after this many bytes have been received.
    ResetAfter(usize),
    /// A fault in which the connection ends normally after this many bytes have been received.
    EndAfter(usize),
    Drip,
    /// A fault that leaves the connection half-open: everything that is sent is lost, and nothing is ever received.
    HalfOpen,
    /// A fault that flips one bit of the sent data, in the byte at this offset.
    FlipAt(usize),
}

impl StreamFault {
    pub const fn name(self) -> &'static str {
        match self {
            Self::ResetAfter(_) => "reset mid-body",
            Self::EndAfter(_) => "truncated body",
            Self::Drip => "byte drip",
            Self::HalfOpen => "half-open",
            Self::FlipAt(_) => "bit flip",
        }
    }
}

/// A queue of faults for one host. Each new connection that the host opens takes one fault.
#[derive(Default)]
pub struct StreamFaults {
    waiting: Mutex<VecDeque<StreamFault>>,
    fired: Mutex<BTreeMap<&'static str, u64>>,
}

impl StreamFaults {
    pub fn push(&self, fault: StreamFault) {
        locked(&self.waiting).push_back(fault);
    }

    /// Discards the queued faults. A connection that has already taken a fault keeps it.
    pub fn clear(&self) {
        locked(&self.waiting).clear();
    }

    /// Returns how often each kind of fault has affected a connection, by name.
    pub fn fired(&self) -> BTreeMap<&'static str, u64> {
        locked(&self.fired).clone()
    }

    pub(crate) fn meet(self: &Arc<Self>, inner: TcpStream) -> BoxStream {
        let Some(fault) = locked(&self.waiting).pop_front() else { return Box::new(inner) };
        Box::new(FaultyStream {
            inner,
            fault,
            faults: self.clone(),
            shown: false,
            read_bytes: 0,
            sent_bytes: 0,
            pause: None,
        })
    }
}

fn locked<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

struct FaultyStream {
    inner: TcpStream,
    fault: StreamFault,
    faults: Arc<StreamFaults>,
    shown: bool,
    read_bytes: usize,
    sent_bytes: usize,
    pause: Option<Pin<Box<Sleep>>>,
}

impl FaultyStream {
    fn show(&mut self) {
        if !std::mem::replace(&mut self.shown, true) {
            *locked(&self.faults.fired).entry(self.fault.name()).or_default() += 1;
        }
    }

    fn poll_pause(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        if let Some(pause) = &mut self.pause {
            ready!(pause.as_mut().poll(cx));
            self.pause = None;
        }
        Poll::Ready(())
    }

    /// Reads at most `limit` bytes from the underlying simulated connection.
    fn poll_some(&mut self, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>, limit: usize) -> Poll<io::Result<()>> {
        let mut piece = vec![0; limit.min(buf.remaining())];
        let mut part = ReadBuf::new(&mut piece);
        ready!(Pin::new(&mut self.inner).poll_read(cx, &mut part))?;
        self.read_bytes += part.filled().len();
        buf.put_slice(part.filled());
        Poll::Ready(Ok(()))
    }
}

impl AsyncRead for FaultyStream {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        match self.fault {
            StreamFault::HalfOpen => {
                self.show();
                Poll::Pending
            }
            StreamFault::Drip => {
                ready!(self.poll_pause(cx));
                ready!(self.poll_some(cx, buf, DRIP_BYTES))?;
                self.show();
                self.pause = Some(Box::pin(sleep(DRIP_PAUSE)));
                Poll::Ready(Ok(()))
            }
            StreamFault::ResetAfter(bytes) | StreamFault::EndAfter(bytes) if self.read_bytes >= bytes => {
                self.show();
                let reset = matches!(self.fault, StreamFault::ResetAfter(_));
                Poll::Ready(if reset { Err(io::ErrorKind::ConnectionReset.into()) } else { Ok(()) })
            }
            StreamFault::ResetAfter(bytes) | StreamFault::EndAfter(bytes) => {
                let left = bytes - self.read_bytes;
                self.poll_some(cx, buf, left)
            }
            StreamFault::FlipAt(_) => Pin::new(&mut self.inner).poll_read(cx, buf),
        }
    }
}

impl AsyncWrite for FaultyStream {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        match self.fault {
            StreamFault::HalfOpen => Poll::Ready(Ok(buf.len())),
            StreamFault::Drip => {
                ready!(self.poll_pause(cx));
                let sent = ready!(Pin::new(&mut self.inner).poll_write(cx, &buf[..buf.len().min(DRIP_BYTES)]))?;
                self.show();
                self.pause = Some(Box::pin(sleep(DRIP_PAUSE)));
                Poll::Ready(Ok(sent))
            }
            StreamFault::FlipAt(at) => {
                let mut piece = buf.to_vec();
                let met = at.checked_sub(self.sent_bytes).filter(|at| *at < piece.len());
                if let Some(at) = met {
                    piece[at] ^= 1 << (at % 7);
                }
                let sent = ready!(Pin::new(&mut self.inner).poll_write(cx, &piece))?;
                self.sent_bytes += sent;
                if met.is_some_and(|at| at < sent) {
                    self.show();
                }
                Poll::Ready(Ok(sent))
            }
            StreamFault::ResetAfter(_) | StreamFault::EndAfter(_) => Pin::new(&mut self.inner).poll_write(cx, buf),
        }
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.inner).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.inner).poll_shutdown(cx)
    }
}
