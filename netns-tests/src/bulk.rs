//! Bulk TCP transfers with a chosen congestion control. Throughput is measured at the receiver, starting from the first
//! `connect()`.
//!
//! The client sends [`server`] one of these lines, which also works by hand with `nc`:
//!
//! - `send <congestion> <seed> <bytes>`: the server sends that many bytes of [`Content`]. With 0 bytes it sends until
//!   the client closes the connection.
//! - `take`: the server reads to end of file and responds with `<bytes> <sha256>`.
//! - `drain <ms>`: the server counts the bytes that arrive within that time after the line, and responds with
//!   `<bytes> <µs> <bytes in the second half> <µs of the second half>`.

use std::fmt;
use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::{Shutdown, SocketAddr, TcpStream};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use socket2::SockRef;

use crate::content::{Content, digest};
use crate::deadline::DEADLINE;
use crate::lab::Host;
use crate::service::TcpService;

/// How long [`download_between`] goes on after its measurement.
pub const OVERLAP: Duration = Duration::from_millis(500);
const BLOCK_BYTES: usize = 256 * 1024;
const PAGE_BYTES: usize = 4096;
const MAX_LINE_BYTES: u64 = 200;

/// The amount and rate of data that arrived during a measurement window.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct Throughput {
    pub bytes: u64,
    pub seconds: f64,
    /// The mean throughput over the whole measurement window, including connection setup and slow start.
    pub mbps: f64,
    pub second_half_mbps: f64,
}

/// The number of bytes that the receiver of a bulk transfer read, and the time that this took, both for the whole
/// measurement and for its second half. The times are measured, because the last read may return late on a busy
/// machine.
#[derive(Debug, Clone, Copy)]
struct Counted {
    bytes: u64,
    time: Duration,
    second_half_bytes: u64,
    second_half: Duration,
}

impl Counted {
    fn throughput(self) -> Throughput {
        let mbps = |bytes: u64, time: Duration| bytes as f64 * 8.0 / 1e6 / time.as_secs_f64();
        Throughput {
            bytes: self.bytes,
            seconds: self.time.as_secs_f64(),
            mbps: mbps(self.bytes, self.time),
            second_half_mbps: mbps(self.second_half_bytes, self.second_half),
        }
    }

    fn to_line(self) -> String {
        let (time, second_half) = (self.time.as_micros(), self.second_half.as_micros());
        format!("{} {time} {} {second_half}", self.bytes, self.second_half_bytes)
    }

    fn of_line(line: &str) -> Option<Counted> {
        let numbers = line.split_whitespace().map(str::parse::<u64>).collect::<Result<Vec<_>, _>>().ok()?;
        let [bytes, time, second_half_bytes, second_half] = numbers[..] else { return None };
        let (time, second_half) = (Duration::from_micros(time), Duration::from_micros(second_half));
        Some(Counted { bytes, time, second_half_bytes, second_half })
    }
}

impl fmt::Display for Throughput {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:.1} Mbit/s (second half {:.1}) in {:.1} s", self.mbps, self.second_half_mbps, self.seconds)
    }
}

/// Starts the TCP server for bulk transfers, which the download and upload measurements connect to.
pub fn server(host: &Host, address: SocketAddr) -> Result<TcpService> {
    TcpService::start(host, address, serve)
}

/// Measures a download for the duration `window`. The server sends as fast as `congestion` (`cubic`, `bbr` or `reno`)
/// allows.
pub fn download(client: &Host, server: SocketAddr, congestion: &str, window: Duration) -> Result<Throughput> {
    client.run(|| {
        let start = Instant::now();
        let stream = open(server, congestion)?;
        writeln!(&stream, "send {congestion} 1 0")?;
        let counted = count(&stream, start, window).context("reading the download")?;
        ensure!(counted.bytes > 0, "nothing arrived from {server} within {window:?}");
        Ok(counted.throughput())
    })
}

/// Downloads `bytes` bytes, and fails unless all of them arrive.
pub fn download_whole(client: &Host, server: SocketAddr, congestion: &str, bytes: u64) -> Result<()> {
    client.run(|| {
        let stream = open(server, congestion)?;
        // A request in several writes would wait a further RTT for Nagle's algorithm.
        (&stream).write_all(format!("send {congestion} 1 {bytes}\n").as_bytes())?;
        let read = io::copy(&mut &stream, &mut io::sink()).context("reading the download")?;
        ensure!(read == bytes, "{read} of {bytes} bytes arrived from {server}");
        Ok(())
    })
}

