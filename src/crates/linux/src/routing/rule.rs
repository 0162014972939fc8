//! Reads and writes Arctic's policy routing rules, and reads those of other programs.

use super::decoy;
use crate::rtnl::{Rtnl, address_family, attribute, opaque};
use arctic_host::kernel::{
    Family, ForeignRule, HostRule, KernelError, LOCK_TABLES, LockAction, LockRule, LockSelector, POLICY_LAST_RESORT,
    POLICY_PROTOCOL, POLICY_TABLES, PolicyItem, PolicyRule, Selector,
};
use ipnet::IpNet;
use rtnetlink::{
    RuleMessageBuilder,
    packet_core::{NLM_F_ACK, NLM_F_CREATE, NLM_F_REQUEST, Nla},
    packet_route::{
        IpProtocol,
        route::RouteHeader,
        rule::{RuleAction, RuleAttribute, RuleFlags, RuleMessage, RulePortRange},
    },
};
use std::net::IpAddr;

/// Attributes from `linux/fib_rules.h` for which the library has no public constants.
const FRA_IIFNAME: u16 = 3;
const FRA_OIFNAME: u16 = 17;
const FRA_DSCP: u16 = 25;
const FRA_FLOWLABEL: u16 = 26;
/// The port masks that select the upper half of all ports by their top bit.
const UPPER_SOURCE_PORTS: RuleAttribute = RuleAttribute::SourcePortMask(LockSelector::UPPER_PORTS.0);
const UPPER_DEST_PORTS: RuleAttribute = RuleAttribute::DestinationPortMask(LockSelector::UPPER_PORTS.0);
const MAIN_PRIORITY: u32 = 32_766;

/// Returns Arctic's policy rules of one address family, each with the netlink message that `delete` needs.
pub(crate) fn read(rtnl: &Rtnl, family: Family) -> Result<Vec<(PolicyItem, RuleMessage)>, KernelError> {
    let ours = list(rtnl, family)?.into_iter().filter(Listed::is_ours);
    Ok(ours.map(|rule| (PolicyItem::Rule { family, priority: rule.priority(), rule: rule.policy() }, rule.0)).collect())
}

/// Returns the policy rules of other programs. It omits rules that do nothing, and the VRF rule, which matches only
/// traffic of a VRF.
pub(crate) fn read_foreign(rtnl: &Rtnl, family: Family) -> Result<Vec<ForeignRule>, KernelError> {
    let is_relevant = |rule: &Listed| {
        let is_for_vrfs = rule.0.attributes.contains(&RuleAttribute::L3MDev);
        !rule.is_ours()
            && !rule.is_spare()
            && !rule.is_of_lock()
            && !is_for_vrfs
            && rule.0.header.action != RuleAction::Nop
    };
    let describe = |rule: Listed| ForeignRule {
        family,
        priority: rule.priority(),
        mark: rule.mark().unwrap_or((0, 0)),
        inverted: rule.is_inverted(),
        table: rule.table(),
        protocol: rule.protocol(),
        text: rule.text(),
    };
    Ok(list(rtnl, family)?.into_iter().filter(is_relevant).map(describe).collect())
}

pub(crate) fn read_spare(rtnl: &Rtnl, family: Family) -> Result<Vec<RuleMessage>, KernelError> {
    Ok(list(rtnl, family)?.into_iter().filter(Listed::is_spare).map(|rule| rule.0).collect())
}

/// Returns the rules of other programs that precede the main table, as far as nftables can match the same packets.
pub(crate) fn read_selective(rtnl: &Rtnl, family: Family) -> Result<Vec<HostRule>, KernelError> {
    let early = list(rtnl, family)?
        .into_iter()
        .filter(|rule| rule.protocol() != POLICY_PROTOCOL && rule.priority() < MAIN_PRIORITY);
    let deciding = early.filter(|rule| !matches!(rule.0.header.action, RuleAction::Nop | RuleAction::Goto));
    let describe = |rule: Listed| {
        Some(HostRule {
            family,
            priority: rule.priority(),
            selector: rule.selector()?,
            table: rule.table(),
            suppresses_default: rule.suppressed_prefix_length().is_some(),
        })
    };
    Ok(deciding.filter_map(describe).collect())
}

