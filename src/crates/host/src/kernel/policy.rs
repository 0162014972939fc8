//! Policy routing, which decides where marked packets go.

use super::{Capture, Family, ForeignRule, MarkMask, Ruleset, alias_network};
use arctic_core::{model::OrderBy, routing::is_default_route};
use ipnet::IpNet;
use std::{collections::BTreeSet, ops::RangeInclusive};

/// The priorities that Arctic's policy rules may use. Arctic picks one that comes before the rules of other programs
/// that would divert its packets (dataplane.md §7). Priorities below 8 are left free: the kernel gives a rule that is
/// added without a priority the next lower number, and needs unused numbers to keep such rules in order.
pub const POLICY_PLACES: RangeInclusive<u32> = 8..=10_000;
/// The priority of the rules that apply only if no table of the host has a route. It follows `main` and `default`.
pub const POLICY_LAST_RESORT: u32 = 61_000;
/// The maximum number of rules with the priority 61000. It is limited because the kernel searches them one by one.
const LAST_RESORTS_MAX: usize = 256;
/// The numbers of Arctic's routing tables.
pub const POLICY_TABLES: RangeInclusive<u32> = 610..=619;
/// The routing protocol number with which Arctic tags its policy rules and kernel routes. A rule or kernel route
/// without this number belongs to another program.
pub const POLICY_PROTOCOL: u8 = 97;
/// The routing table that delivers every packet to the local host. Policy rules send captured TCP to this table, so
/// that it reaches Arctic's TCP proxy.
pub const TABLE_CAPTURE: u32 = 610;
/// The routing table that sends every packet into the IP tunnel's TUN device. While that device does not exist, the
/// table is empty and the kernel continues with the next policy rule.
pub(crate) const TABLE_TUNNEL_DEVICE: u32 = 611;

/// The match and the action of a policy rule. No packet matches two of Arctic's rules before the main table, so those
/// share one priority.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum PolicyRule {
    /// The rule `fwmark <value>/<mask> lookup <table>`.
    Lookup { value: u32, mask: u32, table: u32 },
    /// The rule `to <net> lookup <table>`. At the priority 61000 it also has `fwmark 0`, so that it never leads the
    /// agent's own sockets into the tunnel.
    LookupDest { net: IpNet, table: u32 },
    /// A policy rule that has Arctic's protocol number but not a form that Arctic writes. The reconciler deletes such a rule.
    Unknown,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum PolicyItem {
    /// The route `local default dev lo table <table>`.
    LocalDefault {
        family: Family,
        table: u32,
    },
    /// The route `default dev <device> table <table>`, with the device given by its index.
    DeviceDefault {
        family: Family,
        table: u32,
        device: u32,
    },
    /// A kernel route that has Arctic's protocol number but not a form that Arctic writes. The reconciler deletes such a route.
    UnknownRoute {
        family: Family,
        table: u32,
    },
    Rule {
        family: Family,
        priority: u32,
        rule: PolicyRule,
    },
}

impl PolicyItem {
    pub fn family(&self) -> Family {
        match *self {
            Self::LocalDefault { family, .. }
            | Self::DeviceDefault { family, .. }
            | Self::UnknownRoute { family, .. }
            | Self::Rule { family, .. } => family,
        }
    }
}

/// The policy rules and routes that Arctic wants to exist in the kernel.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct PolicyRouting {
    pub items: BTreeSet<PolicyItem>,
}

impl PolicyRouting {
    /// Returns the policy rules and kernel routes that `ruleset` needs. An address family for which the TCP proxy has
    /// no listener gets none, because the kernel rejects IPv6 rules and routes if IPv6 is disabled.
    ///
    /// Policy rules cover only the mark numbers up to the highest one in use, and skip unused numbers that other programs match.
    pub fn needed_by(ruleset: &Ruleset) -> Self {
        let heard = |family: &Family| ruleset.intercept.of(*family).is_some();
        Self { items: Family::BOTH.into_iter().filter(heard).flat_map(|family| items(ruleset, family)).collect() }
    }
}

