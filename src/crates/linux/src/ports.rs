//! Chooses the source port of an outgoing connection when the kernel's own choice is not good enough.

use arctic_core::model::lock;
use socket2::{SockAddr, Socket};
use std::{
    future::poll_fn,
    io,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr},
    ops::RangeInclusive,
    pin::pin,
    sync::{
        Arc, LazyLock, Mutex,
        atomic::{AtomicUsize, Ordering::Relaxed},
    },
    task::Poll,
    time::Duration,
};
use tokio::{
    net::{TcpSocket, TcpStream},
    time::Instant,
};

/// The ports that only privileged programs can bind. Some servers (NFS, rsh, lpd) accept connections only from these.
const RESERVED: RangeInclusive<u16> = 1..=1023;
/// The privileged ports that clients use. Lower ports are for servers (rresvport(3)).
const RESERVED_FOR_CLIENTS: RangeInclusive<u16> = 512..=1023;
const LOCAL_RANGE_FILE: &str = "/proc/sys/net/ipv4/ip_local_port_range";
const LOCAL_RANGE_DEFAULT: RangeInclusive<u16> = 32_768..=60_999;
const LOCAL_RESERVED_FILE: &str = "/proc/sys/net/ipv4/ip_local_reserved_ports";
/// How long the sysctl settings for local ports are cached.
const SETTINGS_AGE_MAX: Duration = Duration::from_secs(1);
/// How long the kernel keeps a closed connection's port in TIME_WAIT, in seconds.
const TIME_WAIT_S: u64 = 60;
/// The most source ports that the agent tries to bind for one outgoing connection.
const TRIES_MAX: usize = 512;
/// The most source ports that the agent tries to bind at a high connection rate before it lets the kernel choose one.
const TRIES_FIRST: usize = 16;

/// Returns whether an error means that every source port is in use for a destination.
pub fn are_exhausted(e: &io::Error) -> bool {
    e.kind() == io::ErrorKind::AddrNotAvailable
}

/// Connects to `dest` from any source port. `open` creates a socket for the destination's address family. `begun` is
/// called with the local address as soon as the SYN has been sent, and its result is returned with the connection.
///
/// If this end closes a connection first, the kernel does not choose its port again for 60 s (TIME_WAIT). That limits a
/// site to about 470 new connections per second to one destination, and well below that rate the kernel scans thousands
/// of ports for each. An explicitly bound port can be reused immediately, because TCP timestamps distinguish old
/// segments from new ones.
pub async fn connect<T>(
    open: impl Fn() -> io::Result<Socket>,
    dest: SocketAddr,
    begun: impl Fn(SocketAddr) -> T,
) -> io::Result<(TcpStream, T)> {
    static RECENT: Mutex<Recent> = Mutex::new(Recent { period: 0, count: 0, before: 0 });
    static START: LazyLock<Instant> = LazyLock::new(Instant::now);
    let recent = lock(&RECENT).add(START.elapsed().as_secs() / TIME_WAIT_S);
    let settings = Settings::now();
    let range = &settings.range;
    // The kernel never assigns a port that another socket has bound explicitly. So at a high connection rate the agent binds
    // ports only in the top quarter of the range, and leaves the rest to the kernel.
    let own = range.end() - (range.end() - range.start()) / 4..=*range.end();
    if recent > own.len() {
        match connect_from(settings.ports_of(own).take(TRIES_FIRST), &open, dest, &begun).await {
            Err(e) if are_exhausted(&e) => {}
            connected => return connected,
        }
    }
    let socket = open()?;
    // Every socket on a port needs SO_REUSEADDR, so that another socket can bind the port explicitly.
    socket.set_reuse_address(true)?;
    match connect_socket(socket, dest, &begun).await {
        Err(e) if are_exhausted(&e) => connect_from(settings.ports_of(range.clone()), open, dest, begun).await,
        connected => connected,
    }
}

/// Counts recent outgoing connections, to estimate how many source ports are in TIME_WAIT. It keeps one count for the
/// current 60 s period and one for the previous period.
struct Recent {
    period: u64,
    count: usize,
    before: usize,
}

impl Recent {
    /// Counts one more outgoing connection, and returns the total for the current and the previous 60 s period. That
    /// total estimates how many source ports are in TIME_WAIT.
    fn add(&mut self, period: u64) -> usize {
        if period != self.period {
            self.before = if period == self.period + 1 { self.count } else { 0 };
            self.period = period;
            self.count = 0;
        }
        self.count += 1;
        self.before + self.count
    }
}

/// Connects to `dest` on behalf of a client whose source port is `client`. If that port is privileged (below 1024), the
/// connection also uses a privileged source port if possible, preferably the same one, as masquerading would. Otherwise
/// it uses any port.
pub(crate) async fn connect_like<T>(
    client: u16,
    open: impl Fn() -> io::Result<Socket>,
    dest: SocketAddr,
    begun: impl Fn(SocketAddr) -> T,
) -> io::Result<(TcpStream, T)> {
    if RESERVED.contains(&client) {
        let others = RESERVED_FOR_CLIENTS.rev().filter(|port| *port != client);
        match connect_from(std::iter::once(client).chain(others), &open, dest, &begun).await {
            // All privileged ports are in use, or the agent may not bind them. The server may still accept another
            // port.
            Err(e) if are_exhausted(&e) || e.kind() == io::ErrorKind::PermissionDenied => {
                tracing::debug!("cannot use a privileged source port for a connection to {dest}: {e}");
            }
            connected => return connected,
        }
    }
    connect(open, dest, begun).await
}

