//! The routing lock, which stops the traffic of fail-closed and held routes without any firewall rule (dataplane.md §7).
//!
//! Its policy rules follow those that route captured packets. They lead what remains of a fail-closed route to a dead end:
//!
//! | Priority | Rules |
//! |---|---|
//! | +1 | The agent's packets, and those that the firewall rules have exempted, skip the lock. |
//! | +2 | The routes of service interfaces are locked. No exclusion applies to them. |
//! | +3 | The exclusions that routing can express skip the lock. |
//! | +4 | All other routes are locked. |
//! | +5, +6 | Fragments and ICMP, in which routing sees no ports, are locked if a route with ports might cover them. |
//! | +7 | The target of the rules that skip the lock. It looks up an empty table. |
//!
//! The dead end is a device that discards every packet. A `blackhole` route would make `connect` fail before the firewall rules
//! could capture the connection, so such routes serve only as a fallback in case the routes to the device disappear.
//!
//! The reverse-path checks of firewalls must not see the lock. `linux/src/routing/decoy.rs` explains how it is hidden from them.

use super::{Capture, Family, ForeignRule, LOOPBACK, OuterPackets, POLICY_PLACES, Ruleset, main_table_alias};
use arctic_core::{
    model::{Ports, special_networks},
    routing::overlap,
    wire::ip::{ICMP, ICMP_V6, TCP, UDP},
};
use ipnet::IpNet;
use std::{
    collections::{BTreeMap, BTreeSet},
    ops::RangeInclusive,
};

/// The name of the device to which the routing lock leads.
pub const DEAD_END: &str = "arctic-guard";
/// The routing table for fail-closed routes that match only a destination. Any number of them costs one lookup.
const TABLE_DESTINATIONS: u32 = 613;
/// The routing table for the other fail-closed routes. Each has a policy rule that checks its source, ports or interface.
const TABLE_CONDITIONAL: u32 = 614;
/// The routing table that leads into the tunnel's device or, while that is unusable, to loopback, where the firewall rules drop
/// the packet. It is used for every route, not only for those that fail closed.
pub const TABLE_INTO_TUNNEL: u32 = 615;
pub const TABLE_EMPTY: u32 = 619;
/// The routing tables of the routing lock.
pub const LOCK_TABLES: [u32; 4] = [TABLE_DESTINATIONS, TABLE_CONDITIONAL, TABLE_INTO_TUNNEL, TABLE_EMPTY];

/// The offset of each group's rule priority from `Ruleset::place`.
const SKIP_MARKED: u32 = 1;
const LOCK_INTERFACES: u32 = 2;
const SKIP_EXCLUDED: u32 = 3;
const LOCK_ROUTES: u32 = 4;
const SKIP_PORTS: u32 = 5;
const LOCK_FRAGMENTS: u32 = 6;
const END: u32 = 7;
/// The groups of [`RoutingLock::rules_for_ipv6_checks`]. Each shares its priority with a group above, and their order is irrelevant.
const KEEP_WITH_PORTS: u32 = 1;
const SKIP_WITHOUT_PORTS: u32 = 2;

/// The ports that a policy rule can name.
pub(super) const RULE_PORTS: RangeInclusive<u16> = 1..=65_534;
const SSH_PORT: u16 = 22;
const TABLE_MAIN: u32 = 254;
const TABLE_LOCAL: u32 = 255;

/// A policy rule of the routing lock.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct LockRule {
    pub family: Family,
    pub priority: u32,
    pub selector: LockSelector,
    pub action: LockAction,
}

/// The conditions of a policy rule. An absent field matches every packet.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Default)]
pub struct LockSelector {
    pub source: Option<IpNet>,
    pub dest: Option<IpNet>,
    pub enters_by: Option<String>,
    pub leaves_by: Option<String>,
    /// The value and the mask of the fwmark.
    pub mark: Option<(u32, u32)>,
    pub protocol: Option<u8>,
    /// The first and the last port.
    pub source_ports: Option<(u16, u16)>,
    pub dest_ports: Option<(u16, u16)>,
}

