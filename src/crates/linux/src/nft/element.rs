//! Encodes nftables sets and maps and their elements, in exactly the bytes that the kernel returns in a dump.

use super::{
    NFPROTO_IPV4, NFPROTO_IPV6,
    comment::comment,
    expression::{CT_RELATED, NFT_JUMP, chain_verdict, padded_name},
};
use crate::netlink::Writer;
use arctic_core::wire::ip::{ICMP, ICMP_V6, octets};
use arctic_host::kernel::{
    ANNOUNCED_FOR, Covers, Elements, Family, FlowKey, JUDGED_FOR, Jump, Key, LIVENESS_TIMEOUT, PeerSocket,
    RELEASED_FOR, VOUCHED_FOR,
};
use ipnet::IpNet;
use std::time::Duration;

const SET_INTERVAL: u32 = 0x4;
const SET_MAP: u32 = 0x8;
const SET_TIMEOUT: u32 = 0x10;
const SET_DYNAMIC: u32 = 0x20;
const SET_CONCAT: u32 = 0x80;
const ELEMENT_INTERVAL_END: u32 = 0x1;
const DATA_VERDICT: u32 = 0xffff_ff00;
/// The data type numbers that the `nft` command uses. A concatenation uses 6 bits for each type.
const TYPE_NFPROTO: u32 = 2;
const TYPE_INTEGER: u32 = 4;
const TYPE_IPV4: u32 = 7;
const TYPE_IPV6: u32 = 8;
const TYPE_INET_PROTOCOL: u32 = 12;
const TYPE_INET_SERVICE: u32 = 13;
const TYPE_MARK: u32 = 19;
const TYPE_CT_STATE: u32 = 26;
const TYPE_FIB_ADDRESS: u32 = 38;
const TYPE_INTERFACE_NAME: u32 = 41;
const INTERFACE_NAME_BYTES: u32 = 16;
const RTN_LOCAL: u32 = 2;
const RTN_BROADCAST: u32 = 3;
const RTN_MULTICAST: u32 = 5;
/// The user data that tells `nft list` that a set's keys are in host byte order.
const USERDATA_HOST_ORDER: &[u8] = &[0, 4, 1, 0, 0, 0];
/// The user data that makes `nft list` declare a set with `typeof tcp sequence`, because no named type fits that key. Each
/// entry has a kind, a length and a value.
#[rustfmt::skip]
const USERDATA_TCP_SEQUENCE: &[u8] = &[
    0, 4, 2, 0, 0, 0, // The key is in network byte order.
    3, 26, 0, 4, 7, 0, 0, 0, // Its expression reads the packet.
    1, 18, 0, 4, 8, 0, 0, 0, // The header is that of TCP.
    1, 4, 3, 0, 0, 0, // The field is the sequence number.
    4, 4, 32, 0, 0, 0, // It has 32 bits.
];

#[derive(Default)]
pub(crate) struct SetShape {
    key_type: u32,
    key_bytes: u32,
    flags: u32,
    timeout_ms: u64,
    userdata: &'static [u8],
    /// The length in bytes of each field of an nftables set key that concatenates several ranges.
    fields: Vec<u32>,
}

impl SetShape {
    /// Returns the shape of the map from aliases to the addresses of their clients, which only the rules fill.
    fn of_clients(family: Family) -> Self {
        let (key_type, key_bytes) = address_type(family);
        let (flags, timeout_ms) = (SET_MAP | SET_TIMEOUT | SET_DYNAMIC, ANNOUNCED_FOR.as_secs() * 1000);
        Self { key_type, key_bytes, flags, timeout_ms, ..Self::default() }
    }

    /// Returns the shape of a set of connections, whose key has the address and port of each end.
    fn of_connections(family: Family, timeout: Duration) -> Self {
        let (address, bytes) = address_type(family);
        let end = (address << 6) | TYPE_INET_SERVICE;
        let (flags, timeout_ms) = (SET_TIMEOUT | SET_DYNAMIC, timeout.as_millis() as u64);
        Self { key_type: (end << 12) | end, key_bytes: 2 * (bytes + 4), flags, timeout_ms, ..Self::default() }
    }

