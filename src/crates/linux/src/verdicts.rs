//! Learns which probes the host's firewall accepts (`kernel/ruleset/delivery.rs` of `arctic-host`).

use super::{conntrack::ProbedConnection, netlink::Netlink, nflog, nft};
use arctic_host::kernel::{DELIVERY_CHAIN, KernelError, TABLE_TUNNEL, VERDICTS_GROUP};
use libc::NETLINK_NETFILTER;
use std::io;

pub use nflog::Logged;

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
    pub fn receive<T>(&self, parse: impl Fn(Logged<'_>) -> Option<T>) -> io::Result<Option<Vec<T>>> {
        match self.log.receive() {
            // The queue has overflowed. The probes that were lost are sent again.
            Err(e) if e.raw_os_error() == Some(libc::ENOBUFS) => Ok(Some(vec![])),
            received => Ok(received?.map(|datagram| nflog::parse_packets(&datagram, parse))),
        }
    }

    /// Makes conntrack take the next probe of this connection for a segment of an established one.
    pub fn track(&self, connection: &ProbedConnection) -> Result<(), KernelError> {
        connection.track(&self.conntrack)
    }
}

/// Asks whether the kernel has Arctic's rules for deliveries, over a socket that is opened at the first use.
#[derive(Default)]
pub struct DeliveryRules(Option<Netlink>);

impl DeliveryRules {
    pub fn are_installed(&mut self) -> io::Result<bool> {
        let netlink = self.0.take().map_or_else(|| Netlink::open(NETLINK_NETFILTER), Ok)?;
        let netlink = self.0.insert(netlink);

        nft::has_chain(netlink, TABLE_TUNNEL, DELIVERY_CHAIN).map_err(io::Error::other)
    }
}
