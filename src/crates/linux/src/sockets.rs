//! Sockets of the data plane: transparent, marked, tuned for long links; and the addresses of this host.
//!
//! "WAN" sockets run between two engines; "edge" sockets face clients and servers. The buffers of both are resized while
//! they carry a flow, to fit the memory budget.

mod memory;
mod queues;

pub use memory::memory_bytes;
pub use queues::{
    bound_arrivals, has_peer_ended, set_keepalive_time, set_unsent_max, set_window, unacknowledged_bytes,
    undelivered_bytes, unread_bytes,
};

use super::{link, ports, rtnl::Rtnl};
use rustix::net::netdevice::index_to_name;
use socket2::{Domain, Protocol, SockAddr, SockRef, Socket, TcpKeepalive, Type};
use std::{
    collections::BTreeSet,
    io::{self, Read},
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket},
    os::fd::{AsFd, AsRawFd},
    time::Duration,
};
use tokio::{
    io::Interest,
    net::{TcpListener, TcpSocket, TcpStream},
};

/// Each direction of a WAN socket; the kernel doubles it for its own overhead. The default ceilings (4 MiB sending, 6 MiB
/// receiving, overhead included) are below two bandwidth-delay products of 200 Mbit/s x 150 ms, which loss recovery
/// needs; a fixed size ends autotuning but also its ceiling. Memory is taken only by bytes that are there.
pub const WAN_BUFFER_BYTES: usize = 16 << 20;
/// Bytes a WAN socket takes beyond what the window lets out at once: bounds the queue in front of the link.
pub const WAN_UNSENT_BYTES: u32 = 512 << 10;
/// Of a segment between agents, so that its packet fits every path: IPv6 knows no narrower one than 1280 bytes (RFC 8200
/// §5), of which 60 are headers. A path that swallows larger ones without a word would stall each connection for seconds,
/// and the kernel's remedy (`tcp_mtu_probing`) is a setting of the whole host. Costs 1 % of a path of 1500 bytes.
pub const WAN_SEGMENT_BYTES: u32 = 1280 - 60;
/// Each direction of the datagram socket: what arrives while the engine is busy with something else.
const DATAGRAM_BUFFER_BYTES: usize = 4 << 20;
/// dataplane.md §1.
pub const KEEPALIVE: Duration = Duration::from_secs(60);
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(10);
const KEEPALIVE_PROBES: u32 = 6;
/// As `ss` shows it for a healthy agent (operations.md §7 row 11).
const LISTEN_BACKLOG: i32 = 4096;
/// `linux/in.h` and `linux/in6.h`; not in libc.
const IP_PKTOPTIONS: i32 = 9;
const IPV6_2292PKTOPTIONS: i32 = 6;
/// Room for the control messages of one connection.
const CONTROL_WORDS: usize = 128;
const CONGESTION: &[u8] = b"bbr";
/// What most hosts send by.
const CONGESTION_OF_MOST: &[u8] = b"cubic";

pub(super) fn tcp_socket(addr: SocketAddr, mark: u32) -> io::Result<Socket> {
    let socket = Socket::new(Domain::for_address(addr), Type::STREAM.nonblocking().cloexec(), Some(Protocol::TCP))?;
    // Without the mark the agent would capture its own connections, so its failure is not passed over.
    if mark != 0 {
        socket.set_mark(mark)?;
    }
    Ok(socket)
}

pub(super) fn listen(socket: Socket, addr: SocketAddr) -> io::Result<TcpListener> {
    socket.set_reuse_address(true)?;
    socket.bind(&SockAddr::from(addr))?;
    socket.listen(LISTEN_BACKLOG)?;
    TcpListener::from_std(socket.into())
}

/// A listener that accepts captured connections: `local_addr()` of an accepted socket is the original destination.
/// Needs CAP_NET_ADMIN. Accepted sockets inherit mark and tuning.
pub fn transparent_listener(addr: SocketAddr, mark: u32) -> io::Result<TcpListener> {
    let socket = tcp_socket(addr, mark)?;
    match addr {
        SocketAddr::V4(_) => socket.set_ip_transparent_v4(true)?,
        SocketAddr::V6(_) => {
            socket.set_only_v6(true)?;
            socket.set_ip_transparent_v6(true)?;
        }
    }
    tune_edge(&socket)?;
    listen(socket, addr)
}

