//! Encodes the expressions of nftables rules, in exactly the bytes that the kernel returns in a dump.

mod connections;
mod elements;
mod inline;
mod saving;
mod trials;

use super::{NF_ACCEPT, NFPROTO_IPV4, NFPROTO_IPV6, OBJECT_COUNTER, OBJECT_CT_HELPER, TFTP_HELPER};
use crate::netlink::Writer;
use arctic_core::wire::ip::{ICMP_V6, octets};
use arctic_host::kernel::{
    Action, Expression, Family, Key, LOOPBACK, Match, NEIGHBOUR_DISCOVERY, Origin, PROBED_CLIENT_OFFSET, Rule,
    onward_network, sets,
};
use ipnet::IpNet;
use std::net::SocketAddr;

/// The nftables register numbers. Register 1 is the first 16 bytes of data, and register 8 + n is the n-th group of 4
/// bytes.
const REG_VERDICT: u32 = 0;
const REG_1: u32 = 1;
const REG_2: u32 = 2;
const REG32_01: u32 = 9;
const REG32_02: u32 = 10;
const REG32_05: u32 = 13;
const META_PRIORITY: u32 = 2;
const META_MARK: u32 = 3;
const META_IIFNAME: u32 = 6;
const META_OIFNAME: u32 = 7;
const META_SKUID: u32 = 10;
const META_NFPROTO: u32 = 15;
const META_L4PROTO: u32 = 16;
const META_IIFKIND: u32 = 26;
const META_OIFKIND: u32 = 27;
const CT_STATE: u32 = 0;
const CT_DIRECTION: u32 = 1;
const CT_STATUS: u32 = 2;
const CT_MARK: u32 = 3;
const CT_LABELS: u32 = 13;
const CT_SOURCE_V4: u32 = 19;
const CT_SOURCE_V6: u32 = 21;
const CT_CONFIRMED: u32 = 0x08;
const CT_INVALID: u32 = 0x01;
const CT_INVALID_OR_NEW: u32 = 0x09;
const CT_ESTABLISHED_OR_RELATED: u32 = 0x06;
const CT_ALL_BUT_ESTABLISHED: u32 = 0x4d;
pub(super) const CT_RELATED: u32 = 0x04;
const CT_UNTRACKED: u32 = 0x40;
const SOCKET_TRANSPARENT: u32 = 0;
const NAT_RANDOM_PORT: u32 = 16;
const SOCKET_MARK: u32 = 1;
const TCP_FLAGS_OFFSET: u32 = 13;
const TCP_SYN: u8 = 0x02;
const TCP_SYN_ACK: u8 = 0x12;
const TCP_FIN_SYN_RST_ACK: u8 = 0x17;
const CMP_EQ: u32 = 0;
const CMP_NEQ: u32 = 1;
const CMP_LT: u32 = 2;
const CMP_LTE: u32 = 3;
const CMP_GTE: u32 = 5;
const NF_DROP: u32 = 0;
pub(crate) const NFT_JUMP: u32 = (-3i32).cast_unsigned();
const NFT_GOTO: u32 = (-4i32).cast_unsigned();
const NFT_RETURN: u32 = (-5i32).cast_unsigned();
const SOURCE: Offsets = Offsets { v4: 12, v6: 8 };
const DEST: Offsets = Offsets { v4: 16, v6: 24 };
const NETWORK_HEADER: u32 = 1;
const TRANSPORT_HEADER: u32 = 2;
const FIB_SOURCE: u32 = 1;
const FIB_DEST: u32 = 2;
const NAT_SOURCE: u32 = 0;
const NAT_DEST: u32 = 1;
const NAT_MAP_ADDRESS: u32 = 1;
const IFNAME_BYTES: usize = 16;
const IPV4_CHECKSUM_OFFSET: u32 = 10;

/// Pads an interface name or link kind with zeros to the length that the kernel compares.
pub(crate) fn padded_name(name: &str) -> Vec<u8> {
    let mut padded = name.as_bytes().to_vec();
    padded.resize(IFNAME_BYTES, 0);
    padded
}

/// Writes a verdict that leads to a chain.
pub(crate) fn chain_verdict(w: &mut Writer, code: u32, chain: &str) {
    w.nested(2, |w| {
        w.be32(1, code);
        w.string(2, chain);
    });
}

