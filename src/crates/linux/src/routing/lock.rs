//! Writes the routing lock (`kernel::RoutingLock`): its policy rules, its routes, the dead-end device, which drops all
//! packets, and the [`decoy`] device.

use super::{decoy, host_routes, other_tables, route, rule};
use crate::{
    link,
    net::FAR_AWAY,
    rtnl::{Rtnl, attribute, opaque},
    sysctl,
};
use arctic_core::{model::OrderBy, routing::is_default_route, wire::ip};
use arctic_host::kernel::{
    DEAD_END, Family, HostFacts, KernelError, LOCK_TABLES, Link, LockAction, LockRule, POLICY_PROTOCOL, RoutingLock,
    TABLE_EMPTY, TABLE_INTO_TUNNEL,
};
use ipnet::IpNet;
use rtnetlink::{
    LinkBridge, LinkDummy, LinkUnspec,
    packet_route::{
        link::LinkMessage,
        route::{RouteAttribute, RouteHeader, RouteMessage, RouteMetric, RouteScope, RouteType},
    },
};
use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, Ipv6Addr},
};

/// Each destination has up to four routes, in the order of these metrics. Only reverse-path checks find the first. The second leads
/// to the dead-end device with the source address and the MTU of plain routing, for the host's own sockets. If that address goes,
/// the kernel deletes the route, and the third leads to the device without them. If the device goes too, a `blackhole` route remains.
const METRIC_DECOY: u32 = 1;
const METRIC_LIKE_PLAIN: u32 = 2;
const METRIC_DEVICE: u32 = 3;
const METRIC_LAST: u32 = 4;
/// Without a gateway, the kernel takes the first address of an IPv6 route for an anycast address, and sends it no ICMP error.
/// That address may be a server's, because a hold covers only parts of a network.
const DEAD_END_ROUTER: Ipv6Addr = Ipv6Addr::new(0xfe80, 0, 0, 0, 0, 0, 0, 1);
const RTAX_MTU: u16 = 2;
/// The value of `addr_gen_mode` with which a device gets no link-local address.
const NO_LINK_LOCAL_ADDRESS: u32 = 1;

/// The fields by which the kernel tells routes apart.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct RouteKey {
    table: u32,
    dest: IpNet,
    metric: u32,
}

impl RouteKey {
    /// Returns whether the lock needs this route to stop traffic. The others come and go with the host's own routes.
    fn is_essential(&self) -> bool {
        ![METRIC_DECOY, METRIC_LIKE_PLAIN].contains(&self.metric)
    }
}

/// Where a route leads. Without a device, it is a `blackhole` route, and with loopback a `local` one.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
struct Target {
    device: Option<u32>,
    source: Option<IpAddr>,
    mtu: Option<u32>,
}

/// What [`set`] has found and done.
#[derive(Default)]
pub(crate) struct Outcome {
    pub has_changed: bool,
    /// The interfaces by which plain routing would reach a locked destination. A strict reverse-path filter on one of them
    /// would find the dead end, and drop every packet from that destination.
    pub plain_links: BTreeSet<String>,
}

