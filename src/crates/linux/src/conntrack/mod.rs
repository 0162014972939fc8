//! Reads and deletes entries of the connection tracking table. The constants come from `linux/netfilter/nfnetlink_conntrack.h`.

mod offloading;
mod probes;
mod reopened;

pub(crate) use offloading::reroute_carried;
pub use probes::ProbedConnection;
pub use reopened::Reopened;

use super::netlink::{Message, NLM_F_ACK, NLM_F_CREATE, NLM_F_DUMP, NLM_F_EXCL, Netlink, Writer, attribute};
use arctic_core::wire::ip;
use arctic_host::kernel::{FlowFilter, KernelError, Label, MarkMask, NewMark, OpenFlow, TrackedFlow};
use libc::NETLINK_NETFILTER;
use std::net::{IpAddr, SocketAddr};

/// The conntrack message type that changes or creates an entry (`IPCTNL_MSG_CT_NEW`).
const CHANGE: u16 = 1 << 8;
const GET: u16 = (1 << 8) | 1;
const DELETE: u16 = (1 << 8) | 2;
const HEADER_BYTES: usize = 4;
const TUPLE_ORIGINAL: u16 = 1;
const TUPLE_REPLY: u16 = 2;
const STATUS: u16 = 3;
const PROTOCOL_INFO: u16 = 4;
const NAT_SOURCE: u16 = 6;
const NAT_DEST: u16 = 13;
/// The attribute types of the first address of a NAT range, for IPv4 and for IPv6.
const NAT_ADDRESS: [u16; 2] = [1, 4];
const NAT_PORTS: u16 = 3;
const NAT_FIRST_PORT: u16 = 1;
const TIMEOUT: u16 = 7;
const MARK: u16 = 8;
const MARK_MASK: u16 = 21;
const LABELS: u16 = 22;
const LABELS_MASK: u16 = 23;
const INFO_TCP: u16 = 1;
const TCP_STATE: u16 = 1;
const FLAGS_OF_EACH_DIRECTION: [u16; 2] = [4, 5];
const BE_LIBERAL: u8 = 0x08;
const TCP_ESTABLISHED: u8 = 3;
const TCP_TIME_WAIT: u8 = 7;
/// The states `TIME_WAIT` and `CLOSE`.
const TCP_CLOSED: [u8; 2] = [TCP_TIME_WAIT, 8];
/// The status bits that a replaced entry keeps: `IPS_SEEN_REPLY`, `IPS_ASSURED` and `IPS_CONFIRMED`.
const STATUS_KEPT: u32 = 0x0e;
const STATUS_ASSURED: u32 = 0x04;
const STATUS_NAT: u32 = 0x30;
const STATUS_OFFLOADED: u32 = 1 << 14;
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

/// The addresses and ports of one direction of a flow. The ports are 0 if the protocol has none.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Tuple {
    pub source: SocketAddr,
    pub dest: SocketAddr,
}

/// A conntrack entry. Each tuple describes packets as they arrive, before NAT.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Entry {
    pub id: u32,
    pub protocol: u8,
    pub original: Tuple,
    pub reply: Tuple,
    /// Whether the entry has the mark [`MarkMask::carried`].
    pub is_carried: bool,
}

/// Returns the selected entries of all protocols other than TCP, and of TCP that is carried as packets.
pub fn list_packet_flows(mask: Option<MarkMask>, is_selected: fn(&Entry) -> bool) -> Result<Vec<Entry>, KernelError> {
    let selected = |message: &Message| {
        parse_entry(message, mask)
            .filter(|e| (e.protocol != ip::TCP || has_label(message, Label::Packets)) && is_selected(e))
    };
    Ok(list(&open()?, |message| selected(message).is_some())?.iter().filter_map(selected).collect())
}

fn has_label(message: &Message, label: Label) -> bool {
    let labels = message.payload.get(HEADER_BYTES..).and_then(|entry| attribute(entry, LABELS));
    labels.is_some_and(|labels| labels.iter().zip(label.bitmap()).any(|(has, wanted)| has & wanted != 0))
}

