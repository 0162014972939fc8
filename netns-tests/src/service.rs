//! TCP test servers that run on plain threads, and their clients: an echo, a source address mirror and an HTTP file server.

use std::collections::BTreeMap;
use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::{IpAddr, Shutdown, SocketAddr, TcpListener, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use anyhow::{Context, Result};
use socket2::SockRef;

use crate::deadline::DEADLINE;
use crate::lab::Host;

/// The maximum size of an HTTP request line and its headers together.
const MAX_REQUEST_BYTES: u64 = 16 * 1024;

/// A TCP server inside a host, with one thread per connection. Dropping it closes the listener and all connections, and
/// joins their threads.
pub struct TcpService {
    address: SocketAddr,
    listener: TcpListener,
    stopping: Arc<AtomicBool>,
    acceptor: Option<JoinHandle<()>>,
}

struct Connection {
    stream: TcpStream,
    thread: JoinHandle<()>,
}

impl TcpService {
    /// Starts a server that calls `serve` for each connection. An error from `serve` ends only that connection.
    pub fn start(
        host: &Host,
        address: SocketAddr,
        serve: impl Fn(&TcpStream) -> io::Result<()> + Send + Sync + 'static,
    ) -> Result<TcpService> {
        let listener =
            host.run(|| TcpListener::bind(address)).with_context(|| format!("listening on {address} in {host}"))?;
        let address = listener.local_addr()?;
        let stopping = Arc::new(AtomicBool::new(false));
        let (accepting, stop_flag) = (listener.try_clone()?, stopping.clone());
        let acceptor = host.thread(move || accept(&accepting, &stop_flag, Arc::new(serve)))?;
        Ok(TcpService { address, listener, stopping, acceptor: Some(acceptor) })
    }

    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// Starts a server that echoes everything it receives, until end of file.
    pub fn echo(host: &Host, address: SocketAddr) -> Result<TcpService> {
        TcpService::start(host, address, |stream| {
            let (mut input, mut output) = (stream, stream);
            io::copy(&mut input, &mut output).map(drop)
        })
    }

    /// Starts a server that sends each client one line with the client's source address, and then closes the
    /// connection.
    pub fn mirror(host: &Host, address: SocketAddr) -> Result<TcpService> {
        TcpService::start(host, address, |mut stream| writeln!(stream, "{}", stream.peer_addr()?.ip().to_canonical()))
    }

    /// Starts an HTTP/1.1 server for `files`, whose keys are paths without the leading slash. The response header
    /// `X-Seen-From` gives the client's source address.
    pub fn files(host: &Host, address: SocketAddr, files: BTreeMap<String, Vec<u8>>) -> Result<TcpService> {
        TcpService::start(host, address, move |stream| serve_file(stream, &files))
    }
}

impl Drop for TcpService {
    fn drop(&mut self) {
        self.stopping.store(true, Ordering::Release);
        // Shutting the listener down wakes the accepting thread, because Linux makes accept() fail with EINVAL.
        let _ = SockRef::from(&self.listener).shutdown(Shutdown::Both);
        if self.acceptor.take().is_some_and(|acceptor| acceptor.join().is_err()) {
            eprintln!("service {}: panicked", self.address);
        }
    }
}

/// Connects from `client` to a [`TcpService::mirror`], and returns the source address that the mirror saw.
pub fn seen_from(client: &Host, mirror: SocketAddr) -> Result<IpAddr> {
    seen_from_within(client, mirror, DEADLINE)
}

/// Returns the client's source address as a mirror (a TCP server that reports it) sees it, like [`seen_from`], but with
/// `limit` as the timeout for connecting and for reading.
pub fn seen_from_within(client: &Host, mirror: SocketAddr, limit: Duration) -> Result<IpAddr> {
    client.run(|| {
        let mut stream = TcpStream::connect_timeout(&mirror, limit).context("connecting")?;
        stream.set_read_timeout(Some(limit))?;
        let mut line = String::new();
        stream.read_to_string(&mut line).context("reading the response")?;
        line.trim().parse().with_context(|| format!("the mirror {mirror} sent {line:?}, which is not an address"))
    })
}

type Serve = dyn Fn(&TcpStream) -> io::Result<()> + Send + Sync;

fn accept(listener: &TcpListener, stopping: &AtomicBool, serve: Arc<Serve>) {
    let mut open = Vec::<Connection>::new();
    while !stopping.load(Ordering::Acquire) {
        let Ok((stream, _)) = listener.accept() else { continue };
        let Ok(handle) = stream.try_clone() else { continue };
        let serve = serve.clone();
        let thread = thread::spawn(move || {
            // Ignore errors: the client may close at any time, and tests check the client's side.
            let _ = serve(&stream);
            let _ = stream.shutdown(Shutdown::Both);
        });
        open.retain(|connection| !connection.thread.is_finished());
        open.push(Connection { stream: handle, thread });
    }
    for connection in open {
        let _ = connection.stream.shutdown(Shutdown::Both);
        let _ = connection.thread.join();
    }
}

fn serve_file(stream: &TcpStream, files: &BTreeMap<String, Vec<u8>>) -> io::Result<()> {
    let seen_from = stream.peer_addr()?.ip();
    let mut lines = BufReader::new(stream.take(MAX_REQUEST_BYTES)).lines();
    let request = lines.next().unwrap_or(Ok(String::new()))?;
    for header in lines.by_ref() {
        if header?.is_empty() {
            break;
        }
    }
    let mut words = request.split(' ');
    let file = match (words.next(), words.next()) {
        (Some("GET"), Some(path)) => files.get(path.trim_start_matches('/')),
        _ => None,
    };
    let (status, body) = match file {
        Some(body) => ("200 OK", body.as_slice()),
        None => ("404 Not Found", &b"no such file\n"[..]),
    };
    let head = format!(
        "HTTP/1.1 {status}\r\nContent-Length: {}\r\nX-Seen-From: {}\r\nConnection: close\r\n\r\n",
        body.len(),
        seen_from.to_canonical()
    );
    let mut out = stream;
    out.write_all(head.as_bytes())?;
    out.write_all(body)
}

/// Writes a few bytes to one connection after another while `work` runs, and ignores failures. Many connections thus keep sending
/// through a short outage, in which one would soon use up its congestion window.
pub fn trickle_during<T: Send>(streams: &[TcpStream], work: impl FnOnce() -> T + Send) -> T {
    streams.iter().for_each(|stream| stream.set_nodelay(true).expect("the socket is open"));
    thread::scope(|scope| {
        let worker = scope.spawn(work);
        for mut stream in streams.iter().cycle().take_while(|_| !worker.is_finished()) {
            let _ = stream.write(b"secret");
            // This pause limits the rate. Only the end of the work ends the loop.
            thread::sleep(Duration::from_millis(1));
        }
        worker.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    })
}
