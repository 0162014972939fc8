//! Socket options that `socket2` lacks.

use std::io;
use std::os::fd::AsRawFd;

use libc::{IPPROTO_IP, IPPROTO_IPV6, c_int};

use super::plan::Family;

/// Makes large datagrams fit every path, whatever the host has learned about its MTU.
pub(crate) fn allow_fragments(socket: &impl AsRawFd, family: Family) -> io::Result<()> {
    match family {
        Family::V4 => set(socket, IPPROTO_IP, libc::IP_MTU_DISCOVER, libc::IP_PMTUDISC_DONT),
        Family::V6 => set(socket, IPPROTO_IPV6, libc::IPV6_MTU, 1280),
    }
}

/// Sends datagrams whole, whatever the host has learned about the path's MTU.
pub(crate) fn forbid_fragments(socket: &impl AsRawFd, family: Family) -> io::Result<()> {
    match family {
        Family::V4 => set(socket, IPPROTO_IP, libc::IP_MTU_DISCOVER, libc::IP_PMTUDISC_PROBE),
        Family::V6 => {
            set(socket, IPPROTO_IPV6, libc::IPV6_MTU_DISCOVER, libc::IPV6_PMTUDISC_PROBE)?;
            set(socket, IPPROTO_IPV6, libc::IPV6_DONTFRAG, 1)
        }
    }
}

/// Reports also the ICMP errors that the kernel considers temporary, such as "host unreachable".
pub(crate) fn report_all_errors(socket: &impl AsRawFd, family: Family) -> io::Result<()> {
    match family {
        Family::V4 => set(socket, IPPROTO_IP, libc::IP_RECVERR, 1),
        Family::V6 => set(socket, IPPROTO_IPV6, libc::IPV6_RECVERR, 1),
    }
}

/// Makes a packet socket receive only what arrives at its device.
pub(crate) fn ignore_outgoing(socket: &impl AsRawFd) -> io::Result<()> {
    set(socket, libc::SOL_PACKET, libc::PACKET_IGNORE_OUTGOING, 1)
}

/// Makes a TCP socket sign its segments, and accept only signed ones, as BGP does (RFC 2385).
pub(crate) fn require_md5(socket: &impl AsRawFd, family: Family) -> io::Result<()> {
    const KEY: &[u8] = b"comparison";
    const FLAG_PREFIX: u8 = 1;

    // This is a `struct tcp_md5sig` for the prefix of length zero.
    let mut option = (family.select(libc::AF_INET, libc::AF_INET6) as u16).to_ne_bytes().to_vec();
    option.resize(size_of::<libc::sockaddr_storage>(), 0);
    option.extend([FLAG_PREFIX, 0]);
    option.extend((KEY.len() as u16).to_ne_bytes());
    option.extend(0i32.to_ne_bytes());
    option.extend(KEY);
    option.resize(option.len() + libc::TCP_MD5SIG_MAXKEYLEN - KEY.len(), 0);
    set_bytes(socket, libc::IPPROTO_TCP, libc::TCP_MD5SIG_EXT, &option)
}

fn set(socket: &impl AsRawFd, level: c_int, name: c_int, value: c_int) -> io::Result<()> {
    set_bytes(socket, level, name, &value.to_ne_bytes())
}

fn set_bytes(socket: &impl AsRawFd, level: c_int, name: c_int, value: &[u8]) -> io::Result<()> {
    let length = value.len() as libc::socklen_t;
    // SAFETY: the pointer and the length describe `value`, which outlives the call.
    let status = unsafe { libc::setsockopt(socket.as_raw_fd(), level, name, value.as_ptr().cast(), length) };
    if status == 0 { Ok(()) } else { Err(io::Error::last_os_error()) }
}