/// Binds to every address of both families, or of IPv4 alone where the host has no IPv6, or none of its addresses.
pub(super) fn bind_everywhere<T>(port: u16, bind: impl Fn(SocketAddr) -> io::Result<T>) -> io::Result<T> {
    match bind((Ipv6Addr::UNSPECIFIED, port).into()) {
        Err(e) if matches!(e.raw_os_error(), Some(libc::EAFNOSUPPORT | libc::EADDRNOTAVAIL)) => {
            bind((Ipv4Addr::UNSPECIFIED, port).into())
        }
        other => other,
    }
}

/// The listener for other engines. Accepted sockets inherit mark and tuning.
pub fn wan_listener(port: u16, mark: u32) -> io::Result<TcpListener> {
    bind_everywhere(port, |addr| {
        let socket = tcp_socket(addr, mark)?;
        if addr.is_ipv6() {
            socket.set_only_v6(false)?;
        }
        tune_wan(&socket)?;
        listen(socket, addr)
    })
}

/// Who may have the port of a datagram socket too.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Shared {
    Nobody,
    /// A socket that has let others in, by [`super::datagram::Datagrams::share_port`].
    Before,
    /// The socket of the IP tunnel and that of kcp beside it.
    Tunnel,
}

/// The socket for datagrams of other engines.
pub fn wan_datagrams(port: u16, mark: u32) -> io::Result<UdpSocket> {
    wan_datagrams_with(port, mark, Shared::Nobody)
}

/// The same where a socket of a retired process still has the port: what arrives comes to the one that was bound last.
pub fn wan_datagrams_after(port: u16, mark: u32) -> io::Result<UdpSocket> {
    let socket = wan_datagrams_with(port, mark, Shared::Before)?;
    SockRef::from(&socket).set_reuse_address(false)?;
    Ok(socket)
}

/// The socket of the IP tunnel.
pub(super) fn tunnel_datagrams(port: u16, mark: u32) -> io::Result<UdpSocket> {
    wan_datagrams_with(port, mark, Shared::Tunnel)
}

fn wan_datagrams_with(port: u16, mark: u32, shared: Shared) -> io::Result<UdpSocket> {
    bind_everywhere(port, |addr| {
        let socket = Socket::new(Domain::for_address(addr), Type::DGRAM.nonblocking().cloexec(), Some(Protocol::UDP))?;
        if mark != 0 {
            socket.set_mark(mark)?;
        }
        if addr.is_ipv6() {
            socket.set_only_v6(false)?;
        }
        socket.set_reuse_port(shared == Shared::Tunnel)?;
        socket.set_reuse_address(shared == Shared::Before)?;
        set_send_buffer(&socket, DATAGRAM_BUFFER_BYTES)?;
        set_receive_buffer(&socket, DATAGRAM_BUFFER_BYTES)?;
        socket.bind(&SockAddr::from(addr))?;
        Ok(socket.into())
    })
}

/// The socket for datagrams of the kcp transport at the port of the IP tunnel, which binds its own afterwards: the kernel
/// gives this one what has another fourth byte than the zero of the tunnel's protocol.
pub fn wan_datagrams_beside_tunnel(port: u16, mark: u32) -> io::Result<UdpSocket> {
    let socket = wan_datagrams_with(port, mark, Shared::Tunnel)?;
    let statement = |code: u32, jt, jf, k| libc::sock_filter { code: code as u16, jt, jf, k };
    let mut program = [
        statement(libc::BPF_LD | libc::BPF_B | libc::BPF_ABS, 0, 0, 3),
        statement(libc::BPF_JMP | libc::BPF_JEQ | libc::BPF_K, 0, 1, 0),
        statement(libc::BPF_RET | libc::BPF_K, 0, 0, 1),
        statement(libc::BPF_RET | libc::BPF_K, 0, 0, 0),
    ];
    let program = libc::sock_fprog { len: program.len() as u16, filter: program.as_mut_ptr() };
    set_option(&socket, libc::SOL_SOCKET, libc::SO_ATTACH_REUSEPORT_CBPF, program)?;
    Ok(socket)
}