/// Connects to the destination from the first source port in `ports` that is available.
async fn connect_from<T>(
    ports: impl Iterator<Item = u16>,
    open: impl Fn() -> io::Result<Socket>,
    dest: SocketAddr,
    begun: impl Fn(SocketAddr) -> T,
) -> io::Result<(TcpStream, T)> {
    let any: IpAddr = if dest.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
    for (tried, port) in ports.take(TRIES_MAX).enumerate() {
        // After the first failure, check that the host has an address of this family. If not, every port would fail the same way.
        if tried == 1
            && std::net::UdpSocket::bind((any, 0)).and_then(|any| any.connect(dest)).is_err_and(|e| are_exhausted(&e))
        {
            return Err(io::ErrorKind::NetworkUnreachable.into());
        }
        let socket = open()?;
        socket.set_reuse_address(true)?;
        if dest.is_ipv6() {
            socket.set_only_v6(true)?;
        }
        let connected = match socket.bind(&SockAddr::from(SocketAddr::new(any, port))) {
            Ok(()) => connect_socket(socket, dest, &begun).await,
            Err(e) => Err(e),
        };
        match connected {
            Err(e) if are_exhausted(&e) || e.kind() == io::ErrorKind::AddrInUse => {}
            connected => return connected,
        }
    }
    Err(io::ErrorKind::AddrNotAvailable.into())
}

pub(crate) async fn connect_socket<T>(
    socket: Socket,
    dest: SocketAddr,
    begun: &impl Fn(SocketAddr) -> T,
) -> io::Result<(TcpStream, T)> {
    let same = socket.try_clone()?;
    let mut connecting = pin!(TcpSocket::from_std_stream(socket.into()).connect(dest));
    let at_once = poll_fn(|cx| Poll::Ready(connecting.as_mut().poll(cx))).await;
    if let Poll::Ready(Err(e)) = at_once {
        return Err(e);
    }
    let own = same.local_addr()?.as_socket().ok_or(io::ErrorKind::InvalidData)?;
    drop(same);
    let begun = begun(own);
    let connected = match at_once {
        Poll::Ready(connected) => connected?,
        Poll::Pending => connecting.await?,
    };
    Ok((connected, begun))
}

/// The host's sysctl settings for the source ports of outgoing connections.
struct Settings {
    range: RangeInclusive<u16>,
    reserved: Vec<RangeInclusive<u16>>,
}

impl Settings {
    fn now() -> Arc<Self> {
        static KNOWN: Mutex<Option<(Instant, Arc<Settings>)>> = Mutex::new(None);
        let mut known = lock(&KNOWN);
        match &*known {
            Some((read, settings)) if read.elapsed() < SETTINGS_AGE_MAX => settings.clone(),
            _ => known.insert((Instant::now(), Arc::new(Self::read()))).1.clone(),
        }
    }

    fn read() -> Self {
        let text = |file| std::fs::read_to_string(file).unwrap_or_default();
        Self {
            range: parse_range(&text(LOCAL_RANGE_FILE)).unwrap_or(LOCAL_RANGE_DEFAULT),
            reserved: parse_ranges(&text(LOCAL_RESERVED_FILE)),
        }
    }

    /// Returns the ports in `range` that are not reserved. Each call continues where the previous call stopped, so the
    /// least recently used ports come first.
    fn ports_of(&self, range: RangeInclusive<u16>) -> impl Iterator<Item = u16> {
        static NEXT: AtomicUsize = AtomicUsize::new(0);
        let count = range.len();
        (0..count)
            .filter_map(move |_| range.clone().nth(NEXT.fetch_add(1, Relaxed) % count))
            .filter(|port| !self.reserved.iter().any(|range| range.contains(port)))
    }
}

fn parse_range(text: &str) -> Option<RangeInclusive<u16>> {
    let mut ends = text.split_whitespace().map(|end| end.parse().ok());
    let (first, last): (u16, u16) = (ends.next()??, ends.next()??);
    (0 < first && first <= last).then_some(first..=last)
}

/// Parses a list of ports and port ranges, such as `8080,9148-9200`.
fn parse_ranges(text: &str) -> Vec<RangeInclusive<u16>> {
    let range = |part: &str| {
        let (first, last) = part.split_once('-').unwrap_or((part, part));
        Some(first.parse().ok()?..=last.parse().ok()?)
    };
    text.trim().split(',').filter_map(range).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_reserved_ports_in_the_kernels_format() {
        assert_eq!(parse_ranges("8080,9148-9200\n"), [8080..=8080, 9148..=9200]);
        assert_eq!(parse_ranges("\n"), []);
    }

    #[test]
    fn counts_connections_until_their_time_wait_has_passed() {
        let mut recent = Recent { period: 0, count: 0, before: 0 };
        let counted: Vec<_> = [0, 0, 1, 1, 2, 4].into_iter().map(|period| recent.add(period)).collect();
        assert_eq!(counted, [1, 2, 3, 4, 3, 1]);
    }

    #[test]
    fn parses_the_port_range_in_the_kernels_format() {
        assert_eq!(parse_range("32768\t60999\n"), Some(32_768..=60_999));
        for bad in ["", "1024", "5 4", "0 9", "a b"] {
            assert_eq!(parse_range(bad), None, "{bad}");
        }
    }
}
