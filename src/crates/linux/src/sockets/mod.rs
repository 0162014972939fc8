//! Creates and tunes the data plane's sockets, which are transparent, carry a fwmark, or are tuned for high-latency
//! links. It also lists the host's addresses, and reads the counters of its interfaces.
//!
//! "WAN" sockets connect two peers, and "edge" sockets face clients and servers. The buffers of both are resized while
//! they carry a flow, to fit the memory budget.

mod buffers;
mod interface_counters;
mod liveness;
mod memory;
mod queues;
mod usage;

pub use buffers::Buffer;
pub use interface_counters::{InterfaceCounters, Interfaces};
pub(crate) use liveness::silence;
pub use liveness::{abandon, has_route, probe_soon, set_wan_keepalive, unanswered};
pub use memory::memory_bytes;
pub use queues::{
    acknowledged_bytes, bound_arrivals, has_peer_ended, is_peer_window_full, out_of_order_memory, set_keepalive_time,
    set_readable_from, set_unsent_max, set_window, unacknowledged_bytes, undelivered_bytes, unread_bytes, unsent_bytes,
};
pub use usage::usage_collector;

use super::{egress, link, ports, rtnl::Rtnl};
use rustix::net::netdevice::index_to_name;
use socket2::{Domain, Protocol, SockAddr, SockRef, Socket, Type};
use std::{
    collections::BTreeSet,
    io::{self, Read},
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket},
    os::fd::{AsFd, AsRawFd},
    time::Duration,
};
use tokio::{
    io::Interest,
    net::{TcpListener, TcpStream},
};

/// The send and receive buffer size of a WAN socket. The kernel doubles it for its own overhead.
///
/// Loss recovery needs two bandwidth-delay products. At 200 Mbit/s and 150 ms, that exceeds the default limits of 4 MiB
/// for sending and 6 MiB for receiving, overhead included. A fixed size disables autotuning, and with it those limits.
/// This size matches a host whose limits are tuned to 64 MiB. Only queued bytes use memory.
pub const WAN_BUFFER_BYTES: usize = 32 << 20;
/// The limit on bytes that wait to be sent in a TCP socket between peers (`TCP_NOTSENT_LOWAT`). It bounds the queueing
/// delay in the socket. Bytes in flight do not count.
pub const WAN_UNSENT_BYTES: u32 = 512 << 10;
/// The TCP maximum segment size between agents. Its packets fit every path, because the minimum IPv6 MTU is 1280 bytes
/// (RFC 8200 §5), of which 60 are headers.
///
/// A path that silently drops larger packets would stall each connection for seconds, and the kernel's remedy
/// (`tcp_mtu_probing`) affects the whole host. The smaller segments cost 1 % of throughput on a path with an MTU of
/// 1500 bytes.
pub(crate) const WAN_SEGMENT_BYTES: u32 = 1280 - 60;
/// The send and receive buffer size of a UDP socket. It holds the datagrams that arrive while the data plane is busy.
pub const DATAGRAM_BUFFER_BYTES: usize = 4 << 20;
/// The idle time before the first TCP keepalive probe (dataplane.md §1).
pub const KEEPALIVE: Duration = Duration::from_secs(60);
/// The listen backlog of the agent's TCP listeners. The specification fixes this value (operations.md §7).
const LISTEN_BACKLOG: i32 = 4096;
/// These socket options come from `linux/in.h` and `linux/in6.h`. The libc crate lacks them.
const IP_PKTOPTIONS: i32 = 9;
const IPV6_2292PKTOPTIONS: i32 = 6;
/// The size of the buffer for one connection's control messages, in 32-bit words.
const CONTROL_WORDS: usize = 128;
const CONGESTION: &[u8] = b"bbr";

pub(super) fn tcp_socket(addr: SocketAddr, mark: u32) -> io::Result<Socket> {
    let socket = Socket::new(Domain::for_address(addr), Type::STREAM.nonblocking().cloexec(), Some(Protocol::TCP))?;
    // Failing to set the fwmark is an error, because the agent would otherwise capture its own connections.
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

/// Opens a listener for captured connections, on which `local_addr()` of an accepted socket is the original
/// destination. Accepted sockets inherit the fwmark and tuning. It needs CAP_NET_ADMIN.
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
    // Some of a client's segments pass the tunnel's device, so they must fit its MTU of 1,500 bytes even on a LAN with jumbo frames.
    set_option(&socket, libc::SOL_TCP, libc::TCP_MAXSEG, if addr.is_ipv4() { 1460 } else { 1440 })?;
    listen(socket, addr)
}

