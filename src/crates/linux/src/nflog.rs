//! Receives the packets that an nftables rule logs to a group. The constants come from `linux/netfilter/nfnetlink_log.h`.

use super::netlink::{NLM_F_ACK, NLM_F_REQUEST, Netlink, Writer, attribute, messages};
use libc::NETLINK_NETFILTER;
use std::io;
use tokio::io::unix::AsyncFd;

const SUBSYSTEM: u16 = 4;
const PACKET: u16 = 0;
const CONFIGURE: u16 = 1;
const BIND: u8 = 1;
const UNBIND: u8 = 2;
const COPY_PACKET: u8 = 2;
const MARK: u16 = 2;
const INCOMING_INTERFACE: u16 = 4;
const OUTGOING_INTERFACE: u16 = 5;
const PAYLOAD: u16 = 9;
/// How many bytes of each packet nflog copies. That covers the IP and TCP headers with 40 bytes of options each.
pub(crate) const COPY_BYTES: u32 = 160;
const MESSAGE_BYTES: u32 = 512;
const NFGENMSG_BYTES: usize = 4;

/// Makes `netlink` the listener of a group. The kernel allows only one for each group.
pub(crate) fn bind(netlink: &Netlink, group: u16) -> io::Result<()> {
    bind_copying(netlink, group, COPY_BYTES)
}

fn bind_copying(netlink: &Netlink, group: u16, bytes: u32) -> io::Result<()> {
    configure(netlink, group, |w| {
        w.bytes(1, &[BIND]);
        w.bytes(2, &[&bytes.to_be_bytes()[..], &[COPY_PACKET, 0]].concat());
        w.be32(3, MESSAGE_BYTES);
        // A queue threshold of 1 delivers each packet immediately.
        w.be32(5, 1);
    })
}

pub(crate) fn unbind(netlink: &Netlink, group: u16) -> io::Result<()> {
    configure(netlink, group, |w| w.bytes(1, &[UNBIND]))
}

fn configure(netlink: &Netlink, group: u16, attributes: impl FnOnce(&mut Writer)) -> io::Result<()> {
    let mut w = Writer::default();
    w.message((SUBSYSTEM << 8) | CONFIGURE, NLM_F_REQUEST | NLM_F_ACK, 0, |w| {
        let [high, low] = group.to_be_bytes();
        w.raw(&[0, 0, high, low]);
        attributes(w);
    });
    netlink.request(&w.bytes)?.map_err(|refusal| io::Error::from_raw_os_error(refusal.errno))
}

/// The listener of a group whose packets may get lost, because their senders retransmit them. Dropping it leaves the group.
pub(crate) struct Listener(AsyncFd<Netlink>);

impl Listener {
    /// Listens for the first `bytes` of each packet.
    pub(crate) fn open(group: u16, bytes: u32) -> io::Result<Self> {
        let netlink = Netlink::open(NETLINK_NETFILTER)?;
        bind_copying(&netlink, group, bytes)?;
        // SAFETY: a `Netlink` keeps the same descriptor open until it is dropped, and `as_raw_fd` always returns it.
        Ok(Self(unsafe { AsyncFd::register(netlink) }?))
    }

    /// Waits until a packet has arrived since the last call. This is cancel-safe.
    pub(crate) async fn arrived(&self) -> io::Result<()> {
        self.0.readable().await.map(|mut ready| ready.clear_ready())
    }

    /// Returns the next packet that `parse` accepts, without waiting. With a threshold of 1, each has its own datagram.
    pub(crate) fn take<T>(&self, parse: impl Fn(Logged<'_>) -> Option<T>) -> io::Result<Option<T>> {
        loop {
            let datagram = match self.0.get_ref().receive() {
                Err(e) if e.raw_os_error() == Some(libc::ENOBUFS) => continue,
                received => received?,
            };
            let Some(datagram) = datagram else { return Ok(None) };
            if let Some(packet) = parse_packets(&datagram, &parse).pop() {
                return Ok(Some(packet));
            }
        }
    }

    /// Waits for the next packets, and applies `parse` to each. This is cancel-safe.
    pub(crate) async fn receive<T>(&self, parse: impl Fn(Logged<'_>) -> Option<T>) -> io::Result<Vec<T>> {
        loop {
            let mut ready = self.0.readable().await?;
            match self.0.get_ref().receive() {
                Ok(Some(datagram)) => return Ok(parse_packets(&datagram, parse)),
                Ok(None) => ready.clear_ready(),
                Err(e) if e.raw_os_error() == Some(libc::ENOBUFS) => {}
                Err(e) => return Err(e),
            }
        }
    }
}

/// A packet that a rule has logged.
#[derive(Clone, Copy)]
pub struct Logged<'a> {
    pub packet: &'a [u8],
    pub mark: u32,
    pub entered_by: Option<u32>,
    /// The index of the interface that routing has chosen, unless the packet is for this host.
    pub leaves_by: Option<u32>,
}

/// Applies `parse` to each packet in a netlink datagram.
pub(crate) fn parse_packets<T>(datagram: &[u8], parse: impl Fn(Logged<'_>) -> Option<T>) -> Vec<T> {
    let logged = messages(datagram).filter(|message| message.kind == (SUBSYSTEM << 8) | PACKET);
    logged
        .filter_map(|message| {
            let attributes = message.payload.get(NFGENMSG_BYTES..)?;
            let number = |kind| attribute(attributes, kind)?.try_into().ok().map(u32::from_be_bytes);
            let packet = attribute(attributes, PAYLOAD)?;
            parse(Logged {
                packet,
                mark: number(MARK).unwrap_or(0),
                entered_by: number(INCOMING_INTERFACE),
                leaves_by: number(OUTGOING_INTERFACE),
            })
        })
        .collect()
}