fn items(ruleset: &Ruleset, family: Family) -> Vec<PolicyItem> {
    let mask = ruleset.mask;
    let by_mark = |value, mask, table| PolicyRule::Lookup { value, mask, table };
    let mut rules = vec![by_mark(mask.established(), mask.bits(), TABLE_CAPTURE)];
    let mut items = vec![PolicyItem::LocalDefault { family, table: TABLE_CAPTURE }];
    let blocks = ruleset.mark_blocks();
    rules.extend(blocks.iter().map(|(value, mask)| by_mark(*value, *mask, TABLE_CAPTURE)));
    if let Some(tunnel) = &ruleset.tunnel {
        let (twin, table) = (mask.tunnel_bit(), TABLE_TUNNEL_DEVICE);
        rules.extend(blocks.iter().map(|(value, mask)| by_mark(value | twin, *mask, table)));
        // Route replies to the target peer's alias addresses back into the tunnel.
        rules.push(PolicyRule::LookupDest { net: alias_network(family), table });
        items.push(PolicyItem::DeviceDefault { family, table, device: tunnel.index });
        items.extend(last_resorts(ruleset, family));
    }
    let priority = ruleset.place;
    items.extend(rules.into_iter().map(|rule| PolicyItem::Rule { family, priority, rule }));
    items
}

/// Returns the rules that give the host a route to the captured networks if it has no other. Without any route, a program's
/// `connect` fails before nftables sees a packet, and even a loose `rp_filter` drops the IPv4 replies from the tunnel.
fn last_resorts(ruleset: &Ruleset, family: Family) -> impl Iterator<Item = PolicyItem> {
    // IPv6 has no `rp_filter` to satisfy, so an IPv6 route that is limited to a source or to ports gets no rule. The traffic that
    // it does not capture then still fails with "network unreachable".
    let needs_rule = |c: &&Capture| !c.blocks() && (family == Family::V4 || c.source.is_none() && c.ports.is_any());
    let networks = ruleset.captures.iter().filter(needs_rule).filter_map(|c| c.dest);
    let networks = networks.filter(|net| Family::of(net.addr()) == family && !is_default_route(*net));
    let mut networks = IpNet::aggregate(&networks.collect());
    networks.order_by_key(IpNet::prefix_len);
    networks.into_iter().take(LAST_RESORTS_MAX).map(move |net| PolicyItem::Rule {
        family,
        priority: POLICY_LAST_RESORT,
        rule: PolicyRule::LookupDest { net, table: TABLE_TUNNEL_DEVICE },
    })
}

/// Returns a priority for Arctic's policy rules that precedes every foreign rule which might divert Arctic's packets.
/// If no such priority is available, also returns the foreign rule that still comes first.
pub fn place_before(rules: &[ForeignRule], mask: MarkMask) -> (u32, Option<&ForeignRule>) {
    let first = rules.iter().filter(|rule| rule.may_take(mask)).min_by_key(|rule| rule.priority);
    let before = first.map_or(u32::MAX, |rule| rule.priority.saturating_sub(1));
    let place = before.clamp(*POLICY_PLACES.start(), *POLICY_PLACES.end());
    (place, first.filter(|rule| rule.priority <= place))
}

/// The changes that `set_policy` made to Arctic's policy rules and routes.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct PolicyChange {
    pub added: Vec<PolicyItem>,
    pub deleted: Vec<PolicyItem>,
}

impl PolicyChange {
    /// Returns the policy routing changes that turn `have` into `want`, in a safe order: a route is added before the
    /// rule that uses it, and deleted after that rule. This works because `PolicyItem` sorts routes before rules.
    pub fn between(have: &BTreeSet<PolicyItem>, want: &BTreeSet<PolicyItem>) -> Self {
        let added = want.difference(have).copied().collect();
        let mut deleted: Vec<_> = have.difference(want).copied().collect();
        deleted.reverse();
        Self { added, deleted }
    }