/// Makes the kernel's routing lock match `lock`. This implements `kernel::LeakControl::set_routing_lock`.
/// `routed` lists the networks for which the main table has routes.
pub(crate) fn set(rtnl: &Rtnl, lock: &RoutingLock, routed: &[IpNet]) -> Result<Outcome, KernelError> {
    let host = link::read(rtnl)?;
    let mut writer = Writer { rtnl, lock, host, rules: rule::read_lock(rtnl)?, outcome: Outcome::default() };

    // If one of these steps fails, go on, because the blackhole routes still stop the traffic. The error is returned at the end.
    let is_needed = !lock.destinations.is_empty();
    let dead_end = is_needed.then(|| writer.create_dead_end()).transpose();
    let decoy = is_needed.then(|| writer.create_decoy()).transpose();
    let in_other_tables = if is_needed { other_tables::networks(rtnl) } else { Ok(BTreeSet::new()) };

    // The order matters. The rules that skip the lock come first, because `wanted_routes` uses them to look up plain routes. The
    // rules that lock come last, when their tables have been filled.
    let mut rules = lock.rules.clone();
    if decoy::is_missed_by_ipv6_checks() {
        rules.extend(lock.rules_for_ipv6_checks());
    }
    writer.add_rules(rules.iter().filter(|rule| !rule.locks()))?;
    let elsewhere: Vec<IpNet> = in_other_tables.iter().flatten().copied().collect();
    let mut routes = writer.wanted_routes(dead_end.clone().unwrap_or_default(), routed, &elsewhere)?;
    if let Ok(Some(decoy)) = decoy {
        routes.extend(writer.decoy_routes(decoy, &routes));
    }
    let found = writer.add_routes(&routes)?;
    writer.add_rules(rules.iter().filter(|rule| rule.locks()))?;

    let has_changed = writer.outcome.has_changed;
    // These rules are derived from the host's addresses and other programs' rules. A change in them does not mean that the lock
    // was damaged, so `has_changed` is saved before they are written and restored afterwards.
    let mut derived = writer.rules_for_unbound_sockets()?;
    if is_needed {
        derived.extend(rule::read_copyable(rtnl)?.iter().filter_map(|foreign| foreign.for_exempt_packets(lock)));
    }
    writer.add_rules(&derived)?;
    writer.renew_cached_routes(routes.keys().filter(|key| !found.contains_key(key)))?;
    rules.extend(derived);
    writer.delete_rules(&rules)?;
    writer.outcome.has_changed = has_changed;

    for (key, message) in found.into_iter().filter(|(key, _)| !routes.contains_key(key)) {
        writer.outcome.has_changed |= key.is_essential();
        unless_gone(rtnl.change(format!("deleting route {key:?}"), |handle| handle.route().del(message).execute()))?;
    }
    for name in [DEAD_END, decoy::NAME] {
        if let Some((index, _)) = writer.device(name).filter(|_| !is_needed) {
            unless_gone(rtnl.change(format!("deleting {name}"), |handle| handle.link().del_ifindex(index).execute()))?;
        }
    }
    dead_end.and(decoy).and(in_other_tables).map(|_| writer.outcome)
}

fn unless_gone(deleted: Result<(), KernelError>) -> Result<(), KernelError> {
    deleted
        .or_else(|e| if matches!(e.errno, Some(libc::ENOENT | libc::ESRCH | libc::ENODEV)) { Ok(()) } else { Err(e) })
}

struct Writer<'a> {
    rtnl: &'a Rtnl,
    lock: &'a RoutingLock,
    host: HostFacts,
    /// The lock's rules that the kernel had before.
    rules: Vec<rule::FoundLockRule>,
    outcome: Outcome,
}

