//! Runs requests of the `rtnetlink` library, through which links, addresses, routes and policy rules are read and written.
//!
//! The library is asynchronous, but the kernel has answered a request by the time that `sendmsg` returns. Each request
//! therefore gets a short-lived connection over our long-lived socket, and the calling thread polls it to completion. No
//! runtime or background task is involved, so a request works on any thread and cannot hang.
//!
//! The library leaves some things to its user:
//!
//! | The library | Remedy |
//! |---|---|
//! | queues a whole dump in memory | `adapter` drops unwanted objects before they are decoded, and notes their `NLM_F_DUMP_INTR`. |
//! | rejects a message if it cannot decode one attribute | `opaque` makes it carry such attributes as bytes. |
//!
//! The library writes diagnostics to the `log` crate. They go nowhere, because the agent installs no logger for that crate.

mod adapter;
pub(crate) mod opaque;

use super::{
    failed,
    netlink_socket::{Dump, NetlinkSocket, consistent_dump, refused},
};
use adapter::{Adapter, Filter, Observed};
use arctic_core::model::lock;
use arctic_host::kernel::{Family, KernelError};
use futures_util::{FutureExt, Stream, StreamExt, TryStreamExt};
use libc::NETLINK_ROUTE;
use rtnetlink::{
    Error, Handle, MulticastGroup,
    packet_core::{DefaultNla, ErrorMessage, NetlinkMessage},
    packet_route::{
        AddressFamily, RouteNetlinkMessage,
        link::{LinkAttribute, LinkMessage},
    },
};
use std::{
    io, iter, mem,
    os::fd::{AsRawFd, RawFd},
    pin::pin,
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    task::{Context, Wake, Waker},
};

/// The most datagrams that one call of `notifications` reads. It bounds the time and memory that a burst can take.
const NOTIFICATIONS_MAX: usize = 64;
/// The size of `struct rtmsg`, which precedes the attributes of a route.
pub(crate) const ROUTE_HEADER_BYTES: usize = 12;

/// A `NETLINK_ROUTE` socket in the network namespace of the thread that opened it. It runs one request at a time.
pub(crate) struct Rtnl {
    socket: Mutex<NetlinkSocket>,
}

impl Rtnl {
    pub(crate) fn open() -> io::Result<Self> {
        Self::open_listening(&[])
    }

    /// Enables strict checking on the netlink socket, without which the kernel ignores the filters in a dump request.
    pub(crate) fn open_strict() -> io::Result<Self> {
        let rtnl = Self::open()?;
        lock(&rtnl.socket).socket.set_netlink_strict_chk(true)?;
        Ok(rtnl)
    }

    /// Opens a socket that subscribes to `groups`. Use it only for `notifications`, because a request would discard
    /// queued notifications.
    pub(crate) fn open_listening(groups: &[MulticastGroup]) -> io::Result<Self> {
        let groups: Vec<u32> = groups.iter().map(|group| *group as u32).collect();
        Ok(Self { socket: Mutex::new(NetlinkSocket::open_listening(NETLINK_ROUTE, &groups)?) })
    }

    /// Returns the netlink port that identifies notifications caused by this socket.
    pub(crate) fn port(&self) -> u32 {
        lock(&self.socket).port()
    }

    /// Runs a netlink request that adds, changes or deletes a link, address, route or policy rule.
    pub(crate) fn change<F: Future<Output = Result<(), Error>>>(
        &self,
        attempted: String,
        request: impl FnOnce(Handle) -> F,
    ) -> Result<(), KernelError> {
        match self.run(&|_| true, request) {
            Ok((Ok(()), _)) => Ok(()),
            Ok((Err(Error::NetlinkError(e)), _)) => {
                Err(refused(attempted, errno(&e), e.extended_ack_message().map(str::to_owned)))
            }
            Ok((Err(e), _)) => Err(KernelError::new(attempted, e.to_string())),
            Err(e) => Err(failed(attempted, &e)),
        }
    }

    /// Runs a netlink request that lists kernel objects, and repeats it if a concurrent change interrupts it.
    pub(crate) fn list<T, S: Stream<Item = Result<T, Error>>>(
        &self,
        attempted: &str,
        request: impl Fn(Handle) -> S,
    ) -> Result<Vec<T>, KernelError> {
        self.list_where(attempted, |_| true, request)
    }

    /// Lists kernel objects over netlink like `list`, but decodes and keeps only the objects that `keep` selects.
    pub(crate) fn list_where<T, S: Stream<Item = Result<T, Error>>>(
        &self,
        attempted: &str,
        keep: impl Fn(&[u8]) -> bool,
        request: impl Fn(Handle) -> S,
    ) -> Result<Vec<T>, KernelError> {
        consistent_dump(attempted, || {
            let (answer, observed) = self.run(&keep, |handle| request(handle).try_collect::<Vec<T>>())?;
            match answer {
                _ if observed.is_interrupted => Ok(Dump::Interrupted),
                Ok(objects) => Ok(Dump::Complete(objects)),
                Err(Error::NetlinkError(e)) => Ok(Dump::Refused(errno(&e))),
                Err(e) => Err(io::Error::other(e)),
            }
        })
    }

