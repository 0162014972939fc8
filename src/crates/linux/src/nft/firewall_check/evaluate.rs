//! Evaluates whether one base chain of the host's firewall would drop a sample of Arctic's traffic. The constants come
//! from `linux/netfilter/nf_tables.h`.

use super::{
    iptables::{self, Seen},
    packet_rules,
    ruleset::{Base, ForeignRules, Id, Verdict, value, verdict},
    values::{Byte, Holds, address_in, equals, is_at_most, is_below, known, masked, unknown},
};
use crate::{
    netlink::{attribute, attributes, text},
    nft::{NFPROTO_IPV4, NFPROTO_IPV6, content::be32},
};
use arctic_core::wire::ip::TCP;
use arctic_host::kernel::{BarrierHook, DropPoint, Sample, SamplePacket, SampleStage};
use std::collections::BTreeMap;

const DROP: u32 = 0;
const ACCEPT: u32 = 1;
const JUMP: u32 = (-3i32).cast_unsigned();
const GOTO: u32 = (-4i32).cast_unsigned();
const RETURN: u32 = (-5i32).cast_unsigned();

const STATE_ESTABLISHED: u32 = 2;
const STATE_NEW: u32 = 8;
pub(super) const STATE_UNTRACKED: u32 = 64;
const STATUS_DEST_NAT: u32 = 0x20;
const ROUTE_UNICAST: u32 = 1;
const ROUTE_LOCAL: u32 = 2;
/// A prerouting chain with a priority above this value runs after conntrack and after Arctic has marked the packet. For
/// other prerouting chains, the firewall check treats the fwmark and the conntrack state as unknown.
const PRIORITY_MARKED: i32 = -149;
/// The flags of `fib saddr . iif`.
const FIB_STRICT: u32 = 1 | 8;
const REGISTER_BYTES: usize = 80;
const INTERFACE_NAME_BYTES: usize = 16;
/// The maximum depth of jumps between chains, which matches the kernel's limit.
const JUMPS_MAX: usize = 16;

pub(super) fn family_of(packet: &SamplePacket) -> u8 {
    if packet.dest.addr().is_ipv4() { NFPROTO_IPV4 } else { NFPROTO_IPV6 }
}

/// Returns the address type of the destination. A packet for another host reaches the input hook only by its mark.
pub(super) fn dest_type(packet: &SamplePacket) -> u32 {
    if packet.hook == BarrierHook::Input && packet.mark == 0 { ROUTE_LOCAL } else { ROUTE_UNICAST }
}

pub(super) fn tcp_flags(sample: &Sample) -> u8 {
    const SYN: u8 = 0x02;
    const ACK: u8 = 0x10;
    match sample.stage {
        SampleStage::Established => ACK,
        _ if sample.packet.is_reply => SYN | ACK,
        _ => SYN,
    }
}

/// What a chain of the host's firewall may do with a sample packet: accept it, or return to the calling chain. If
/// neither is possible, the chain is certain to drop the packet.
#[derive(Debug, Clone, Copy, Default)]
struct Ends {
    accepts: bool,
    returns: bool,
    /// Whether a rule drops the packet for some of its possible addresses or ports.
    drops: bool,
    /// The rule that the packet never gets past, or `None` if it may reach the end of the chain.
    last: Option<DropPoint>,
}

struct Registers([Byte; REGISTER_BYTES]);

impl Registers {
    fn new() -> Self {
        Self([Byte::default(); REGISTER_BYTES])
    }

    /// Returns the byte offset of an nftables register. Registers 1 to 4 have 16 bytes each, and registers from 8 on
    /// address the same memory in units of 4 bytes.
    fn offset(register: u32) -> usize {
        if register <= 4 { register as usize * 16 } else { (register as usize - 4) * 4 }
    }

    fn read(&self, register: u32, length: usize) -> Vec<Byte> {
        let at = Self::offset(register);
        self.0.get(at..at + length).map_or_else(|| unknown(length), <[Byte]>::to_vec)
    }

    /// Writes a value to a register, padded with zeros to a multiple of 4 bytes as the kernel does.
    fn write(&mut self, register: u32, mut bytes: Vec<Byte>) {
        bytes.resize(bytes.len().next_multiple_of(4), Byte { value: 0, known: 0xff });
        self.0.iter_mut().skip(Self::offset(register)).zip(bytes).for_each(|(place, byte)| *place = byte);
    }
}

