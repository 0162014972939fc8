//! Learns which probes the host's firewall accepts (`kernel/ruleset/delivery.rs` of `arctic-host`).

use super::{conntrack, netlink::Netlink, nflog};
use arctic_host::kernel::{KernelError, VERDICTS_GROUP};
use netlink_sys::protocols::NETLINK_NETFILTER;
use std::{io, net::SocketAddr};

/// The listener of the nflog group for accepted probes. Dropping it leaves the group to another process.
pub struct Verdicts {
    log: Netlink,
    conntrack: Netlink,
}

impl Verdicts {
    pub fn open() -> io::Result<Self> {
        let log = Netlink::open(NETLINK_NETFILTER)?;
        nflog::bind(&log, VERDICTS_GROUP)?;
        Ok(Self { log, conntrack: Netlink::open(NETLINK_NETFILTER)? })
    }

    /// Returns the next accepted probes as `parse` reads them, or `None` if none is waiting. It does not block.
    pub fn receive<T>(&self, parse: impl Fn(&[u8]) -> Option<T>) -> io::Result<Option<Vec<T>>> {
        match self.log.receive() {
            // The queue has overflowed. The probes that were lost are sent again.
            Err(e) if e.raw_os_error() == Some(libc::ENOBUFS) => Ok(Some(vec![])),
            received => Ok(received?.map(|datagram| nflog::parse_packets(&datagram, |packet, _| parse(packet)))),
        }
    }

    /// Creates a conntrack entry for an established TCP connection from `source` to `dest`, runs `send`, and deletes the entry.
    pub fn while_established<T>(
        &self,
        source: SocketAddr,
        dest: SocketAddr,
        send: impl FnOnce() -> T,
    ) -> Result<T, KernelError> {
        conntrack::create_established(&self.conntrack, source, dest)?;
        let sent = send();
        conntrack::delete_tcp(&self.conntrack, source, dest).map(|()| sent)
    }
}