/// Whether datagrams that are larger than the path are cut on the way (IPv4) or here (IPv6), or get lost.
pub fn allow_fragments(socket: &UdpSocket, allowed: bool) -> io::Result<()> {
    let (v4, v6) = match allowed {
        true => (libc::IP_PMTUDISC_DONT, libc::IPV6_PMTUDISC_DONT),
        false => (libc::IP_PMTUDISC_PROBE, libc::IPV6_PMTUDISC_PROBE),
    };
    set_option(socket, libc::IPPROTO_IP, libc::IP_MTU_DISCOVER, v4)?;
    if socket.local_addr()?.is_ipv6() {
        set_option(socket, libc::IPPROTO_IPV6, libc::IPV6_MTU_DISCOVER, v6)?;
        set_option(socket, libc::IPPROTO_IPV6, libc::IPV6_DONTFRAG, i32::from(!allowed))?;
    }
    Ok(())
}

/// A tuned connection to another engine.
pub async fn connect_wan(dest: SocketAddr, mark: u32) -> io::Result<TcpStream> {
    let open = || {
        let socket = tcp_socket(dest, mark)?;
        tune_wan(&socket)?;
        Ok(socket)
    };
    ports::connect(open, dest, |_| ()).await.map(|(connected, ())| connected)
}

/// A connection from the exit to a server, for a client that has `client_port`; with what `begun` gives for the own
/// address as soon as the opening packet has left.
pub async fn connect_edge<T>(
    client_port: u16,
    dest: SocketAddr,
    mark: u32,
    begun: impl Fn(SocketAddr) -> T,
) -> io::Result<(TcpStream, T)> {
    ports::connect_like(client_port, || tcp_socket(dest, mark), dest, begun).await
}

/// A socket from the exit to a server, from an address that need not be of this host: the client's own port if that is free, else any. Answers
/// come to it only where a rule gives them to it. Needs CAP_NET_ADMIN.
pub fn transparent_edge_socket(source: SocketAddr, mark: u32) -> io::Result<TcpSocket> {
    match transparently_bound(source, mark) {
        Err(e) if e.kind() == io::ErrorKind::AddrInUse => transparently_bound(SocketAddr::new(source.ip(), 0), mark),
        bound => bound,
    }
}

fn transparently_bound(source: SocketAddr, mark: u32) -> io::Result<TcpSocket> {
    let socket = tcp_socket(source, mark)?;
    match source {
        SocketAddr::V4(_) => socket.set_ip_transparent_v4(true)?,
        SocketAddr::V6(_) => socket.set_ip_transparent_v6(true)?,
    }
    socket.set_reuse_address(true)?;
    if source.port() == 0 {
        // The port is chosen when the destination is known, so that many destinations share it.
        set_option(&socket, libc::SOL_IP, libc::IP_BIND_ADDRESS_NO_PORT, 1)?;
    }
    socket.bind(&SockAddr::from(source))?;
    Ok(TcpSocket::from_std_stream(socket.into()))
}

/// No delay, probes that find a dead neighbour, urgent bytes in their place in the stream, and a reset when it is dropped.
pub fn tune_edge(socket: &impl AsFd) -> io::Result<()> {
    let socket = SockRef::from(socket);
    socket.set_out_of_band_inline(true)?;
    socket.set_linger(Some(Duration::ZERO))?;
    tune_common(&socket)
}

fn tune_common(socket: &Socket) -> io::Result<()> {
    socket.set_tcp_nodelay(true)?;
    socket.set_tcp_keepalive(
        &TcpKeepalive::new().with_time(KEEPALIVE).with_interval(KEEPALIVE_INTERVAL).with_retries(KEEPALIVE_PROBES),
    )
}

