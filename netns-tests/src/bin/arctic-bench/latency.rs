//! How long a client waits for a short answer.

use std::io::{self, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::sync::Mutex;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use netns_tests::lab::Host;

pub const WORD_BYTES: usize = 100;
const KEPT_ASK_EACH: Duration = Duration::from_millis(100);
pub const PATIENCE: Duration = Duration::from_secs(15);

/// Times of asking until the answer, in milliseconds.
#[derive(Debug, Clone, Copy)]
pub struct Latency {
    pub p50: f64,
    pub p99: f64,
    /// Those without an answer.
    pub failed: usize,
}

impl Latency {
    pub fn of(times: Vec<Option<Duration>>) -> Latency {
        let failed = times.iter().filter(|time| time.is_none()).count();
        let mut answered: Vec<f64> = times.into_iter().flatten().map(|time| time.as_secs_f64() * 1e3).collect();
        answered.sort_by(f64::total_cmp);
        let at = |part: f64| answered.get((part * (answered.len().max(1) - 1) as f64).round() as usize).copied();
        let [p50, p99] = [0.5, 0.99].map(|part| at(part).unwrap_or(f64::INFINITY));
        Latency { p50, p99, failed }
    }

    /// Fails if a request got no answer, because the percentiles leave those out.
    pub fn all_answered(self) -> Result<Latency> {
        ensure!(self.failed == 0, "{} requests got no answer", self.failed);
        Ok(self)
    }
}

/// One new connection, until its answer.
pub fn once(client: &Host, echo: SocketAddr) -> Result<Duration> {
    Ok(client.run(|| ask_anew(echo))?)
}

/// Open loop: a new one is not late because those before it are.
pub fn new_connections(client: &Host, echo: SocketAddr, window: Duration, each: Duration) -> Latency {
    let (times, start) = (Mutex::new(vec![]), Instant::now());
    client.run(|| {
        thread::scope(|scope| {
            for n in 0..(window.as_secs_f64() / each.as_secs_f64()) as u32 {
                thread::sleep((start + n * each).saturating_duration_since(Instant::now()));
                scope.spawn(|| {
                    let answered = ask_anew(echo).ok();
                    times.lock().expect("no holder panics").push(answered);
                });
            }
        });
    });
    Latency::of(times.into_inner().expect("no holder panics"))
}

/// The answers of connections that stay open, after `ahead`.
pub fn kept_open(client: &Host, echo: SocketAddr, count: u32, window: Duration, ahead: Duration) -> Latency {
    let (times, start) = (Mutex::new(vec![]), Instant::now());
    client.run(|| {
        thread::scope(|scope| {
            for n in 0..count {
                let times = &times;
                scope.spawn(move || {
                    let Ok(mut stream) = TcpStream::connect_timeout(&echo, PATIENCE) else {
                        return times.lock().expect("no holder panics").push(None);
                    };
                    let mut next = start + ahead + n * KEPT_ASK_EACH / count;
                    // The first answer tells of the opening too.
                    let _ = ask(&mut stream);
                    while next < start + ahead + window {
                        thread::sleep(next.saturating_duration_since(Instant::now()));
                        let begun = Instant::now();
                        let answered = ask(&mut stream).is_ok().then(|| begun.elapsed());
                        times.lock().expect("no holder panics").push(answered);
                        if answered.is_none() {
                            return;
                        }
                        next = (next + KEPT_ASK_EACH).max(Instant::now());
                    }
                });
            }
        });
    });
    Latency::of(times.into_inner().expect("no holder panics"))
}

fn ask_anew(echo: SocketAddr) -> io::Result<Duration> {
    let begun = Instant::now();
    let mut stream = TcpStream::connect_timeout(&echo, PATIENCE)?;
    ask(&mut stream).map(|()| begun.elapsed())
}

/// One word there and back.
fn ask(stream: &mut TcpStream) -> io::Result<()> {
    let mut word = [7; WORD_BYTES];
    stream.set_nodelay(true)?;
    stream.set_read_timeout(Some(PATIENCE))?;
    stream.write_all(&word)?;
    stream.read_exact(&mut word)
}