/// Makes a listener ignore new SYNs. The handshakes that it has begun can still complete.
pub fn drop_syns(listener: &TcpListener) -> io::Result<()> {
    use libc::{BPF_ABS, BPF_B, BPF_JMP, BPF_JSET, BPF_LD, BPF_RET};
    const FLAGS_OFFSET: u32 = 13;
    const SYN: u32 = 2;
    let step = |code: u32, skip_if_false, value| socket2::SockFilter::new(code as u16, 0, skip_if_false, value);
    socket2::SockRef::from(listener).attach_filter(&[
        step(BPF_LD | BPF_B | BPF_ABS, 0, FLAGS_OFFSET),
        step(BPF_JMP | BPF_JSET, 1, SYN),
        step(BPF_RET, 0, 0),
        step(BPF_RET, 0, u32::MAX),
    ])
}

/// Makes a connection drop every segment with data, so that it acknowledges no more. ACKs and resets still arrive.
pub fn refuse_data(stream: &TcpStream) -> io::Result<()> {
    use libc::{
        BPF_ABS, BPF_ALU, BPF_B, BPF_JGT, BPF_JMP, BPF_LD, BPF_LEN, BPF_LSH, BPF_MISC, BPF_RET, BPF_RSH, BPF_TAX, BPF_X,
    };
    const HEADER_LENGTH_OFFSET: u32 = 12;
    let step = |code: u32, skip_if_false, value| socket2::SockFilter::new(code as u16, 0, skip_if_false, value);
    socket2::SockRef::from(stream).attach_filter(&[
        step(BPF_LD | BPF_B | BPF_ABS, 0, HEADER_LENGTH_OFFSET),
        step(BPF_ALU | BPF_RSH, 0, 4),
        step(BPF_ALU | BPF_LSH, 0, 2),
        step(BPF_MISC | BPF_TAX, 0, 0),
        step(BPF_LD | BPF_LEN, 0, 0),
        step(BPF_JMP | BPF_JGT | BPF_X, 1, 0),
        step(BPF_RET, 0, 0),
        step(BPF_RET, 0, u32::MAX),
    ])
}

/// Binds to all IPv4 and IPv6 addresses, or only to IPv4 if the host has no IPv6 support or no IPv6 address.
pub(super) fn bind_everywhere<T>(port: u16, bind: impl Fn(SocketAddr) -> io::Result<T>) -> io::Result<T> {
    match bind((Ipv6Addr::UNSPECIFIED, port).into()) {
        Err(e) if matches!(e.raw_os_error(), Some(libc::EAFNOSUPPORT | libc::EADDRNOTAVAIL)) => {
            bind((Ipv4Addr::UNSPECIFIED, port).into())
        }
        other => other,
    }
}

/// Opens the listener for data plane connections from peers. Accepted sockets inherit the fwmark and tuning.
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

/// Opens the UDP socket for data plane traffic from peers.
pub fn wan_datagrams(port: u16, mark: u32) -> io::Result<UdpSocket> {
    wan_datagrams_with(port, mark, false)
}

/// Opens the UDP socket for data plane traffic from peers during a reload, while the old, draining process still has
/// the port. The kernel delivers datagrams to the socket that was bound last.
pub fn wan_datagrams_after(port: u16, mark: u32) -> io::Result<UdpSocket> {
    let socket = wan_datagrams_with(port, mark, true)?;
    SockRef::from(&socket).set_reuse_address(false)?;
    Ok(socket)
}

/// `is_shared` says that the previous agent process has the port, and has called [`super::datagram::Datagrams::share_port`].
fn wan_datagrams_with(port: u16, mark: u32, is_shared: bool) -> io::Result<UdpSocket> {
    bind_everywhere(port, |addr| {
        let socket = Socket::new(Domain::for_address(addr), Type::DGRAM.nonblocking().cloexec(), Some(Protocol::UDP))?;
        if mark != 0 {
            socket.set_mark(mark)?;
        }
        if addr.is_ipv6() {
            socket.set_only_v6(false)?;
        }
        socket.set_reuse_address(is_shared)?;
        Buffer::Send.set(&socket, DATAGRAM_BUFFER_BYTES)?;
        Buffer::Receive.set(&socket, DATAGRAM_BUFFER_BYTES)?;
        socket.bind(&SockAddr::from(addr))?;
        Ok(socket.into())
    })
}

