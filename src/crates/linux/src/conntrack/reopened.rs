//! Deletes the entry that conntrack has reused for a SYN whose way has changed (`kernel/ruleset/marks.rs` of `arctic-host`).

use super::{DELETE, TUPLE_ORIGINAL, TUPLE_REPLY, select_tcp};
use crate::{
    netlink::Netlink,
    nflog::{COPY_BYTES, Listener, Logged},
    synack::tcp_ends,
};
use arctic_host::kernel::REOPENED_GROUP;
use libc::NETLINK_NETFILTER;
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
            // A SYN that has passed all NAT is the reverse of the replies. In the capture mode `input`, it has not got so far.
            if !self.delete(TUPLE_REPLY, server, client)? {
                self.delete(TUPLE_ORIGINAL, client, server)?;
            }
        }
        Ok(())
    }

    /// Returns whether the entry existed.
    fn delete(&self, tuple: u16, source: SocketAddr, dest: SocketAddr) -> io::Result<bool> {
        let attempted = "deleting the entry of a reopened connection".to_owned();
        match self.conntrack.change(DELETE, 0, attempted, |w| select_tcp(w, tuple, source, dest)) {
            Ok(()) => Ok(true),
            Err(e) if e.is_missing() => Ok(false),
            Err(e) => Err(io::Error::other(e)),
        }
    }
}

fn ends(logged: Logged<'_>) -> Option<[SocketAddr; 2]> {
    tcp_ends(logged.packet).map(|(ends, _)| ends)
}