impl Writer<'_> {
    fn device(&self, name: &str) -> Option<(u32, &Link)> {
        self.host.links.iter().find(|(_, link)| link.name == name).map(|(index, link)| (*index, link))
    }

    /// Unlike a TUN device, both kinds of device keep their carrier while the agent is stopped.
    fn create_dead_end(&mut self) -> Result<u32, KernelError> {
        self.create_device(DEAD_END, LinkDummy::new(DEAD_END).down().build(), LinkBridge::new(DEAD_END).down().build())
    }

    fn create_decoy(&mut self) -> Result<u32, KernelError> {
        let dummy = LinkDummy::new(decoy::NAME).link_group(decoy::GROUP).down().build();
        // Setting its priority makes a bridge notice that it has no ports, and drop its carrier.
        let bridge = LinkBridge::new(decoy::NAME).link_group(decoy::GROUP).priority(0).down().build();
        let index = self.create_device(decoy::NAME, dummy, bridge)?;

        if self.device(decoy::NAME).is_some_and(|(_, link)| link.connected) {
            let attempted = format!("turning off the carrier of {}", decoy::NAME);
            let request = LinkUnspec::new_with_ifindex(index).carrier(false).build();
            self.rtnl.change(attempted, |handle| handle.link().set(request).execute())?;
        }
        Ok(index)
    }

    /// Brings a device up, and returns its index. A bridge without ports serves where the kernel has no dummy devices, as on
    /// OpenWrt.
    fn create_device(&mut self, name: &str, dummy: LinkMessage, bridge: LinkMessage) -> Result<u32, KernelError> {
        let attempted = || format!("creating the device {name}, which needs the kernel module dummy or bridge");
        if self.device(name).is_none() {
            let add = |link| self.rtnl.change(attempted(), |handle| handle.link().add(link).execute());
            add(dummy).or_else(|_| add(bridge))?;
            self.host = link::read(self.rtnl)?;
        }

        let (index, link) = self.device(name).ok_or_else(|| KernelError::from_errno(attempted(), libc::ENODEV))?;
        if !link.up {
            sysctl::set_optional(&format!("net/ipv6/conf/{name}/addr_gen_mode"), NO_LINK_LOCAL_ADDRESS);
            let up = LinkUnspec::new_with_ifindex(index).arp(false).multicast(false).up().build();
            self.rtnl.change(format!("setting {name} up"), |handle| handle.link().set(up).execute())?;
            self.host = link::read(self.rtnl)?;
            self.outcome.has_changed = true;
        }
        Ok(index)
    }

    fn add_rules<'a>(&mut self, rules: impl IntoIterator<Item = &'a LockRule>) -> Result<(), KernelError> {
        let present: BTreeSet<&LockRule> = self.rules.iter().filter_map(|found| found.rule.as_ref()).collect();
        for rule in rules.into_iter().filter(|rule| !present.contains(rule)) {
            match rule::add_lock(self.rtnl, rule) {
                // A kernel without IPv6 has nothing to lock.
                Err(e) if e.errno == Some(libc::EAFNOSUPPORT) || e.errno == Some(libc::EOPNOTSUPP) && !has_ipv6() => {
                    continue;
                }
                added => added?,
            }
            self.outcome.has_changed = true;
        }
        Ok(())
    }

    /// Deletes the surplus rules. Those that lock go first, so that no exempt packet meets them.
    fn delete_rules(&mut self, wanted: &BTreeSet<LockRule>) -> Result<(), KernelError> {
        // The kernel deletes the first rule that has at least the named conditions, which may be a narrower one. That rule is
        // then added again, behind the surplus one, so each round brings the surplus one closer to the front.
        for _ in 0..=wanted.len() {
            self.rules.retain(|found| found.rule.as_ref().is_none_or(|rule| !wanted.contains(rule)));
            if self.rules.is_empty() {
                break;
            }
            self.rules.order_by_key(|found| !found.rule.as_ref().is_some_and(LockRule::locks));
            self.rules.iter().try_for_each(|found| unless_gone(found.delete(self.rtnl)))?;
            self.rules = rule::read_lock(self.rtnl)?;
            self.add_rules(wanted)?;
        }
        Ok(())
    }

    /// Makes connected IPv6 sockets notice newly added routes. They keep their cached route until the policy rules change, so
    /// this adds a rule without effect, which `delete_rules` then finds and deletes.
    fn renew_cached_routes<'a>(&mut self, mut added: impl Iterator<Item = &'a RouteKey>) -> Result<(), KernelError> {
        let is_lookup = |rule: &&LockRule| rule.family == Family::V6 && rule.action == LockAction::Lookup(TABLE_EMPTY);
        let last = self.lock.rules.iter().find(is_lookup).filter(|_| added.any(|key| key.dest.addr().is_ipv6()));
        let Some(mut spare) = last.cloned() else { return Ok(()) };
        spare.selector.protocol = Some(ip::UDP);
        self.add_rules([&spare])?;
        self.rules = rule::read_lock(self.rtnl)?;
        Ok(())
    }

    /// Returns extra rules that lock this host's unbound sockets, for each rule whose source covers the address that they would
    /// get.
    fn rules_for_unbound_sockets(&self) -> Result<BTreeSet<LockRule>, KernelError> {
        let mut rules = BTreeSet::new();
        for rule in self.lock.rules.iter().filter(|rule| rule.locks() && rule.selector.enters_by.is_none()) {
            let is_own = |net: &IpNet| self.host.addresses().any(|address| net.contains(&address));
            let Some(sources) = rule.selector.source.filter(is_own) else { continue };
            let plain = self.plain_route(rule.selector.dest.unwrap_or(rule.family.everything()))?;
            if plain.source.is_some_and(|source| sources.contains(&source)) {
                rules.insert(rule.for_unbound_sockets());
            }
        }
        Ok(rules)
    }

    /// Asks the kernel how it would reach a typical address of `network` without the lock.
    fn plain_route(&self, network: IpNet) -> Result<Target, KernelError> {
        let far = FAR_AWAY.into_iter().filter(|far| network.contains(far));
        let samples = far.chain([network.hosts().nth(1), network.hosts().next_back()].into_iter().flatten());
        let mut remote = samples.filter(|address| !self.lock.own_networks.iter().any(|own| own.contains(address)));
        let address = remote.next().unwrap_or(network.addr());
        let found = host_routes::look_up(self.rtnl, address, self.lock.exempt_mark)?;
        let found = found.filter(|route| route.header.kind == RouteType::Unicast);
        let target = found.as_ref().map(target_of).unwrap_or_default();
        let link_mtu = target.device.and_then(|index| self.host.links.get(&index)).map(|link| link.mtu);
        // Drop a link-local source, because the kernel would refuse it in a route to the dead-end device.
        let source = target.source.filter(|source| !matches!(source, IpAddr::V6(ip) if ip.is_unicast_link_local()));
        Ok(Target { mtu: target.mtu.or(link_mtu).map(|mtu| mtu.min(MTU_MAX)), source, ..target })
    }

    /// Returns the widest of the `routed` networks that lie inside the `locked` ones.
    fn specifics(&self, routed: &[IpNet], locked: &BTreeSet<IpNet>, limit: usize) -> Vec<IpNet> {
        let is_locked =
            |net: &IpNet| std::iter::successors(Some(*net), IpNet::supernet).any(|wider| locked.contains(&wider));
        let mut remote: Vec<IpNet> =
            routed.iter().copied().filter(|net| !self.lock.own_networks.contains(net)).collect();
        remote.order_by_key(IpNet::prefix_len);
        remote.into_iter().filter(is_locked).take(limit).collect()
    }

    /// Returns a route to the decoy for each network that `routes` locks.
    fn decoy_routes(&self, decoy: u32, routes: &BTreeMap<RouteKey, Target>) -> BTreeMap<RouteKey, Target> {
        let target = Target { device: Some(decoy), ..Target::default() };
        let mut decoys = BTreeMap::new();
        for family in Family::BOTH {
            let is_locked = |key: &&RouteKey| key.table != TABLE_INTO_TUNNEL && Family::of(key.dest.addr()) == family;
            let mut locked = routes.keys().filter(is_locked).peekable();
            if locked.peek().is_some() && decoy::hide_from_packets(self.rtnl, decoy, family) {
                decoys.extend(locked.map(|key| (RouteKey { metric: METRIC_DECOY, ..*key }, target)));
            }
        }
        decoys
    }

    fn wanted_routes(
        &mut self,
        device: Option<u32>,
        in_main_table: &[IpNet],
        in_other_tables: &[IpNet],
    ) -> Result<BTreeMap<RouteKey, Target>, KernelError> {
        let mut routes = BTreeMap::new();
        let has_ipv6_device = sysctl::read(&format!("net/ipv6/conf/{DEAD_END}/disable_ipv6")) == Ok(0);
        let has_ipv6 = has_ipv6();
        for (&table, networks) in &self.lock.destinations {
            let mut dests = networks.clone();
            dests.extend(self.specifics(in_main_table, networks, MAIN_SPECIFICS_MAX));
            dests.extend(self.specifics(in_other_tables, networks, OTHER_SPECIFICS_MAX));
            for dest in dests.into_iter().filter(|dest| dest.addr().is_ipv4() || has_ipv6) {
                let key = |metric| RouteKey { table, dest, metric };
                let device = device.filter(|_| dest.addr().is_ipv4() || has_ipv6_device);
                let plain = self.plain_route(dest)?;
                routes.extend(device.and(plain.source).map(|_| (key(METRIC_LIKE_PLAIN), Target { device, ..plain })));
                if networks.contains(&dest) {
                    routes.extend(device.map(|_| (key(METRIC_DEVICE), Target { device, ..Target::default() })));
                    routes.insert(key(METRIC_LAST), Target::default());
                }
                let is_plain = |index: &u32| is_default_route(dest) || plain.device == Some(*index);
                let is_of_lock = |link: &Link| [DEAD_END, decoy::NAME].contains(&link.name.as_str());
                let links = self.host.links.iter().filter(|(index, link)| is_plain(index) && !is_of_lock(link));
                self.outcome
                    .plain_links
                    .extend(links.filter(|_| dest.addr().is_ipv4()).map(|(_, link)| link.name.clone()));
            }
        }
        // The tunnel's device may have gone since the lock was planned.
        let tunnel = self.lock.tunnel.filter(|index| self.host.links.get(index).is_some_and(|link| link.up));
        for rule in self.lock.rules.iter().filter(|rule| rule.action == LockAction::Lookup(TABLE_INTO_TUNNEL)) {
            let key = |metric| RouteKey { table: TABLE_INTO_TUNNEL, dest: rule.family.everything(), metric };
            routes.extend(tunnel.map(|_| (key(METRIC_DEVICE), Target { device: tunnel, ..Target::default() })));
            routes.insert(key(METRIC_LAST), Target { device: Some(route::LOOPBACK_INDEX), ..Target::default() });
        }
        Ok(routes)
    }

    /// Adds or replaces the routes that differ, and returns those that the kernel had before.
    fn add_routes(
        &mut self,
        wanted: &BTreeMap<RouteKey, Target>,
    ) -> Result<BTreeMap<RouteKey, RouteMessage>, KernelError> {
        let is_ours = |route: &[u8]| RouteHeader::parse(route).is_ok_and(|h| u8::from(h.protocol) == POLICY_PROTOCOL);
        let mut found = BTreeMap::new();
        for family in Family::BOTH {
            for table in LOCK_TABLES {
                let listed = route::list(self.rtnl, family, table, is_ours, "reading the routes of the routing lock")?;
                found.extend(listed.into_iter().filter_map(|route| Some((key_of(family, table, &route)?, route))));
            }
        }
        for (key, target) in wanted.iter().filter(|(key, target)| found.get(key).map(target_of) != Some(**target)) {
            let route = message(*key, *target);
            match self.rtnl.change(format!("adding route {key:?}"), |handle| handle.route().replace(route).execute()) {
                // The source address or the decoy may have just gone. The other routes lock without this one.
                Err(e) if !key.is_essential() => tracing::debug!("{e}"),
                added => added?,
            }
            self.outcome.has_changed |= key.is_essential();
        }
        Ok(found)
    }
}