    pub fn is_empty(&self) -> bool {
        self.added.is_empty() && self.deleted.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ruleset(marks: &[u32]) -> Ruleset {
        let mut ruleset = crate::kernel::sample_rulesets().remove(5);
        let capture = ruleset.captures[0].clone();
        ruleset.captures = marks.iter().map(|&mark| Capture { mark, ..capture.clone() }).collect();
        ruleset
    }

    /// Returns the routing table in which a packet with the fwmark `mark` is looked up before the main table.
    fn table_for(policy: &PolicyRouting, family: Family, mark: u32) -> Option<u32> {
        policy.items.iter().filter(|item| item.family() == family).find_map(|item| match *item {
            PolicyItem::Rule { rule: PolicyRule::Lookup { value, mask, table }, .. } if mark & mask == value => {
                Some(table)
            }
            _ => None,
        })
    }

    #[test]
    fn only_marks_in_use_have_a_policy_rule() {
        let mask = MarkMask::default();
        for last in [0, 1, 2, 5, 7, 100, 2045] {
            let policy = PolicyRouting::needed_by(&ruleset(&[last, last / 2]));
            for family in Family::BOTH {
                let table = |mark| table_for(&policy, family, mark);
                for n in 1..=*mask.services().end() {
                    let used = |table| (n <= last).then_some(table);
                    assert_eq!(table(mask.service(n) | 7), used(TABLE_CAPTURE), "{n} of {last}");
                    assert_eq!(table(mask.tunnel(n) | 7), used(TABLE_TUNNEL_DEVICE), "{n} of {last}");
                }
                assert_eq!(table(mask.established()), Some(TABLE_CAPTURE));
                assert_eq!([table(0), table(0x000f_ffff), table(mask.own()), table(mask.own() | 7)], [None; 4]);
            }
            assert!(
                policy.items.len() <= 100,
                "few policy items suffice for any number of services: {}",
                policy.items.len()
            );
        }
    }

    #[test]
    fn a_mark_that_a_foreign_rule_matches_has_no_policy_rule_unless_a_service_uses_it() {
        let ruleset = Ruleset { foreign_marks: [0, 1, 3, 4, 7, 9].into(), ..ruleset(&[2, 4, 7]) };
        let policy = PolicyRouting::needed_by(&ruleset);
        let is_ours = |n: &u32| table_for(&policy, Family::V4, ruleset.mask.service(*n)).is_some();
        assert_eq!((1..=10).filter(is_ours).collect::<Vec<_>>(), [2, 4, 5, 6, 7]);
        let idle = Ruleset { captures: vec![], ..ruleset };
        assert_eq!(table_for(&PolicyRouting::needed_by(&idle), Family::V4, idle.mask.service(1)), None);
    }

    #[test]
    fn our_priority_precedes_every_foreign_rule_that_may_divert_our_packets() {
        let rule = |priority, mark, inverted, table| ForeignRule {
            family: Family::V4,
            priority,
            mark,
            inverted,
            table: Some(table),
            protocol: 3,
            text: String::new(),
        };
        let mask = MarkMask::default();
        let local = rule(0, (0, 0), false, 255);
        let main = rule(32766, (0, 0), false, 254);
        let place = |rules: &[ForeignRule]| {
            let rules = [&[local.clone(), main.clone()], rules].concat();
            let (place, before) = place_before(&rules, mask);
            before.is_none().then_some(place)
        };
        assert_eq!(place(&[]), Some(10_000));
        assert_eq!(
            place(&[rule(100, (0, 0xfff0_0000), false, 7)]),
            Some(10_000),
            "the rule matches only packets without Arctic's bits"
        );
        assert_eq!(place(&[rule(9999, (51820, u32::MAX), true, 51820), rule(9998, (0, 0), false, 254)]), Some(9997));
        assert_eq!(
            place(&[rule(2001, (0x100, 0x3f00), false, 1)]),
            Some(2000),
            "other programs may mark Arctic's packets too"
        );
        assert_eq!(place(&[rule(9, (0x200, 0xf00), false, 2004)]), Some(8));
        assert_eq!(place(&[rule(8, (0, 0), false, 99)]), None);
    }

    #[test]
    fn routes_are_added_before_rules_and_deleted_after_them() {
        let want = PolicyRouting::needed_by(&ruleset(&[1])).items;
        let up = PolicyChange::between(&BTreeSet::new(), &want);
        let down = PolicyChange::between(&want, &BTreeSet::new());
        let is_rule = |item: &PolicyItem| matches!(item, PolicyItem::Rule { .. });
        assert!(up.added.is_sorted_by_key(is_rule) && down.deleted.iter().rev().is_sorted_by_key(is_rule));
        assert!(PolicyChange::between(&want, &want).is_empty());
    }
}