/// The offset of an address in the IPv4 header and in the IPv6 header.
#[derive(Clone, Copy)]
struct Offsets {
    v4: u32,
    v6: u32,
}

impl Offsets {
    /// Returns the offset and the length of the address in bytes.
    fn place(self, family: Family) -> (u32, u32) {
        match family {
            Family::V4 => (self.v4, 4),
            Family::V6 => (self.v6, 16),
        }
    }
}

#[derive(Default)]
struct Expressions {
    writer: Writer,
    family: Option<Family>,
    protocol: Option<u8>,
    /// Whether nft must print the rule's addresses as raw bytes (see `saving`).
    is_raw: bool,
    /// Whether the rule must check that the packet has a socket before it uses the expression `socket`.
    needs_socket_check: bool,
}

/// Encodes an nftables rule as the content of its netlink expression list attribute.
pub(crate) fn expressions(rule: &Rule, is_in_output: bool) -> Vec<u8> {
    let mut e = Expressions { needs_socket_check: is_in_output, ..Expressions::default() };
    e.is_raw = saving::needs_raw_addresses(rule);
    for m in &rule.matches {
        e.add_match(m);
    }
    let source = rule.matches.iter().find_map(|m| if let Match::Source(net) = m { Some(net.addr()) } else { None });
    if rule.action == Action::Masquerade && source.is_some_and(|ip| onward_network(Family::of(ip)).contains(&ip)) {
        e.expression(Expression::Masquerade.text(), |w| w.be32(1, NAT_RANDOM_PORT));
    } else {
        e.add_action(&rule.action);
    }
    e.writer.bytes
}

impl Expressions {
    /// Replaces the source address with the address at `from` in the same packet.
    fn source_nat(&mut self, family: Family, from: Offsets, flags: u32) {
        self.address(REG_1, family, from);
        self.nat(NAT_SOURCE, family, flags);
    }

    /// Translates to the address in register 1.
    fn nat(&mut self, kind: u32, family: Family, flags: u32) {
        self.expression(Expression::SourceNat.text(), |w| {
            w.be32(1, kind);
            w.be32(2, u32::from(nfproto(family)));
            w.be32(3, REG_1);
            w.be32(4, REG_1);
            w.be32(7, NAT_MAP_ADDRESS | flags);
        });
    }

    fn address_type(&mut self, of: u32) {
        self.expression("fib", |w| {
            w.be32(1, REG_1);
            w.be32(2, 3 /* address type */);
            w.be32(3, of);
        });
    }

    fn local_address(&mut self, of: u32, op: u32) {
        self.address_type(of);
        self.compare(op, &u32::from(libc::RTN_LOCAL).to_ne_bytes());
    }

    fn expression(&mut self, name: &str, body: impl FnOnce(&mut Writer)) {
        self.writer.nested(1, |w| {
            w.string(1, name);
            w.nested(2, body);
        });
    }

    fn object(&mut self, kind: u32, name: &str) {
        self.expression("objref", |w| {
            w.string(2, name);
            w.be32(1, kind);
        });
    }

    fn meta(&mut self, key: u32, register: u32) {
        self.expression("meta", |w| {
            w.be32(2, key);
            w.be32(1, register);
        });
    }

    fn connection(&mut self, key: u32, register: u32) {
        self.expression("ct", |w| {
            w.be32(1, register);
            w.be32(2, key);
        });
    }

    /// Adds the nftables expressions that match a captured connection, whose conntrack mark identifies a service. With
    /// `inverted`, they match a connection that was not captured.
    fn captured(&mut self, mask: u32, inverted: bool) {
        self.connection(CT_MARK, REG_1);
        self.mask(&mask.to_ne_bytes(), &[0; 4]);
        self.lookup(sets::MARKS, inverted);
    }

    fn connection_mark(&mut self, op: u32, value: u32, mask: u32) {
        self.connection(CT_MARK, REG_1);
        self.mask(&mask.to_ne_bytes(), &[0; 4]);
        self.compare(op, &value.to_ne_bytes());
    }

    fn connection_state(&mut self, any_of: u32) {
        self.connection(CT_STATE, REG_1);
        self.mask(&any_of.to_ne_bytes(), &[0; 4]);
        self.compare(CMP_NEQ, &[0; 4]);
    }

