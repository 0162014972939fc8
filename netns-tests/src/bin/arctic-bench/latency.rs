//! How long a client waits for a short answer.

use std::io::{self, Read, Write};
use std::net::{IpAddr, Ipv4Addr, SocketAddr, TcpStream};
use std::sync::Mutex;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::Result;
use netns_tests::lab::Host;
use netns_tests::topology::LONDON_LAN;
use socket2::{Domain, Socket, Type};

const WORD_BYTES: usize = 100;
/// Many clients of one server.
const CROWD_EACH: Duration = Duration::from_micros(500);
const CROWD_WINDOW: Duration = Duration::from_secs(30);
const CROWD_CLIENTS: [IpAddr; 4] = [crowded(101), crowded(102), crowded(103), crowded(104)];
const CROWD_FIRST_PORT: u16 = 20_000;
const KEPT_ASK_EACH: Duration = Duration::from_millis(100);
const PATIENCE: Duration = Duration::from_secs(15);
/// Each is a thread, of which a process can have some 30,000. Who would be one more is not answered.
const WAITING_MAX: usize = 10_000;

/// Times of asking until the answer, in milliseconds.
#[derive(Debug, Clone, Copy)]
pub struct Latency {
    pub p50: f64,
    pub p99: f64,
    /// Those without an answer.
    pub failed: usize,
}

impl Latency {
    fn of(times: Vec<Option<Duration>>) -> Latency {
        let failed = times.iter().filter(|time| time.is_none()).count();
        let mut answered: Vec<f64> = times.into_iter().flatten().map(|time| time.as_secs_f64() * 1e3).collect();
        answered.sort_by(f64::total_cmp);
        let at = |part: f64| answered.get((part * (answered.len().max(1) - 1) as f64).round() as usize).copied();
        let [p50, p99] = [0.5, 0.99].map(|part| at(part).unwrap_or(f64::INFINITY));
        Latency { p50, p99, failed }
    }
}

/// One new connection, until its answer.
pub fn once(client: &Host, echo: SocketAddr) -> Result<Duration> {
    let begun = Instant::now();
    client.run(|| ask(&mut connect(None, echo)?))?;
    Ok(begun.elapsed())
}

/// 2,000 new connections a second, for half a minute.
pub fn crowd(client: &Host, echo: SocketAddr) -> Result<Latency> {
    for address in CROWD_CLIENTS {
        client.sh(&format!(
            "ip address replace {address}/32 dev $(ip -o route get {LONDON_LAN} | sed 's/.* dev //; s/ .*//')"
        ))?;
    }
    // Each from a port of its own, for who closes first keeps it for a minute.
    let from = |n| {
        let (client, nth) = (n as usize % CROWD_CLIENTS.len(), n as usize / CROWD_CLIENTS.len());
        Some(SocketAddr::new(CROWD_CLIENTS[client], CROWD_FIRST_PORT + nth as u16))
    };
    Ok(new_connections(client, from, echo, CROWD_WINDOW, CROWD_EACH))
}

/// Open loop: a new one is not late because those before it are.
pub fn new_connections(
    client: &Host,
    from: impl Fn(u32) -> Option<SocketAddr> + Sync,
    echo: SocketAddr,
    window: Duration,
    each: Duration,
) -> Latency {
    let (times, waiting, start) = (Mutex::new(vec![]), AtomicUsize::new(0), Instant::now());
    client.run(|| {
        thread::scope(|scope| {
            for n in 0..(window.as_secs_f64() / each.as_secs_f64()) as u32 {
                thread::sleep((start + n * each).saturating_duration_since(Instant::now()));
                if waiting.load(Relaxed) >= WAITING_MAX {
                    times.lock().expect("no holder panics").push(None);
                    continue;
                }
                waiting.fetch_add(1, Relaxed);
                let (from, times, waiting) = (from(n), &times, &waiting);
                scope.spawn(move || {
                    let begun = Instant::now();
                    let answered =
                        connect(from, echo).and_then(|mut stream| ask(&mut stream).map(|()| begun.elapsed()));
                    times.lock().expect("no holder panics").push(answered.ok());
                    waiting.fetch_sub(1, Relaxed);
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

const fn crowded(host: u8) -> IpAddr {
    IpAddr::V4(Ipv4Addr::new(10, 71, 1, host))
}

fn connect(from: Option<SocketAddr>, to: SocketAddr) -> io::Result<TcpStream> {
    let socket = Socket::new(Domain::for_address(to), Type::STREAM, None)?;
    if let Some(from) = from {
        socket.set_reuse_address(true)?;
        socket.bind(&from.into())?;
    }
    socket.connect_timeout(&to.into(), PATIENCE)?;
    Ok(socket.into())
}

/// One word there and back.
fn ask(stream: &mut TcpStream) -> io::Result<()> {
    let mut word = [7; WORD_BYTES];
    stream.set_nodelay(true)?;
    stream.set_read_timeout(Some(PATIENCE))?;
    stream.write_all(&word)?;
    stream.read_exact(&mut word)
}