/// Must come before connect or listen: the handshake fixes window scale and segment size.
pub(super) fn tune_wan(socket: &Socket) -> io::Result<()> {
    tune_common(socket)?;
    set_send_buffer(socket, WAN_BUFFER_BYTES)?;
    set_receive_buffer(socket, WAN_BUFFER_BYTES)?;
    socket.set_tcp_mss(WAN_SEGMENT_BYTES)?;
    socket.set_tcp_notsent_lowat(WAN_UNSENT_BYTES)?;
    // Absent from some kernels, and then the system's default serves; `congestion` tells the caller which it is.
    let _ = socket.set_tcp_congestion(CONGESTION);
    Ok(())
}

/// The forced form passes net.core.wmem_max and needs CAP_NET_ADMIN; the plain one is clipped by it.
pub(super) fn set_send_buffer(socket: &impl AsFd, bytes: usize) -> io::Result<()> {
    if set_option(&socket.as_fd(), libc::SOL_SOCKET, libc::SO_SNDBUFFORCE, bytes as i32).is_err() {
        SockRef::from(socket).set_send_buffer_size(bytes)?;
    }
    Ok(())
}

/// The same with net.core.rmem_max. Of a connection it bounds what the other end may send ahead of the reader; what
/// that was told before stays promised.
pub fn set_receive_buffer(socket: &impl AsFd, bytes: usize) -> io::Result<()> {
    if set_option(&socket.as_fd(), libc::SOL_SOCKET, libc::SO_RCVBUFFORCE, bytes as i32).is_err() {
        SockRef::from(socket).set_recv_buffer_size(bytes)?;
    }
    Ok(())
}

/// As `try_read`, but less than was asked for counts as all, and the kernel is not asked again before more arrives. Not for edge
/// sockets: a read also ends at an urgent byte.
pub fn try_read_wan(stream: &TcpStream, into: &mut [u8]) -> io::Result<usize> {
    let mut read = None;
    let tried = stream.try_io(Interest::READABLE, || {
        let bytes = *read.insert((&*SockRef::from(stream)).read(into)?);
        if bytes < into.len() { Err(io::ErrorKind::WouldBlock.into()) } else { Ok(bytes) }
    });
    read.map_or(tried, Ok)
}

/// The shortest round trip that the kernel has seen on a connection; `None` before the first.
pub fn shortest_round_trip(stream: &TcpStream) -> io::Result<Option<Duration>> {
    Ok(known(info(stream)?.tcpi_min_rtt))
}

/// The round trip as the kernel smooths it.
pub fn round_trip(stream: &TcpStream) -> io::Result<Option<Duration>> {
    Ok(known(info(stream)?.tcpi_rtt))
}

/// Zero or all ones before the first.
fn known(round_trip_us: u32) -> Option<Duration> {
    (![0, u32::MAX].contains(&round_trip_us)).then(|| Duration::from_micros(round_trip_us.into()))
}

/// What queueing disciplines and firewall rules tell packets apart by. Beyond 6 it needs CAP_NET_ADMIN.
pub fn set_priority(socket: &impl AsRawFd, priority: u32) -> io::Result<()> {
    set_option(socket, libc::SOL_SOCKET, libc::SO_PRIORITY, priority.cast_signed())
}

/// Segments with data of a connection, and its shortest round trip.
#[derive(Debug, Clone, Copy, Default)]
pub struct DataSegments {
    pub shortest: Duration,
    pub sent: u32,
    pub sent_again: u32,
    /// The other end has said so (RFC 2883).
    pub arrived_twice: u32,
    pub received: u32,
    /// Behind a gap.
    pub received_early: u32,
}

impl DataSegments {
    pub fn of(stream: &impl AsRawFd) -> io::Result<Self> {
        let info = info(stream)?;
        Ok(Self {
            shortest: Duration::from_micros(info.tcpi_min_rtt.into()),
            sent: info.tcpi_data_segs_out,
            sent_again: info.tcpi_total_retrans,
            arrived_twice: info.tcpi_dsack_dups,
            received: info.tcpi_data_segs_in,
            received_early: info.tcpi_rcv_ooopack,
        })
    }