/// Makes the socket report no arrival times.
pub(crate) fn disable_timestamps(socket: &UdpSocket) -> io::Result<()> {
    set_option(socket, libc::SOL_SOCKET, libc::SO_TIMESTAMPNS, 0)
}

/// Sets whether datagrams larger than the path MTU are fragmented, by routers for IPv4 and by this host for IPv6. If
/// not, they are dropped.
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

/// Sets the hop limit of a socket's datagrams. `None` restores the default.
pub(super) fn set_hop_limit(socket: &UdpSocket, hops: Option<u8>) -> io::Result<()> {
    let hops = hops.map_or(-1, i32::from);
    set_option(socket, libc::IPPROTO_IP, libc::IP_TTL, hops)?;
    if socket.local_addr()?.is_ipv6() {
        set_option(socket, libc::IPPROTO_IPV6, libc::IPV6_UNICAST_HOPS, hops)?;
    }
    Ok(())
}

/// Opens a tuned data plane connection to a peer.
pub async fn connect_wan(dest: SocketAddr, mark: u32) -> io::Result<TcpStream> {
    egress::connect_wan(dest, mark, None).await
}

/// The settings that a socket to a server needs before it connects.
#[derive(Debug, Clone, Copy)]
pub struct EdgeOptions {
    pub mark: u32,
    /// The limit on the size of segments in both directions, if the host's firewall clamps it.
    pub mss: Option<u16>,
    /// The index of the only interface by which the connection may leave.
    pub link: Option<u32>,
    pub dscp: u8,
}

impl From<u32> for EdgeOptions {
    fn from(mark: u32) -> Self {
        Self { mark, mss: None, link: None, dscp: 0 }
    }
}

impl EdgeOptions {
    fn apply(self, socket: Socket) -> io::Result<Socket> {
        crate::egress::bind(&socket, self.link)?;
        if self.dscp != 0 {
            let is_v6 = socket.domain()? == Domain::IPV6;
            let (level, name) = if is_v6 { (libc::SOL_IPV6, libc::IPV6_TCLASS) } else { (libc::SOL_IP, libc::IP_TOS) };
            set_option(&socket, level, name, i32::from(self.dscp) << 2)?;
        }
        self.mss
            .map_or(Ok(()), |mss| set_option(&socket, libc::SOL_TCP, libc::TCP_MAXSEG, i32::from(mss)))
            .map(|()| socket)
    }
}

/// Connects from the target peer to a server, on behalf of a client with the source port `client_port`. `begun` is
/// called with the local address as soon as the SYN has been sent, and its result is returned with the connection.
pub async fn connect_edge<T>(
    client_port: u16,
    dest: SocketAddr,
    options: impl Into<EdgeOptions>,
    begun: impl Fn(SocketAddr) -> T,
) -> io::Result<(TcpStream, T)> {
    let options = options.into();
    ports::connect_like(client_port, || options.apply(tcp_socket(dest, options.mark)?), dest, begun).await
}

/// Like [`connect_edge`], but connects from the client's address, and from its port if that is free. The port is still in use
/// while the client's previous connection from it is being delivered.
pub async fn connect_edge_as<T>(
    client: SocketAddr,
    dest: SocketAddr,
    options: EdgeOptions,
    begun: impl Fn(SocketAddr) -> T,
) -> io::Result<(TcpStream, T)> {
    use io::ErrorKind::{AddrInUse, AddrNotAvailable, PermissionDenied};
    let begun = &begun;
    let from = |source| async move {
        ports::connect_socket(options.apply(transparently_bound(source, options.mark)?)?, dest, begun).await
    };
    match from(client).await {
        Err(e) if matches!(e.kind(), AddrInUse | AddrNotAvailable | PermissionDenied) => {
            from(SocketAddr::new(client.ip(), 0)).await
        }
        connected => connected,
    }
}

fn transparently_bound(source: SocketAddr, mark: u32) -> io::Result<Socket> {
    let socket = tcp_socket(source, mark)?;
    match source {
        SocketAddr::V4(_) => socket.set_ip_transparent_v4(true)?,
        SocketAddr::V6(_) => socket.set_ip_transparent_v6(true)?,
    }
    socket.set_reuse_address(true)?;
    if source.port() == 0 {
        // The port is chosen once the destination is known, so that many destinations can share it.
        set_option(&socket, libc::SOL_IP, libc::IP_BIND_ADDRESS_NO_PORT, 1)?;
    }
    socket.bind(&SockAddr::from(source))?;
    Ok(socket)
}

