//! Socket options that `socket2` lacks.

use std::io;
use std::os::fd::AsRawFd;

use libc::{IPPROTO_IP, IPPROTO_IPV6, c_int};

use super::plan::Family;

/// Makes large datagrams fit every path, whatever the host has learned about its MTU.
pub fn allow_fragments(socket: &impl AsRawFd, family: Family) -> io::Result<()> {
    match family {
        Family::V4 => set(socket, IPPROTO_IP, libc::IP_MTU_DISCOVER, libc::IP_PMTUDISC_DONT),
        Family::V6 => set(socket, IPPROTO_IPV6, libc::IPV6_MTU, 1280),
    }
}

/// Sends datagrams whole, whatever the host has learned about the path's MTU.
pub fn forbid_fragments(socket: &impl AsRawFd, family: Family) -> io::Result<()> {
    match family {
        Family::V4 => set(socket, IPPROTO_IP, libc::IP_MTU_DISCOVER, libc::IP_PMTUDISC_PROBE),
        Family::V6 => {
            set(socket, IPPROTO_IPV6, libc::IPV6_MTU_DISCOVER, libc::IPV6_PMTUDISC_PROBE)?;
            set(socket, IPPROTO_IPV6, libc::IPV6_DONTFRAG, 1)
        }
    }
}

/// Reports also the ICMP errors that the kernel considers temporary, such as "host unreachable".
pub fn report_all_errors(socket: &impl AsRawFd, family: Family) -> io::Result<()> {
    match family {
        Family::V4 => set(socket, IPPROTO_IP, libc::IP_RECVERR, 1),
        Family::V6 => set(socket, IPPROTO_IPV6, libc::IPV6_RECVERR, 1),
    }
}

/// Makes a packet socket receive only what arrives at its device.
pub fn ignore_outgoing(socket: &impl AsRawFd) -> io::Result<()> {
    set(socket, libc::SOL_PACKET, libc::PACKET_IGNORE_OUTGOING, 1)
}

fn set(socket: &impl AsRawFd, level: c_int, name: c_int, value: c_int) -> io::Result<()> {
    let length = size_of::<c_int>() as libc::socklen_t;
    // SAFETY: the pointer and the length describe `value`, which outlives the call.
    let status = unsafe { libc::setsockopt(socket.as_raw_fd(), level, name, (&raw const value).cast(), length) };
    if status == 0 { Ok(()) } else { Err(io::Error::last_os_error()) }
}