pub(super) struct Evaluation<'a> {
    rules: &'a ForeignRules<'a>,
    chain: &'a Id,
    policy: u32,
    sample: &'a Sample,
    any_drop: bool,
    packet: &'a SamplePacket,
    enters_by: Option<&'a (u32, String)>,
    leaves_by: Option<&'a (u32, String)>,
    /// The fwmark of the sample packet, or `None` if it is unknown because Arctic may not have set it yet or a firewall
    /// rule may have changed it.
    mark: Option<u32>,
    state: Option<u32>,
    has_skipped_set: bool,
    /// The kind of an expression that needs real packets, if the rule that was run last has reached one.
    reached: Option<&'static str>,
    /// Describes the first rule that has done so.
    packet_rule: Option<String>,
    /// The cached outcome of each evaluated chain, because many rules may jump to the same chain.
    walked: BTreeMap<(String, Option<u32>), Ends>,
}

impl<'a> Evaluation<'a> {
    pub(crate) fn new(
        rules: &'a ForeignRules<'a>,
        chain: &'a Id,
        base: Base,
        sample: &'a Sample,
        enters_by: Option<&'a (u32, String)>,
        leaves_by: Option<&'a (u32, String)>,
    ) -> Self {
        let is_marked = base.hook != super::HOOK_PREROUTING || base.priority > PRIORITY_MARKED;
        let (packet, any_drop) = (&sample.packet, sample.any_drop && base.hook != super::HOOK_PREROUTING);
        let state = is_marked.then_some(match sample.stage {
            SampleStage::First if !packet.is_reply => STATE_NEW,
            SampleStage::First | SampleStage::Established => STATE_ESTABLISHED,
            SampleStage::Reinjected => STATE_UNTRACKED,
        });
        let (policy, mark) = (base.policy, is_marked.then_some(packet.mark));
        Self {
            rules,
            chain,
            policy,
            sample,
            any_drop,
            packet,
            enters_by,
            leaves_by,
            mark,
            state,
            has_skipped_set: false,
            reached: None,
            packet_rule: None,
            walked: BTreeMap::new(),
        }
    }

    /// Returns where the base chain drops the sample, if it does.
    pub(crate) fn drop_point(mut self) -> Option<DropPoint> {
        let ends = self.walk(self.chain.name.clone(), 0);
        let may_pass = ends.accepts || ends.returns && self.policy != DROP;
        let may_drop = ends.drops || ends.returns && self.policy == DROP;
        let is_presumed = self.has_skipped_set && self.sample.unread_set_drops;
        (!may_pass || is_presumed || self.any_drop && may_drop).then(|| ends.last.unwrap_or(DropPoint::Policy))
    }

    /// Describes a rule that needs real packets, if a segment of the sample's connection may reach one.
    pub(crate) fn packet_rule(mut self) -> Option<String> {
        (self.state, self.mark, self.any_drop) = (None, None, true);
        self.walk(self.chain.name.clone(), 0);
        self.packet_rule
    }

    fn walk(&mut self, name: String, depth: usize) -> Ends {
        let key = (name.clone(), self.mark);
        if let Some(ends) = self.walked.get(&key) {
            return *ends;
        }
        let (rules, mut ends) = (self.rules, Ends { accepts: depth > JUMPS_MAX, ..Ends::default() });
        let mut goes_on = true;
        for (rule, number) in rules.rules_of(&self.chain.sibling(name)).iter().zip(1..) {
            if ends.accepts && !self.any_drop || !goes_on {
                break;
            }
            let (holds, verdicts, is_opaque) = self.run(&rule.expressions);
            if let Some(kind) = self.reached.take().filter(|_| holds != Holds::No && self.packet_rule.is_none()) {
                self.packet_rule =
                    Some(format!("the {kind} in rule {number} of chain {} in table {}", key.0, self.chain.table));
            }
            let jumps = verdicts.iter().any(|(code, _)| [JUMP, GOTO].contains(code));
            goes_on = holds != Holds::Yes || verdicts.is_empty();
            for (code, to) in verdicts {
                match code {
                    DROP => ends.drops |= !is_opaque,
                    ACCEPT => ends.accepts = true,
                    RETURN => ends.returns = true,
                    JUMP | GOTO => {
                        let inner = self.walk(to, depth + 1);
                        ends.accepts |= inner.accepts;
                        ends.drops |= inner.drops && !is_opaque;
                        *if code == JUMP { &mut goes_on } else { &mut ends.returns } |= inner.returns;
                    }
                    _ => goes_on = true,
                }
            }
            ends.last = (!goes_on).then_some(DropPoint::Rule { number, handle: rule.handle, jumps });
        }
        ends.returns |= goes_on;
        self.walked.insert(key, ends);
        ends
    }

