//! The port from which a connection starts, where the kernel's own choice does not serve.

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

/// Only privileged programs get these, and some servers take no others (NFS, rsh, lpd).
const RESERVED: RangeInclusive<u16> = 1..=1023;
/// Of those, the ones that clients use; below are ports of servers (rresvport(3)).
const RESERVED_FOR_CLIENTS: RangeInclusive<u16> = 512..=1023;
const LOCAL_RANGE_FILE: &str = "/proc/sys/net/ipv4/ip_local_port_range";
const LOCAL_RANGE_DEFAULT: RangeInclusive<u16> = 32_768..=60_999;
const LOCAL_RESERVED_FILE: &str = "/proc/sys/net/ipv4/ip_local_reserved_ports";
/// What they say holds for so long.
const SETTINGS_AGE_MAX: Duration = Duration::from_secs(1);
/// As long as the kernel leaves a port at rest.
const REST_S: u64 = 60;
/// Ports tried one by one for one connection; and before the kernel looks.
const TRIES_MAX: usize = 512;
const TRIES_FIRST: usize = 16;

/// Whether an error says that every port is taken for a destination.
pub fn are_exhausted(e: &io::Error) -> bool {
    e.kind() == io::ErrorKind::AddrNotAvailable
}

/// Connects from any port. `open` makes a socket for the destination's family; `begun` hears the own address as soon as
/// the opening packet has left, and what it gives comes with the connection.
///
/// A connection that this end closed first keeps its port from the kernel's choice for 60 s, so that a site has some
/// 470 new ones a second to one destination, and long before that each costs the kernel a look at thousands of ports. Asked
/// for by its number, such a port serves again at once: timestamps tell old segments from new ones.
pub async fn connect<T>(
    open: impl Fn() -> io::Result<Socket>,
    dest: SocketAddr,
    begun: impl Fn(SocketAddr) -> T,
) -> io::Result<(TcpStream, T)> {
    static RECENT: Mutex<Recent> = Mutex::new(Recent { period: 0, count: 0, before: 0 });
    static START: LazyLock<Instant> = LazyLock::new(Instant::now);
    let recent = lock(&RECENT).add(START.elapsed().as_secs() / REST_S);
    let settings = Settings::now();
    let range = &settings.range;
    // To no program does the kernel give a port that another one has asked for by its number: most are left to it.
    let own = range.end() - (range.end() - range.start()) / 4..=*range.end();
    if recent > own.len() {
        match connect_from(settings.ports_of(own).take(TRIES_FIRST), &open, dest, &begun).await {
            Err(e) if are_exhausted(&e) => {}
            connected => return connected,
        }
    }
    let socket = open()?;
    // Of every user of a port, so that another one may be bound to it.
    socket.set_reuse_address(true)?;
    match connect_socket(socket, dest, &begun).await {
        Err(e) if are_exhausted(&e) => connect_from(settings.ports_of(range.clone()), open, dest, begun).await,
        connected => connected,
    }
}

/// Connections begun in this period and the one before.
struct Recent {
    period: u64,
    count: usize,
    before: usize,
}

impl Recent {
    /// One more; how many there are now.
    fn add(&mut self, period: u64) -> usize {
        if period != self.period {
            self.before = if period == self.period + 1 { self.count } else { 0 };
            (self.period, self.count) = (period, 0);
        }
        self.count += 1;
        self.before + self.count
    }
}

/// Connects from a port of the same class as the client's, as masquerading would: from the same one, if it is free.
pub async fn connect_like<T>(
    client: u16,
    open: impl Fn() -> io::Result<Socket>,
    dest: SocketAddr,
    begun: impl Fn(SocketAddr) -> T,
) -> io::Result<(TcpStream, T)> {
    if RESERVED.contains(&client) {
        let others = RESERVED_FOR_CLIENTS.rev().filter(|port| *port != client);
        match connect_from(std::iter::once(client).chain(others), &open, dest, &begun).await {
            // All are taken, or the agent may not have them: the server may take another one.
            Err(e) if are_exhausted(&e) || e.kind() == io::ErrorKind::PermissionDenied => {
                tracing::debug!("cannot use a privileged source port for a connection to {dest}: {e}");
            }
            connected => return connected,
        }
    }
    connect(open, dest, begun).await
}

/// Connects from the first port that is free for the destination.
async fn connect_from<T>(
    ports: impl Iterator<Item = u16>,
    open: impl Fn() -> io::Result<Socket>,
    dest: SocketAddr,
    begun: impl Fn(SocketAddr) -> T,
) -> io::Result<(TcpStream, T)> {
    let any: IpAddr = if dest.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
    for (tried, port) in ports.take(TRIES_MAX).enumerate() {
        // The same error says that the host has no address of this family, which no port mends.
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

async fn connect_socket<T>(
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

/// The ports of outgoing connections, as this host's administrator has set them.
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

    /// Those that are not reserved, each call beginning behind the one before: what has rested longest comes first.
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

/// Of a list such as `8080,9148-9200`.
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
    fn reserved_ports_are_read_as_the_kernel_writes_them() {
        assert_eq!(parse_ranges("8080,9148-9200\n"), [8080..=8080, 9148..=9200]);
        assert_eq!(parse_ranges("\n"), []);
    }

    #[test]
    fn connections_count_until_their_ports_have_rested() {
        let mut recent = Recent { period: 0, count: 0, before: 0 };
        let counted: Vec<_> = [0, 0, 1, 1, 2, 4].into_iter().map(|period| recent.add(period)).collect();
        assert_eq!(counted, [1, 2, 3, 4, 3, 1]);
    }

    #[test]
    fn the_range_of_ports_is_read_as_the_kernel_writes_it() {
        assert_eq!(parse_range("32768\t60999\n"), Some(32_768..=60_999));
        for bad in ["", "1024", "5 4", "0 9", "a b"] {
            assert_eq!(parse_range(bad), None, "{bad}");
        }
    }
}
