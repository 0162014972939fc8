//! The TCP traffic of an office: endless transfers and the objects of pages. Each receiver checks every byte.

use std::io::{self, ErrorKind, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use arctic_links::Office;

use crate::bulk::set_congestion;
use crate::content::Content;

const REQUEST_BYTES: usize = 100;
const BLOCK_BYTES: usize = 64 << 10;
const SEED: u64 = 1;
const ENDLESS: usize = usize::MAX;

/// What a connection carries. Every byte of its request holds this value.
#[derive(Debug, Clone, Copy)]
pub(super) enum Kind {
    Upload,
    Download,
    /// One short exchange.
    Greeting,
    /// One short exchange, and then an object of a page.
    Object,
}

/// Counts the payload that arrives.
#[derive(Default)]
pub(super) struct Meter {
    pub bytes: AtomicU64,
    pub is_corrupt: AtomicBool,
}

pub(super) fn serve(mut stream: &TcpStream, congestion: &str, uploaded: &Meter) -> io::Result<()> {
    set_congestion(stream, congestion)?;
    stream.set_nodelay(true)?;
    let mut request = [0; REQUEST_BYTES];
    stream.read_exact(&mut request)?;
    match request[0] {
        kind if kind == Kind::Upload as u8 => receive(stream, ENDLESS, uploaded),
        kind if kind == Kind::Download as u8 => send(stream, ENDLESS),
        _ => {
            send(stream, REQUEST_BYTES)?;
            stream.read_exact(&mut request)?;
            send(stream, Office::OBJECT_BYTES)
        }
    }
}

/// Opens connections from the calling thread's network namespace, and abandons them at `end`.
#[derive(Clone, Copy)]
pub(super) struct Client {
    pub congestion: &'static str,
    pub end: Instant,
}

impl Client {
    /// Returns when the connection finished, or `None` if it was still running at the end.
    pub(crate) fn run(self, server: SocketAddr, kind: Kind, meter: &Meter) -> Result<Option<Instant>> {
        match self.exchange(server, kind, meter) {
            Ok(()) => Ok(Some(Instant::now())),
            Err(error) if matches!(error.kind(), ErrorKind::TimedOut | ErrorKind::WouldBlock) => Ok(None),
            Err(error) => Err(error).with_context(|| format!("the {kind:?} connection to {server} failed")),
        }
    }

    fn exchange(self, server: SocketAddr, kind: Kind, meter: &Meter) -> io::Result<()> {
        let stream = TcpStream::connect_timeout(&server, time_until(self.end)?)?;
        set_congestion(&stream, self.congestion)?;
        stream.set_nodelay(true)?;
        let (mut stream, request) = (WithDeadline(stream, self.end), [kind as u8; REQUEST_BYTES]);
        stream.write_all(&request)?;
        match kind {
            Kind::Upload => send(stream, ENDLESS),
            Kind::Download => receive(stream, ENDLESS, meter),
            Kind::Greeting => receive(stream, REQUEST_BYTES, meter),
            Kind::Object => {
                receive(&mut stream, REQUEST_BYTES, meter)?;
                stream.write_all(&request)?;
                receive(stream, Office::OBJECT_BYTES, meter)
            }
        }
    }
}

fn send(mut stream: impl Write, mut left: usize) -> io::Result<()> {
    let (mut content, mut block) = (Content::new(SEED), vec![0; BLOCK_BYTES]);
    while left > 0 {
        let block = &mut block[..left.min(BLOCK_BYTES)];
        content.fill(block);
        stream.write_all(block)?;
        left -= block.len();
    }
    Ok(())
}

fn receive(mut stream: impl Read, mut left: usize, meter: &Meter) -> io::Result<()> {
    let (mut content, mut block, mut expected) = (Content::new(SEED), vec![0; BLOCK_BYTES], vec![0; BLOCK_BYTES]);
    while left > 0 {
        let bytes = match stream.read(&mut block[..left.min(BLOCK_BYTES)]) {
            Ok(0) => return Err(ErrorKind::UnexpectedEof.into()),
            Err(error) if error.kind() == ErrorKind::Interrupted => continue,
            read => read?,
        };
        content.fill(&mut expected[..bytes]);
        meter.is_corrupt.fetch_or(block[..bytes] != expected[..bytes], Ordering::Relaxed);
        meter.bytes.fetch_add(bytes as u64, Ordering::Relaxed);
        left -= bytes;
    }
    Ok(())
}

fn time_until(end: Instant) -> io::Result<Duration> {
    end.checked_duration_since(Instant::now()).filter(|left| !left.is_zero()).ok_or(ErrorKind::TimedOut.into())
}

struct WithDeadline(TcpStream, Instant);

impl Read for WithDeadline {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.0.set_read_timeout(Some(time_until(self.1)?))?;
        self.0.read(buffer)
    }
}

impl Write for WithDeadline {
    fn write(&mut self, buffer: &[u8]) -> io::Result<usize> {
        self.0.set_write_timeout(Some(time_until(self.1)?))?;
        self.0.write(buffer)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.0.flush()
    }
}