    fn socket(&mut self, key: u32) {
        // For a packet without a socket, such as an IPv6 reset, `socket` searches by the input interface, which an output
        // chain lacks. Reading the socket's owner first ends the rule for such a packet, even on a kernel that has only a
        // part of the fix that `support` looks for.
        if std::mem::take(&mut self.needs_socket_check) {
            self.has_socket();
        }
        self.expression(Expression::Socket.text(), |w| {
            w.be32(1, key);
            w.be32(2, REG_1);
        });
    }

    fn port(&mut self, offset: u32, op: u32, port: u16) {
        self.payload(REG_1, TRANSPORT_HEADER, offset, 2);
        self.compare(op, &port.to_be_bytes());
    }

    fn compare(&mut self, op: u32, value: &[u8]) {
        self.expression("cmp", |w| {
            w.be32(1, REG_1);
            w.be32(2, op);
            w.nested(3, |w| w.bytes(1, value));
        });
    }

    fn mask(&mut self, mask: &[u8], xor: &[u8]) {
        self.expression("bitwise", |w| {
            w.be32(1, REG_1);
            w.be32(2, REG_1);
            w.be32(3, u32::try_from(mask.len()).expect("at most 16 bytes"));
            w.be32(6, 0);
            w.nested(4, |w| w.bytes(1, mask));
            w.nested(5, |w| w.bytes(1, xor));
        });
    }

    fn payload(&mut self, register: u32, base: u32, offset: u32, len: u32) {
        self.expression("payload", |w| {
            w.be32(1, register);
            w.be32(2, base);
            w.be32(3, offset);
            w.be32(4, len);
        });
    }

    fn immediate(&mut self, register: u32, value: &[u8]) {
        self.expression("immediate", |w| {
            w.be32(1, register);
            w.nested(2, |w| w.bytes(1, value));
        });
    }

    fn verdict(&mut self, code: u32) {
        self.expression("immediate", |w| {
            w.be32(1, REG_VERDICT);
            w.nested(2, |w| w.nested(2, |w| w.be32(1, code)));
        });
    }

    fn family(&mut self, family: Family) {
        if self.family.replace(family) != Some(family) {
            self.test_family(family);
        }
    }

    fn address(&mut self, register: u32, family: Family, of: Offsets) {
        let (offset, bytes) = of.place(family);
        self.payload(register, NETWORK_HEADER, offset, bytes);
    }

    /// Loads the source of the connection's first packet into register 1.
    fn opener(&mut self, family: Family) {
        self.original(if family == Family::V4 { CT_SOURCE_V4 } else { CT_SOURCE_V6 });
    }

    /// Replaces an address of the packet, updates the checksums, and accepts the packet.
    fn set_address(&mut self, family: Family, at: Offsets, origin: Origin) {
        self.family(family);
        let (_, bytes) = at.place(family);
        match origin {
            Origin::Probe => self.payload(REG_1, TRANSPORT_HEADER, PROBED_CLIENT_OFFSET.into(), bytes),
            Origin::Connection => self.opener(family),
            Origin::Announcement => {
                self.address(REG_1, family, at);
                self.look_up_in_map(sets::clients(family), REG_1);
            }
        }
        self.write_address(family, at);
        self.verdict(NF_ACCEPT);
    }

    fn write_address(&mut self, family: Family, at: Offsets) {
        let (offset, bytes) = at.place(family);
        self.expression("payload", |w| {
            w.be32(5, REG_1);
            w.be32(2, NETWORK_HEADER);
            w.be32(3, offset);
            w.be32(4, bytes);
            // Only IPv4 has a header checksum.
            w.be32(6, u32::from(family == Family::V4));
            w.be32(7, if family == Family::V4 { IPV4_CHECKSUM_OFFSET } else { 0 });
            w.be32(8, 1 /* update the checksum of the transport header too */);
        });
    }

    fn log(&mut self, group: u16) {
        self.expression("log", |w| w.bytes(1, &group.to_be_bytes()));
    }

    fn network(&mut self, net: IpNet, of: Offsets, op: u32) {
        let family = Family::of(net.addr());
        self.family(family);
        if self.is_raw {
            return self.raw_network(net, of, op);
        }
        self.leading_bits(family, of, net.prefix_len());
        self.compare(op, &octets(net.network()));
    }