fn list(rtnl: &Rtnl, family: Family) -> Result<Vec<Listed>, KernelError> {
    let rules = rtnl
        .list("reading policy rules", |handle| handle.rule().dump().match_family(address_family(family)).execute())?;
    let of_family = rules.into_iter().filter(|rule| rule.header.family == address_family(family)).map(Listed);
    // The rule of an inline server has its own owner, and matches none of a gateway's packets.
    Ok(of_family.filter(|rule| rule.protocol() != crate::wire::RULE_PROTOCOL).collect())
}

/// Begins one of Arctic's policy rules. It looks up a table, but names none yet.
pub(super) fn builder(family: Family, priority: u32) -> RuleMessageBuilder<IpAddr> {
    let mut builder = RuleMessageBuilder::<IpAddr>::new().table_id(RouteHeader::RT_TABLE_UNSPEC.into());
    builder.get_mut().header.family = address_family(family);
    builder.priority(priority).protocol(POLICY_PROTOCOL.into())
}

pub(crate) fn add(rtnl: &Rtnl, family: Family, priority: u32, rule: PolicyRule) -> Result<(), KernelError> {
    let builder = builder(family, priority);
    let mut message = match rule {
        PolicyRule::Lookup { value, mask, table } => builder.fw_mark(value).fw_mask(mask).table_id(table).build(),
        PolicyRule::LookupDest { table, .. } => builder.table_id(table).build(),
        PolicyRule::Unknown => builder.action(RuleAction::Nop).build(),
    };
    if let PolicyRule::LookupDest { net, .. } = rule {
        message.header.dst_len = net.prefix_len();
        message.attributes.push(RuleAttribute::Destination(net.network()));
        message.attributes.extend((priority == POLICY_LAST_RESORT).then_some(RuleAttribute::FwMask(u32::MAX)));
    }
    rtnl.change(format!("adding {family:?} policy rule {priority}"), |handle| handle.rule().add(message).execute())
}

/// Deletes a policy rule from the kernel, identifying it by the netlink message in which the kernel listed it.
pub(crate) fn delete(rtnl: &Rtnl, item: &PolicyItem, rule: &RuleMessage) -> Result<(), KernelError> {
    rtnl.change(format!("deleting policy rule {item:?}"), |handle| handle.rule().del(rule.clone()).execute())
}

/// A policy rule of the routing lock that the kernel has.
pub(crate) struct FoundLockRule {
    /// `None` if the rule has a form that Arctic does not write.
    pub rule: Option<LockRule>,
    message: RuleMessage,
}

impl FoundLockRule {
    pub(crate) fn delete(&self, rtnl: &Rtnl) -> Result<(), KernelError> {
        let attempted = "deleting a policy rule of the routing lock".to_owned();
        rtnl.change(attempted, |handle| handle.rule().del(self.message.clone()).execute())
    }
}

pub(crate) fn read_lock(rtnl: &Rtnl) -> Result<Vec<FoundLockRule>, KernelError> {
    let mut found = vec![];
    for family in Family::BOTH {
        let ours = list(rtnl, family)?.into_iter().filter(Listed::is_of_lock);
        found.extend(ours.map(|listed| FoundLockRule { rule: listed.lock_rule(family), message: listed.0 }));
    }
    Ok(found)
}

/// Returns the rules of other programs, as far as a rule of the routing lock could express them.
pub(crate) fn read_copyable(rtnl: &Rtnl) -> Result<Vec<LockRule>, KernelError> {
    let mut found = vec![];
    for family in Family::BOTH {
        let foreign = list(rtnl, family)?.into_iter().filter(|rule| rule.protocol() != POLICY_PROTOCOL);
        found.extend(foreign.filter_map(|rule| rule.lock_rule(family)));
    }
    Ok(found)
}

