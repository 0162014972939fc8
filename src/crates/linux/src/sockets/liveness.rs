//! Decides how long a silent TCP connection lives, and ends one that is known to be dead.

use super::{KEEPALIVE, info};
use socket2::{Domain, SockRef, Socket, TcpKeepalive, Type};
use std::{
    io,
    net::{Shutdown, SocketAddr},
    os::fd::{AsFd, AsRawFd},
    time::Duration,
};
use tokio::net::TcpStream;

const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(10);
/// The unanswered probes after which a client or server counts as dead, which makes two minutes in all.
const EDGE_PROBES: u32 = 6;
/// The unanswered probes after which a connection between peers ends. That makes 15 minutes in all, which is about as
/// long as the kernel retransmits on a busy connection.
const WAN_PROBES: u32 = 84;
/// The idle time and the interval of keepalive probes while a connection is suspected to be dead.
const SUSPECT_INTERVAL: Duration = Duration::from_secs(1);

fn set_keepalive(socket: &impl AsFd, idle: Duration, interval: Duration, probes: u32) -> io::Result<()> {
    let keepalive = TcpKeepalive::new().with_time(idle).with_interval(interval).with_retries(probes);
    SockRef::from(socket).set_tcp_keepalive(&keepalive)
}

pub(super) fn set_edge_keepalive(socket: &impl AsFd) -> io::Result<()> {
    set_keepalive(socket, KEEPALIVE, KEEPALIVE_INTERVAL, EDGE_PROBES)
}

/// Gives a connection between peers its usual keepalive, which outlasts an outage of the path.
pub fn set_wan_keepalive(socket: &impl AsFd) -> io::Result<()> {
    set_keepalive(socket, KEEPALIVE, KEEPALIVE_INTERVAL, WAN_PROBES)
}

/// Makes an idle connection between peers send a keepalive probe every second, until [`set_wan_keepalive`] is called.
pub fn probe_soon(stream: &TcpStream) -> io::Result<()> {
    set_keepalive(stream, SUSPECT_INTERVAL, SUSPECT_INTERVAL, WAN_PROBES)
}

/// Returns the number of retransmission timeouts and probes since the connection's last acknowledgement.
pub fn unanswered(stream: &TcpStream) -> io::Result<u8> {
    silence(stream).map(|(_, unanswered)| unanswered)
}

/// Returns the time since the connection's last acknowledgement, and the result of [`unanswered`].
pub(crate) fn silence(stream: &impl AsRawFd) -> io::Result<(Duration, u8)> {
    let info = info(stream)?;
    Ok((Duration::from_millis(info.tcpi_last_ack_recv.into()), info.tcpi_retransmits.saturating_add(info.tcpi_probes)))
}

/// Ends a connection whose other end cannot be reached any more. Data that has arrived can still be read, and writes
/// fail. The kernel drops the unacknowledged data at its next timeout.
pub fn abandon(stream: &TcpStream) -> io::Result<()> {
    let socket = SockRef::from(stream);
    socket.set_tcp_user_timeout(Some(Duration::from_millis(1)))?;
    socket.shutdown(Shutdown::Both)
}

/// Returns whether a socket with this fwmark has a route to `dest`. No packet is sent.
pub fn has_route(dest: SocketAddr, mark: u32) -> bool {
    let connect = || {
        let socket = Socket::new(Domain::for_address(dest), Type::DGRAM.cloexec(), None)?;
        if mark != 0 {
            socket.set_mark(mark)?;
        }
        socket.connect(&dest.into())
    };
    connect().is_ok()
}