/// Tunes a socket that faces a client or server. It disables Nagle's algorithm, enables keepalive probes, keeps urgent
/// data inline, and makes dropping the socket send a reset.
pub fn tune_edge(socket: &impl AsFd) -> io::Result<()> {
    let socket = SockRef::from(socket);
    socket.set_out_of_band_inline(true)?;
    socket.set_linger(Some(Duration::ZERO))?;
    socket.set_tcp_nodelay(true)?;
    liveness::set_edge_keepalive(&*socket)
}

/// Tunes a socket between peers. Call it before connect or listen, because the TCP handshake fixes the window scale and
/// segment size.
pub(super) fn tune_wan(socket: &Socket) -> io::Result<()> {
    socket.set_tcp_nodelay(true)?;
    set_wan_keepalive(socket)?;
    Buffer::Send.set_for_tcp(socket, WAN_BUFFER_BYTES)?;
    Buffer::Receive.set_for_tcp(socket, WAN_BUFFER_BYTES)?;
    socket.set_tcp_mss(WAN_SEGMENT_BYTES)?;
    socket.set_tcp_notsent_lowat(WAN_UNSENT_BYTES)?;
    // Some kernels lack BBR and use the system's default instead. `congestion` reports which algorithm is in use.
    let _ = socket.set_tcp_congestion(CONGESTION);
    Ok(())
}

/// Reads from a TCP socket like `try_read`, but assumes after a short read that no data is left, which saves a system
/// call. Do not use it on sockets that face clients or servers, because TCP urgent data also causes a short read there.
pub fn try_read_wan(stream: &TcpStream, into: &mut [u8]) -> io::Result<usize> {
    let mut read = None;
    let tried = stream.try_io(Interest::READABLE, || {
        let bytes = *read.insert((&*SockRef::from(stream)).read(into)?);
        if bytes < into.len() { Err(io::ErrorKind::WouldBlock.into()) } else { Ok(bytes) }
    });
    read.map_or(tried, Ok)
}

/// Returns the minimum RTT that the kernel has measured on a connection, or `None` before the first sample.
pub fn shortest_round_trip(stream: &TcpStream) -> io::Result<Option<Duration>> {
    Ok(known(info(stream)?.tcpi_min_rtt))
}

/// Returns the kernel's smoothed RTT of a connection, or `None` before the first sample.
pub fn round_trip(stream: &TcpStream) -> io::Result<Option<Duration>> {
    Ok(known(info(stream)?.tcpi_rtt))
}

/// Converts an RTT in microseconds from `tcp_info`. The kernel reports 0 or `u32::MAX` before the first sample.
fn known(round_trip_us: u32) -> Option<Duration> {
    (![0, u32::MAX].contains(&round_trip_us)).then(|| Duration::from_micros(round_trip_us.into()))
}

/// Sets the socket priority, by which qdiscs and firewall rules can classify its packets. Values above 6 need
/// CAP_NET_ADMIN.
pub fn set_priority(socket: &impl AsRawFd, priority: u32) -> io::Result<()> {
    set_option(socket, libc::SOL_SOCKET, libc::SO_PRIORITY, priority.cast_signed())
}

/// Restarts the congestion control of a TCP socket between peers, so that it probes for its rate again. The congestion
/// window is kept.
pub fn restart_congestion_control(stream: &impl AsFd) -> io::Result<()> {
    let (socket, algorithm) = (SockRef::from(stream), congestion(stream)?);
    // The kernel restarts a congestion control algorithm only after a switch to another one. Every kernel has Reno.
    socket.set_tcp_congestion(b"reno")?;
    socket.set_tcp_congestion(algorithm.as_bytes())
}

pub fn congestion_window_bytes(stream: &TcpStream) -> io::Result<u64> {
    info(stream).map(|info| u64::from(info.tcpi_snd_cwnd) * u64::from(info.tcpi_snd_mss))
}

#[cfg(feature = "test-support")]
pub fn received_data_segments(stream: &TcpStream) -> io::Result<u32> {
    Ok(info(stream)?.tcpi_data_segs_in)
}

/// Returns the number of segments that a connection has sent, and how many of them were retransmits.
pub fn segments(stream: &impl AsRawFd) -> io::Result<(u32, u32)> {
    info(stream).map(|info| (info.tcpi_segs_out, info.tcpi_total_retrans))
}

