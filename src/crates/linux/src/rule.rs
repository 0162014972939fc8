//! Policy rules over rtnetlink (`linux/fib_rules.h`).

use super::{
    netlink::{CREATE_NEW, Message, NLM_F_DUMP, Netlink, attribute, text},
    route::{Found, address_family, family_of, ne32},
};
use arctic_core::wire::ip::{address, octets};
use arctic_host::kernel::{Family, ForeignRule, KernelError, POLICY_PROTOCOL, POLICY_TABLES, PolicyItem, PolicyRule};
use ipnet::IpNet;
use libc::{RTM_GETRULE, RTM_NEWRULE};
use std::ops::RangeInclusive;

const HEADER_BYTES: usize = 12;
const FRA_DST: u16 = 1;
const FRA_SRC: u16 = 2;
const FRA_IIFNAME: u16 = 3;
const FRA_GOTO: u16 = 4;
const FRA_PRIORITY: u16 = 6;
const FRA_FWMARK: u16 = 10;
const FRA_SUPPRESS_PREFIXLEN: u16 = 14;
const FRA_TABLE: u16 = 15;
const FRA_FWMASK: u16 = 16;
const FRA_OIFNAME: u16 = 17;
const FRA_L3MDEV: u16 = 19;
const FRA_PROTOCOL: u16 = 21;
const ACTION_TO_TABLE: u8 = 1;
const ACTION_GOTO: u8 = 2;
const ACTION_NOP: u8 = 3;
const FLAG_INVERT: u32 = 2;
/// Where former agents had rules that led into no table.
const FORMER_PRIORITIES: RangeInclusive<u32> = 10_000..=10_099;

/// Our rules of one family.
pub fn read(netlink: &Netlink, family: Family) -> Result<Vec<Found>, KernelError> {
    Ok(list(netlink, family)?.iter().filter_map(parse).collect())
}

/// Those of others, but for that of VRFs, which takes only what belongs to one.
pub fn read_foreign(netlink: &Netlink, family: Family) -> Result<Vec<ForeignRule>, KernelError> {
    Ok(list(netlink, family)?.iter().filter_map(parse_foreign).filter(|rule| rule.family == family).collect())
}

fn list(netlink: &Netlink, family: Family) -> Result<Vec<Message>, KernelError> {
    netlink.list(RTM_GETRULE, NLM_F_DUMP, "reading policy rules", |w| {
        w.raw(&[address_family(family), 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0]);
    })
}

pub fn add(netlink: &Netlink, family: Family, priority: u32, rule: PolicyRule) -> Result<(), KernelError> {
    let dest_len = if let PolicyRule::LookupDest { net, .. } = rule { net.prefix_len() } else { 0 };
    let action = if rule == PolicyRule::Unknown { ACTION_NOP } else { ACTION_TO_TABLE };
    netlink.change(RTM_NEWRULE, CREATE_NEW, format!("adding policy rule {priority} of {family:?}"), |w| {
        w.raw(&[address_family(family), dest_len, 0, 0, 0, 0, 0, action, 0, 0, 0, 0]);
        w.bytes(FRA_PRIORITY, &priority.to_ne_bytes());
        w.bytes(FRA_PROTOCOL, &[POLICY_PROTOCOL]);
        match rule {
            PolicyRule::Lookup { value, mask, table } => {
                w.bytes(FRA_FWMARK, &value.to_ne_bytes());
                w.bytes(FRA_FWMASK, &mask.to_ne_bytes());
                w.bytes(FRA_TABLE, &table.to_ne_bytes());
            }
            PolicyRule::LookupDest { net, table } => {
                w.bytes(FRA_DST, &octets(net.network()));
                w.bytes(FRA_TABLE, &table.to_ne_bytes());
            }
            PolicyRule::Unknown => {}
        }
    })
}

/// A rule as the kernel listed it.
struct Listed<'a> {
    header: &'a [u8],
    attributes: &'a [u8],
}

