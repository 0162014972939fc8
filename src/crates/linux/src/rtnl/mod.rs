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
//! | does not decode the extended ACK | `explanation` reads it from the bytes of the error. |
//! | ignores `NLM_F_DUMP_INTR`, the error code in `NLMSG_DONE`, and the cause of a socket error | `adapter` records them. |
//! | queues a whole dump in memory | `adapter` drops unwanted objects before they are decoded. |
//! | drops a message if it cannot decode one attribute | `opaque` makes it carry such attributes as bytes. |
//!
//! The library writes diagnostics to the `log` crate. They go nowhere, because the agent installs no logger for that crate.

mod adapter;
pub(crate) mod opaque;

use super::{
    failed,
    netlink_socket::{Dump, NLMSGERR_ATTR_MSG, NetlinkSocket, consistent_dump, refused, text},
};
use adapter::{Adapter, Filter, Observed};
use arctic_core::model::lock;
use arctic_host::kernel::{Family, KernelError};
use futures_util::{FutureExt, Stream, StreamExt, TryStreamExt};
use rtnetlink::{
    Error, Handle, MulticastGroup,
    packet_core::{Emitable, ErrorMessage, NetlinkHeader, NetlinkMessage, NlasIterator},
    packet_route::{AddressFamily, RouteNetlinkMessage},
    sys::protocols::NETLINK_ROUTE,
};
use std::{
    io, iter, mem,
    os::fd::{AsRawFd, RawFd},
    pin::pin,
    sync::Mutex,
};

/// The most datagrams that one call of `notifications` reads. It bounds the time and memory that a burst can take.
const NOTIFICATIONS_MAX: usize = 64;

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
        lock(&rtnl.socket).socket.set_netlink_get_strict_chk(true)?;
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
            Ok((Err(Error::NetlinkError(e)), _)) => Err(refused(attempted, errno(&e), explanation(&e))),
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
            match (answer, observed.dump_errno) {
                (Err(Error::NetlinkError(e)), _) => Ok(Dump::Refused(errno(&e))),
                (Err(e), _) => Err(io::Error::other(e)),
                (Ok(_), Some(errno)) => Ok(Dump::Refused(errno)),
                (Ok(_), None) if observed.is_interrupted => Ok(Dump::Interrupted),
                (Ok(objects), None) => all_decoded(objects, &observed).map(Dump::Complete),
            }
        })
    }

    /// Returns the next netlink notifications about kernel changes, or `None` if the socket is empty. An error such as
    /// `ENOBUFS` means that some were lost.
    pub(crate) fn notifications(&self) -> io::Result<Option<Vec<NetlinkMessage<RouteNetlinkMessage>>>> {
        let mut socket = lock(&self.socket);
        let adapter = Adapter::new(&mut socket, &|_| true, NOTIFICATIONS_MAX);
        let (mut connection, _handle, mut received) = rtnetlink::from_socket(adapter);
        (&mut connection).now_or_never();
        let observed = connection.socket_mut().observed();
        if let Some(e) = observed.error.take() {
            return Err(e);
        }
        let messages = iter::from_fn(|| received.next().now_or_never()?).map(|(message, _)| message).collect();
        observed.is_active.then(|| all_decoded(messages, observed)).transpose()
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
            (&mut connection).now_or_never();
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

/// Fails if the `rtnetlink` library dropped a message that it could not decode, because an incomplete list must not be
/// mistaken for the kernel's state.
fn all_decoded<T>(decoded: Vec<T>, observed: &Observed) -> io::Result<Vec<T>> {
    if decoded.len() == observed.objects {
        return Ok(decoded);
    }
    Err(io::Error::other(format!("only {} of {} netlink messages could be decoded", decoded.len(), observed.objects)))
}

fn errno(error: &ErrorMessage) -> i32 {
    error.raw_code().saturating_neg()
}

/// Returns the text of the extended ACK. The socket has `NETLINK_CAP_ACK` set, so the attributes directly follow the
/// echoed header of the request.
fn explanation(error: &ErrorMessage) -> Option<String> {
    let attributes = error.header.get(NetlinkHeader::default().buffer_len()..)?;
    let found = NlasIterator::new(attributes).flatten().find(|attribute| attribute.kind() == NLMSGERR_ATTR_MSG)?;
    Some(text(found.value()))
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
        let get = |name: &str| rtnl.list("reading a link", |handle| handle.link().get().match_name(name).execute());
        assert_eq!(get("no-such-link").unwrap_err().errno, Some(libc::ENODEV));
        assert_eq!(get("lo").unwrap()[0].header.index, 1);
    }

    #[test]
    fn a_list_from_which_a_message_was_dropped_is_an_error() {
        let error = Rtnl::open().unwrap().list("reading links", |handle| handle.link().get().execute().skip(1));
        assert!(error.unwrap_err().reason.ends_with("netlink messages could be decoded"));
    }
}