pub(crate) fn add_lock(rtnl: &Rtnl, rule: &LockRule) -> Result<(), KernelError> {
    let LockRule { family, priority, selector, action } = rule.clone();
    rtnl.change(format!("adding {family:?} policy rule {priority} of the routing lock"), |handle| {
        // With `NLM_F_EXCL`, the kernel refuses a rule if another one has all of its conditions and further ones.
        let flags = NLM_F_REQUEST | NLM_F_ACK | NLM_F_CREATE;
        let mut request = handle.rule().add(builder(family, priority).build()).set_flags(flags);
        let RuleMessage { header, attributes, .. } = request.message_mut();
        header.src_len = selector.source.map_or(0, |net| net.prefix_len());
        header.dst_len = selector.dest.map_or(0, |net| net.prefix_len());
        let (kind, target) = match action {
            LockAction::Goto(priority) => (RuleAction::Goto, RuleAttribute::Goto(priority)),
            LockAction::Lookup(table) => (RuleAction::ToTable, RuleAttribute::Table(table)),
        };
        header.action = kind;
        let conditions = [
            selector.source.map(|net| RuleAttribute::Source(net.network())),
            selector.dest.map(|net| RuleAttribute::Destination(net.network())),
            selector.enters_by.map(RuleAttribute::IifName),
            selector.leaves_by.map(RuleAttribute::OifName),
            selector.mark.map(|(value, _)| RuleAttribute::FwMark(value)),
            selector.mark.map(|(_, mask)| RuleAttribute::FwMask(mask)),
            selector.protocol.map(|protocol| RuleAttribute::IpProtocol(protocol.into())),
            selector.source_ports.map(port_range).map(RuleAttribute::SourcePortRange),
            selector.dest_ports.map(port_range).map(RuleAttribute::DestinationPortRange),
            (selector.source_ports == Some(LockSelector::UPPER_PORTS)).then_some(UPPER_SOURCE_PORTS),
            (selector.dest_ports == Some(LockSelector::UPPER_PORTS)).then_some(UPPER_DEST_PORTS),
            suppressed_group(rule).map(RuleAttribute::SuppressIfGroup),
        ];
        attributes.push(target);
        attributes.extend(conditions.into_iter().flatten());
        request.execute()
    })
}

/// Returns the range as the kernel takes it. A rule with a port mask names only its first port.
fn port_range(ports: (u16, u16)) -> RulePortRange {
    let (start, end) = ports;
    RulePortRange::new(start, if ports == LockSelector::UPPER_PORTS { start } else { end })
}

/// Returns the interface group whose routes a rule of the routing lock rejects.
fn suppressed_group(rule: &LockRule) -> Option<u32> {
    rule.locks().then_some(decoy::GROUP)
}

struct Listed(RuleMessage);