impl<'a> Listed<'a> {
    fn of(message: &'a Message) -> Option<Self> {
        let header = message.payload.get(..HEADER_BYTES)?;
        let attributes = message.payload.get(HEADER_BYTES..)?;
        (message.kind == RTM_NEWRULE).then_some(Self { header, attributes })
    }
    fn number(&self, kind: u16) -> Option<u32> {
        attribute(self.attributes, kind).and_then(ne32)
    }
    fn priority(&self) -> u32 {
        self.number(FRA_PRIORITY).unwrap_or(0)
    }
    fn protocol(&self) -> u8 {
        attribute(self.attributes, FRA_PROTOCOL).and_then(|bytes| bytes.first().copied()).unwrap_or(0)
    }
    fn table(&self) -> Option<u32> {
        self.number(FRA_TABLE).filter(|_| self.header[7] == ACTION_TO_TABLE)
    }
    fn mark(&self) -> Option<(u32, u32)> {
        Some((self.number(FRA_FWMARK).unwrap_or(0), self.number(FRA_FWMASK)?))
    }
    fn is_inverted(&self) -> bool {
        ne32(&self.header[8..12]).unwrap_or(0) & FLAG_INVERT != 0
    }
    fn dest(&self) -> Option<IpNet> {
        attribute(self.attributes, FRA_DST).and_then(|bytes| IpNet::new(address(bytes)?, self.header[1]).ok())
    }
    fn source(&self) -> Option<IpNet> {
        attribute(self.attributes, FRA_SRC).and_then(|bytes| IpNet::new(address(bytes)?, self.header[2]).ok())
    }
    fn is_ours(&self) -> bool {
        let leads_to_us = self.table().is_some_and(|table| POLICY_TABLES.contains(&table));
        self.protocol() == POLICY_PROTOCOL && (leads_to_us || FORMER_PRIORITIES.contains(&self.priority()))
    }

    /// In the words of `ip rule`.
    fn text(&self) -> String {
        let name = |kind| attribute(self.attributes, kind).map(text);
        let inverted = self.is_inverted().then(|| "not".to_owned());
        let source = Some(self.source().map_or("from all".to_owned(), |net| format!("from {net}")));
        let dest = self.dest().map(|net| format!("to {net}"));
        let mark = self.mark().map(|(value, mask)| match mask {
            u32::MAX => format!("fwmark {value:#x}"),
            _ => format!("fwmark {value:#x}/{mask:#x}"),
        });
        let enters = name(FRA_IIFNAME).map(|name| format!("iif {name}"));
        let leaves = name(FRA_OIFNAME).map(|name| format!("oif {name}"));
        let action = match (self.header[7], self.number(FRA_GOTO)) {
            (ACTION_TO_TABLE, _) => format!("lookup {}", self.table().unwrap_or(0)),
            (ACTION_GOTO, Some(priority)) => format!("goto {priority}"),
            (6, _) => "blackhole".to_owned(),
            (7, _) => "unreachable".to_owned(),
            (8, _) => "prohibit".to_owned(),
            (other, _) => format!("action {other}"),
        };
        let suppressed = self.number(FRA_SUPPRESS_PREFIXLEN).filter(|length| *length != u32::MAX);
        let suppressed = suppressed.map(|length| format!("suppress_prefixlength {length}"));
        let parts = [inverted, source, dest, mark, enters, leaves, Some(action), suppressed];
        parts.into_iter().flatten().collect::<Vec<_>>().join(" ")
    }
}

/// None for a foreign rule.
fn parse(message: &Message) -> Option<Found> {
    let listed = Listed::of(message).filter(Listed::is_ours)?;
    let (by_source, by_tos, by_dest) = (listed.header[2] != 0, listed.header[3] != 0, listed.header[1] != 0);
    // A rule of ours that also looks at something else is not ours as we wrote it.
    let narrowed = by_source || by_tos || listed.is_inverted() || by_dest && listed.mark().is_some();
    let rule = listed.table().filter(|_| !narrowed).and_then(|table| match listed.mark() {
        Some((value, mask)) => Some(PolicyRule::Lookup { value, mask, table }),
        None => listed.dest().map(|net| PolicyRule::LookupDest { net, table }),
    });
    let (family, priority) = (family_of(listed.header[0])?, listed.priority());
    let item = PolicyItem::Rule { family, priority, rule: rule.unwrap_or(PolicyRule::Unknown) };
    Some(Found { item, payload: message.payload.clone() })
}

fn parse_foreign(message: &Message) -> Option<ForeignRule> {
    let of_a_vrf = |listed: &Listed<'_>| attribute(listed.attributes, FRA_L3MDEV).is_some_and(|b| b != [0]);
    let listed = Listed::of(message).filter(|listed| !listed.is_ours() && !of_a_vrf(listed))?;
    // It decides about no packet.
    if listed.header[7] == ACTION_NOP {
        return None;
    }
    Some(ForeignRule {
        family: family_of(listed.header[0])?,
        priority: listed.priority(),
        mark: listed.mark().unwrap_or((0, 0)),
        inverted: listed.is_inverted(),
        table: listed.table(),
        protocol: listed.protocol(),
        text: listed.text(),
    })
}