    /// Loads the first `count` bits of an address into register 1, and zeroes the remaining bits.
    fn leading_bits(&mut self, family: Family, of: Offsets, count: u8) {
        self.address(REG_1, family, of);
        self.keep_leading_bits(family, count);
    }

    fn keep_leading_bits(&mut self, family: Family, count: u8) {
        let mask = match family {
            Family::V4 => u32::MAX.checked_shl(u32::BITS - u32::from(count)).unwrap_or(0).to_be_bytes().to_vec(),
            Family::V6 => u128::MAX.checked_shl(u128::BITS - u32::from(count)).unwrap_or(0).to_be_bytes().to_vec(),
        };
        if mask.last() != Some(&u8::MAX) {
            self.mask(&mask, &vec![0; mask.len()]);
        }
    }

    fn add_match(&mut self, m: &Match) {
        match m {
            Match::Family(family) => self.family(*family),
            Match::Protocol(protocol) => self.protocol(*protocol),
            Match::ProtocolIsNot(protocol) => {
                self.meta(META_L4PROTO, REG_1);
                self.compare(CMP_NEQ, &[*protocol]);
            }
            Match::Mark { value, mask } | Match::MarkIsNot { value, mask } => {
                self.meta(META_MARK, REG_1);
                self.mask(&mask.to_ne_bytes(), &[0; 4]);
                self.compare(if matches!(m, Match::Mark { .. }) { CMP_EQ } else { CMP_NEQ }, &value.to_ne_bytes());
            }
            Match::SocketMark { value, mask } => {
                self.socket(SOCKET_MARK);
                self.mask(&mask.to_ne_bytes(), &[0; 4]);
                self.compare(CMP_EQ, &value.to_ne_bytes());
            }
            Match::ConnectionMark { value, mask } => self.connection_mark(CMP_EQ, *value, *mask),
            Match::ConnectionMarkIsNot { value, mask } => self.connection_mark(CMP_NEQ, *value, *mask),
            Match::Source(net) => self.network(*net, SOURCE, CMP_EQ),
            Match::SourceOutside(net) => self.network(*net, SOURCE, CMP_NEQ),
            Match::SourceLocal => self.local_address(FIB_SOURCE, CMP_EQ),
            Match::SourceNotLocal => self.local_address(FIB_SOURCE, CMP_NEQ),
            Match::SourceIn(family, set) | Match::DestIn(family, set) => {
                self.key_address(*family, if matches!(m, Match::SourceIn(..)) { SOURCE } else { DEST });
                self.lookup(set, false);
            }
            Match::FlowIn(key, set) => self.look_up_flow(*key, set, false),
            Match::FlowNotIn(key, set) => self.look_up_flow(*key, set, true),
            Match::Forwarded => self.forwarded(),
            Match::Dest(net) => self.network(*net, DEST, CMP_EQ),
            Match::OpenedFromPort(port) => self.opened_from_port(*port),
            Match::OriginalPackets(range) => self.original_packets(range),
            Match::OriginalBytesTo(bytes) => self.original_bytes_to(*bytes),
            Match::LongerThan(bytes) => self.compare_length(connections::CMP_GT, *bytes),
            Match::NoLongerThan(bytes) => self.compare_length(CMP_LTE, *bytes),
            Match::Carries(family, bytes) => self.carries(*family, *bytes),
            Match::Identified(family, id) => self.identified(*family, CMP_EQ, *id),
            Match::NotIdentified(family, id) => self.identified(*family, CMP_NEQ, *id),
            Match::EnteredByNameWith(start) => {
                self.meta(META_IIFNAME, REG_1);
                self.compare(CMP_EQ, start.as_bytes());
            }
            Match::DestTranslated => self.dest_translated(),
            Match::EndsIn(family, set) => self.look_up_ends(*family, set),
            Match::ConnectionIn { family, set, is_reversed } => self.look_up_connection(*family, set, *is_reversed),
            Match::TransportBytes { protocol, offset, bytes } => self.transport_bytes(*protocol, *offset, bytes),
            Match::UdpByteFrom { offset, value } => self.udp_byte_from(*offset, *value),
            Match::Pushed => self.pushed(),
            Match::TcpOption(number) => self.tcp_option(*number),
            Match::HasDscp(family) => self.has_dscp(*family),
            Match::Judged(family) => self.look_up_connection(*family, sets::judged(*family), false),
            Match::SourcePort(port) => self.port(0, CMP_EQ, *port),
            Match::SocketUser(user) => {
                self.meta(META_SKUID, REG_1);
                self.compare(CMP_EQ, &user.to_ne_bytes());
            }
            Match::SourcePortBelow(port) => self.port(0, CMP_LT, *port),
            Match::DestPort(port) => self.port(2, CMP_EQ, *port),
            Match::DestPortIsNot(port) => self.port(2, CMP_NEQ, *port),
            Match::DestPortFrom(port) => self.port(2, CMP_GTE, *port),
            Match::DestPortTo(port) => self.port(2, CMP_LTE, *port),
            Match::EnteredByAnyOf(set) => {
                self.meta(META_IIFNAME, REG_1);
                self.lookup(set, false);
            }
            Match::DestNotForwarded | Match::DestForwarded => {
                self.address_type(FIB_DEST);
                self.lookup(sets::NOT_FORWARDED, *m == Match::DestForwarded);
            }
            Match::PeerSocket(family) => self.peer_socket(*family),
            Match::EnteredBy(name) => self.link(META_IIFNAME, CMP_EQ, name),
            Match::EnteredByBridge => self.link(META_IIFKIND, CMP_EQ, "bridge"),
            Match::EnteredFromOutside => self.link(META_IIFNAME, CMP_NEQ, LOOPBACK),
            Match::NotEnteredBy(name) => self.link(META_IIFNAME, CMP_NEQ, name),
            Match::LeavesBy(name) => self.link(META_OIFNAME, CMP_EQ, name),
            Match::NotLeavingBy(name) => self.link(META_OIFNAME, CMP_NEQ, name),
            Match::LeavesByBridge => self.link(META_OIFKIND, CMP_EQ, "bridge"),
            Match::NeighbourDiscovery => {
                self.family(Family::V6);
                self.protocol(ICMP_V6);
                self.payload(REG_1, TRANSPORT_HEADER, 0, 1);
                let types = [NEIGHBOUR_DISCOVERY.start(), NEIGHBOUR_DISCOVERY.end()].map(|t| t.to_be_bytes()[1]);
                self.compare(CMP_GTE, &types[..1]);
                self.compare(CMP_LTE, &types[1..]);
            }
            Match::Reply | Match::Original => {
                self.connection(CT_DIRECTION, REG_1);
                self.compare(CMP_EQ, &[u8::from(*m == Match::Reply)]);
            }
            Match::OpenedFrom(net) => {
                let family = Family::of(net.addr());
                self.opener(family);
                self.keep_leading_bits(family, net.prefix_len());
                self.compare(CMP_EQ, &octets(net.network()));
            }
            Match::Label(label) => self.label(*label, true),
            Match::NoLabel(label) => self.label(*label, false),
            Match::Unconfirmed => self.flag(CT_STATUS, CT_CONFIRMED, false),
            Match::Confirmed => self.flag(CT_STATUS, CT_CONFIRMED, true),
            Match::IcmpError | Match::NoIcmpError => self.icmp_error(*m == Match::NoIcmpError),
            Match::SourceTranslated => self.source_translated(),
            Match::HasSocket => self.has_socket(),
            Match::Opening => self.tcp_flags(CMP_EQ, TCP_SYN),
            Match::NotOpening => self.tcp_flags(CMP_NEQ, TCP_SYN),
            Match::Answering => self.tcp_flags(CMP_EQ, TCP_SYN_ACK),
            Match::NotReleased => {
                self.tcp_sequence();
                self.lookup(sets::RELEASED, true);
            }
            Match::NotVouched(family) => {
                self.answering_for(*family);
                self.lookup(sets::vouched(*family), true);
            }
            Match::Priority(priority) | Match::PriorityIsNot(priority) => {
                self.meta(META_PRIORITY, REG_1);
                self.compare(if matches!(m, Match::Priority(_)) { CMP_EQ } else { CMP_NEQ }, &priority.to_ne_bytes());
            }
            Match::Captured { mask } => self.captured(*mask, false),
            Match::NotCaptured { mask } => self.captured(*mask, true),
            Match::Untracked => self.connection_state(CT_UNTRACKED),
            Match::Invalid => self.connection_state(CT_INVALID),
            Match::NotEstablished => self.connection_state(CT_ALL_BUT_ESTABLISHED),
            Match::Established => self.connection_state(CT_ESTABLISHED_OR_RELATED),
            Match::Related => self.connection_state(CT_RELATED),
            Match::FirstSeen => self.connection_state(CT_INVALID_OR_NEW),
            Match::TransparentSocket => {
                self.socket(SOCKET_TRANSPARENT);
                self.compare(CMP_EQ, &[1]);
            }
            Match::Alive | Match::NotAlive => {
                self.meta(META_NFPROTO, REG_1);
                self.lookup(sets::LIVENESS, *m == Match::NotAlive);
            }
        }
    }