/// Measures an upload that uses `congestion` for the duration `window`. The server starts counting when the request
/// line arrives.
pub fn upload(client: &Host, server: SocketAddr, congestion: &str, window: Duration) -> Result<Throughput> {
    client.run(|| {
        let start = Instant::now();
        let stream = open(server, congestion)?;
        writeln!(&stream, "drain {}", window.as_millis())?;
        let sender = stream.try_clone()?;
        sender.set_write_timeout(Some(Duration::from_millis(100)))?;
        let block = vec![0x5a; BLOCK_BYTES];
        while start.elapsed() < window {
            match (&sender).write(&block) {
                Ok(_) => {}
                Err(error) if is_timeout(&error) => {}
                // The server responds and closes when its window ends, which may be before the client's window ends.
                Err(error)
                    if error.kind() == io::ErrorKind::BrokenPipe || error.kind() == io::ErrorKind::ConnectionReset =>
                {
                    break;
                }
                Err(error) => return Err(error).context("sending the upload"),
            }
        }
        let answer = read_line(&stream).context("reading the server's byte count")?;
        // Reset the connection, because the unsent data would otherwise compete with the next measurement.
        socket2::SockRef::from(&stream).set_linger(Some(Duration::ZERO))?;
        let counted =
            Counted::of_line(&answer).with_context(|| format!("the server sent a malformed response: {answer:?}"))?;
        Ok(counted.throughput())
    })
}

/// Starts a download, and returns its throughput in Mbit/s between the instants `from` and `until`. The download
/// continues briefly after `until`, so that it still competes with any other flow that is measured over the same
/// period.
pub fn download_between(
    client: &Host,
    server: SocketAddr,
    congestion: &str,
    from: Instant,
    until: Instant,
) -> Result<f64> {
    client.run(|| {
        let mut stream = open(server, congestion)?;
        writeln!(&stream, "send {congestion} 1 0")?;
        let (mut buffer, mut bytes, mut reads) = (vec![0; BLOCK_BYTES], 0, [None; 2]);
        while Instant::now() < until + OVERLAP {
            let read = stream.read(&mut buffer).context("reading the download")?;
            ensure!(read > 0, "{server} closed the connection");
            let now = Instant::now();
            bytes += read as u64;
            for (last, end) in reads.iter_mut().zip([from, until]) {
                if now <= end {
                    *last = Some((bytes, now));
                }
            }
        }
        let [Some((before, began)), Some((after, ended))] = reads else { bail!("nothing arrived before {from:?}") };
        Ok((after - before) as f64 * 8.0 / 1e6 / (ended - began).as_secs_f64())
    })
}

/// Starts a download, and returns its throughput in Mbit/s in each of the first `seconds` after `start`.
pub fn download_each_second(
    client: &Host,
    server: SocketAddr,
    congestion: &str,
    start: Instant,
    seconds: u32,
) -> Result<Vec<f64>> {
    client.run(|| {
        let mut stream = open(server, congestion)?;
        writeln!(&stream, "send {congestion} 1 0")?;

        let (mut buffer, mut rates) = (vec![0; BLOCK_BYTES], vec![0.0; seconds as usize]);
        loop {
            let read = stream.read(&mut buffer).context("reading the download")?;
            ensure!(read > 0, "{server} closed the connection");
            let Some(rate) = rates.get_mut(start.elapsed().as_secs() as usize) else { return Ok(rates) };
            *rate += read as f64 * 8.0 / 1e6;
        }
    })
}

/// Downloads `bytes` bytes of the pseudo-random stream generated from `seed`, and verifies their SHA-256 digest.
pub fn fetch_exactly(client: &Host, server: SocketAddr, seed: u64, bytes: u64) -> Result<()> {
    client.run(|| {
        let stream = open(server, "cubic")?;
        writeln!(&stream, "send cubic {seed} {bytes}")?;
        let found = digest(&stream).context("reading the response")?;
        let expected = digest(Content::new(seed).take(bytes))?;
        ensure!(found == expected, "sent {expected:?}, but received {found:?}");
        Ok(())
    })
}

/// Uploads `bytes` bytes of the content generated from `seed`, half-closes the connection, and verifies the digest that
/// the server returns.
pub fn push_exactly(client: &Host, server: SocketAddr, seed: u64, bytes: u64) -> Result<()> {
    client.run(|| {
        let stream = open(server, "cubic")?;
        writeln!(&stream, "take")?;
        io::copy(&mut Content::new(seed).take(bytes), &mut &stream).context("sending")?;
        stream.shutdown(Shutdown::Write)?;
        // The gateways may still hold megabytes of the upload, and the client cannot see them move. Allow one deadline for
        // each MiB, so that this wait demands no throughput.
        stream.set_read_timeout(Some(DEADLINE * (1 + (bytes >> 20).min(16) as u32)))?;
        let found = read_line(&stream).context("reading the digest")?;
        let (hex, bytes) = digest(Content::new(seed).take(bytes))?;
        ensure!(found == format!("{bytes} {hex}"), "sent {bytes} {hex}, but the server received {found}");
        Ok(())
    })
}