    /// Returns the next netlink notifications about kernel changes, or `None` if the socket is empty. An error such as
    /// `ENOBUFS` means that some were lost.
    pub(crate) fn notifications(&self) -> io::Result<Option<Vec<NetlinkMessage<RouteNetlinkMessage>>>> {
        let mut socket = lock(&self.socket);
        let adapter = Adapter::new(&mut socket, &|_| true, NOTIFICATIONS_MAX);
        let (mut connection, _handle, mut received) = rtnetlink::from_socket(adapter);
        // An incomplete list of changes must not be mistaken for a complete one.
        connection.set_forward_malformed_unsolicited(true);
        poll_until_idle(&mut connection);
        let observed = connection.socket_mut().observed();
        if let Some(e) = observed.error.take() {
            return Err(e);
        }

        let messages = iter::from_fn(|| received.next().now_or_never()?);
        let messages = messages.map(|decoded| decoded.map(|(message, _)| message).map_err(io::Error::other));
        observed.is_active.then(|| messages.collect()).transpose()
    }

    /// Polls an `rtnetlink` request and the library's connection task alternately, until the request completes or the
    /// socket has no more data.
    fn run<F: Future>(&self, keep: Filter, request: impl FnOnce(Handle) -> F) -> io::Result<(F::Output, Observed)> {
        let mut socket = lock(&self.socket);
        let (mut connection, handle, _unsolicited) =
            rtnetlink::from_socket(Adapter::new(&mut socket, keep, usize::MAX));
        let mut request = pin!(request(handle));
        loop {
            if let Some(answer) = request.as_mut().now_or_never() {
                return Ok((answer, mem::take(connection.socket_mut().observed())));
            }
            poll_until_idle(&mut connection);
            let observed = connection.socket_mut().observed();
            if let Some(e) = observed.error.take() {
                return Err(e);
            }
            if !mem::take(&mut observed.is_active) {
                return Err(io::Error::other("the kernel did not respond to a netlink request"));
            }
        }
    }
}

impl AsRawFd for Rtnl {
    fn as_raw_fd(&self) -> RawFd {
        lock(&self.socket).as_raw_fd()
    }
}

/// Polls the library's connection until it has nothing left to do. It yields earlier, for example after a datagram that the
/// filter has emptied, and then asks for another poll.
fn poll_until_idle(connection: &mut (impl Future + Unpin)) {
    struct Woken(AtomicBool);
    impl Wake for Woken {
        fn wake(self: Arc<Self>) {
            self.0.store(true, Relaxed);
        }
    }

    let woken = Arc::new(Woken(AtomicBool::new(true)));
    let waker = Waker::from(woken.clone());
    while woken.0.swap(false, Relaxed) && connection.poll_unpin(&mut Context::from_waker(&waker)).is_pending() {}
}

/// Requests the link that has this name or alternative name. The library's `match_name` would hide a link that the kernel
/// has found by an alternative name.
pub(crate) fn link_named(handle: &Handle, name: &str) -> impl Stream<Item = Result<LinkMessage, Error>> + use<> {
    let name = DefaultNla::new(libc::IFLA_IFNAME, [name.as_bytes(), &[0]].concat());
    let mut request = handle.link().dump().match_ifindex(0);
    request.message_mut().attributes.push(LinkAttribute::Other(name));
    request.execute()
}

fn errno(error: &ErrorMessage) -> i32 {
    error.code.saturating_neg()
}

pub(crate) fn address_family(family: Family) -> AddressFamily {
    match family {
        Family::V4 => AddressFamily::Inet,
        Family::V6 => AddressFamily::Inet6,
    }
}

/// Returns the value of a message's first attribute that is the given enum variant.
macro_rules! attribute {
    ($attributes:expr, $variant:path) => {
        $attributes.iter().find_map(|attribute| if let $variant(value) = attribute { Some(value) } else { None })
    };
}
pub(crate) use attribute;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_request_without_a_response_fails_instead_of_hanging() {
        let rtnl = Rtnl::open().unwrap();
        let error = rtnl.change("waiting".to_owned(), |_| std::future::pending()).unwrap_err();
        assert_eq!(error.reason, "the kernel did not respond to a netlink request");
    }

    #[test]
    fn a_socket_still_works_after_a_refusal() {
        let rtnl = Rtnl::open_strict().unwrap();
        let get = |name: &str| rtnl.list("reading a link", |handle| link_named(&handle, name));
        assert_eq!(get("no-such-link").unwrap_err().errno, Some(libc::ENODEV));
        assert_eq!(get("lo").unwrap()[0].header.index, 1);
    }

    #[test]
    fn a_notification_that_cannot_be_decoded_is_an_error() {
        // Only this protocol lets a process without privileges send in the kernel's place.
        let open = || NetlinkSocket::open(libc::NETLINK_USERSOCK).unwrap();
        let (rtnl, kernel) = (Rtnl { socket: Mutex::new(open()) }, open());
        let notify = |link: &[u8]| {
            let mut message = crate::netlink::Writer::default();
            message.message(libc::RTM_NEWLINK, 0, 0, |w| w.raw(link));
            kernel.socket.send_to(&message.bytes, &netlink_sys::SocketAddr::new(rtnl.port(), 0), 0).unwrap();
            rtnl.notifications()
        };

        assert_eq!(notify(&[0; 16]).unwrap().unwrap().len(), 1);
        assert!(notify(&[0; 4]).is_err());
    }
}
