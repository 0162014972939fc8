//! Keeps the conntrack entry with which the probes of an open connection count as established.

use super::{
    BE_LIBERAL, CHANGE, FLAGS_OF_EACH_DIRECTION, GET, INFO_TCP, MARK, NAT_DEST, PROTOCOL_INFO, STATUS, STATUS_KEPT,
    STATUS_OFFLOADED, TCP_STATE, TCP_TIME_WAIT, TIMEOUT, TUPLE_ORIGINAL, TUPLE_REPLY, delete_tcp, parse, select_tcp,
    status, write_nat, write_tcp_tuple,
};
use crate::netlink::{Message, NLM_F_ACK, NLM_F_CREATE, NLM_F_EXCL, Netlink, Writer};
use arctic_host::kernel::KernelError;
use std::net::SocketAddr;

/// `IP_CT_TCP_FLAG_CLOSE_INIT`.
const HAS_CLOSED: u8 = 0x04;
/// The lifetime of an entry until its first probe. Each probe then gives it that of the state `TIME_WAIT`.
const UNUSED_FOR_SECONDS: u32 = 10;

/// What conntrack would have remembered of a connection's SYN.
#[derive(Debug, Clone, Copy)]
pub struct ProbedConnection {
    pub source: SocketAddr,
    /// The destination before NAT.
    pub named: SocketAddr,
    pub dest: SocketAddr,
    pub mark: u32,
}

impl ProbedConnection {
    /// Creates the connection's entry, unless it exists. Two clients with the same port take turns with one entry.
    pub(crate) fn track(&self, netlink: &Netlink) -> Result<(), KernelError> {
        let attempted = "tracking a probed connection";
        let select = |w: &mut Writer| select_tcp(w, TUPLE_ORIGINAL, self.source, self.named);
        if netlink.list(GET, NLM_F_ACK, attempted, select)?.iter().any(|entry| self.is_described_by(entry)) {
            return Ok(());
        }

        delete_tcp(netlink, self.source, self.named)?;
        delete_tcp(netlink, self.dest, self.source)?;
        netlink.change(CHANGE, NLM_F_CREATE | NLM_F_EXCL, attempted.to_owned(), |w| self.write(w))
    }

    /// The probes of an offloaded entry would pass no rule.
    fn is_described_by(&self, entry: &Message) -> bool {
        let Some(flow) = parse(entry) else { return false };
        flow.dest == self.dest.ip()
            && flow.ports == Some((self.source.port(), self.dest.port()))
            && flow.mark == self.mark
            && status(entry) & (STATUS_KEPT | STATUS_OFFLOADED) == STATUS_KEPT
    }

    /// The entry has the state `TIME_WAIT`. An ACK then counts as established, but conntrack deletes the entry for any SYN and
    /// treats that as a new connection. No other client can therefore use the entry, even if it outlasts the agent.
    fn write(&self, w: &mut Writer) {
        select_tcp(w, TUPLE_ORIGINAL, self.source, self.named);
        write_tcp_tuple(w, TUPLE_REPLY, self.named, self.source);
        if self.dest != self.named {
            write_nat(w, NAT_DEST, self.dest);
        }

        w.be32(STATUS, STATUS_KEPT);
        w.be32(TIMEOUT, UNUSED_FOR_SECONDS);
        w.be32(MARK, self.mark);
        w.nested(PROTOCOL_INFO, |w| {
            w.nested(INFO_TCP, |w| {
                w.bytes(TCP_STATE, &[TCP_TIME_WAIT]);
                FLAGS_OF_EACH_DIRECTION.into_iter().for_each(|kind| w.bytes(kind, &[BE_LIBERAL | HAS_CLOSED; 2]));
            })
        });
    }
}
