//! Reads and deletes entries of the connection tracking table. The constants come from
//! `linux/netfilter/nfnetlink_conntrack.h`.

use super::netlink::{Message, NLM_F_ACK, NLM_F_DUMP, Netlink, attribute};
use arctic_core::wire::ip;
use arctic_host::kernel::{FlowFilter, KernelError, TrackedFlow};
use netlink_sys::protocols::NETLINK_NETFILTER;
use std::net::{IpAddr, SocketAddr};

const GET: u16 = (1 << 8) | 1;
const DELETE: u16 = (1 << 8) | 2;
const HEADER_BYTES: usize = 4;
const TUPLE_ORIGINAL: u16 = 1;
const TUPLE_REPLY: u16 = 2;
const MARK: u16 = 8;
const ID: u16 = 12;
const ZONE: u16 = 18;
const TUPLE_ADDRESSES: u16 = 1;
const TUPLE_PROTOCOL: u16 = 2;
const PROTOCOL_NUMBER: u16 = 1;
const SOURCE_PORT: u16 = 2;
const DEST_PORT: u16 = 3;
/// The netlink attribute types of a conntrack entry's source address, for IPv4 and for IPv6.
const SOURCE: [u16; 2] = [1, 3];
const DEST: [u16; 2] = [2, 4];

/// Deletes the selected conntrack entries, and returns how many there were.
pub fn delete(netlink: &Netlink, is_selected: &FlowFilter) -> Result<usize, KernelError> {
    let keep = |message: &Message| parse(message).is_some_and(|flow| is_selected(&flow));
    let all_families = [0; HEADER_BYTES];
    let selected =
        netlink.list_where(GET, NLM_F_DUMP, "listing tracked connections", |w| w.raw(&all_families), keep)?;
    for (header, attributes) in selected.iter().filter_map(|entry| entry.payload.split_at_checked(HEADER_BYTES)) {
        let deleted = netlink.change(DELETE, 0, "deleting a tracked connection".to_owned(), |w| {
            w.raw(header);
            // `parse` has found the tuple. A request without one would flush the whole table.
            for kind in [TUPLE_ORIGINAL, ZONE, ID] {
                attribute(attributes, kind).into_iter().for_each(|value| w.bytes(kind, value));
            }
        });
        match deleted {
            // The entry has expired since it was listed.
            Err(e) if e.is_missing() => {}
            other => other?,
        }
    }
    Ok(selected.len())
}

/// Returns where this host's TCP connection from `source` to `dest` really leads, after any destination NAT.
pub fn translated_destination(source: SocketAddr, dest: SocketAddr) -> Result<SocketAddr, KernelError> {
    let attempted = "reading a tracked connection";
    let netlink = Netlink::open(NETLINK_NETFILTER).map_err(|e| super::failed(attempted, &e))?;
    let (from, to) = (source.ip().to_canonical(), dest.ip().to_canonical());
    let (family, index) = if to.is_ipv4() { (libc::AF_INET, 0) } else { (libc::AF_INET6, 1) };
    let found = netlink.list(GET, NLM_F_ACK, attempted, |w| {
        w.raw(&[family as u8, 0, 0, 0]);
        w.nested(TUPLE_ORIGINAL, |w| {
            w.nested(TUPLE_ADDRESSES, |w| {
                w.bytes(SOURCE[index], &ip::octets(from));
                w.bytes(DEST[index], &ip::octets(to));
            });
            w.nested(TUPLE_PROTOCOL, |w| {
                w.bytes(PROTOCOL_NUMBER, &[ip::TCP]);
                w.bytes(SOURCE_PORT, &source.port().to_be_bytes());
                w.bytes(DEST_PORT, &dest.port().to_be_bytes());
            });
        });
    });
    let flow = match found {
        // NAT applies only to tracked connections.
        Err(e) if e.is_missing() => None,
        found => found?.iter().find_map(parse),
    };
    Ok(flow.and_then(|flow| Some(SocketAddr::new(flow.dest, flow.ports?.1))).unwrap_or(dest))
}

fn parse(message: &Message) -> Option<TrackedFlow> {
    let entry = message.payload.get(HEADER_BYTES..)?;
    let (original, reply) = (attribute(entry, TUPLE_ORIGINAL)?, attribute(entry, TUPLE_REPLY)?);
    let source = address(original, SOURCE)?;
    Some(TrackedFlow {
        protocol: *attribute(attribute(original, TUPLE_PROTOCOL)?, PROTOCOL_NUMBER)?.first()?,
        source,
        dest: address(reply, SOURCE)?,
        ports: source_port(original).zip(source_port(reply)),
        is_masqueraded: address(reply, DEST)? != source,
        mark: attribute(entry, MARK).and_then(|mark| mark.try_into().ok()).map_or(0, u32::from_be_bytes),
    })
}

fn address(tuple: &[u8], kinds: [u16; 2]) -> Option<IpAddr> {
    let addresses = attribute(tuple, TUPLE_ADDRESSES)?;
    ip::address(kinds.into_iter().find_map(|kind| attribute(addresses, kind))?)
}

fn source_port(tuple: &[u8]) -> Option<u16> {
    attribute(attribute(tuple, TUPLE_PROTOCOL)?, SOURCE_PORT)?.try_into().ok().map(u16::from_be_bytes)
}