impl Listed {
    fn priority(&self) -> u32 {
        attribute!(self.0.attributes, RuleAttribute::Priority).copied().unwrap_or(0)
    }
    fn protocol(&self) -> u8 {
        attribute!(self.0.attributes, RuleAttribute::Protocol).map_or(0, |protocol| (*protocol).into())
    }
    fn table(&self) -> Option<u32> {
        let table = attribute!(self.0.attributes, RuleAttribute::Table).copied();
        table.filter(|_| self.0.header.action == RuleAction::ToTable)
    }
    fn mark(&self) -> Option<(u32, u32)> {
        let value = attribute!(self.0.attributes, RuleAttribute::FwMark).copied().unwrap_or(0);
        Some((value, *attribute!(self.0.attributes, RuleAttribute::FwMask)?))
    }
    fn is_inverted(&self) -> bool {
        self.0.header.flags.contains(RuleFlags::Invert)
    }
    fn dest(&self) -> Option<IpNet> {
        IpNet::new(*attribute!(self.0.attributes, RuleAttribute::Destination)?, self.0.header.dst_len).ok()
    }
    fn source(&self) -> Option<IpNet> {
        IpNet::new(*attribute!(self.0.attributes, RuleAttribute::Source)?, self.0.header.src_len).ok()
    }
    /// Returns the interface name in the attribute `FRA_IIFNAME` or `FRA_OIFNAME`.
    fn interface(&self, kind: u16) -> Option<String> {
        self.0.attributes.iter().find_map(|attribute| match attribute {
            RuleAttribute::IifName(name) | RuleAttribute::OifName(name) if attribute.kind() == kind => {
                Some(name.clone())
            }
            RuleAttribute::Other(other) => opaque::text(other, kind),
            _ => None,
        })
    }
    fn suppressed_prefix_length(&self) -> Option<u32> {
        attribute!(self.0.attributes, RuleAttribute::SuppressPrefixLen).copied().filter(|length| *length != u32::MAX)
    }
    fn selector(&self) -> Option<Selector> {
        let is_unknown = |attribute: &RuleAttribute| match attribute {
            RuleAttribute::TunId(_)
            | RuleAttribute::UidRange(_)
            | RuleAttribute::SourcePortRange(_)
            | RuleAttribute::L3MDev => true,
            other => [FRA_DSCP, FRA_FLOWLABEL, FRA_OIFNAME].contains(&other.kind()),
        };
        if self.is_inverted() || self.0.header.tos != 0 || self.0.attributes.iter().any(is_unknown) {
            return None;
        }
        let protocols: &[&str] = match attribute!(self.0.attributes, RuleAttribute::IpProtocol) {
            None => &["tcp", "udp"],
            Some(IpProtocol::Tcp) => &["tcp"],
            Some(IpProtocol::Udp) => &["udp"],
            Some(_) => return None,
        };
        let ports = match (attribute!(self.0.attributes, RuleAttribute::DestinationPortRange), protocols) {
            (None, [only]) => (*only).to_owned(),
            (None, _) => "any".to_owned(),
            (Some(range), _) => {
                Vec::from_iter(protocols.iter().map(|name| format!("{name}/{}-{}", range.start, range.end))).join(",")
            }
        };
        Some(Selector {
            source: self.source().map(|net| net.trunc()),
            dest: self.dest().map(|net| net.trunc()),
            ports: ports.parse().ok()?,
            interface: self.interface(FRA_IIFNAME),
            mark: self.mark().filter(|(_, mask)| *mask != 0),
            // A rule with a source makes no exception for this host's own packets. An unbound socket has the address of an uplink
            // only because the default route leads there, and not because it has chosen that uplink.
            is_only_forwarded: self.source().is_some(),
        })
    }

    fn is_spare(&self) -> bool {
        self.protocol() == POLICY_PROTOCOL && super::spare_routes::PRIORITIES.contains(&self.priority())
    }

    fn is_of_lock(&self) -> bool {
        let is_in_lock = self.table().is_some_and(|table| LOCK_TABLES.contains(&table));
        let is_copy = self.mark().is_some() && self.table().is_some_and(|table| !POLICY_TABLES.contains(&table));
        self.protocol() == POLICY_PROTOCOL && (is_in_lock || is_copy || self.0.header.action == RuleAction::Goto)
    }

    fn lock_rule(&self, family: Family) -> Option<LockRule> {
        let RuleMessage { header, attributes, .. } = &self.0;
        let has_user = attribute!(attributes, RuleAttribute::UidRange).is_some();
        if self.is_inverted() || header.tos != 0 || has_user || self.suppressed_prefix_length().is_some() {
            return None;
        }
        let ports = |range: &RulePortRange, mask| {
            let has_mask = attributes.contains(&mask);
            if has_mask { LockSelector::UPPER_PORTS } else { (range.start, range.end) }
        };
        let selector = LockSelector {
            source: self.source(),
            dest: self.dest(),
            enters_by: self.interface(FRA_IIFNAME),
            leaves_by: self.interface(FRA_OIFNAME),
            mark: self.mark(),
            protocol: attribute!(attributes, RuleAttribute::IpProtocol)
                .and_then(|protocol| u8::try_from(*protocol).ok()),
            source_ports: attribute!(attributes, RuleAttribute::SourcePortRange)
                .map(|range| ports(range, UPPER_SOURCE_PORTS)),
            dest_ports: attribute!(attributes, RuleAttribute::DestinationPortRange)
                .map(|range| ports(range, UPPER_DEST_PORTS)),
        };
        let goto = attribute!(attributes, RuleAttribute::Goto).copied().map(LockAction::Goto);
        let action = self.table().map(LockAction::Lookup).or(goto)?;
        let rule = LockRule { family, priority: self.priority(), selector, action };
        (attribute!(attributes, RuleAttribute::SuppressIfGroup).copied() == suppressed_group(&rule)).then_some(rule)
    }