    fn of_addresses(family: Family, timeout: Duration) -> Self {
        let (key_type, key_bytes) = address_type(family);
        let flags = if timeout.is_zero() { 0 } else { SET_TIMEOUT | SET_DYNAMIC };
        Self { key_type, key_bytes, flags, timeout_ms: timeout.as_millis() as u64, ..Self::default() }
    }

    fn of_flows(key: FlowKey, timeout: Duration) -> Self {
        let (address, bytes) = address_type(key.family);
        let hosts = (address << 6) | address;
        let (key_type, key_bytes) = match key.has_port {
            true => ((hosts << 12) | (TYPE_INET_PROTOCOL << 6) | TYPE_INET_SERVICE, 2 * bytes + 8),
            false => (hosts, 2 * bytes),
        };
        let timeout_ms = timeout.as_millis() as u64;
        Self { key_type, key_bytes, flags: SET_TIMEOUT | SET_DYNAMIC, timeout_ms, ..Self::default() }
    }

    pub(crate) fn of(elements: &Elements) -> Self {
        let plain = |key_type, key_bytes| Self { key_type, key_bytes, ..Self::default() };
        let socket = |address| (((address << 6) | TYPE_INET_PROTOCOL) << 6) | TYPE_INET_SERVICE;
        match elements {
            Elements::Liveness => {
                Self { flags: SET_TIMEOUT, timeout_ms: LIVENESS_TIMEOUT.as_secs() * 1000, ..plain(TYPE_NFPROTO, 1) }
            }
            Elements::Lease => Self {
                flags: SET_TIMEOUT,
                timeout_ms: arctic_host::inline::LEASE.as_secs() * 1000,
                ..plain(TYPE_NFPROTO, 1)
            },
            Elements::NotForwarded => Self { userdata: USERDATA_HOST_ORDER, ..plain(TYPE_FIB_ADDRESS, 4) },
            Elements::IcmpErrors => plain((TYPE_INET_PROTOCOL << 6) | TYPE_CT_STATE, 8),
            Elements::Marks(_) => Self { userdata: USERDATA_HOST_ORDER, ..plain(TYPE_MARK, 4) },
            Elements::PeersV4(_) => plain(socket(TYPE_IPV4), 12),
            Elements::PeersV6(_) => plain(socket(TYPE_IPV6), 24),
            Elements::Interfaces(_) => {
                Self { userdata: USERDATA_HOST_ORDER, ..plain(TYPE_INTERFACE_NAME, INTERFACE_NAME_BYTES) }
            }
            Elements::Networks(family, _) => {
                let (key_type, bytes) = address_type(*family);
                Self { flags: SET_INTERVAL, ..plain(key_type, bytes) }
            }
            Elements::Released => Self {
                flags: SET_TIMEOUT | SET_DYNAMIC,
                timeout_ms: RELEASED_FOR.as_millis() as u64,
                userdata: USERDATA_TCP_SEQUENCE,
                ..plain(TYPE_INTEGER, 4)
            },
            Elements::Judged(family) => Self::of_connections(*family, JUDGED_FOR),
            Elements::Connections { family, timeout } => Self::of_connections(*family, *timeout),
            Elements::Addresses { family, timeout, .. } => Self::of_addresses(*family, *timeout),
            Elements::Pairs(family, _) => {
                let (address, bytes) = address_type(*family);
                plain((address << 6) | address, 2 * bytes)
            }
            Elements::Flows { key, timeout } => Self::of_flows(*key, *timeout),
            Elements::Clients(family) => Self::of_clients(*family),
            Elements::Vouched(family) => {
                let (address, bytes) = address_type(*family);
                let key = plain((((address << 6) | TYPE_INET_SERVICE) << 6) | TYPE_MARK, bytes + 8);
                Self { flags: SET_TIMEOUT, timeout_ms: VOUCHED_FOR.as_millis() as u64, ..key }
            }
            Elements::Jumps { key: Key::Interface, .. } => Self {
                flags: SET_MAP,
                userdata: USERDATA_HOST_ORDER,
                ..plain(TYPE_INTERFACE_NAME, INTERFACE_NAME_BYTES)
            },
            Elements::Jumps { key: Key::Source(family, _) | Key::Dest(family, _), .. } => {
                let (key_type, bytes) = address_type(*family);
                Self { flags: SET_MAP, ..plain(key_type, bytes) }
            }
            Elements::Jumps { key: Key::SourceAndDest(family), jumps } => {
                let (key_type, bytes) = address_type(*family);
                let both = plain((key_type << 6) | key_type, 2 * bytes);
                if has_intervals(jumps) {
                    Self { flags: SET_MAP | SET_INTERVAL | SET_CONCAT, fields: vec![bytes; 2], ..both }
                } else {
                    Self { flags: SET_MAP, ..both }
                }
            }
        }
    }

