//! The netlink socket and helpers that are shared by `netlink` (for netfilter) and `rtnl` (for links, addresses, routes
//! and policy rules).

use super::sockets;
use arctic_host::kernel::KernelError;
use netlink_sys::{Socket, SocketAddr};
use rustix::{
    buffer::spare_capacity,
    io::Errno,
    net::{RecvFlags, recv},
};
use std::{
    io,
    os::fd::{AsRawFd, RawFd},
};

/// The size of a netlink socket's send buffer. A whole nftables ruleset must fit into one datagram.
const SEND_BUFFER_BYTES: usize = 64 << 20;
/// The size of a netlink socket's receive buffer. It must hold the notifications of a large nftables commit; 10,000
/// routes cause about 60,000.
const RECEIVE_BUFFER_BYTES: usize = 64 << 20;
/// The size of the buffer for one received netlink datagram. The kernel splits dumps at 32 KiB.
const DATAGRAM_BYTES: usize = 64 << 10;
/// The maximum number of attempts to read a netlink dump that concurrent changes keep interrupting.
const DUMP_TRIES: u32 = 8;

/// A netlink socket. It belongs to the network namespace of the thread that opens it, whichever thread uses it later.
///
/// The kernel handles a request inside `sendmsg`, so the response is already queued when `send` returns and no call
/// blocks.
pub(crate) struct NetlinkSocket {
    pub socket: Socket,
    port: u32,
}

impl NetlinkSocket {
    pub(crate) fn open(protocol: i32) -> io::Result<Self> {
        let socket = Socket::new(protocol)?;
        let port = socket.bind_auto()?.port_number();
        socket.set_nonblocking(true)?;
        socket.set_cap_ack(true)?;
        socket.set_ext_ack(true)?;
        // The buffers exceed the host's limits if the process may force that. An unprivileged container gets at most
        // those limits.
        sockets::Buffer::Send.set(&socket, SEND_BUFFER_BYTES)?;
        sockets::Buffer::Receive.set(&socket, RECEIVE_BUFFER_BYTES)?;
        Ok(Self { socket, port })
    }

    /// Opens a netlink socket that also receives the notifications of the given multicast groups.
    pub(crate) fn open_listening(protocol: i32, groups: &[u32]) -> io::Result<Self> {
        let opened = Self::open(protocol)?;
        for group in groups {
            opened.socket.add_membership(*group)?;
        }
        Ok(opened)
    }

    /// Returns the netlink port that identifies notifications caused by this socket.
    pub(crate) fn port(&self) -> u32 {
        self.port
    }

    /// Returns the next datagram from the netlink socket, if there is one. The error `ENOBUFS` means that notifications
    /// were lost.
    pub(crate) fn receive(&self) -> io::Result<Option<Vec<u8>>> {
        let mut bytes = Vec::with_capacity(DATAGRAM_BYTES);
        match recv(&self.socket, spare_capacity(&mut bytes), RecvFlags::TRUNC) {
            Ok((copied, sent)) if sent > copied => {
                Err(io::Error::other("the kernel sent a netlink datagram larger than 64 KiB"))
            }
            Ok(_) => Ok(Some(bytes)),
            Err(Errno::WOULDBLOCK) => Ok(None),
            Err(e) => Err(e.into()),
        }
    }

    pub(crate) fn send(&self, bytes: &[u8]) -> io::Result<()> {
        // A rejected batch can leave unread responses, which must not be mistaken for responses to this request.
        while self.receive()?.is_some() {}
        let sent = self.socket.send_to(bytes, &SocketAddr::new(0, 0), 0).map_err(|e| match e.raw_os_error() {
            Some(libc::EMSGSIZE) => io::Error::other(format!(
                "a netlink request of {} bytes is larger than this container may send; raise \
                     net.core.wmem_max on the container's host",
                bytes.len()
            )),
            _ => e,
        })?;
        if sent == bytes.len() {
            Ok(())
        } else {
            Err(io::Error::other("the kernel accepted only part of a netlink request"))
        }
    }
}

impl AsRawFd for NetlinkSocket {
    fn as_raw_fd(&self) -> RawFd {
        self.socket.as_raw_fd()
    }
}

/// The outcome of one attempt to list kernel objects with a netlink dump.
pub(crate) enum Dump<T> {
    Complete(Vec<T>),
    /// The objects changed during the dump (`NLM_F_DUMP_INTR`), so some may be missing or repeated.
    Interrupted,
    /// The kernel rejected the dump with this error number.
    Refused(i32),
}

/// Repeats a netlink dump until no concurrent change interrupts it. A table, set or address family that does not exist
/// has no objects.
pub(crate) fn consistent_dump<T>(
    attempted: &str,
    mut dump: impl FnMut() -> io::Result<Dump<T>>,
) -> Result<Vec<T>, KernelError> {
    for _ in 0..DUMP_TRIES {
        match dump().map_err(|e| super::failed(attempted, &e))? {
            Dump::Complete(objects) => return Ok(objects),
            Dump::Interrupted | Dump::Refused(libc::EINTR) => {}
            Dump::Refused(libc::ENOENT | libc::EAFNOSUPPORT) => return Ok(vec![]),
            Dump::Refused(errno) => return Err(KernelError::from_errno(attempted, errno)),
        }
    }
    Err(KernelError::new(attempted, "concurrent changes interrupted every attempt to read the kernel's state"))
}

/// Builds the error for a request that the kernel rejected. It quotes the explanation from the extended ACK, if there
/// is one.
pub(crate) fn refused(attempted: String, errno: i32, explanation: Option<String>) -> KernelError {
    let mut error = KernelError::from_errno(attempted, errno);
    error.reason.extend(explanation.map(|explanation| format!(": {explanation}")));
    error
}

/// Decodes a string attribute up to its NUL terminator.
pub(crate) fn text(value: &[u8]) -> String {
    String::from_utf8_lossy(value.split(|b| *b == 0).next().unwrap_or_default()).into_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(outcomes: impl IntoIterator<Item = Dump<u8>>) -> Result<Vec<u8>, KernelError> {
        let mut outcomes = outcomes.into_iter();
        consistent_dump("reading", || Ok(outcomes.next().expect("no further attempt is made")))
    }

    #[test]
    fn an_interrupted_dump_is_repeated_a_limited_number_of_times() {
        assert_eq!(read([Dump::Interrupted, Dump::Refused(libc::EINTR), Dump::Complete(vec![7])]), Ok(vec![7]));
        let error = read((0..DUMP_TRIES).map(|_| Dump::Interrupted)).unwrap_err();
        assert_eq!(error.reason, "concurrent changes interrupted every attempt to read the kernel's state");
    }

    #[test]
    fn a_missing_table_is_empty_and_any_other_refusal_is_an_error() {
        assert_eq!(read([Dump::Refused(libc::ENOENT)]), Ok(vec![]));
        assert_eq!(read([Dump::Refused(libc::EAFNOSUPPORT)]), Ok(vec![]));
        assert_eq!(read([Dump::Refused(libc::EPERM)]).unwrap_err().errno, Some(libc::EPERM));
    }
}