    fn is_ours(&self) -> bool {
        let leads_to_us = self.table().is_some_and(|table| POLICY_TABLES.contains(&table));
        self.protocol() == POLICY_PROTOCOL && !self.is_spare() && !self.is_of_lock() && leads_to_us
    }

    /// Returns whether a policy rule has a condition that Arctic never writes. Unknown attributes are not counted,
    /// because a newer kernel may attach one to every rule.
    fn has_extra_condition(&self) -> bool {
        let is_condition = |attribute: &RuleAttribute| match attribute {
            RuleAttribute::Source(_)
            | RuleAttribute::TunId(_)
            | RuleAttribute::UidRange(_)
            | RuleAttribute::IpProtocol(_)
            | RuleAttribute::SourcePortRange(_)
            | RuleAttribute::DestinationPortRange(_)
            | RuleAttribute::SuppressIfGroup(_) => true,
            other => [FRA_DSCP, FRA_FLOWLABEL].contains(&other.kind()),
        };
        self.0.attributes.iter().any(is_condition)
            || self.0.header.tos != 0
            || self.is_inverted()
            || self.suppressed_prefix_length().is_some()
            || [FRA_IIFNAME, FRA_OIFNAME].into_iter().any(|kind| self.interface(kind).is_some())
    }

    /// Converts one of Arctic's policy rules from the kernel's form into a `PolicyRule`. A rule that does not have a
    /// form that `add` writes becomes `Unknown`, which makes the reconciler delete it.
    fn policy(&self) -> PolicyRule {
        let unmarked = (self.priority() == POLICY_LAST_RESORT).then_some((0, u32::MAX));
        match (self.table().filter(|_| !self.has_extra_condition()), self.mark(), self.dest()) {
            (Some(table), Some((value, mask)), None) => PolicyRule::Lookup { value, mask, table },
            (Some(table), mark, Some(net)) if mark == unmarked => PolicyRule::LookupDest { net, table },
            _ => PolicyRule::Unknown,
        }
    }

    /// Formats the rule as `ip rule` would print it.
    fn text(&self) -> String {
        let inverted = self.is_inverted().then(|| "not".to_owned());
        let source = Some(self.source().map_or("from all".to_owned(), |net| format!("from {net}")));
        let dest = self.dest().map(|net| format!("to {net}"));
        let mark = self.mark().map(|(value, mask)| match mask {
            u32::MAX => format!("fwmark {value:#x}"),
            _ => format!("fwmark {value:#x}/{mask:#x}"),
        });
        let enters = self.interface(FRA_IIFNAME).map(|name| format!("iif {name}"));
        let leaves = self.interface(FRA_OIFNAME).map(|name| format!("oif {name}"));
        let action = match (self.0.header.action, attribute!(self.0.attributes, RuleAttribute::Goto)) {
            (RuleAction::ToTable, _) => format!("lookup {}", self.table().unwrap_or(0)),
            (RuleAction::Goto, Some(priority)) => format!("goto {priority}"),
            (RuleAction::BlackHole, _) => "blackhole".to_owned(),
            (RuleAction::Unreachable, _) => "unreachable".to_owned(),
            (RuleAction::Prohibit, _) => "prohibit".to_owned(),
            (other, _) => format!("action {}", u8::from(other)),
        };
        let suppressed = self.suppressed_prefix_length().map(|length| format!("suppress_prefixlength {length}"));
        let parts = [inverted, source, dest, mark, enters, leaves, Some(action), suppressed];
        parts.into_iter().flatten().collect::<Vec<_>>().join(" ")
    }
}