impl LockSelector {
    /// The only range that may include port 65535. It is written as a bit mask, which needs Linux 6.15.
    pub const UPPER_PORTS: (u16, u16) = (0x8000, u16::MAX);
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum LockAction {
    /// Continues with the rule of this priority.
    Goto(u32),
    Lookup(u32),
}

/// The desired state of the routing lock. The default value locks nothing.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct RoutingLock {
    pub rules: BTreeSet<LockRule>,
    /// The networks that each table leads to the dead end.
    pub destinations: BTreeMap<u32, BTreeSet<IpNet>>,
    /// The index of the tunnel's device, if [`TABLE_INTO_TUNNEL`] leads to it.
    pub tunnel: Option<u32>,
    /// The fwmark with which a route lookup skips the lock.
    pub exempt_mark: u32,
    /// Arctic's bits of the fwmark.
    pub mark_bits: u32,
    /// The host's own networks, which stay outside the lock. Their addresses are avoided when the plain route of a wider locked
    /// network is looked up, because they have routes of their own.
    pub own_networks: BTreeSet<IpNet>,
}

impl RoutingLock {
    /// Returns the lock for the fail-closed routes of `ruleset`. The replies of the host's TCP servers on `server_ports` pass it.
    pub fn needed_by(ruleset: &Ruleset, server_ports: &BTreeSet<u16>) -> Self {
        let mut lock = Self::default();
        for family in Family::BOTH {
            let guards: Vec<_> = ruleset.guards.iter().filter(|guard| guard.families().any(|f| f == family)).collect();
            // The firewall rules exempt what a held route's source or ports leave out, so it costs no policy rule of its own.
            let of_family = ruleset.holds.iter().filter(|hold| hold.families().any(|f| f == family));
            let holds =
                Vec::from_iter(of_family.map(|hold| Capture { source: None, ports: Ports::ANY, ..hold.clone() }));
            let guards = Vec::from_iter(guards.into_iter().chain(&holds));
            if !guards.is_empty() {
                let mut builder = Builder { ruleset, family, lock: &mut lock };
                builder.exempt(&guards, server_ports);
                builder.lock_routes(&guards);
            }
        }
        for networks in lock.destinations.values_mut() {
            *networks = IpNet::aggregate(&networks.iter().copied().collect()).into_iter().collect();
        }
        if !lock.destinations.is_empty() {
            lock.exempt_mark = exempt_mark(ruleset);
            lock.mark_bits = ruleset.mask.bits();
            lock.own_networks.clone_from(&ruleset.own_networks);
        }
        if let Some(tunnel) = &ruleset.tunnel {
            lock.tunnel = Some(tunnel.index);
            for family in Family::BOTH.into_iter().filter(|family| ruleset.intercept.of(*family).is_some()) {
                let mut builder = Builder { ruleset, family, lock: &mut lock };
                builder.lead_into_tunnel(&tunnel.device);
                builder.lead_probes_to_main_table();
            }
        }
        lock
    }

    /// Lets the lines that are tunnels find the route to their far ends, unless a narrower fail-closed route covers those. The
    /// kernel looks up that route without an fwmark, and often for one interface, so the firewall rules cannot correct it.
    pub fn passing(mut self, ruleset: &Ruleset, outer: &[OuterPackets]) -> Self {
        for packets in outer {
            let &OuterPackets::SentTo { far_end, protocol, port } = packets else { continue };
            let covers =
                |guard: &&Capture| guard.dest.is_none_or(|dest| dest.contains(&far_end) || far_end.contains(&dest));
            let family = Family::of(far_end.addr());
            let guards = ruleset.guards.iter().filter(|guard| guard.families().any(|of| of == family));
            let mut covering = guards.filter(|guard| guard.interface.is_none()).filter(covers).peekable();
            if covering.peek().is_some() && covering.all(Capture::is_for_everything) {
                let selector = LockSelector {
                    enters_by: Some(LOOPBACK.to_owned()),
                    dest: Some(far_end),
                    protocol: Some(protocol),
                    dest_ports: port.filter(|port| RULE_PORTS.contains(port)).map(|port| (port, port)),
                    ..LockSelector::default()
                };
                Builder { ruleset, family, lock: &mut self }.skip(SKIP_EXCLUDED, selector);
            }
        }
        self
    }