    /// Evaluates one rule of the host's firewall for a sample packet. Returns whether its conditions hold, the verdicts
    /// that it may then give, and whether it depends on something that no sample describes, such as a rate or a MAC address.
    fn run(&mut self, rule: &[u8]) -> (Holds, Vec<Verdict>, bool) {
        let mut is_opaque = false;
        let (mut holds, mut verdicts, mut registers) = (Holds::Yes, vec![], Registers::new());
        let plain = |code| vec![(code, String::new())];
        for (_, expression) in attributes(rule) {
            let name = attribute(expression, 1).map(text).unwrap_or_default();
            let data = attribute(expression, 2).unwrap_or_default();
            let number = |kind| attribute(data, kind).map_or(0, be32);
            let bytes = |kind| value(data, kind).unwrap_or_default();
            let is_load = attribute(data, 1).is_some();
            let mut condition = Holds::Yes;
            self.reached = self.reached.or(packet_rules::kind_of(expression, self.rules, self.chain));
            match name.as_str() {
                "meta" if is_load => registers.write(number(1), self.meta(number(2))),
                "ct" if is_load => registers.write(number(1), self.conntrack(number(2))),
                "payload" if is_load => {
                    // Base 0 is the link-layer header.
                    is_opaque |= number(2) == 0;
                    registers.write(number(1), self.payload(number(2), number(3), number(4)));
                }
                // Key 3 is the mark, both of a packet and of its connection.
                "meta" | "ct" if number(2) == 3 => self.mark = None,
                // This loads the address type of the destination.
                "fib" if number(2) == 3 && number(3) == 2 => {
                    registers.write(number(1), known(&dest_type(&self.sample.packet).to_ne_bytes()));
                }
                // A strict reverse-path check finds no interface for a reply from the tunnel, whose source is routed elsewhere.
                "fib" if number(2) == 1 && number(3) & FIB_STRICT == FIB_STRICT && self.is_reply_from_tunnel() => {
                    registers.write(number(1), word(Some(0)));
                }
                "bitwise" if number(6) == 0 => {
                    registers.write(number(2), masked(&registers.read(number(1), bytes(4).len()), bytes(4), bytes(5)));
                }
                "cmp" => condition = compare(&registers.read(number(1), bytes(3).len()), number(2), bytes(3)),
                "range" => {
                    let loaded = registers.read(number(1), bytes(3).len());
                    let is_within = (!is_below(&loaded, bytes(3))).min(is_at_most(&loaded, bytes(4)));
                    condition = is_within.inverted_if(number(2) != 0);
                }
                "lookup" => (condition, verdicts) = self.look_up(data, &mut registers),
                "immediate" => match verdict(data, 2) {
                    Some(verdict) => verdicts = vec![verdict],
                    None => registers.write(number(1), known(bytes(2))),
                },
                "reject" => verdicts = plain(DROP),
                // A userspace program decides, so the packet may be accepted.
                "queue" => verdicts = plain(ACCEPT),
                "match" => {
                    let seen = Seen { sample: self.sample, mark: self.mark, state: self.state };
                    let name = attribute(data, 1).map(text).unwrap_or_default();
                    condition = iptables::matches(&name, number(2), attribute(data, 3).unwrap_or_default(), &seen);
                    is_opaque |= condition == Holds::Perhaps && !iptables::selects_endpoints(&name);
                }
                "target" => match attribute(data, 1).map(text).as_deref() {
                    Some("REJECT") => verdicts = plain(DROP),
                    Some("NFQUEUE" | "TPROXY") => verdicts = plain(ACCEPT),
                    Some("MARK" | "CONNMARK") => self.mark = None,
                    _ => {}
                },
                "meta" | "ct" | "payload" | "counter" | "log" | "notrack" => {}
                _ => (condition, registers, is_opaque) = (Holds::Perhaps, Registers::new(), true),
            }
            holds = holds.min(condition);
            if holds == Holds::No {
                return (holds, vec![], is_opaque);
            }
        }
        (holds, verdicts, is_opaque)
    }