/// The most main-table routes inside the locked networks that the lock copies to keep their source address. The widest are
/// chosen.
const MAIN_SPECIFICS_MAX: usize = 256;
/// The same limit for all other tables together. A mesh VPN has a route for each of its peers.
const OTHER_SPECIFICS_MAX: usize = 4096;
/// The kernel stores no larger MTU in a route.
const MTU_MAX: u32 = 65_520;

fn has_ipv6() -> bool {
    sysctl::read("net/ipv6/conf/all/disable_ipv6").is_ok()
}

/// Builds a route. Those to the dead end have the scope `universe`, which the kernel ignores when it checks that the gateway of a new route is
/// on a link, so the lock does not keep DHCP from adding one.
fn message(RouteKey { table, dest, metric }: RouteKey, target: Target) -> RouteMessage {
    let (kind, scope) = match target.device {
        Some(route::LOOPBACK_INDEX) => (RouteType::Local, RouteScope::Host),
        Some(_) => (RouteType::Unicast, RouteScope::Universe),
        None => (RouteType::BlackHole, RouteScope::Universe),
    };
    let mut route =
        route::builder(Family::of(dest.addr()), table).protocol(POLICY_PROTOCOL.into()).kind(kind).scope(scope).build();
    route.header.destination_prefix_length = dest.prefix_len();
    route.attributes.extend([RouteAttribute::Destination(dest.network().into()), RouteAttribute::Priority(metric)]);
    route.attributes.extend(target.device.map(RouteAttribute::Oif));
    if dest.addr().is_ipv6() && table != TABLE_INTO_TUNNEL && [METRIC_LIKE_PLAIN, METRIC_DEVICE].contains(&metric) {
        route.attributes.push(RouteAttribute::Gateway(IpAddr::from(DEAD_END_ROUTER).into()));
    }
    route.attributes.extend(target.source.map(|source| RouteAttribute::PrefSource(source.into())));
    route.attributes.extend(target.mtu.map(|mtu| RouteAttribute::Metrics(vec![RouteMetric::Mtu(mtu)])));
    route
}