    fn link(&mut self, key: u32, op: u32, name: &str) {
        self.meta(key, REG_1);
        self.compare(op, &padded_name(name));
    }

    /// Compares the SYN, ACK, FIN and RST flags with `flags`.
    fn tcp_flags(&mut self, op: u32, flags: u8) {
        self.load_tcp_flags();
        self.mask(&[TCP_FIN_SYN_RST_ACK], &[0]);
        self.compare(op, &[flags]);
    }

    /// Loads a packet's address into nftables register 1, as the first field of a concatenated set key. Returns the
    /// registers for the key's next two fields.
    fn key_address(&mut self, family: Family, of: Offsets) -> [u32; 2] {
        self.family(family);
        self.address(REG_1, family, of);
        match family {
            Family::V4 => [REG32_01, REG32_02],
            Family::V6 => [REG_2, REG32_05],
        }
    }

    fn peer_socket(&mut self, family: Family) {
        let [protocol, port] = self.key_address(family, DEST);
        self.meta(META_L4PROTO, protocol);
        self.payload(port, TRANSPORT_HEADER, 2, 2);
        self.lookup(sets::peers(family), false);
    }

    /// Loads a SYN-ACK's source address, source port and connection mark into nftables registers. They form the lookup
    /// key for `Elements::Vouched`, the set of destinations whose SYN-ACKs go to the client without waiting for the
    /// agent.
    fn answering_for(&mut self, family: Family) {
        let [port, mark] = self.key_address(family, SOURCE);
        self.payload(port, TRANSPORT_HEADER, 0, 2);
        self.connection(CT_MARK, mark);
    }