    /// Writes the attributes of the netlink message that creates an nftables set.
    pub(crate) fn write(&self, w: &mut Writer, table: &str, name: &str, id: u32) {
        w.string(1, table);
        w.string(2, name);
        w.be32(3, self.flags);
        w.be32(4, self.key_type);
        w.be32(5, self.key_bytes);
        if self.flags & (SET_MAP | SET_DYNAMIC) == SET_MAP | SET_DYNAMIC {
            // The only dynamic map leads from one address to another.
            w.be32(6, self.key_type);
            w.be32(7, self.key_bytes);
        } else if self.flags & SET_MAP != 0 {
            w.be32(6, DATA_VERDICT);
        }
        if !self.fields.is_empty() {
            w.nested(9, |w| {
                w.nested(2, |w| self.fields.iter().for_each(|bytes| w.nested(1, |w| w.be32(1, *bytes))));
            });
        }
        w.be32(10, id);
        if self.timeout_ms > 0 {
            w.be64(11, self.timeout_ms);
        }
        if !self.userdata.is_empty() {
            w.bytes(13, self.userdata);
        }
    }
}

fn address_type(family: Family) -> (u32, u32) {
    match family {
        Family::V4 => (TYPE_IPV4, 4),
        Family::V6 => (TYPE_IPV6, 16),
    }
}

/// Returns whether any entry of a verdict map matches an address range rather than a single pair of addresses. If none
/// does, the map can be a hash map.
fn has_intervals(jumps: &[Jump]) -> bool {
    let wide = |net: &IpNet| net.prefix_len() < net.max_prefix_len();
    jumps.iter().any(|jump| matches!(&jump.covers, Covers::Nets(source, dest) if wide(source) || wide(dest)))
}

/// One element of a set or map, in the kernel's encoding.
#[derive(Default)]
pub(crate) struct Element {
    key: Vec<u8>,
    /// The end of an nftables set element's key range, if the key concatenates several ranges.
    key_end: Vec<u8>,
    /// The chain to which a map element jumps. It is empty for an element of a plain set.
    chain: String,
    userdata: Vec<u8>,
    /// Whether the key is the first value after an interval.
    ends_interval: bool,
}