    pub fn since(self, before: Self) -> Self {
        Self {
            shortest: self.shortest,
            sent: self.sent.wrapping_sub(before.sent),
            sent_again: self.sent_again.wrapping_sub(before.sent_again),
            arrived_twice: self.arrived_twice.wrapping_sub(before.arrived_twice),
            received: self.received.wrapping_sub(before.received),
            received_early: self.received_early.wrapping_sub(before.received_early),
        }
    }
}

/// How far the sending of a connection is, and its round trip: as the kernel smooths it, and the shortest.
#[derive(Debug, Clone, Copy)]
pub struct Sending {
    /// Segments that arrived, also behind a gap; all that left, and those of them that left again.
    pub arrived: u32,
    pub sent: u32,
    pub sent_again: u32,
    pub segment_bytes: u32,
    /// What waits to leave for the first time.
    pub unsent_bytes: u32,
    /// How long the window of its reader has kept it back, all in all.
    pub kept_back: Duration,
    pub round_trip: Duration,
    pub shortest: Duration,
}

impl Sending {
    pub fn of(stream: &impl AsRawFd) -> io::Result<Self> {
        let info = info(stream)?;
        Ok(Self {
            arrived: info.tcpi_delivered,
            sent: info.tcpi_data_segs_out,
            sent_again: info.tcpi_total_retrans,
            segment_bytes: info.tcpi_snd_mss,
            unsent_bytes: info.tcpi_notsent_bytes,
            kept_back: Duration::from_micros(info.tcpi_rwnd_limited),
            round_trip: Duration::from_micros(info.tcpi_rtt.into()),
            shortest: Duration::from_micros(info.tcpi_min_rtt.into()),
        })
    }
}

/// What BBR makes of a connection's path.
#[derive(Debug, Clone, Copy)]
pub struct Bbr {
    pub bytes_per_s: u64,
    pub phase: BbrPhase,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum BbrPhase {
    /// It doubles its rate with each round trip, or tries to.
    Startup,
    /// It sends next to nothing.
    ProbeRtt,
    Other,
}

impl Bbr {
    /// None of a connection that sends otherwise.
    pub fn of(stream: &impl AsRawFd) -> Option<Self> {
        // `tcp_bbr_info`; others have less to say.
        let (info, length) = read_option(stream, libc::IPPROTO_TCP, libc::TCP_CC_INFO).ok()?;
        let [low, high, _, pacing_gain, window_gain] = info;
        // In 256ths; zero until the first acknowledgement.
        let phase = match (pacing_gain, window_gain) {
            (0 | 513.., _) => BbrPhase::Startup,
            (_, ..=256) => BbrPhase::ProbeRtt,
            _ => BbrPhase::Other,
        };
        (length == size_of_val(&info)).then_some(Self { bytes_per_s: u64::from(high) << 32 | u64::from(low), phase })
    }
}

/// Bytes a second that a connection may send at most; `None` = as it finds right.
pub fn set_rate_max(stream: &impl AsRawFd, bytes_per_s: Option<u64>) -> io::Result<()> {
    set_option(stream, libc::SOL_SOCKET, libc::SO_MAX_PACING_RATE, bytes_per_s.unwrap_or(u64::MAX))
}

/// Has a WAN socket take every loss for a full queue, as most senders do; or no longer.
pub fn yield_to_loss(stream: &impl AsFd, yields: bool) -> io::Result<()> {
    SockRef::from(stream).set_tcp_congestion(if yields { CONGESTION_OF_MOST } else { CONGESTION })
}

/// How long a connection has had something to send, and how long of that the window of its reader kept it back.
#[derive(Debug, Clone, Copy, Default)]
pub struct SendingTime {
    busy: Duration,
    kept_back: Duration,
}

impl SendingTime {
    pub fn of(stream: &impl AsRawFd) -> io::Result<Self> {
        let info = info(stream)?;
        let [busy, kept_back] = [info.tcpi_busy_time, info.tcpi_rwnd_limited].map(Duration::from_micros);
        Ok(Self { busy, kept_back })
    }