    fn tcp_sequence(&mut self) {
        self.payload(REG_1, TRANSPORT_HEADER, 4, 4);
    }

    fn set_mark(&mut self, value: u32, mask: u32) {
        self.meta(META_MARK, REG_1);
        self.mask(&(!mask).to_ne_bytes(), &value.to_ne_bytes());
        self.write_mark();
    }

    fn write_mark(&mut self) {
        self.expression("meta", |w| {
            w.be32(2, META_MARK);
            w.be32(3, REG_1);
        });
    }

    /// Sets Arctic's bits of the connection mark. The other bits belong to other programs and are preserved.
    fn set_connection_mark(&mut self, value: u32, mask: u32) {
        self.connection(CT_MARK, REG_1);
        self.mask(&(!mask).to_ne_bytes(), &value.to_ne_bytes());
        self.write_connection(CT_MARK);
    }

    fn write_connection(&mut self, key: u32) {
        self.expression("ct", |w| {
            w.be32(4, REG_1);
            w.be32(2, key);
        });
    }

    fn tproxy(&mut self, to: SocketAddr) {
        let family = Family::of(to.ip());
        self.family(family);
        self.immediate(REG_1, &octets(to.ip()));
        self.immediate(REG_2, &to.port().to_be_bytes());
        self.expression(Expression::Tproxy.text(), |w| {
            w.be32(1, u32::from(nfproto(family)));
            w.be32(2, REG_1);
            w.be32(3, REG_2);
        });
    }