    /// Returns further rules that let the IPv6 reverse-path checks of firewalls skip the lock, for kernels on which nothing else
    /// tells them from real packets. Such a check looks like a packet of this host without ports. Real TCP and UDP have ports, and
    /// the type of an ICMPv6 message takes the place of its destination port. Other protocols have neither, and stay locked.
    pub fn rules_for_ipv6_checks(&self) -> Vec<LockRule> {
        let existing = || self.rules.iter().filter(|rule| rule.family == Family::V6);
        let Some(end) = existing().find(|rule| rule.action == LockAction::Lookup(TABLE_EMPTY)) else { return vec![] };
        let place = end.priority - END;
        let from_host = || LockSelector { enters_by: Some(LOOPBACK.to_owned()), ..LockSelector::default() };
        let mut rules = vec![];
        let mut jump = |from: u32, selector: LockSelector, to: u32| {
            let action = LockAction::Goto(place + to);
            rules.push(LockRule { family: Family::V6, priority: place + from, selector, action });
        };

        // No rule can match the absence of ports, so the packets that have one jump over the next group.
        for ports in [RULE_PORTS.into_inner(), LockSelector::UPPER_PORTS] {
            jump(KEEP_WITH_PORTS, LockSelector { source_ports: Some(ports), ..from_host() }, SKIP_EXCLUDED);
            jump(KEEP_WITH_PORTS, LockSelector { dest_ports: Some(ports), ..from_host() }, SKIP_EXCLUDED);
        }
        // They may jump over the rules for the fwmarks too, so those are repeated where they land.
        for marked in existing().filter(|rule| rule.priority == place + SKIP_MARKED) {
            jump(SKIP_EXCLUDED, marked.selector.clone(), END);
        }

        for protocol in [TCP, UDP] {
            jump(SKIP_WITHOUT_PORTS, LockSelector { protocol: Some(protocol), ..from_host() }, END);
        }
        // When a firewall marks a real ICMPv6 message, the kernel routes it again without its type.
        let unmarked = Some((0, u32::MAX));
        jump(SKIP_WITHOUT_PORTS, LockSelector { protocol: Some(ICMP_V6), mark: unmarked, ..from_host() }, END);
        rules
    }
}

/// Returns the fwmark of a packet that the firewall rules let past the routing lock. It is the agent's own mark without the
/// top bit, and no service has that number.
pub(super) fn exempt_mark(ruleset: &Ruleset) -> u32 {
    ruleset.mask.own() & !ruleset.mask.tunnel_bit()
}

/// Returns the highest priority number for Arctic's first policy rules at which the routing lock, which follows them, still
/// precedes the rules of other programs. A rule whose number is too low to leave room for the lock is ignored.
pub fn latest_place_of_lock(rules: &[ForeignRule]) -> u32 {
    let deciding = rules.iter().filter(|rule| rule.table != Some(TABLE_LOCAL));
    let places = deciding.filter_map(|rule| rule.priority.checked_sub(END + 1)).filter(|place| *place > 0);
    places.fold(*POLICY_PLACES.end(), u32::min)
}

/// Returns the destinations of the fail-closed routes that lie within one of the host's own networks.
pub(super) fn locked_in_own_networks(ruleset: &Ruleset) -> Vec<IpNet> {
    let named = ruleset.guards.iter().filter(|guard| guard.interface.is_none()).filter_map(|guard| guard.dest);
    IpNet::aggregate(&named.filter(|dest| ruleset.own_networks.iter().any(|own| own.contains(dest))).collect())
}

/// Returns networks that together cover `network` without the `holes`.
fn without(network: IpNet, holes: &[IpNet]) -> Vec<IpNet> {
    let holes: Vec<IpNet> = holes.iter().copied().filter(|hole| overlap(*hole, network)).collect();
    if holes.is_empty() {
        return vec![network];
    }
    if holes.iter().any(|hole| hole.contains(&network)) {
        return vec![];
    }
    network.subnets(network.prefix_len() + 1).into_iter().flatten().flat_map(|half| without(half, &holes)).collect()
}

/// Adds the rules and destinations of one address family to a lock.
struct Builder<'a> {
    ruleset: &'a Ruleset,
    family: Family,
    lock: &'a mut RoutingLock,
}