    pub fn since(self, before: Self) -> Self {
        Self { busy: self.busy.saturating_sub(before.busy), kept_back: self.kept_back.saturating_sub(before.kept_back) }
    }

    pub fn waited_for_reader(self) -> bool {
        self.kept_back > self.busy / 2
    }
}

/// Has the congestion control of a WAN socket start anew; the window stays.
pub fn find_rate_anew(stream: &impl AsFd) -> io::Result<()> {
    yield_to_loss(stream, true)?;
    yield_to_loss(stream, false)
}

/// Segments that a connection has sent, and those of them that were sent again.
pub fn segments(stream: &impl AsRawFd) -> io::Result<(u32, u32)> {
    info(stream).map(|info| (info.tcpi_segs_out, info.tcpi_total_retrans))
}

/// The largest packet on the way of a connection, as far as the kernel knows.
pub fn path_mtu(stream: &TcpStream) -> io::Result<u32> {
    info(stream).map(|info| info.tcpi_pmtu)
}

/// How long ago the other end acknowledged anything.
pub fn last_acknowledged(stream: &TcpStream) -> io::Result<Duration> {
    info(stream).map(|info| Duration::from_millis(info.tcpi_last_ack_recv.into()))
}

/// Bytes of a connection that arrived at either end.
pub fn carried_bytes(stream: &TcpStream) -> io::Result<u64> {
    info(stream).map(|info| info.tcpi_bytes_acked + info.tcpi_bytes_received)
}

/// What an earlier kernel does not know is zero.
fn info(stream: &impl AsRawFd) -> io::Result<libc::tcp_info> {
    const WORDS: usize = size_of::<libc::tcp_info>() / size_of::<u32>();
    let (words, _) = read_option::<WORDS>(stream, libc::IPPROTO_TCP, libc::TCP_INFO)?;
    // SAFETY: all fields are numbers, and whatever the bytes are, they are some.
    Ok(unsafe { std::mem::transmute::<[u32; WORDS], libc::tcp_info>(words) })
}

/// An option of a socket, and how many of its bytes the kernel wrote.
pub(super) fn read_option<const N: usize>(
    socket: &impl AsRawFd,
    level: i32,
    option: i32,
) -> io::Result<([u32; N], usize)> {
    let (mut words, mut length) = ([0; N], size_of::<[u32; N]>() as libc::socklen_t);
    // SAFETY: the array is writable for the length that is given; the kernel writes no more, and says how much.
    let rc = unsafe { libc::getsockopt(socket.as_raw_fd(), level, option, words.as_mut_ptr().cast(), &raw mut length) };
    if rc == 0 { Ok((words, length as usize)) } else { Err(io::Error::last_os_error()) }
}

/// The congestion control in use.
pub fn congestion(socket: &impl AsFd) -> io::Result<String> {
    let name = SockRef::from(socket).tcp_congestion()?;
    Ok(String::from_utf8_lossy(&name).trim_end_matches('\0').to_owned())
}

/// A socket of this host as its applications have them, to compare with.
fn plain() -> io::Result<Socket> {
    Socket::new(Domain::IPV4, Type::STREAM.cloexec(), Some(Protocol::TCP))
}

/// Whether this kernel has BBR.
pub fn offers_bbr() -> bool {
    plain().and_then(|socket| socket.set_tcp_congestion(CONGESTION)).is_ok()
}

/// Makes a connection of the agent send as an application's would: by the congestion control of the host, or by BBR all
/// the same, and from no larger a buffer than it would be given. What is written leaves soon: `unsent_max` bytes wait.
pub fn send_plainly(stream: &impl AsFd, by_bbr: bool, unsent_max: u32) -> io::Result<()> {
    let options = SockRef::from(stream);
    let usual = plain()?.tcp_congestion()?;
    let usual = usual.split(|b| *b == 0).next().unwrap_or_default();
    options.set_tcp_congestion(if by_bbr { CONGESTION } else { usual })?;
    options.set_tcp_notsent_lowat(unsent_max)?;
    let sizes = std::fs::read_to_string("/proc/sys/net/ipv4/tcp_wmem")?;
    let largest = sizes.split_whitespace().last().and_then(|size| size.parse::<usize>().ok());
    // The kernel doubles what it is told.
    largest.map_or(Ok(()), |largest| set_send_buffer(stream, largest / 2))
}

/// How long sent bytes may stay unacknowledged; `None` = the kernel's own limit. Not for a connection whose reader may
/// pause: since Linux 5.11 a window that stays closed this long counts too.
pub fn set_user_timeout(stream: &TcpStream, timeout: Option<Duration>) -> io::Result<()> {
    SockRef::from(stream).set_tcp_user_timeout(timeout)
}

/// Whether dropping the socket resets the connection (true), or closes it in order behind all bytes sent (false).
pub fn set_reset_on_drop(stream: &TcpStream, reset: bool) -> io::Result<()> {
    SockRef::from(stream).set_linger(reset.then_some(Duration::ZERO))
}

/// Ends the sending direction: FIN behind all bytes sent.
pub fn finish_sending(stream: &TcpStream) -> io::Result<()> {
    SockRef::from(stream).shutdown(std::net::Shutdown::Write)
}

/// The interface by which the opening packets of an accepted connection entered; none if it has gone since.
pub fn entered_by(stream: &TcpStream) -> io::Result<Option<String>> {
    let v4 = stream.local_addr()?.is_ipv4();
    let (level, wanted, option) = if v4 {
        (libc::SOL_IP, libc::IP_PKTINFO, IP_PKTOPTIONS)
    } else {
        (libc::SOL_IPV6, libc::IPV6_RECVPKTINFO, IPV6_2292PKTOPTIONS)
    };
    set_option(stream, level, wanted, 1)?;
    let kept = read_option::<CONTROL_WORDS>(stream, level, option);
    set_option(stream, level, wanted, 0)?;
    let (words, length) = kept?;
    let bytes: Vec<u8> = words.iter().flat_map(|word| word.to_ne_bytes()).take(length).collect();
    Ok(control_index(&bytes).and_then(|index| index_to_name(stream, index).ok()))
}

/// The interface index in the control messages that the kernel keeps of a connection. Control messages are
/// `length: usize, level: i32, kind: i32, data`, each padded to the size of a word.
fn control_index(mut bytes: &[u8]) -> Option<u32> {
    const WORD: usize = size_of::<usize>();
    const HEADER: usize = WORD + 8;
    let int = |bytes: &[u8], at: usize| Some(i32::from_ne_bytes(bytes.get(at..at + 4)?.try_into().ok()?));
    loop {
        let length = usize::from_ne_bytes(bytes.get(..WORD)?.try_into().ok()?);
        let data = bytes.get(HEADER..length)?;
        let index = match (int(bytes, WORD)?, int(bytes, WORD + 4)?) {
            (libc::SOL_IP, libc::IP_PKTINFO) => int(data, 0),
            (libc::SOL_IPV6, libc::IPV6_PKTINFO) => int(data, 16),
            _ => None,
        };
        if let Some(index) = index {
            return u32::try_from(index).ok().filter(|index| *index > 0);
        }
        bytes = bytes.get(length.next_multiple_of(WORD)..)?;
    }
}

fn set_option<T>(socket: &impl AsRawFd, level: i32, option: i32, value: T) -> io::Result<()> {
    let length = size_of::<T>() as libc::socklen_t;
    // SAFETY: the descriptor is open for as long as `socket` is borrowed; the value, with what it points to, outlives the
    // call, and its size is given.
    let rc = unsafe { libc::setsockopt(socket.as_raw_fd(), level, option, (&raw const value).cast(), length) };
    if rc == 0 { Ok(()) } else { Err(io::Error::last_os_error()) }
}

/// Every address of every interface of this network namespace.
pub fn local_addresses() -> io::Result<BTreeSet<IpAddr>> {
    let found = link::addresses(&Rtnl::open()?).map_err(io::Error::other)?;
    Ok(found.map(|(_, net)| net.addr().to_canonical()).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn loopback_is_among_the_local_addresses() {
        let found = local_addresses().unwrap();
        assert!(found.contains(&Ipv4Addr::LOCALHOST.into()), "{found:?}");
        assert!(!found.contains(&"192.0.2.77".parse().unwrap()));
    }

    #[tokio::test]
    async fn both_families_reach_the_wan_listener_and_inherit_its_tuning() {
        let listener = wan_listener(0, 0).unwrap();
        let port = listener.local_addr().unwrap().port();
        let wanted = congestion(&listener).unwrap();
        for host in ["127.0.0.1", "::1"] {
            let dest = SocketAddr::new(host.parse().unwrap(), port);
            if !local_addresses().unwrap().contains(&dest.ip()) {
                continue;
            }
            let (connected, accepted) = tokio::join!(connect_wan(dest, 0), listener.accept());
            let (Ok(_), Ok((accepted, from))) = (connected, accepted) else { panic!("{host}") };
            assert_eq!(from.ip().to_canonical(), dest.ip());
            assert_eq!(congestion(&accepted).unwrap(), wanted);
            assert!(SockRef::from(&accepted).tcp_mss().unwrap() <= WAN_SEGMENT_BYTES);
            assert!(SockRef::from(&accepted).tcp_nodelay().unwrap());
            assert!(SockRef::from(&accepted).keepalive().unwrap());
        }
    }

    #[tokio::test]
    async fn a_connection_that_was_read_slowly_takes_as_much_as_any_other_after_it() {
        use tokio::io::{AsyncReadExt, AsyncWriteExt};
        let listener = wan_listener(0, 0).unwrap();
        let dest = (Ipv4Addr::LOCALHOST, listener.local_addr().unwrap().port()).into();
        let (connected, accepted) = tokio::join!(connect_wan(dest, 0), listener.accept());
        let (mut sender, (mut reader, _)) = (connected.unwrap(), accepted.unwrap());
        bound_arrivals(&reader, 64 << 10).unwrap();
        // The kernel fits the window to the buffer as packets of other sizes arrive.
        for bytes in (200..1200).step_by(50) {
            let mut sent = vec![7; bytes];
            sender.write_all(&sent).await.unwrap();
            reader.read_exact(&mut sent).await.unwrap();
        }
        set_window(&reader, WAN_BUFFER_BYTES).unwrap();
        let ([window], _) = read_option(&reader, libc::IPPROTO_TCP, libc::TCP_WINDOW_CLAMP).unwrap();
        assert!(window >= 32 << 20, "{window}: less than its buffer, which the kernel has doubled");
    }

    #[tokio::test]
    async fn a_sender_knows_whether_its_reader_keeps_it_back_and_finds_its_rate_anew() {
        let listener = wan_listener(0, 0).unwrap();
        let dest = (Ipv4Addr::LOCALHOST, listener.local_addr().unwrap().port()).into();
        let (connected, accepted) = tokio::join!(connect_wan(dest, 0), listener.accept());
        let (sender, (reader, _)) = (connected.unwrap(), accepted.unwrap());
        bound_arrivals(&reader, 64 << 10).unwrap();
        let before = SendingTime::of(&sender).unwrap();
        assert!(!before.waited_for_reader());
        let waits = async {
            while !SendingTime::of(&sender).unwrap().since(before).waited_for_reader() {
                let _ = sender.try_write(&[7; 100_000]);
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
        };
        tokio::time::timeout(Duration::from_secs(120), waits).await.expect("nobody reads");
        let wanted = congestion(&sender).unwrap();
        find_rate_anew(&sender).unwrap();
        assert_eq!(congestion(&sender).unwrap(), wanted);
        assert_eq!(Bbr::of(&sender).map(|bbr| bbr.phase), (wanted == "bbr").then_some(BbrPhase::Startup));
    }
}