    fn add_action(&mut self, action: &Action) {
        match action {
            Action::Accept => self.verdict(NF_ACCEPT),
            Action::Drop => self.verdict(NF_DROP),
            Action::Sequence(actions) => actions.iter().for_each(|action| self.add_action(action)),
            Action::RenewLiveness => self.renew_liveness(),
            Action::Jump(chain) | Action::Goto(chain) => self.expression("immediate", |w| {
                let code = if matches!(action, Action::Jump(_)) { NFT_JUMP } else { NFT_GOTO };
                w.be32(1, REG_VERDICT);
                w.nested(2, |w| chain_verdict(w, code, chain));
            }),
            Action::FollowTftp => self.object(OBJECT_CT_HELPER, TFTP_HELPER),
            Action::Count(counter) => self.object(OBJECT_COUNTER, counter),
            Action::NoteJudged(family) => self.note_connection(*family, sets::judged(*family)),
            Action::NoteConnection(family, set) => self.note_connection(*family, set),
            Action::ForgetConnection(family, set) => self.forget_connection(*family, set),
            Action::RenewDest(family, set) => self.renew_dest(*family, set),
            Action::Identify(family, id) => self.identify(*family, *id),
            Action::ForgetSource(family, set) => self.forget_source(*family, set),
            Action::RenewSource(family, set) => self.renew_source(*family, set),
            Action::NoteFlow(key, set) => self.note_flow(*key, set),
            Action::RestoreAddresses(family) => self.restore_addresses(*family),
            Action::RestorePorts => self.restore_ports(),
            Action::Label(label) => {
                self.immediate(REG_1, &label.bitmap());
                self.write_connection(CT_LABELS);
            }
            Action::TranslateFrom(address) => {
                self.immediate(REG_1, &octets(*address));
                self.nat(NAT_SOURCE, Family::of(*address), 0);
            }
            Action::TranslateTo(address) => {
                self.immediate(REG_1, &octets(*address));
                self.nat(NAT_DEST, Family::of(*address), 0);
            }
            Action::Return => self.verdict(NFT_RETURN),
            // The kernel dumps this expression without a data attribute.
            Action::Untrack => self.writer.nested(1, |w| w.string(1, "notrack")),
            Action::SetPriority(priority) => {
                self.immediate(REG_1, &priority.to_ne_bytes());
                self.expression("meta", |w| {
                    w.be32(2, META_PRIORITY);
                    w.be32(3, REG_1);
                });
            }
            Action::Tproxy(to) => self.tproxy(*to),
            Action::Mark { value, mask } => self.set_mark(*value, *mask),
            Action::SetMark { value, mask } => {
                self.set_mark(*value, *mask);
                self.verdict(NF_ACCEPT);
            }
            Action::MarkConnection { value, mask } => self.set_connection_mark(*value, *mask),
            Action::HandOver { group } => {
                self.connection(CT_MARK, REG_1);
                self.write_mark();
                self.log(*group);
                self.verdict(NF_DROP);
            }
            Action::Report { group } => self.log(*group),
            Action::LearnClient(family) => {
                self.address(REG_1, *family, DEST);
                self.address(REG_2, *family, SOURCE);
                self.update_set(sets::clients(*family), Some(REG_2));
                self.verdict(NF_DROP);
            }
            Action::SetSource(family, origin) => self.set_address(*family, SOURCE, *origin),
            Action::ReturnToOpener(family) => self.set_address(*family, DEST, Origin::Connection),
            Action::NoteReleased => {
                self.tcp_sequence();
                self.add_to_set(sets::RELEASED);
            }
            Action::Vouch(family) => {
                self.answering_for(*family);
                self.update_set(sets::vouched(*family), None);
            }
            Action::Masquerade => self.expression(Expression::Masquerade.text(), |_| {}),
            Action::KeepSource(family) => self.source_nat(*family, SOURCE, 0),
            Action::JumpBy { map, key } => {
                match *key {
                    Key::Interface => self.meta(META_IIFNAME, REG_1),
                    Key::Source(family, bits) => self.leading_bits(family, SOURCE, bits),
                    Key::Dest(family, bits) => self.leading_bits(family, DEST, bits),
                    Key::SourceAndDest(family) => {
                        let second = match family {
                            Family::V4 => REG32_01,
                            Family::V6 => REG_2,
                        };
                        self.address(REG_1, family, SOURCE);
                        self.address(second, family, DEST);
                    }
                }
                self.look_up_in_map(map, REG_VERDICT);
            }
        }
    }
}

const fn nfproto(family: Family) -> u8 {
    match family {
        Family::V4 => NFPROTO_IPV4,
        Family::V6 => NFPROTO_IPV6,
    }
}