fn raw_attribute(route: &RouteMessage, kind: u16) -> Option<Vec<u8>> {
    route.attributes.iter().find_map(|attribute| match attribute {
        RouteAttribute::Other(other) => opaque::bytes(other, kind),
        _ => None,
    })
}

fn key_of(family: Family, table: u32, route: &RouteMessage) -> Option<RouteKey> {
    let address =
        raw_attribute(route, libc::RTA_DST).map_or(Some(family.everything().addr()), |dest| ip::address(&dest))?;
    let dest = IpNet::new(address, route.header.destination_prefix_length).ok()?;
    Some(RouteKey { table, dest, metric: attribute!(route.attributes, RouteAttribute::Priority).copied().unwrap_or(0) })
}

fn target_of(route: &RouteMessage) -> Target {
    let metrics = raw_attribute(route, libc::RTA_METRICS).unwrap_or_default();
    Target {
        // The kernel lists an IPv6 blackhole route with the loopback device.
        device: attribute!(route.attributes, RouteAttribute::Oif)
            .copied()
            .filter(|_| route.header.kind != RouteType::BlackHole),
        source: raw_attribute(route, libc::RTA_PREFSRC).and_then(|source| ip::address(&source)),
        mtu: crate::netlink::attribute(&metrics, RTAX_MTU).and_then(|mtu| mtu.try_into().ok()).map(u32::from_ne_bytes),
    }
}