impl Element {
    /// Returns the elements of a set in the order in which they are sent to the kernel.
    pub(crate) fn all_of(elements: &Elements) -> Vec<Self> {
        let keys = |keys: Vec<Vec<u8>>| keys.into_iter().map(|key| Self { key, ..Self::default() }).collect();
        match elements {
            Elements::Liveness | Elements::Lease => keys(vec![vec![NFPROTO_IPV4], vec![NFPROTO_IPV6]]),
            Elements::NotForwarded => {
                keys([RTN_LOCAL, RTN_BROADCAST, RTN_MULTICAST].map(|k| k.to_ne_bytes().to_vec()).into())
            }
            Elements::IcmpErrors => {
                keys([ICMP, ICMP_V6].map(|icmp| [[icmp, 0, 0, 0], CT_RELATED.to_ne_bytes()].concat()).into())
            }
            Elements::PeersV4(peers) | Elements::PeersV6(peers) => keys(peers.iter().map(socket_key).collect()),
            Elements::Marks(marks) => keys(marks.iter().map(|mark| mark.to_ne_bytes().to_vec()).collect()),
            Elements::Interfaces(names) => keys(names.iter().map(|name| padded_name(name)).collect()),
            Elements::Networks(_, networks) => Self::of_intervals(networks),
            Elements::Addresses { addresses, .. } => keys(addresses.iter().copied().map(octets).collect()),
            Elements::Pairs(_, pairs) => {
                keys(pairs.iter().map(|(source, dest)| [octets(*source), octets(*dest)].concat()).collect())
            }
            Elements::Vouched(_) | Elements::Released | Elements::Judged(_) | Elements::Clients(_) => vec![],
            Elements::Flows { .. } | Elements::Connections { .. } => vec![],
            Elements::Jumps { jumps, .. } => {
                let intervals = has_intervals(jumps);
                jumps.iter().map(|jump| Self::of_jump(jump, intervals)).collect()
            }
        }
    }

    /// Returns the bounds of the intervals that sorted networks cover. One that reaches the family's last address has no end.
    fn of_intervals(networks: &[IpNet]) -> Vec<Self> {
        let mut bounds: Vec<Self> = vec![];
        for network in networks {
            let start = octets(network.network());
            let continues_last = bounds.pop_if(|end| end.key == start).is_some();
            if !continues_last {
                bounds.push(Self { key: start, ..Self::default() });
            }

            let mut end = octets(network.broadcast());
            if let Some(carry) = end.iter().rposition(|byte| *byte != u8::MAX) {
                end[carry] += 1;
                end[carry + 1..].fill(0);
                bounds.push(Self { key: end, ends_interval: true, ..Self::default() });
            }
        }
        bounds
    }

    fn of_jump(jump: &Jump, intervals: bool) -> Self {
        let named = |key, text: Option<String>| {
            let userdata = text.as_deref().map(comment).unwrap_or_default();
            Self { key, chain: jump.chain.clone(), userdata, ..Self::default() }
        };
        match &jump.covers {
            Covers::Interface(name) => named(padded_name(name), jump.comment.clone()),
            // The key is the bare address, because the rule applies the prefix length.
            Covers::Net(net) => {
                named(octets(net.network()), jump.comment.as_ref().map(|route| format!("{net} {route}")))
            }
            Covers::Nets(source, dest) => {
                let key = [octets(source.network()), octets(dest.network())].concat();
                let last = [octets(source.broadcast()), octets(dest.broadcast())].concat();
                let key_end = if intervals { last } else { vec![] };
                Self { key_end, ..named(key, jump.comment.clone()) }
            }
        }
    }

    pub(crate) fn write(&self, w: &mut Writer) {
        w.nested(1, |w| w.bytes(1, &self.key));
        if !self.chain.is_empty() {
            w.nested(2, |w| chain_verdict(w, NFT_JUMP, &self.chain));
        }
        if self.ends_interval {
            w.be32(3, ELEMENT_INTERVAL_END);
        }
        if !self.userdata.is_empty() {
            w.bytes(6, &self.userdata);
        }
        if !self.key_end.is_empty() {
            w.nested(10, |w| w.bytes(1, &self.key_end));
        }
    }
}

/// Encodes a peer's address, protocol and port as a set key, with each field padded to 4 bytes.
fn socket_key(peer: &PeerSocket) -> Vec<u8> {
    let mut key = octets(peer.ip);
    key.extend([peer.protocol, 0, 0, 0]);
    key.extend(peer.port.to_be_bytes());
    key.extend([0, 0]);
    key
}
