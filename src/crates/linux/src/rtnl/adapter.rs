//! The socket that the `rtnetlink` library reads and writes. It filters each datagram before the library decodes it.

use super::opaque::{self, ALIGNMENT};
use crate::netlink_socket::NetlinkSocket;
use libc::{NLMSG_DONE, NLMSG_ERROR};
use rtnetlink::{
    packet_core::{NLM_F_DUMP_INTR, NetlinkBuffer},
    sys::{AsyncSocket, Socket, SocketAddr},
};
use std::{
    cell::{Cell, RefCell},
    io::{self, Write},
    task::{Context, Poll},
};

/// A filter for the objects in a netlink dump. It gets the payload of each message, which starts with the header of the
/// link, address, route or rule.
pub(crate) type Filter<'a> = &'a dyn Fn(&[u8]) -> bool;

/// The status flags and errors that were seen on the netlink socket since the last request was sent.
#[derive(Default)]
pub(crate) struct Observed {
    /// Whether a datagram was sent or received on the netlink socket. The caller resets this flag to detect when a
    /// request makes no more progress.
    pub is_active: bool,
    /// Whether a netlink message had the flag `NLM_F_DUMP_INTR`, which means that a concurrent change interrupted the
    /// dump.
    pub is_interrupted: bool,
    /// An error of the netlink socket, kept here instead of being passed to the `rtnetlink` library. Its caller
    /// needs the error number.
    pub error: Option<io::Error>,
}

impl Observed {
    /// Inspects a received netlink datagram for an interrupted dump, and returns the messages that the
    /// `rtnetlink` library should decode.
    fn receive(&mut self, mut datagram: &[u8], keep: Filter) -> Vec<u8> {
        self.is_active = true;
        let mut passed = vec![];
        while let Ok(message) = NetlinkBuffer::new(datagram) {
            let (start, length) = (passed.len(), message.length() as usize);
            self.is_interrupted |= message.flags() & NLM_F_DUMP_INTR != 0;
            if [NLMSG_DONE, NLMSG_ERROR].contains(&message.message_type().into()) {
                passed.extend_from_slice(&datagram[..length]);
            } else if keep(message.payload()) {
                passed.extend_from_slice(&datagram[..length]);
                opaque::mark(&mut passed[start..]);
            }
            datagram = datagram.get(length.next_multiple_of(ALIGNMENT)..).unwrap_or_default();
        }
        passed
    }
}

/// Lends the long-lived netlink socket to one connection of the `rtnetlink` library. The adapter never wakes an async
/// task. A read returns `Pending` if there is nothing more to read, or if `Observed::error` is set.
pub(crate) struct Adapter<'a> {
    socket: &'a mut NetlinkSocket,
    keep: Filter<'a>,
    datagrams_left: Cell<usize>,
    observed: RefCell<Observed>,
}

impl<'a> Adapter<'a> {
    pub(crate) fn new(socket: &'a mut NetlinkSocket, keep: Filter<'a>, datagrams_max: usize) -> Self {
        Self { socket, keep, datagrams_left: Cell::new(datagrams_max), observed: RefCell::default() }
    }

    pub(crate) fn observed(&mut self) -> &mut Observed {
        self.observed.get_mut()
    }
}

impl AsyncSocket for Adapter<'_> {
    fn socket_ref(&self) -> &Socket {
        &self.socket.socket
    }

    fn from_socket(_: Socket) -> io::Result<Self> {
        Err(io::Error::new(io::ErrorKind::Unsupported, "the adapter can only borrow a socket that is already open"))
    }

    fn poll_send(&self, _: &mut Context<'_>, request: &[u8]) -> Poll<io::Result<usize>> {
        let mut request = request.to_vec();
        opaque::unmark(&mut request);
        let error = self.socket.send(&request).err();
        let sent = if error.is_none() { Poll::Ready(Ok(request.len())) } else { Poll::Pending };
        self.observed.replace(Observed { is_active: true, error, ..Observed::default() });
        sent
    }

    /// Sends a netlink request to the kernel. The address argument is ignored, because the library sends to no other
    /// address.
    fn poll_send_to(&self, cx: &mut Context<'_>, request: &[u8], _: &SocketAddr) -> Poll<io::Result<usize>> {
        self.poll_send(cx, request)
    }

    fn poll_recv(&self, cx: &mut Context<'_>, buffer: &mut [u8]) -> Poll<io::Result<usize>> {
        self.poll_recv_from(cx, buffer).map_ok(|(length, _)| length)
    }

    fn poll_recv_from(&self, cx: &mut Context<'_>, mut buffer: &mut [u8]) -> Poll<io::Result<(usize, SocketAddr)>> {
        self.poll_recv_from_full(cx).map(|received| {
            let (datagram, sender) = received?;
            Ok((buffer.write(&datagram)?, sender))
        })
    }

    fn poll_recv_from_full(&self, _: &mut Context<'_>) -> Poll<io::Result<(Vec<u8>, SocketAddr)>> {
        let Some(left) = self.datagrams_left.get().checked_sub(1) else { return Poll::Pending };
        let mut observed = self.observed.borrow_mut();
        match self.socket.receive() {
            Ok(Some(datagram)) => {
                self.datagrams_left.set(left);
                Poll::Ready(Ok((observed.receive(&datagram, self.keep), SocketAddr::new(0, 0))))
            }
            Ok(None) => Poll::Pending,
            Err(e) => {
                observed.error = Some(e);
                Poll::Pending
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::netlink::Writer;
    use proptest::prelude::*;

    fn message(kind: u16, flags: u16, payload: &[u8]) -> Vec<u8> {
        let mut w = Writer::default();
        w.message(kind, flags, 1, |w| w.raw(payload));
        w.bytes
    }

    #[test]
    fn an_interruption_is_noticed_even_on_an_object_that_is_filtered_out() {
        let (kept, dropped) = (message(libc::RTM_NEWROUTE, 0, &[0; 12]), [1; 12]);
        let datagram = [message(libc::RTM_NEWROUTE, NLM_F_DUMP_INTR, &dropped), kept.clone()].concat();
        let mut observed = Observed::default();
        assert_eq!(observed.receive(&datagram, &|payload| payload[0] == 0), kept);
        assert!(observed.is_interrupted);
    }

    #[test]
    fn the_end_of_a_dump_passes_every_filter_and_can_report_an_interruption() {
        let done = message(NLMSG_DONE as u16, NLM_F_DUMP_INTR, &(-libc::EMSGSIZE).to_ne_bytes());
        let mut observed = Observed::default();
        assert_eq!(observed.receive(&done, &|_| false), done);
        assert!(observed.is_interrupted);
    }

    proptest! {
        #[test]
        fn no_payload_causes_a_panic(kind in 0u16..36, payload in proptest::collection::vec(0u8..24, 0..100)) {
            Observed::default().receive(&message(kind, 0, &payload), &|_| true);
        }
    }
}