/// Deletes an entry, unless it has expired.
pub fn delete_entry(entry: Entry) -> Result<(), KernelError> {
    let is_same = |found: Entry| (found.id, found.original) == (entry.id, entry.original);
    delete_where(&open()?, |message| parse_entry(message, None).is_some_and(is_same)).map(drop)
}

fn open() -> Result<Netlink, KernelError> {
    Netlink::open(NETLINK_NETFILTER).map_err(|e| super::failed("opening the connection tracking table", &e))
}

fn list(netlink: &Netlink, keep: impl Fn(&Message) -> bool) -> Result<Vec<Message>, KernelError> {
    let all_families = [0; HEADER_BYTES];
    netlink.list_where(GET, NLM_F_DUMP, "listing tracked connections", |w| w.raw(&all_families), keep)
}

/// Deletes the selected conntrack entries, and returns how many there were.
pub(crate) fn delete(netlink: &Netlink, is_selected: &FlowFilter) -> Result<usize, KernelError> {
    delete_where(netlink, |message| parse(message).is_some_and(|flow| is_selected(&flow)))
}

fn delete_where(netlink: &Netlink, is_selected: impl Fn(&Message) -> bool) -> Result<usize, KernelError> {
    let selected = list(netlink, is_selected)?;
    for (header, attributes) in selected.iter().filter_map(|entry| entry.payload.split_at_checked(HEADER_BYTES)) {
        let deleted = netlink.change(DELETE, 0, "deleting a tracked connection".to_owned(), |w| {
            w.raw(header);
            // The tuple is present, because the filter has parsed it. A request without one would flush the whole table.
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

fn tcp_info(message: &Message, kind: u16) -> Option<u8> {
    let info = attribute(attribute(message.payload.get(HEADER_BYTES..)?, PROTOCOL_INFO)?, INFO_TCP)?;
    attribute(info, kind)?.first().copied()
}

fn status(message: &Message) -> u32 {
    let status = message.payload.get(HEADER_BYTES..).and_then(|entry| attribute(entry, STATUS));
    status.and_then(|status| status.try_into().ok()).map_or(0, u32::from_be_bytes)
}

/// Returns an entry's flow from the client to the server. If conntrack has missed the flow's beginning, it may have swapped the
/// two, so the lower port is then taken for the server's. A TCP entry has missed the handshake if both directions have the flag
/// `BE_LIBERAL`. A UDP entry becomes assured after two seconds, so one that is not assured may belong to an older flow that
/// conntrack first saw when the rules were repaired.
fn parse_from_client(message: &Message) -> Option<OpenFlow> {
    let flow = parse(message)?;
    let is_liberal = |kind: &u16| tcp_info(message, *kind).is_some_and(|flags| flags & BE_LIBERAL != 0);
    let may_be_reversed = match flow.protocol {
        ip::TCP => FLAGS_OF_EACH_DIRECTION.iter().all(is_liberal),
        ip::UDP => status(message) & STATUS_ASSURED == 0,
        _ => false,
    };
    let is_assured = status(message) & (STATUS_ASSURED | STATUS_OFFLOADED) != 0;
    Some(match flow.ports {
        Some((from, to)) if may_be_reversed && from < to && status(message) & STATUS_NAT == 0 => {
            let flow = TrackedFlow { source: flow.dest, dest: flow.source, ports: Some((to, from)), ..flow };
            OpenFlow { flow, is_reversed: true, is_assured }
        }
        _ => OpenFlow { flow, is_reversed: false, is_assured },
    })
}

/// Returns the selected entries, except those of closed TCP connections and those that the rules know as carried by their label.
pub(crate) fn read_open(netlink: &Netlink, is_selected: &FlowFilter) -> Result<Vec<OpenFlow>, KernelError> {
    let selected = |message: &Message| {
        let is_closed = tcp_info(message, TCP_STATE).is_some_and(|state| TCP_CLOSED.contains(&state));
        let is_carried = has_label(message, Label::Carried) && status(message) & STATUS_OFFLOADED == 0;
        parse_from_client(message).filter(|open| !is_closed && !is_carried && is_selected(&open.flow))
    };
    Ok(list(netlink, |message| selected(message).is_some())?.iter().filter_map(selected).collect())
}

/// Deletes the selected entries or marks and labels them as carried. This implements `kernel::Kernel::reclaim_flows`.
pub(crate) fn reclaim(netlink: &Netlink, mask: MarkMask, new_mark: &NewMark) -> Result<(), KernelError> {
    let selected = |message: &Message| {
        let OpenFlow { flow, is_reversed, .. } = parse_from_client(message)?;
        // In a reversed entry the client's packets count as replies, and the rules capture those only with the mark `carried`.
        new_mark(&flow).map(|mark| (flow, if is_reversed { mask.carried() } else { mark }))
    };
    for message in list(netlink, |message| selected(message).is_some())? {
        let Some((flow, mark)) = selected(&message) else { continue };
        let status = status(&message);
        let attempted = || "taking a tracked connection from plain routing".to_owned();
        let replace = || offloading::replace(netlink, &message, flow.mark & !mask.bits() | mark);
        let done = if status & STATUS_NAT != 0 {
            netlink.change(DELETE, 0, attempted(), |w| copy_attributes(w, &message, &[TUPLE_ORIGINAL, ZONE, ID]))
        } else if status & STATUS_OFFLOADED == 0 {
            let changed = netlink.change(CHANGE, 0, attempted(), |w| {
                copy_attributes(w, &message, &[TUPLE_ORIGINAL, ZONE]);
                w.be32(MARK, mark);
                w.be32(MARK_MASK, mask.bits());
                [LABELS, LABELS_MASK].into_iter().for_each(|kind| w.bytes(kind, &Label::Carried.bitmap()));
            });
            match changed {
                // An entry has no room for labels if no rule used one when it was made, or if the kernel has none.
                Err(e) if matches!(e.errno, Some(libc::ENOSPC | libc::EOPNOTSUPP)) => replace(),
                changed => changed,
            }
        } else {
            replace()
        };
        // The entry may have expired since it was listed.
        done.or_else(|e| if e.is_missing() { Ok(()) } else { Err(e) })?;
    }
    Ok(())
}

/// Begins a request about a listed entry with these of its attributes.
fn copy_attributes(w: &mut Writer, entry: &Message, kinds: &[u16]) {
    let (header, attributes) = entry.payload.split_at(HEADER_BYTES);
    w.raw(header);
    kinds.iter().for_each(|kind| attribute(attributes, *kind).into_iter().for_each(|value| w.bytes(*kind, value)));
}

/// Makes a new entry translate its source or its destination to exactly this address and port.
fn write_nat(w: &mut Writer, kind: u16, to: SocketAddr) {
    w.nested(kind, |w| {
        w.bytes(NAT_ADDRESS[usize::from(to.is_ipv6())], &ip::octets(to.ip()));
        w.nested(NAT_PORTS, |w| w.bytes(NAT_FIRST_PORT, &to.port().to_be_bytes()));
    });
}

/// Returns whether the kernel responds to requests about conntrack.
pub(crate) fn is_available(netlink: &Netlink) -> bool {
    let nobody = SocketAddr::from(([0; 4], 0));
    let select = |w: &mut Writer| select_tcp(w, TUPLE_ORIGINAL, nobody, nobody);
    netlink.list(GET, NLM_F_ACK, "reading a tracked connection", select).is_ok()
}

/// Describes an established TCP connection whose sequence numbers are unknown.
fn describe_established(w: &mut Writer) {
    w.bytes(TCP_STATE, &[TCP_ESTABLISHED]);
    FLAGS_OF_EACH_DIRECTION.into_iter().for_each(|kind| w.bytes(kind, &[BE_LIBERAL; 2]));
}

/// Returns where this host's TCP connection from `source` to `dest` really leads, after any destination NAT.
pub fn translated_destination(source: SocketAddr, dest: SocketAddr) -> Result<SocketAddr, KernelError> {
    let attempted = "reading a tracked connection";
    let found = open()?.list(GET, NLM_F_ACK, attempted, |w| select_tcp(w, TUPLE_ORIGINAL, source, dest));
    let flow = match found {
        // NAT applies only to tracked connections.
        Err(e) if e.is_missing() => None,
        found => found?.iter().find_map(parse),
    };
    Ok(flow.and_then(|flow| Some(SocketAddr::new(flow.dest, flow.ports?.1))).unwrap_or(dest))
}

/// Reads the marks of TCP connections, over a socket that is opened at the first use.
#[derive(Default)]
pub struct MarkReader(Option<Netlink>);

impl MarkReader {
    /// Returns the mark of the connection whose replies go from `server` to `client`, if it is tracked.
    pub fn read(&mut self, server: SocketAddr, client: SocketAddr) -> Result<Option<u32>, KernelError> {
        Ok(self.find(server, client)?.iter().find_map(parse).map(|flow| flow.mark))
    }

    /// Returns whether that connection is tracked, and is not carried as packets.
    pub fn lacks_packets_label(&mut self, server: SocketAddr, client: SocketAddr) -> Result<bool, KernelError> {
        match self.find(server, client) {
            Err(e) if e.is_missing() => Ok(false),
            found => Ok(found?.iter().any(|entry| parse(entry).is_some() && !has_label(entry, Label::Packets))),
        }
    }

    /// Returns the first of `labels` that this connection has.
    pub fn find_label(
        &mut self,
        server: SocketAddr,
        client: SocketAddr,
        mut labels: impl Iterator<Item = Label>,
    ) -> Result<Option<Label>, KernelError> {
        let entries = self.find(server, client)?;
        Ok(labels.find(|label| entries.iter().any(|entry| has_label(entry, *label))))
    }

    fn find(&mut self, server: SocketAddr, client: SocketAddr) -> Result<Vec<Message>, KernelError> {
        let netlink = self.0.take().map_or_else(open, Ok)?;
        let select = |w: &mut Writer| select_tcp(w, TUPLE_REPLY, server, client);
        self.0.insert(netlink).list(GET, NLM_F_ACK, "reading the mark of a connection", select)
    }
}

/// Stops conntrack from checking the sequence numbers of the TCP connection whose replies go from `server` to `client`.
pub(crate) fn skip_window_checks(netlink: &Netlink, server: SocketAddr, client: SocketAddr) -> Result<(), KernelError> {
    netlink.change(CHANGE, 0, "changing a tracked connection".to_owned(), |w| {
        select_tcp(w, TUPLE_REPLY, server, client);
        // Each attribute holds the flags and their mask.
        w.nested(PROTOCOL_INFO, |w| {
            w.nested(INFO_TCP, |w| FLAGS_OF_EACH_DIRECTION.into_iter().for_each(|kind| w.bytes(kind, &[BE_LIBERAL; 2])))
        });
    })
}

/// Creates the entry of an established TCP connection with a connection mark. An existing entry stays as it is.
pub(crate) fn create_marked(
    netlink: &Netlink,
    source: SocketAddr,
    dest: SocketAddr,
    mark: u32,
) -> Result<(), KernelError> {
    let created = netlink.change(CHANGE, NLM_F_CREATE | NLM_F_EXCL, "creating a tracked connection".to_owned(), |w| {
        write_entry(w, source, dest);
        w.be32(MARK, mark);
    });
    created.or_else(|e| if e.errno == Some(libc::EEXIST) { Ok(()) } else { Err(e) })
}

fn write_entry(w: &mut Writer, source: SocketAddr, dest: SocketAddr) {
    select_tcp(w, TUPLE_ORIGINAL, source, dest);
    write_tcp_tuple(w, TUPLE_REPLY, dest, source);
    w.be32(STATUS, STATUS_KEPT);
    w.be32(TIMEOUT, 1);
    w.nested(PROTOCOL_INFO, |w| w.nested(INFO_TCP, describe_established));
}

pub(crate) fn delete_tcp(netlink: &Netlink, source: SocketAddr, dest: SocketAddr) -> Result<(), KernelError> {
    let select = |w: &mut Writer| select_tcp(w, TUPLE_ORIGINAL, source, dest);
    match netlink.change(DELETE, 0, "deleting a tracked connection".to_owned(), select) {
        Err(e) if e.is_missing() => Ok(()),
        deleted => deleted,
    }
}

/// Begins a request about the TCP connection that has these ends in the given direction.
fn select_tcp(w: &mut Writer, direction: u16, source: SocketAddr, dest: SocketAddr) {
    let family = if dest.ip().to_canonical().is_ipv4() { libc::AF_INET } else { libc::AF_INET6 };
    w.raw(&[family as u8, 0, 0, 0]);
    write_tcp_tuple(w, direction, source, dest);
}

fn write_tcp_tuple(w: &mut Writer, direction: u16, source: SocketAddr, dest: SocketAddr) {
    write_tuple(w, direction, ip::TCP, source, dest);
}

fn write_tuple(w: &mut Writer, direction: u16, protocol: u8, source: SocketAddr, dest: SocketAddr) {
    let (from, to) = (source.ip().to_canonical(), dest.ip().to_canonical());
    let index = usize::from(to.is_ipv6());
    w.nested(direction, |w| {
        w.nested(TUPLE_ADDRESSES, |w| {
            w.bytes(SOURCE[index], &ip::octets(from));
            w.bytes(DEST[index], &ip::octets(to));
        });
        w.nested(TUPLE_PROTOCOL, |w| {
            w.bytes(PROTOCOL_NUMBER, &[protocol]);
            w.bytes(SOURCE_PORT, &source.port().to_be_bytes());
            w.bytes(DEST_PORT, &dest.port().to_be_bytes());
        });
    });
}

fn parse(message: &Message) -> Option<TrackedFlow> {
    let entry = message.payload.get(HEADER_BYTES..)?;
    let (original, reply) = (attribute(entry, TUPLE_ORIGINAL)?, attribute(entry, TUPLE_REPLY)?);
    let source = address(original, SOURCE)?;
    let protocol = *attribute(attribute(original, TUPLE_PROTOCOL)?, PROTOCOL_NUMBER)?.first()?;
    Some(TrackedFlow {
        protocol,
        is_proxied: protocol == ip::TCP && has_label(message, Label::Carried) && !has_label(message, Label::Packets),
        source,
        dest: address(reply, SOURCE)?,
        ports: port(original, SOURCE_PORT).zip(port(reply, SOURCE_PORT)),
        is_masqueraded: address(reply, DEST)? != source,
        mark: attribute(entry, MARK).and_then(|mark| mark.try_into().ok()).map_or(0, u32::from_be_bytes),
    })
}

fn parse_entry(message: &Message, mask: Option<MarkMask>) -> Option<Entry> {
    let (TrackedFlow { protocol, mark, .. }, entry) = (parse(message)?, message.payload.get(HEADER_BYTES..)?);
    let tuple = |kind| {
        let tuple = attribute(entry, kind)?;
        let end = |ip, number| Some(SocketAddr::new(address(tuple, ip)?, port(tuple, number).unwrap_or(0)));
        Some(Tuple { source: end(SOURCE, SOURCE_PORT)?, dest: end(DEST, DEST_PORT)? })
    };
    Some(Entry {
        id: u32::from_be_bytes(attribute(entry, ID)?.try_into().ok()?),
        protocol,
        original: tuple(TUPLE_ORIGINAL)?,
        reply: tuple(TUPLE_REPLY)?,
        is_carried: mask.is_some_and(|mask| mark & mask.bits() == mask.carried()),
    })
}

fn address(tuple: &[u8], kinds: [u16; 2]) -> Option<IpAddr> {
    let addresses = attribute(tuple, TUPLE_ADDRESSES)?;
    ip::address(kinds.into_iter().find_map(|kind| attribute(addresses, kind))?)
}

fn port(tuple: &[u8], kind: u16) -> Option<u16> {
    attribute(attribute(tuple, TUPLE_PROTOCOL)?, kind)?.try_into().ok().map(u16::from_be_bytes)
}