impl Builder<'_> {
    fn add(&mut self, distance: u32, mut selector: LockSelector, action: LockAction) {
        // The kernel does not store a prefix of length 0.
        selector.source.take_if(|net| net.prefix_len() == 0);
        selector.dest.take_if(|net| net.prefix_len() == 0);
        self.lock.rules.insert(LockRule {
            family: self.family,
            priority: self.ruleset.place + distance,
            selector,
            action,
        });
    }

    fn skip(&mut self, distance: u32, selector: LockSelector) {
        self.add(distance, selector, LockAction::Goto(self.ruleset.place + END));
    }

    fn lead_into_tunnel(&mut self, device: &str) {
        let (ruleset, lookup) = (self.ruleset, LockAction::Lookup(TABLE_INTO_TUNNEL));
        // When a reply from the tunnel causes a flow to be offloaded, the kernel looks up the route for the other direction, with
        // the tunnel as the output device but without the fwmark. IPv4 then assumes that the destination is on that device. IPv6
        // ignores the device, so it needs this rule.
        if self.family == Family::V6 {
            self.add(0, LockSelector { leaves_by: Some(device.to_owned()), ..LockSelector::default() }, lookup);
        }
        // Under a route for everything, the firewall rules let the host's own marked datagrams leave by an uplink, because their
        // socket may be bound to it. They would not stop a leak from an unbound socket either, so these policy rules keep its
        // datagrams from falling through to the main table.
        if ruleset.captures.iter().any(Capture::is_for_everything) {
            for (value, mask) in ruleset.mark_blocks() {
                let mark = Some((value | ruleset.mask.tunnel_bit(), mask));
                self.add(
                    0,
                    LockSelector { enters_by: Some(LOOPBACK.to_owned()), mark, ..LockSelector::default() },
                    lookup,
                );
            }
        }
    }

    /// Lets a target peer ask its firewall about the way of its own sockets. The fwmark tells the rule from those of
    /// `PolicyRouting`.
    fn lead_probes_to_main_table(&mut self) {
        if self.ruleset.delivery.is_some() {
            let source = Some(main_table_alias(self.family).into());
            let mark = Some((0, self.ruleset.mask.tunnel_bit()));
            self.add(0, LockSelector { source, mark, ..LockSelector::default() }, LockAction::Lookup(TABLE_MAIN));
        }
    }

    fn exempt(&mut self, guards: &[&Capture], server_ports: &BTreeSet<u16>) {
        let (ruleset, family) = (self.ruleset, self.family);
        let any = LockSelector::default;
        // This rule looks up an empty table, so its protocol changes no route. But the kernel reads a packet's ports for a
        // reverse-path check or a second lookup only if some rule without `iif lo` names a protocol or a port, and the rules for
        // the host's servers depend on those ports.
        self.add(END, LockSelector { protocol: Some(TCP), ..any() }, LockAction::Lookup(TABLE_EMPTY));
        let marked = |value| LockSelector { mark: Some((value, ruleset.mask.bits())), ..any() };
        self.skip(SKIP_MARKED, marked(exempt_mark(ruleset)));
        self.skip(SKIP_MARKED, LockSelector { enters_by: Some(LOOPBACK.to_owned()), ..marked(ruleset.mask.own()) });

        let is_guarded =
            |net: &IpNet| guards.iter().any(|guard| overlap(guard.dest.unwrap_or(family.everything()), *net));
        let holes = locked_in_own_networks(ruleset);
        let own = ruleset.own_networks.iter().flat_map(|own| without(*own, &holes));
        for network in own.chain(special_networks().map(|(network, _)| network)).filter(is_guarded) {
            self.skip(SKIP_EXCLUDED, LockSelector { dest: Some(network), ..any() });
        }
        for peer in ruleset.peers.iter().filter(|peer| is_guarded(&peer.ip.into()) && RULE_PORTS.contains(&peer.port)) {
            let to_peer = LockSelector { dest: Some(peer.ip.into()), protocol: Some(peer.protocol), ..any() };
            self.skip(SKIP_EXCLUDED, LockSelector { dest_ports: Some((peer.port, peer.port)), ..to_peer });
        }
        let from_host = |protocol, port| LockSelector {
            enters_by: Some(LOOPBACK.to_owned()),
            protocol: Some(protocol),
            source_ports: Some((port, port)),
            ..any()
        };
        let (dhcp_client, dhcp_server) = if family == Family::V4 { (68, 67) } else { (546, 547) };
        self.skip(
            SKIP_EXCLUDED,
            LockSelector { dest_ports: Some((dhcp_server, dhcp_server)), ..from_host(UDP, dhcp_client) },
        );
        // The SSH port is always exempt, because at boot the lock is installed before the SSH server listens.
        for port in server_ports.iter().copied().chain([SSH_PORT]).filter(|port| RULE_PORTS.contains(port)) {
            self.skip(SKIP_EXCLUDED, from_host(TCP, port));
        }
    }

    fn lock_routes(&mut self, guards: &[&Capture]) {
        for guard in guards {
            let dest = guard.dest.unwrap_or(self.family.everything());
            let source = guard.source.filter(|source| source.prefix_len() > 0);
            if source.is_none() && guard.ports.is_any() && guard.interface.is_none() {
                self.lock.destinations.entry(TABLE_DESTINATIONS).or_default().insert(dest);
                self.add(LOCK_ROUTES, LockSelector::default(), LockAction::Lookup(TABLE_DESTINATIONS));
                continue;
            }
            self.lock.destinations.entry(TABLE_CONDITIONAL).or_default().insert(dest);
            let selector = LockSelector {
                source,
                dest: Some(dest),
                enters_by: guard.interface.clone(),
                ..LockSelector::default()
            };
            self.lock_ports(guard, &selector);
        }
    }

    /// Adds the rules for the protocols and ports of one route.
    fn lock_ports(&mut self, guard: &Capture, selector: &LockSelector) {
        let lookup = LockAction::Lookup(TABLE_CONDITIONAL);
        let distance = if guard.interface.is_some() { LOCK_INTERFACES } else { LOCK_ROUTES };
        if guard.ports.is_any() {
            return self.add(distance, selector.clone(), lookup);
        }
        // An ICMP error about a carried flow has no ports, like a fragment. It quotes the flow's payload, so ICMP is locked too.
        let icmp = if self.family == Family::V4 { ICMP } else { ICMP_V6 };
        self.add(LOCK_FRAGMENTS, LockSelector { protocol: Some(icmp), ..selector.clone() }, lookup);
        for (protocol, range) in guard.ports.entries() {
            let of_protocol = LockSelector { protocol: Some(protocol), ..selector.clone() };
            let Some(range) = range else {
                self.add(distance, of_protocol, lookup);
                continue;
            };
            let (first, last) = (*range.start().max(RULE_PORTS.start()), *range.end().min(RULE_PORTS.end()));
            if first <= last {
                self.add(distance, LockSelector { dest_ports: Some((first, last)), ..of_protocol.clone() }, lookup);
            }
            let dest_ports = Some((*RULE_PORTS.start(), *RULE_PORTS.end()));
            self.skip(SKIP_PORTS, LockSelector { protocol: Some(protocol), dest_ports, ..LockSelector::default() });
            self.add(LOCK_FRAGMENTS, of_protocol, lookup);
        }
    }
}

