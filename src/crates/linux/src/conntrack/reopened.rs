//! Deletes the entry that conntrack has reused for a SYN whose way has changed (`kernel/ruleset/marks.rs` of `arctic-host`).

use super::{DELETE, TUPLE_REPLY, select_tcp};
use crate::{
    netlink::Netlink,
    nflog::{COPY_BYTES, Listener, Logged},
    synack::tcp_ends,
};
use arctic_host::kernel::REOPENED_GROUP;
use netlink_sys::protocols::NETLINK_NETFILTER;
use std::{io, net::SocketAddr};

/// The listener of the nflog group for such SYNs. Dropping it leaves the group to another process.
pub struct Reopened {
    syns: Listener,
    conntrack: Netlink,
}

impl Reopened {
    pub fn open() -> io::Result<Self> {
        Ok(Self { syns: Listener::open(REOPENED_GROUP, COPY_BYTES)?, conntrack: Netlink::open(NETLINK_NETFILTER)? })
    }

    /// Waits for the next SYNs, and deletes their entries.
    pub async fn delete_next(&self) -> io::Result<()> {
        for [client, server] in self.syns.receive(ends).await? {
            // The SYN has passed all NAT, so its reverse is the tuple of the replies.
            let attempted = "deleting the entry of a reopened connection".to_owned();
            let deleted = self.conntrack.change(DELETE, 0, attempted, |w| select_tcp(w, TUPLE_REPLY, server, client));
            deleted.or_else(|e| if e.is_missing() { Ok(()) } else { Err(io::Error::other(e)) })?;
        }
        Ok(())
    }
}

fn ends(logged: Logged<'_>) -> Option<[SocketAddr; 2]> {
    tcp_ends(logged.packet).map(|(ends, _)| ends)
}
