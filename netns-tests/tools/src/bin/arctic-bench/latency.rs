//! Measures how long a client waits for the response to a small request.

use std::collections::VecDeque;
use std::io::{self, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::sync::{Mutex, mpsc};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use netns_tests::lab::Host;
use netns_tests::world::DEADLINE;

pub(crate) const REQUEST_BYTES: usize = 100;
const REQUEST_INTERVAL: Duration = Duration::from_millis(100);
pub(crate) const REQUEST_TIMEOUT: Duration = Duration::from_secs(15);

/// Percentiles of the time from request to response, in milliseconds.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Latency {
    pub p50: f64,
    pub p99: f64,
    /// The number of requests that got no response.
    pub failed: usize,
}

impl Latency {
    pub(crate) fn of(times: Vec<Option<Duration>>) -> Latency {
        let failed = times.iter().filter(|time| time.is_none()).count();
        let mut answered: Vec<f64> = times.into_iter().flatten().map(|time| time.as_secs_f64() * 1e3).collect();
        answered.sort_by(f64::total_cmp);
        let at = |part: f64| answered.get((part * (answered.len().max(1) - 1) as f64).round() as usize).copied();
        let [p50, p99] = [0.5, 0.99].map(|part| at(part).unwrap_or(f64::INFINITY));
        Latency { p50, p99, failed }
    }

    /// Fails if any request of the latency measurement got no response, because the percentiles leave such requests
    /// out.
    pub(crate) fn all_answered(self) -> Result<Latency> {
        ensure!(self.failed == 0, "{} requests got no response", self.failed);
        Ok(self)
    }
}

/// Opens one connection, and returns the time until its first response.
pub(crate) fn once(client: &Host, echo: SocketAddr) -> Result<Duration> {
    Ok(client.run(|| ask_on_new_connection(echo))?)
}

/// Opens a new connection every `each`, and measures the time until each one gets its first response. The schedule is
/// fixed (open loop), so a slow connection does not delay later ones.
pub(crate) fn new_connections(client: &Host, echo: SocketAddr, window: Duration, each: Duration) -> Latency {
    let (times, start) = (Mutex::new(vec![]), Instant::now());
    client.run(|| {
        thread::scope(|scope| {
            for n in 0..(window.as_secs_f64() / each.as_secs_f64()) as u32 {
                // Connections open on a fixed schedule, however late their responses are.
                thread::sleep((start + n * each).saturating_duration_since(Instant::now()));
                scope.spawn(|| {
                    let answered = ask_on_new_connection(echo).ok();
                    times.lock().expect("the mutex is not poisoned").push(answered);
                });
            }
        });
    });
    Latency::of(times.into_inner().expect("the mutex is not poisoned"))
}

/// Opens `count` connections to an echo server, and measures the latency of repeated small requests on them for the
/// duration `window`. The measurement starts after the delay `ahead`.
pub(crate) fn kept_open(client: &Host, echo: SocketAddr, count: u32, window: Duration, ahead: Duration) -> Latency {
    let (times, start) = (Mutex::new(vec![]), Instant::now());
    client.run(|| {
        thread::scope(|scope| {
            for n in 0..count {
                let times = &times;
                scope.spawn(move || {
                    let Ok(mut stream) = TcpStream::connect_timeout(&echo, REQUEST_TIMEOUT) else {
                        return times.lock().expect("the mutex is not poisoned").push(None);
                    };
                    let mut next = start + ahead + n * REQUEST_INTERVAL / count;
                    // The first response is not measured, because it includes the connection setup.
                    let _ = ask(&mut stream);
                    while next < start + ahead + window {
                        // Wait until the next request is due.
                        thread::sleep(next.saturating_duration_since(Instant::now()));
                        let begun = Instant::now();
                        let answered = ask(&mut stream).is_ok().then(|| begun.elapsed());
                        times.lock().expect("the mutex is not poisoned").push(answered);
                        if answered.is_none() {
                            return;
                        }
                        next = (next + REQUEST_INTERVAL).max(Instant::now());
                    }
                });
            }
        });
    });
    Latency::of(times.into_inner().expect("the mutex is not poisoned"))
}

/// Opens a connection to an echo server, and waits for a first response, so that every proxy on the way has connected.
pub(crate) fn connect(client: &Host, echo: SocketAddr) -> Result<TcpStream> {
    let mut stream = client.run(|| TcpStream::connect_timeout(&echo, DEADLINE))?;
    ask(&mut stream)?;
    Ok(stream)
}

/// Sends ten requests a second until `until`, without waiting for responses, so that a stall counts once for each
/// request that it delays. Returns their round trips in ascending order. A request that is still unanswered at the end
/// counts with its age, if that exceeds the median of the answered ones; a younger one says nothing.
pub(crate) fn pipelined(mut stream: &TcpStream, until: Instant) -> Result<Vec<Duration>> {
    let (mut unanswered, mut times, mut next) = (VecDeque::new(), vec![], Instant::now());
    let (mut buffer, mut received) = ([0; 16 * REQUEST_BYTES], 0);
    thread::scope(|scope| -> Result<()> {
        let (sent, sendings) = mpsc::channel();
        let mut output = stream;
        let writer = scope.spawn(move || -> io::Result<()> {
            while next < until && sent.send(Instant::now()).is_ok() {
                output.write_all(&[7; REQUEST_BYTES])?;
                next += REQUEST_INTERVAL;
                // Requests leave on a fixed schedule, however late their responses are.
                thread::sleep(next.min(until).saturating_duration_since(Instant::now()));
            }
            Ok(())
        });
        stream.set_write_timeout(Some(REQUEST_TIMEOUT))?;
        while let Some(left) = until.checked_duration_since(Instant::now()).filter(|left| !left.is_zero()) {
            stream.set_read_timeout(Some(left))?;
            match stream.read(&mut buffer) {
                Ok(0) => bail!("the echo server closed the connection"),
                Ok(read) => received += read,
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                Err(error) => return Err(error).context("reading the echo"),
            }
            unanswered.extend(sendings.try_iter());
            let answered = received / REQUEST_BYTES - times.len();
            times.extend(unanswered.drain(..answered).map(|begun| begun.elapsed()));
        }
        writer.join().expect("a client does not panic").context("sending to the echo server")
    })?;
    times.sort();
    let median = times.get(times.len() / 2).copied().unwrap_or_default();
    times.extend(unanswered.into_iter().map(|begun| until - begun).filter(|age| *age > median));
    times.sort();
    ensure!(!times.is_empty(), "no request was sent to the echo server");
    Ok(times)
}

fn ask_on_new_connection(echo: SocketAddr) -> io::Result<Duration> {
    let begun = Instant::now();
    let mut stream = TcpStream::connect_timeout(&echo, REQUEST_TIMEOUT)?;
    ask(&mut stream).map(|()| begun.elapsed())
}

/// Sends one small request and reads its echo.
fn ask(stream: &mut TcpStream) -> io::Result<()> {
    let mut payload = [7; REQUEST_BYTES];
    stream.set_nodelay(true)?;
    stream.set_read_timeout(Some(REQUEST_TIMEOUT))?;
    stream.write_all(&payload)?;
    stream.read_exact(&mut payload)
}
