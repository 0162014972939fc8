//! A TCP connection whose ends both send in bulk, close their direction, and check every byte that they receive.
//!
//! The readers are slow until the test finishes the transfer, so that whoever acknowledges for them holds data meanwhile.

use std::io::{self, ErrorKind, Read, Write};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use anyhow::{Result, ensure};
use socket2::{Domain, SockRef, Socket, Type};

use crate::content::Content;
use crate::deadline::{DEADLINE, poll};
use crate::lab::Host;

/// A slow reader takes this much after each pause, which is about 1.6 MB/s.
const READ_BYTES: usize = 16 << 10;
const READ_PAUSE: Duration = Duration::from_millis(10);
const RECEIVE_BUFFER_BYTES: usize = 128 << 10;
/// A direction is under way once its reader has this much.
const UNDER_WAY_BYTES: u64 = 300_000;
/// An unbounded sender finishes with this much, once the test lets it.
const LAST_BYTES: u64 = 1 << 20;

/// How one end's reading has ended.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Ending {
    /// It has read every byte, and then the end of the file.
    Complete,
    Reset,
    /// It has read the end of the file too early, or other bytes than were sent.
    Damaged(String),
    /// Nothing has arrived for a long time, or the test has given up.
    Stalled,
}

#[derive(Default)]
struct Direction {
    sent: AtomicU64,
    received: AtomicU64,
    has_sent_all: AtomicBool,
    /// Only one system call reports a reset. If the writer gets it, the reader of the same socket sees an end of file.
    is_writer_reset: AtomicBool,
}

#[derive(Default)]
struct Shared {
    /// What the client and the server send.
    directions: [Direction; 2],
    is_finishing: AtomicBool,
    is_abandoned: AtomicBool,
}

pub struct Duplex {
    /// The client's and the server's socket.
    pub ends: [Arc<TcpStream>; 2],
    shared: Arc<Shared>,
    threads: [JoinHandle<Ending>; 2],
}

/// Opens a connection whose listener exists only meanwhile. `source_port` may be 0, or that of an earlier connection.
pub fn connect(client: &Host, source_port: u16, server: &Host, to: SocketAddr) -> Result<[TcpStream; 2]> {
    let bound = |port| {
        let socket = Socket::new(Domain::for_address(to), Type::STREAM, None)?;
        let any = if to.is_ipv4() { [0; 4].into() } else { [0u8; 16].into() };
        socket.set_reuse_address(true)?;
        socket.bind(&SocketAddr::new(any, port).into()).map(|()| socket)
    };
    let listener = server.run(|| bound(to.port()))?;
    listener.listen(1)?;
    listener.set_read_timeout(Some(DEADLINE))?;

    // An earlier connection keeps its ports until its last FIN has been acknowledged.
    let connecting = poll(DEADLINE, || {
        let connecting = client.run(|| bound(source_port))?;
        match connecting.connect_timeout(&to.into(), DEADLINE) {
            Err(e) if e.kind() == ErrorKind::AddrNotAvailable => Err(e.into()),
            connected => Ok(connected.map(|()| connecting)),
        }
    })??;
    Ok([connecting.into(), TcpListener::from(listener).accept()?.0])
}

impl Duplex {
    /// Starts both directions, or only that from the client, and waits until they are under way.
    pub fn start(ends: [TcpStream; 2], has_reply: bool) -> Result<Duplex> {
        let (ends, shared) = (ends.map(Arc::new), Arc::new(Shared::default()));
        for end in &ends {
            SockRef::from(&**end).set_recv_buffer_size(RECEIVE_BUFFER_BYTES)?;
            end.set_read_timeout(Some(DEADLINE))?;
            end.set_write_timeout(Some(DEADLINE))?;
        }

        let threads = [0, 1].map(|at| {
            let (stream, shared) = (ends[at].clone(), shared.clone());
            thread::spawn(move || shared.run_end(at, &stream, at == 0 || has_reply))
        });
        let directions = &shared.directions[..1 + usize::from(has_reply)];
        poll(DEADLINE, || {
            ensure!(
                directions.iter().all(|way| way.received.load(Relaxed) >= UNDER_WAY_BYTES),
                "the transfer is not under way"
            );
            Ok(())
        })?;
        Ok(Duplex { ends, shared, threads })
    }

    /// Lets the readers hurry and the senders end. Returns how the reading of the client and of the server has ended.
    pub fn finish(self) -> [Ending; 2] {
        self.shared.is_finishing.store(true, Relaxed);
        self.threads.map(|thread| thread.join().expect("an end does not panic"))
    }

    /// Like [`Self::finish`], for a transfer that may be unable to go on.
    pub fn abandon(self) -> [Ending; 2] {
        self.shared.is_abandoned.store(true, Relaxed);
        for end in &self.ends {
            // This fails only if the connection has already ended.
            let _ = end.shutdown(Shutdown::Both);
        }
        self.finish()
    }
}

impl Shared {
    fn run_end(&self, at: usize, stream: &TcpStream, is_sender: bool) -> Ending {
        let (own, other) = (&self.directions[at], &self.directions[1 - at]);
        let read = thread::scope(|scope| {
            scope.spawn(|| {
                let written = self.write(own, stream, if is_sender { Some(Content::new(at as u64)) } else { None });
                own.is_writer_reset.store(written.is_err_and(|e| e.kind() == ErrorKind::ConnectionReset), Relaxed);
            });
            self.read(other, stream, Content::new(1 - at as u64))
        });

        let received = other.received.load(Relaxed);
        match read {
            Err(e) if e.kind() == ErrorKind::InvalidData => Ending::Damaged(format!("wrong bytes after {received}")),
            _ if self.is_abandoned.load(Relaxed) => Ending::Stalled,
            _ if own.is_writer_reset.load(Relaxed) => Ending::Reset,
            Err(e) if e.kind() == ErrorKind::ConnectionReset => Ending::Reset,
            Err(_) => Ending::Stalled,
            Ok(()) if other.has_sent_all.load(Relaxed) && received == other.sent.load(Relaxed) => Ending::Complete,
            Ok(()) => Ending::Damaged(format!("an end of file after {received} bytes")),
        }
    }

    fn write(&self, own: &Direction, mut stream: &TcpStream, content: Option<Content>) -> io::Result<()> {
        if let Some(mut content) = content {
            while !self.is_finishing.load(Relaxed) {
                own.sent.fetch_add(io::copy(&mut (&mut content).take(100_000), &mut stream)?, Relaxed);
            }
            own.sent.fetch_add(io::copy(&mut content.take(LAST_BYTES), &mut stream)?, Relaxed);
        }
        stream.flush()?;
        own.has_sent_all.store(true, Relaxed);
        stream.shutdown(Shutdown::Write)
    }

    fn read(&self, other: &Direction, mut stream: &TcpStream, mut content: Content) -> io::Result<()> {
        let [mut buffer, mut expected] = [[0; READ_BYTES]; 2];
        loop {
            let bytes = stream.read(&mut buffer)?;
            if bytes == 0 {
                return Ok(());
            }
            content.fill(&mut expected[..bytes]);
            if buffer[..bytes] != expected[..bytes] {
                return Err(ErrorKind::InvalidData.into());
            }

            other.received.fetch_add(bytes as u64, Relaxed);
            if !self.is_finishing.load(Relaxed) {
                thread::sleep(READ_PAUSE.mul_f64(bytes as f64 / READ_BYTES as f64));
            }
        }
    }
}