/// Returns whether the ACK of a newly accepted connection's handshake was probably lost, so that the client's first data or a
/// retransmit has completed it instead.
pub fn has_missed_handshake_ack(stream: &TcpStream) -> io::Result<bool> {
    /// Just under the initial retransmission timeout of one second (RFC 6298).
    const RETRANSMITTED_AFTER_US: u32 = 900_000;
    let info = info(stream)?;

    // The SYN counts as a segment without data too.
    let has_bare_ack = info.tcpi_segs_in.saturating_sub(info.tcpi_data_segs_in) > 1;
    // The kernel does not count the retransmit of a SYN-ACK that was held back, but the RTT then includes the wait.
    Ok(!has_bare_ack || info.tcpi_total_retrans > 0 || info.tcpi_rtt >= RETRANSMITTED_AFTER_US)
}

/// Returns a connection's path MTU as far as the kernel knows it.
pub fn path_mtu(stream: &TcpStream) -> io::Result<u32> {
    info(stream).map(|info| info.tcpi_pmtu)
}

/// Returns the time since the connection last received an acknowledgement.
pub fn last_acknowledged(stream: &TcpStream) -> io::Result<Duration> {
    info(stream).map(|info| Duration::from_millis(info.tcpi_last_ack_recv.into()))
}

/// Returns the number of bytes that a connection has delivered, in both directions together.
pub fn carried_bytes(stream: &impl AsRawFd) -> io::Result<u64> {
    info(stream).map(|info| info.tcpi_bytes_acked + info.tcpi_bytes_received)
}

/// Reads a connection's `tcp_info`. Fields that an older kernel does not know are zero.
fn info(stream: &impl AsRawFd) -> io::Result<libc::tcp_info> {
    const WORDS: usize = size_of::<libc::tcp_info>() / size_of::<u32>();
    let (words, _) = read_option::<WORDS>(stream, libc::IPPROTO_TCP, libc::TCP_INFO)?;
    // SAFETY: all fields of `tcp_info` are integers, so every bit pattern is valid.
    Ok(unsafe { std::mem::transmute::<[u32; WORDS], libc::tcp_info>(words) })
}

/// Reads a socket option, and returns its value with the number of bytes that the kernel wrote.
pub(super) fn read_option<const N: usize>(
    socket: &impl AsRawFd,
    level: i32,
    option: i32,
) -> io::Result<([u32; N], usize)> {
    let (mut words, mut length) = ([0; N], size_of::<[u32; N]>() as libc::socklen_t);
    // SAFETY: the array is writable for the given length, and the kernel writes no more than that.
    let rc = unsafe { libc::getsockopt(socket.as_raw_fd(), level, option, words.as_mut_ptr().cast(), &raw mut length) };
    if rc == 0 { Ok((words, length as usize)) } else { Err(io::Error::last_os_error()) }
}

/// Returns the name of the congestion control algorithm that a socket uses.
pub fn congestion(socket: &impl AsFd) -> io::Result<String> {
    let name = SockRef::from(socket).tcp_congestion()?;
    Ok(String::from_utf8_lossy(&name).trim_end_matches('\0').to_owned())
}

/// Creates a TCP socket with the host's default settings, as an ordinary application would get.
fn plain() -> io::Result<Socket> {
    Socket::new(Domain::IPV4, Type::STREAM.cloexec(), Some(Protocol::TCP))
}

pub fn offers_bbr() -> bool {
    plain().and_then(|socket| socket.set_tcp_congestion(CONGESTION)).is_ok()
}

/// Makes a connection send like an ordinary application's. It uses the host's default congestion control, or BBR if
/// `by_bbr` is set, and a send buffer no larger than autotuning would allow. At most `unsent_max` unsent bytes are
/// queued.
pub fn send_plainly(stream: &impl AsFd, by_bbr: bool, unsent_max: u32) -> io::Result<()> {
    let options = SockRef::from(stream);
    let usual = plain()?.tcp_congestion()?;
    let usual = usual.split(|b| *b == 0).next().unwrap_or_default();
    options.set_tcp_congestion(if by_bbr { CONGESTION } else { usual })?;
    options.set_tcp_notsent_lowat(unsent_max)?;
    Buffer::Send.set_for_tcp(stream, Buffer::Send.autotuned_max()?)
}

/// Sets how long sent data may stay unacknowledged before the kernel aborts the connection (`TCP_USER_TIMEOUT`). `None`
/// restores the default. Do not use it if the receiver may pause, because since Linux 5.11 a zero window that lasts
/// this long also aborts the connection.
pub fn set_user_timeout(stream: &TcpStream, timeout: Option<Duration>) -> io::Result<()> {
    SockRef::from(stream).set_tcp_user_timeout(timeout)
}

