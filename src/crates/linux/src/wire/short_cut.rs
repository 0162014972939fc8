//! Asks the kernel whether the proxy would change anything for a connection that is being opened, and steers its segments.
//! The constants come from `linux/inet_diag.h`.

use super::LinuxWire;
use crate::{
    conntrack::{Tuple, short_cut},
    netlink::{NLM_F_ACK, Netlink, attribute},
};
use arctic_core::{
    model::{Doubt, lock},
    wire::ip::{TCP, octets},
};
use arctic_host::kernel::KernelError;
use netlink_sys::protocols::{NETLINK_NETFILTER, NETLINK_SOCK_DIAG};
use std::{io, net::SocketAddr};

const SOCK_DIAG_BY_FAMILY: u16 = 20;
const NO_COOKIE: [u8; 8] = [0xff; 8];
const MESSAGE_BYTES: usize = 72;
const SOCKET_OPTIONS: u16 = 22;
const IS_TRANSPARENT: u8 = if cfg!(target_endian = "little") { 0x20 } else { 0x04 };
const SYN_SENT: u8 = 2;
const SYN_RECEIVED: u8 = 3;
const LISTENING: u8 = 10;

/// The end of a connection that is on this host.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Side {
    Client,
    Server,
}

pub(crate) struct Examiner {
    conntrack: Netlink,
    /// `None` if the kernel lacks `sock_diag`.
    sockets: Option<Netlink>,
}

struct FoundSocket {
    state: u8,
    is_bound: bool,
    is_transparent: bool,
}

impl Examiner {
    pub(crate) fn open() -> io::Result<Self> {
        Ok(Self { conntrack: Netlink::open(NETLINK_NETFILTER)?, sockets: Netlink::open(NETLINK_SOCK_DIAG).ok() })
    }

    fn find_doubt(&self, side: Side, arriving: Tuple, uplink: u32) -> Result<Option<Doubt>, KernelError> {
        if let Some(doubt) = short_cut::find_doubt(&self.conntrack, arriving)? {
            return Ok(Some(doubt));
        }
        let Some(netlink) = &self.sockets else { return Ok(Some(Doubt::Unsupported)) };

        let (state, otherwise) = match side {
            Side::Client => (SYN_SENT, Doubt::NotLocal),
            Side::Server => (SYN_RECEIVED, Doubt::NoPlainListener),
        };
        let socket = find_socket(netlink, arriving, uplink)?.filter(|socket| socket.state == state);
        let Some(socket) = socket.filter(|socket| !socket.is_transparent) else { return Ok(Some(otherwise)) };
        if socket.is_bound {
            return Ok(Some(Doubt::Bound));
        }
        if side == Side::Client {
            return Ok(None);
        }

        // A connection that `tproxy` has diverted looks like any other, but its port has no plain listener.
        let anybody = Tuple { source: SocketAddr::new(arriving.source.ip(), 0), ..arriving };
        let listener = find_socket(netlink, anybody, uplink)?;
        let is_plain = listener.is_some_and(|listener| listener.state == LISTENING && !listener.is_transparent);
        Ok((!is_plain).then_some(otherwise))
    }
}

/// Returns the socket that would get a segment with these ends from the uplink.
fn find_socket(netlink: &Netlink, arriving: Tuple, uplink: u32) -> Result<Option<FoundSocket>, KernelError> {
    let Tuple { source: remote, dest: local } = arriving;
    let family = if local.is_ipv4() { libc::AF_INET } else { libc::AF_INET6 };
    let found = netlink.list(SOCK_DIAG_BY_FAMILY, NLM_F_ACK, "looking for a socket", |w| {
        w.raw(&[family as u8, TCP, 0, 0]);
        w.raw(&u32::MAX.to_ne_bytes());
        w.raw(&[local.port().to_be_bytes(), remote.port().to_be_bytes()].concat());
        for end in [local, remote] {
            let mut address = octets(end.ip());
            address.resize(16, 0);
            w.raw(&address);
        }
        w.raw(&uplink.to_ne_bytes());
        w.raw(&NO_COOKIE);
    })?;

    let socket = found.first().and_then(|message| message.payload.split_first_chunk::<MESSAGE_BYTES>());
    Ok(socket.map(|(socket, attributes)| FoundSocket {
        state: socket[1],
        is_bound: socket[40..44] != [0; 4],
        is_transparent: attribute(attributes, SOCKET_OPTIONS)
            .and_then(<[u8]>::first)
            .is_some_and(|options| options & IS_TRANSPARENT != 0),
    }))
}

/// In these methods, `arriving` has the ends of the connection's segments as they arrive from the other server.
impl LinuxWire {
    /// Checks a connection whose SYN or SYN-ACK has just left this host.
    pub fn examine(&self, side: Side, arriving: Tuple) -> Result<(), Doubt> {
        let attached = lock(&self.attached);
        let device = attached.by_address.get(&arriving.dest.ip()).filter(|_| attached.has_short_cut);
        let uplink = device.ok_or(Doubt::Unsupported)?.uplink;
        drop(attached);

        let found = lock(&self.examiner).find_doubt(side, arriving, uplink).unwrap_or_else(|e| {
            tracing::debug!("cannot examine the connection with {}: {e}", arriving.source);
            Some(Doubt::Unsupported)
        });
        found.map_or(Ok(()), Err)
    }

    /// Sets whether the segments that the local program sends go to the proxy's socket instead of the uplink.
    pub fn set_proxied(&self, arriving: Tuple, is_proxied: bool) -> Result<(), KernelError> {
        short_cut::set_proxied(&lock(&self.examiner).conntrack, self.mask, arriving, is_proxied)
    }

    /// Returns the fwmark of the proxy's sockets, by which their segments arrive on the uplink.
    pub fn proxy_mark(&self) -> u32 {
        super::mark(self.mask)
    }
}
