//! Makes the agent's sockets to its peers leave by the host's uplinks (docs/internals/uplinks.md).
//!
//! A source address alone does not choose an interface. A datagram therefore names the interface in its packet
//! information, and a TCP socket is bound to it. Neither needs a policy rule or a routing table.

use super::{ports, sockets};
use arctic_core::model::InterfaceId;
use socket2::{Domain, SockRef, Socket, Type};
use std::{
    io,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr},
    num::NonZeroU32,
    os::fd::AsFd,
    time::Duration,
};
use tokio::net::TcpStream;

/// How long a connection is tried by one uplink before the next is tried too. It outlasts one retransmitted SYN.
pub const HEAD_START: Duration = Duration::from_millis(1500);

pub fn no_uplink() -> io::Error {
    io::Error::new(
        io::ErrorKind::NetworkUnreachable,
        "none of this host's uplinks can be used; see `arctic uplinks list`",
    )
}

pub(crate) fn wan_socket(addr: SocketAddr, mark: u32) -> io::Result<Socket> {
    let socket = sockets::tcp_socket(addr, mark)?;
    sockets::tune_wan(&socket)?;
    Ok(socket)
}

/// Opens a tuned data plane connection to a peer. Without an uplink, the routing table decides.
pub async fn connect_wan(dest: SocketAddr, mark: u32, uplink: Option<InterfaceId>) -> io::Result<TcpStream> {
    let open = || wan_socket(dest, mark).and_then(|socket| bind_towards(&socket, dest, mark, uplink).map(|()| socket));
    ports::connect(open, dest, |_| ()).await.map(|(connected, ())| connected)
}

/// Binds a socket of either family to an uplink's interface.
pub fn bind(socket: &impl AsFd, uplink: Option<InterfaceId>) -> io::Result<()> {
    uplink.map_or(Ok(()), |index| SockRef::from(socket).bind_device_by_index_v4(NonZeroU32::new(index)))
}

/// Like [`bind`], and also chooses the source address if the uplink's routes apply only to certain sources. The kernel would
/// take one of any interface.
pub(crate) fn bind_towards(
    socket: &impl AsFd,
    remote: SocketAddr,
    mark: u32,
    uplink: Option<InterfaceId>,
) -> io::Result<()> {
    bind(socket, uplink)?;
    if remote.is_ipv4() || uplink.is_none() || connected(None, remote, mark, uplink).is_ok() {
        return Ok(());
    }
    source_towards(remote, mark, uplink).map_or(Ok(()), |ip| SockRef::from(socket).bind(&SocketAddr::new(ip, 0).into()))
}

/// Returns the interface to which a socket of either family is bound.
pub fn uplink_of(socket: &impl AsFd) -> Option<InterfaceId> {
    SockRef::from(socket).device_index_v4().ok().flatten().map(NonZeroU32::get)
}

/// Opens a UDP socket for which the kernel has chosen the route and the source address. No packet is sent.
pub(crate) fn udp_socket_to(remote: SocketAddr, mark: u32, uplink: Option<InterfaceId>) -> io::Result<Socket> {
    connected(None, remote, mark, uplink).or_else(|e| {
        if remote.is_ipv4() || uplink.is_none() {
            return Err(e);
        }
        let is_global = |ip: &IpAddr| matches!(ip, IpAddr::V6(ip) if !ip.is_loopback() && !ip.is_unicast_link_local());
        sockets::local_addresses()?
            .into_iter()
            .rev()
            .filter(is_global)
            .find_map(|ip| connected(Some(ip), remote, mark, uplink).ok())
            .ok_or(e)
    })
}

fn connected(source: Option<IpAddr>, remote: SocketAddr, mark: u32, uplink: Option<InterfaceId>) -> io::Result<Socket> {
    let socket = Socket::new(Domain::for_address(remote), Type::DGRAM.nonblocking().cloexec(), None)?;
    if mark != 0 {
        socket.set_mark(mark)?;
    }
    bind(&socket, uplink)?;
    source.map_or(Ok(()), |ip| socket.bind(&SocketAddr::new(ip, 0).into()))?;
    socket.connect(&remote.into())?;
    Ok(socket)
}

/// Returns the source address that the kernel chooses for `remote`.
pub(crate) fn source_towards(remote: SocketAddr, mark: u32, uplink: Option<InterfaceId>) -> Option<IpAddr> {
    Some(udp_socket_to(remote, mark, uplink).ok()?.local_addr().ok()?.as_socket()?.ip())
}

/// Builds the control messages that set a datagram's interface, source address and TOS. The UDP library cannot name an interface.
pub(crate) fn control_messages(
    remote: IpAddr,
    uplink: Option<InterfaceId>,
    source: Option<IpAddr>,
    tos: u8,
) -> Vec<u8> {
    let (mut control, index) = (Vec::with_capacity(96), uplink.unwrap_or(0).to_ne_bytes());
    let any = if remote.is_ipv4() { IpAddr::V4(Ipv4Addr::UNSPECIFIED) } else { Ipv6Addr::UNSPECIFIED.into() };
    match source.or(uplink.map(|_| any)) {
        Some(IpAddr::V4(ip)) => {
            put_control(&mut control, libc::IPPROTO_IP, libc::IP_PKTINFO, &[&index, &ip.octets(), &[0; 4]])
        }
        Some(IpAddr::V6(ip)) => {
            put_control(&mut control, libc::IPPROTO_IPV6, libc::IPV6_PKTINFO, &[&ip.octets(), &index])
        }
        None => {}
    }
    if tos != 0 {
        let (level, kind) =
            if remote.is_ipv4() { (libc::IPPROTO_IP, libc::IP_TOS) } else { (libc::IPPROTO_IPV6, libc::IPV6_TCLASS) };
        put_control(&mut control, level, kind, &[&i32::from(tos).to_ne_bytes()]);
    }
    control
}

/// Appends a control message, which is `length: usize, level: i32, kind: i32, data`, padded to the word size.
pub(crate) fn put_control(out: &mut Vec<u8>, level: i32, kind: i32, data: &[&[u8]]) {
    let length = size_of::<usize>() + 8 + data.iter().map(|part| part.len()).sum::<usize>();
    out.extend(length.to_ne_bytes());
    out.extend([level, kind].into_iter().flat_map(i32::to_ne_bytes));
    data.iter().for_each(|part| out.extend_from_slice(part));
    out.resize(out.len().next_multiple_of(size_of::<usize>()), 0);
}