/// Sets whether dropping the socket resets the connection, rather than closing it cleanly after all data has been sent.
pub fn set_reset_on_drop(stream: &TcpStream, reset: bool) -> io::Result<()> {
    SockRef::from(stream).set_linger(reset.then_some(Duration::ZERO))
}

/// Shuts down the sending direction, so that a FIN follows all queued data.
pub fn finish_sending(stream: &TcpStream) -> io::Result<()> {
    SockRef::from(stream).shutdown(std::net::Shutdown::Write)
}

/// Returns the interface on which the handshake of an accepted connection arrived, or `None` if that interface no
/// longer exists.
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

/// Returns the interface index from the control messages that the kernel keeps for a connection. Each message is
/// `length: usize, level: i32, kind: i32, data`, padded to the word size.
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
    // SAFETY: the descriptor is open while `socket` is borrowed. The value and anything that it points to outlive the
    // call, and its size is passed.
    let rc = unsafe { libc::setsockopt(socket.as_raw_fd(), level, option, (&raw const value).cast(), length) };
    if rc == 0 { Ok(()) } else { Err(io::Error::last_os_error()) }
}

/// Returns every address of every interface in this network namespace.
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
            let options = SockRef::from(&accepted);
            let probing = options.tcp_keepalive_interval().unwrap() * options.tcp_keepalive_retries().unwrap();
            assert!(options.keepalive().unwrap() && probing > Duration::from_secs(600), "{probing:?}");
        }
    }

    #[tokio::test]
    async fn the_window_of_a_limited_connection_can_be_restored_to_full_size() {
        use tokio::io::{AsyncReadExt, AsyncWriteExt};
        let listener = wan_listener(0, 0).unwrap();
        let dest = (Ipv4Addr::LOCALHOST, listener.local_addr().unwrap().port()).into();
        let (connected, accepted) = tokio::join!(connect_wan(dest, 0), listener.accept());
        let (mut sender, (mut reader, _)) = (connected.unwrap(), accepted.unwrap());
        bound_arrivals(&reader, 64 << 10).unwrap();
        // The kernel adjusts the window to the buffer as packets of different sizes arrive.
        for bytes in (200..1200).step_by(50) {
            let mut sent = vec![7; bytes];
            sender.write_all(&sent).await.unwrap();
            reader.read_exact(&mut sent).await.unwrap();
        }
        set_window(&reader, WAN_BUFFER_BYTES).unwrap();
        let ([window], _) = read_option(&reader, libc::IPPROTO_TCP, libc::TCP_WINDOW_CLAMP).unwrap();
        assert!(
            window >= 32 << 20,
            "the window clamp {window} is less than the buffer size, which the kernel has doubled"
        );
    }

    #[tokio::test]
    async fn a_restart_keeps_the_algorithm_and_the_window_and_forgets_the_rate() {
        use tokio::io::{AsyncReadExt, AsyncWriteExt};
        let listener = wan_listener(0, 0).unwrap();
        let dest = (Ipv4Addr::LOCALHOST, listener.local_addr().unwrap().port()).into();
        let (connected, accepted) = tokio::join!(connect_wan(dest, 0), listener.accept());
        let (mut sender, (mut reader, _)) = (connected.unwrap(), accepted.unwrap());
        let mut data = vec![7; 100_000];
        sender.write_all(&data).await.unwrap();
        reader.read_exact(&mut data).await.unwrap();
        // The response acknowledges all data, so nothing changes the sender's state after it.
        reader.write_all(&[1]).await.unwrap();
        sender.read_exact(&mut [0]).await.unwrap();

        let state = || (congestion(&sender).unwrap(), congestion_window_bytes(&sender).unwrap());
        // `tcp_bbr_info` begins with the bandwidth estimate. Other algorithms return fewer bytes.
        let has_rate = || {
            let (info, length) = read_option::<5>(&sender, libc::IPPROTO_TCP, libc::TCP_CC_INFO).unwrap();
            length == size_of_val(&info) && info[..2] != [0, 0]
        };
        let before = state();
        assert!(before.1 > 10 * u64::from(WAN_SEGMENT_BYTES) && has_rate() == (before.0 == "bbr"), "{before:?}");
        restart_congestion_control(&sender).unwrap();
        assert_eq!((state(), has_rate()), (before, false));
    }
}
