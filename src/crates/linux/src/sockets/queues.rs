//! Reads and limits the amount of data that is queued in a TCP socket.

use super::{Buffer, info, read_option, set_option};
use socket2::{SockRef, TcpKeepalive};
use std::{io, os::fd::AsRawFd, time::Duration};
use tokio::net::TcpStream;

/// These TCP states of `tcp_info` come from `linux/tcp_states.h`.
const FIN_WAIT_1: u8 = 4;
const TIME_WAIT: u8 = 6;
const CLOSE: u8 = 7;
const CLOSE_WAIT: u8 = 8;
const LAST_ACK: u8 = 9;
const CLOSING: u8 = 11;

/// Returns the number of bytes that the other end has acknowledged since the connection began.
pub fn acknowledged_bytes(stream: &TcpStream) -> io::Result<u64> {
    info(stream).map(|info| info.tcpi_bytes_acked)
}

/// Returns the number of queued bytes that the other end has not acknowledged. A FIN counts as one byte.
pub fn unacknowledged_bytes(stream: &TcpStream) -> io::Result<usize> {
    let mut bytes: libc::c_int = 0;
    // SAFETY: the ioctl writes one integer to a variable that outlives the call.
    let rc = unsafe { libc::ioctl(stream.as_raw_fd(), libc::TIOCOUTQ, &raw mut bytes) };
    if rc == 0 { Ok(usize::try_from(bytes).unwrap_or(0)) } else { Err(io::Error::last_os_error()) }
}

/// Returns the number of unacknowledged bytes for which the caller should wait before closing the socket. It is 0 for a
/// failed connection. A sent FIN does not count, because the kernel retransmits it even after the socket is closed.
pub fn undelivered_bytes(stream: &TcpStream) -> usize {
    let Ok(bytes @ 1..) = unacknowledged_bytes(stream) else { return 0 };
    let Ok(info) = info(stream) else { return 0 };
    match info.tcpi_state {
        CLOSE => 0,
        FIN_WAIT_1 | LAST_ACK | CLOSING if info.tcpi_notsent_bytes == 0 => bytes - 1,
        _ => bytes,
    }
}

/// Returns the number of queued bytes that have not been transmitted once.
pub fn unsent_bytes(stream: &TcpStream) -> usize {
    info(stream).map_or(0, |info| info.tcpi_notsent_bytes as usize)
}

/// Returns whether unsent data waits only for the other end's receive window. A window that is full because the receiver
/// waits for a lost segment does not count. Before Linux 5.4 the window is unknown, and always counts as full.
pub fn is_peer_window_full(stream: &TcpStream) -> bool {
    info(stream).is_ok_and(|info| {
        let needed = (u64::from(info.tcpi_unacked) + 2) * u64::from(info.tcpi_snd_mss);
        let is_recovering = info.tcpi_sacked > 0 || info.tcpi_lost > 0;
        info.tcpi_notsent_bytes > 0 && !is_recovering && u64::from(info.tcpi_snd_wnd) < needed
    })
}

/// Returns the number of bytes that have arrived and have not been read.
pub fn unread_bytes(stream: &TcpStream) -> usize {
    rustix::io::ioctl_fionread(stream).map_or(0, |bytes| bytes as usize)
}

/// Estimates the memory that holds segments which have arrived out of order, and wait for a lost one.
pub fn out_of_order_memory(stream: &TcpStream) -> usize {
    /// A segment takes at most about this many times its size in memory.
    const OVERHEAD: usize = 3;
    let memory = read_option::<1>(stream, libc::SOL_SOCKET, libc::SO_MEMINFO).map_or(0, |([bytes], _)| bytes as usize);
    memory.saturating_sub(OVERHEAD * unread_bytes(stream))
}

/// Returns whether a FIN or a reset has arrived, even if unread data comes before it.
pub fn has_peer_ended(stream: &TcpStream) -> bool {
    info(stream).map_or(true, |info| matches!(info.tcpi_state, TIME_WAIT | CLOSE | CLOSE_WAIT | LAST_ACK | CLOSING))
}

/// Sets the receive buffer of an established TCP connection, which disables its autotuning. The kernel doubles `bytes`
/// for its own overhead. Do not call this before the handshake, because a small buffer would then negotiate a small
/// window scale for the whole connection.
pub fn set_window(stream: &TcpStream, bytes: usize) -> io::Result<()> {
    Buffer::Receive.set_for_tcp(stream, bytes)?;
    // The kernel does not raise the window clamp together with the buffer. While the window is at the clamp, the kernel
    // acknowledges every second segment, so the clamp is set out of reach.
    set_option(stream, libc::IPPROTO_TCP, libc::TCP_WINDOW_CLAMP, 2 * bytes as i32)
}

/// Limits a TCP connection's receive window to `bytes`, so that little data queues up in front of a rate-limited
/// reader. `None` restores the full buffer size of a socket between peers.
pub fn bound_arrivals(stream: &TcpStream, bytes: impl Into<Option<usize>>) -> io::Result<()> {
    let Some(bytes) = bytes.into() else { return set_window(stream, super::WAN_BUFFER_BYTES) };
    Buffer::Receive.set_for_tcp(stream, bytes)?;
    set_option(stream, libc::IPPROTO_TCP, libc::TCP_WINDOW_CLAMP, bytes as i32)
}

/// Limits the bytes that wait in the socket to be sent for the first time. Bytes in flight do not count.
pub fn set_unsent_max(stream: &TcpStream, bytes: usize) -> io::Result<()> {
    SockRef::from(stream).set_tcp_notsent_lowat(bytes as u32)
}

/// Makes a connection count as readable only once so many bytes are waiting, or its buffer is nearly full.
pub fn set_readable_from(stream: &TcpStream, bytes: usize) -> io::Result<()> {
    super::set_option(stream, libc::SOL_SOCKET, libc::SO_RCVLOWAT, bytes as libc::c_int)
}

/// Sets how long a connection may be idle before the first keepalive probe.
pub fn set_keepalive_time(stream: &TcpStream, silence: Duration) -> io::Result<()> {
    SockRef::from(stream).set_tcp_keepalive(&TcpKeepalive::new().with_time(silence))
}