impl LockRule {
    /// Returns the same rule for the packets of this host, whatever their source. A socket that is not bound to an address
    /// is routed before it has one, so it does not match a rule with a source.
    pub fn for_unbound_sockets(&self) -> Self {
        let selector = LockSelector { source: None, enters_by: Some(LOOPBACK.to_owned()), ..self.selector.clone() };
        Self { selector, ..self.clone() }
    }

    /// Returns a copy of another program's rule that matches packets with the exempt mark of `lock`, if the rule requires
    /// Arctic's bits of the fwmark to be zero. The exempt mark sets those bits, so the original rule would miss such a packet.
    pub fn for_exempt_packets(&self, lock: &RoutingLock) -> Option<Self> {
        let (value, mask) =
            self.selector.mark.filter(|(value, mask)| mask & lock.mark_bits != 0 && value & lock.mark_bits == 0)?;
        let selector =
            LockSelector { mark: Some((value | lock.exempt_mark, mask | lock.mark_bits)), ..self.selector.clone() };
        matches!(self.action, LockAction::Lookup(_)).then(|| Self { selector, ..self.clone() })
    }

    /// Returns whether the rule leads packets to the dead end.
    pub fn locks(&self) -> bool {
        matches!(self.action, LockAction::Lookup(TABLE_DESTINATIONS | TABLE_CONDITIONAL))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::kernel::{PeerSocket, sample_rulesets};
    use std::net::IpAddr;

    fn guard(source: &str, dest: &str, ports: &str) -> Capture {
        let (source, dest, ports) = (source.parse().ok(), dest.parse().ok(), ports.parse().unwrap());
        Capture { source, dest, ports, interface: None, ..sample_rulesets()[2].captures[0].clone() }
    }

    /// Follows the policy rules as the kernel does, for a packet without an fwmark. A port of 0 stands for a fragment.
    fn is_locked(lock: &RoutingLock, interface: &str, protocol: u8, from: (&str, u16), to: (&str, u16)) -> bool {
        let (source, dest): (IpAddr, IpAddr) = (from.0.parse().unwrap(), to.0.parse().unwrap());
        let within = |ports: Option<(u16, u16)>, port| ports.is_none_or(|(first, last)| (first..=last).contains(&port));
        let mut matching = lock.rules.iter().filter(|LockRule { family, selector, .. }| {
            *family == Family::of(dest)
                && selector.mark.is_none()
                && selector.source.is_none_or(|net| net.contains(&source))
                && selector.dest.is_none_or(|net| net.contains(&dest))
                && selector.enters_by.as_ref().is_none_or(|name| name == interface)
                && selector.protocol.is_none_or(|number| number == protocol)
                && within(selector.source_ports, from.1)
                && within(selector.dest_ports, to.1)
        });
        let verdict = matching.find_map(|rule| match rule.action {
            LockAction::Goto(_) => Some(false),
            LockAction::Lookup(table) => {
                lock.destinations.get(&table)?.iter().any(|net| net.contains(&dest)).then_some(true)
            }
        });
        verdict == Some(true)
    }

    #[test]
    fn a_default_route_locks_everything_but_the_exclusions() {
        let ruleset = Ruleset {
            guards: vec![guard("", "0.0.0.0/0", "any"), guard("", "192.168.1.64/26", "any")],
            own_networks: ["192.168.1.0/24".parse().unwrap()].into(),
            peers: [PeerSocket { ip: [203, 0, 113, 7].into(), protocol: UDP, port: 61_000 }].into(),
            ..Ruleset::default()
        };
        let lock = RoutingLock::needed_by(&ruleset, &[8080].into());
        for (interface, protocol, port, to, expected) in [
            ("lan0", TCP, 40_000, ("198.51.100.1", 443), true),
            ("lo", UDP, 40_000, ("198.51.100.1", 53), true),
            ("lan0", TCP, 22, ("198.51.100.1", 40_000), true),
            ("lo", TCP, 22, ("198.51.100.1", 40_000), false),
            ("lo", TCP, 8080, ("198.51.100.1", 40_000), false),
            ("lo", UDP, 68, ("198.51.100.1", 67), false),
            ("lo", UDP, 40_000, ("203.0.113.7", 61_000), false),
            ("lo", UDP, 40_000, ("203.0.113.7", 53), true),
            ("lo", UDP, 40_000, ("224.0.0.251", 5353), false),
            ("lo", TCP, 40_000, ("192.168.1.63", 80), false),
            ("lo", TCP, 40_000, ("192.168.1.64", 80), true),
            ("lo", TCP, 40_000, ("192.168.1.128", 80), false),
        ] {
            assert_eq!(is_locked(&lock, interface, protocol, ("192.168.1.2", port), to), expected, "{port} to {to:?}");
        }
    }

    #[test]
    fn a_route_with_a_source_and_ports_locks_those_and_their_fragments() {
        let ruleset = Ruleset { guards: vec![guard("10.1.0.0/24", "10.2.0.0/24", "udp/53")], ..Ruleset::default() };
        let lock = RoutingLock::needed_by(&ruleset, &BTreeSet::new());
        for (source, protocol, port, expected) in [
            ("10.1.0.9", UDP, 53, true),
            ("10.1.0.9", UDP, 0, true),
            ("10.1.0.9", ICMP, 0, true),
            ("10.1.0.9", UDP, 54, false),
            ("10.1.0.9", TCP, 53, false),
            ("10.1.1.9", UDP, 53, false),
        ] {
            assert_eq!(
                is_locked(&lock, "lan0", protocol, (source, port), ("10.2.0.9", port)),
                expected,
                "{source} {port}"
            );
        }
    }

    #[test]
    fn routes_with_only_a_destination_share_one_rule() {
        let of = |count: u32| {
            let guards = (0..count).map(|n| guard("", &format!("10.{}.{}.0/25", n / 256, n % 256), "any")).collect();
            RoutingLock::needed_by(&Ruleset { guards, ..Ruleset::default() }, &BTreeSet::new())
        };
        assert_eq!(of(1000).rules, of(1).rules);
        assert_eq!(of(0), RoutingLock::default());
    }
}