    /// Evaluates a set lookup. Returns whether the key is in the set and, for a verdict map, the verdicts that it may
    /// map to.
    fn look_up(&mut self, data: &[u8], registers: &mut Registers) -> (Holds, Vec<Verdict>) {
        let number = |kind| attribute(data, kind).map(be32);
        let id = self.chain.sibling(attribute(data, 1).map(text).unwrap_or_default());
        let gives_verdict = number(3) == Some(0);
        let unsure = || (Holds::Perhaps, gives_verdict.then(|| (ACCEPT, String::new())).into_iter().collect());
        let Some(set) = self.rules.set(&id) else { return unsure() };
        let key = registers.read(number(2).unwrap_or_default(), set.key_bytes);
        if number(3).is_some() && !gives_verdict {
            *registers = Registers::new();
        }
        if !gives_verdict && key.iter().all(|byte| byte.known == 0) {
            return unsure();
        }
        if !self.sample.reads_sets && !set.is_short_list() {
            self.has_skipped_set = true;
            return unsure();
        }
        let Some(elements) = self.rules.elements(&id) else { return unsure() };
        let (mut holds, mut verdicts) = (Holds::No, vec![]);
        for element in elements {
            let matches = match (set.has_intervals(), &element.end) {
                (false, _) => equals(&key, &element.key),
                (true, None) => !is_below(&key, &element.key),
                (true, Some(end)) => (!is_below(&key, &element.key)).min(is_below(&key, end)),
            };
            holds = holds.max(matches);
            verdicts.extend(element.verdict.iter().filter(|_| matches != Holds::No).cloned());
        }
        (holds.inverted_if(number(5).unwrap_or_default() & 1 != 0), verdicts)
    }

    fn is_reply_from_tunnel(&self) -> bool {
        self.packet.is_reply && self.enters_by.is_some_and(|(_, name)| name.starts_with(crate::tun::NAME_START))
    }

    fn meta(&self, key: u32) -> Vec<Byte> {
        let name = |interface: Option<&(u32, String)>| {
            let Some((_, name)) = interface else { return unknown(INTERFACE_NAME_BYTES) };
            let mut padded = name.clone().into_bytes();
            padded.resize(INTERFACE_NAME_BYTES, 0);
            known(&padded)
        };
        let family = family_of(self.packet);
        match key {
            1 => known(if family == NFPROTO_IPV4 { &[0x08, 0x00] } else { &[0x86, 0xdd] }),
            3 => word(self.mark),
            4 => word(self.enters_by.map(|(index, _)| *index)),
            5 => word(self.leaves_by.map(|(index, _)| *index)),
            6 => name(self.enters_by),
            7 => name(self.leaves_by),
            15 => known(&[family]),
            16 => known(&[self.packet.protocol]),
            // The packet type is unicast to this host's MAC address.
            19 => known(&[0]),
            _ => unknown(16),
        }
    }

    fn conntrack(&self, key: u32) -> Vec<Byte> {
        match key {
            0 => word(self.state),
            1 => known(&[u8::from(self.packet.is_reply)]),
            2 => STATUS_DEST_NAT.to_ne_bytes().map(|known| Byte { value: 0, known }).into(),
            3 if self.sample.stage == SampleStage::Reinjected => word(Some(0)),
            // Only a captured connection has the same mark as its packets.
            3 if self.packet.hook == BarrierHook::Input && self.sample.stage == SampleStage::First => word(self.mark),
            _ => unknown(16),
        }
    }

    fn payload(&self, base: u32, offset: u32, length: u32) -> Vec<Byte> {
        const NETWORK: u32 = 1;
        const TRANSPORT: u32 = 2;
        let packet = self.packet;
        let (protocol, addresses) = (known(&[packet.protocol]), [packet.source, packet.dest].map(address_in).concat());
        let dest_port = if self.sample.any_port { unknown(2) } else { known(&packet.dest_port.to_be_bytes()) };
        let ports = [known(&packet.source_port.to_be_bytes()), dest_port].concat();
        let header = match base {
            // Bytes 6 and 7 say that the packet is not a fragment. The "don't fragment" flag is unknown.
            NETWORK if family_of(packet) == NFPROTO_IPV4 => {
                let fragment = vec![Byte { value: 0, known: 0xbf }, Byte { value: 0, known: 0xff }];
                [unknown(6), fragment, unknown(1), protocol, unknown(2), addresses].concat()
            }
            NETWORK => [unknown(6), protocol, unknown(1), addresses].concat(),
            TRANSPORT if packet.protocol == TCP => [ports, unknown(9), known(&[tcp_flags(self.sample)])].concat(),
            TRANSPORT => ports,
            _ => vec![],
        };
        let wanted = (offset as usize..).take((length as usize).min(REGISTER_BYTES));
        wanted.map(|at| header.get(at).copied().unwrap_or_default()).collect()
    }
}

fn word(value: Option<u32>) -> Vec<Byte> {
    value.map_or_else(|| unknown(4), |value| known(&value.to_ne_bytes()))
}

fn compare(loaded: &[Byte], operator: u32, with: &[u8]) -> Holds {
    match operator {
        0 => equals(loaded, with),
        1 => !equals(loaded, with),
        2 => is_below(loaded, with),
        3 => is_at_most(loaded, with),
        4 => !is_at_most(loaded, with),
        5 => !is_below(loaded, with),
        _ => Holds::Perhaps,
    }
}