/// Sets the congestion control of a socket by name.
pub fn set_congestion(stream: &TcpStream, congestion: &str) -> io::Result<()> {
    SockRef::from(stream).set_tcp_congestion(congestion.as_bytes())
}

fn open(server: SocketAddr, congestion: &str) -> Result<TcpStream> {
    let stream = TcpStream::connect_timeout(&server, DEADLINE).with_context(|| format!("connecting to {server}"))?;
    set_congestion(&stream, congestion).with_context(|| format!("setting congestion control {congestion}"))?;
    stream.set_read_timeout(Some(DEADLINE))?;
    stream.set_write_timeout(Some(DEADLINE))?;
    Ok(stream)
}

/// Reads until `window` after `start`, and counts the bytes in the whole window and in its second half.
fn count(mut stream: &TcpStream, start: Instant, window: Duration) -> io::Result<Counted> {
    // Align the buffer to a page. A large allocation starts 16 bytes into a page, and AMD processors copy whole pages
    // to such an address many times more slowly, which would take CPU time from the software being measured.
    let mut buffer = vec![0; BLOCK_BYTES + PAGE_BYTES];
    let page = buffer.as_ptr().align_offset(PAGE_BYTES);
    let (mut bytes, mut first_half_bytes, mut first_half) = (0, 0, window / 2);
    loop {
        let time = start.elapsed();
        if time >= window {
            let second_half_bytes = bytes - first_half_bytes;
            return Ok(Counted { bytes, time, second_half_bytes, second_half: time - first_half });
        }
        stream.set_read_timeout(Some(window - time))?;
        match stream.read(&mut buffer[page..][..BLOCK_BYTES]) {
            Ok(0) => return Err(io::ErrorKind::UnexpectedEof.into()),
            Ok(read) => bytes += read as u64,
            Err(error) if is_timeout(&error) => {}
            Err(error) => return Err(error),
        }
        let time = start.elapsed();
        if time < window / 2 {
            (first_half_bytes, first_half) = (bytes, time);
        }
    }
}

fn serve(mut stream: &TcpStream) -> io::Result<()> {
    let line = read_line(stream)?;
    let words: Vec<&str> = line.split_whitespace().collect();
    match words[..] {
        ["send", congestion, seed, bytes] => {
            set_congestion(stream, congestion)?;
            let (seed, bytes) = (number(seed)?, number(bytes)?);
            send(stream, Content::new(seed), if bytes == 0 { u64::MAX } else { bytes })
        }
        ["take"] => {
            let (hex, bytes) = digest(stream)?;
            writeln!(stream, "{bytes} {hex}")
        }
        ["drain", ms] => {
            let counted = count(stream, Instant::now(), Duration::from_millis(number(ms)?))?;
            writeln!(stream, "{}", counted.to_line())?;
            // Closing with unread data would reset the connection and lose the response.
            stream.shutdown(Shutdown::Write)?;
            stream.set_read_timeout(Some(DEADLINE))?;
            io::copy(&mut stream, &mut io::sink()).map(drop)
        }
        _ => Err(io::Error::new(io::ErrorKind::InvalidInput, line)),
    }
}

fn send(mut stream: &TcpStream, mut content: Content, mut bytes: u64) -> io::Result<()> {
    let mut block = vec![0; BLOCK_BYTES];
    while bytes > 0 {
        let len = bytes.min(BLOCK_BYTES as u64) as usize;
        content.fill(&mut block[..len]);
        stream.write_all(&block[..len])?;
        bytes -= len as u64;
    }
    Ok(())
}

/// Reads one line, a byte at a time, so that the data after it stays in the socket.
fn read_line(stream: &TcpStream) -> io::Result<String> {
    let mut line = String::new();
    BufReader::with_capacity(1, stream.take(MAX_LINE_BYTES)).read_line(&mut line)?;
    Ok(line.trim_end().to_owned())
}

fn number(word: &str) -> io::Result<u64> {
    word.parse().map_err(|_| io::Error::new(io::ErrorKind::InvalidInput, word))
}

fn is_timeout(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::WouldBlock | io::ErrorKind::TimedOut | io::ErrorKind::Interrupted)
}
