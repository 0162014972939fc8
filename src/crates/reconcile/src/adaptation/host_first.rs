//! Lists the traffic that a route for everything leaves to plain routing: whatever the host's more specific routes and policy
//! rules would take from a default route, and the traffic to peers and name servers.

use super::Desired;
use arctic_core::{
    model::{Endpoint, PeerId, Ports},
    routing::{NextHop, is_default_route, is_private, without},
};
use arctic_host::kernel::{Cause, HostRoute, HostRouting, HostRule, Kernel, LOOPBACK, Selector};
use ipnet::IpNet;
use std::{collections::BTreeSet, net::IpAddr};

const TABLE_MAIN: u32 = 254;

/// Returns the fwmark mask of a policy rule if the rule is mwan3's, which gives its uplink n the table n, the mark n and the
/// priority 2000 + n. mwan3 marks all traffic, so its rules count as the host's default route and create no exception.
pub(super) fn mwan3_mask(priority: u32, (value, mask): (u32, u32), table: Option<u32>) -> Option<u32> {
    let line = value.checked_shr(mask.trailing_zeros()).filter(|line| *line != 0)?;
    (priority.checked_sub(2000) == Some(line) && table.is_none_or(|table| table == line)).then_some(mask)
}

fn main_routes(routing: &HostRouting) -> impl Iterator<Item = &HostRoute> {
    routing.routes.iter().filter(|route| route.table == TABLE_MAIN && !route.is_throw)
}

/// Returns the interfaces by which a host without a default route reaches its peers.
pub(crate) async fn read_ways_out(kernel: &dyn Kernel, routing: &HostRouting, desired: &Desired) -> BTreeSet<u32> {
    let defaults = Vec::from_iter(main_routes(routing).filter(|route| is_default_route(route.network)));
    let mut ways_out = BTreeSet::new();
    for (ip, _) in Vec::from_iter(peer_addresses(desired)) {
        if !defaults.iter().any(|route| route.network.contains(&ip)) {
            ways_out.extend(kernel.next_hop(ip).await.ok().flatten().map(|hop| hop.link));
        }
    }
    ways_out
}

pub(super) fn exceptions(routing: &HostRouting, ways_out: &BTreeSet<u32>, desired: &Desired) -> Vec<(Selector, Cause)> {
    let peers = BTreeSet::from_iter(peer_addresses(desired).map(|(ip, _)| ip));
    // A route whose gateway is a peer creates no exception, because Arctic is meant to carry that traffic. Neither does a route
    // through a gateway on an interface in `ways_out`.
    let is_way_out = |hop: NextHop| hop.gateway.is_some_and(|ip| peers.contains(&ip) || ways_out.contains(&hop.link));
    let specific = main_routes(routing)
        .filter(|route| !is_default_route(route.network) && !route.next_hop.is_some_and(is_way_out));
    let mut found = Vec::from_iter(specific.map(|route| (Selector::to(route.network), Cause::HostRoute)));
    found.extend(peer_addresses(desired).map(|(ip, endpoint)| {
        // A forged DNS response could hold any address, so an endpoint with a host name exempts only SSH and the agent's port.
        let ports =
            if endpoint.ip().is_some() { "any".to_owned() } else { format!("tcp/22,tcp/{}", endpoint.port().max(1)) };
        (
            Selector { ports: ports.parse().expect("these ports are valid"), ..Selector::to(ip.into()) },
            Cause::PeerAddress,
        )
    }));
    let dns: Ports = "udp/53,tcp/53".parse().expect("these ports are valid");
    found.extend(
        routing
            .name_servers
            .iter()
            .map(|ip| (Selector { ports: dns.clone(), ..Selector::to((*ip).into()) }, Cause::NameServer)),
    );
    let balancer = routing.rules.iter().find_map(|rule| mwan3_mask(rule.priority, rule.selector.mark?, rule.table));
    for rule in routing.rules.iter().filter(|rule| rule.selector.mark.is_none_or(|(_, mask)| Some(mask) != balancer)) {
        let selectors = destinations(rule, &routing.routes)
            .into_iter()
            .map(|dest| Selector { dest: Some(dest), ..rule.selector.clone() });
        let earlier = routing.rules.iter().filter(|other| {
            other.priority < rule.priority && other.table == Some(TABLE_MAIN) && !other.suppresses_default
        });
        let selectors = earlier.fold(Vec::from_iter(selectors), |left, other| {
            left.into_iter().flat_map(|selector| except(selector, &other.selector, rule.family.everything())).collect()
        });
        found.extend(selectors.into_iter().map(|selector| (selector, Cause::HostRule(rule.priority))));
    }
    found
}

/// Returns whether a route for everything yields to an address in the endpoint at `position` of a peer. A private address counts
/// only in the first endpoint. In a later one it is assumed to lie within that peer's site, which is reached through Arctic.
pub fn yields_to_endpoint(peer: PeerId, position: usize, ip: IpAddr) -> bool {
    !peer.is_restricted() && (position == 0 || !is_private(ip))
}

fn peer_addresses(desired: &Desired) -> impl Iterator<Item = (IpAddr, &Endpoint)> {
    let endpoints =
        desired.peers.iter().flat_map(|(peer, path)| path.endpoints.iter().enumerate().map(move |at| (*peer, at)));
    endpoints.flat_map(|(peer, (position, endpoint))| {
        let named = desired.addresses.get(endpoint.host()).into_iter().flatten().copied();
        endpoint
            .ip()
            .into_iter()
            .chain(named)
            .filter(move |ip| yields_to_endpoint(peer, position, *ip))
            .map(move |ip| (ip, endpoint))
    })
}

/// A table with more `throw` routes than this exempts nothing, because each of them takes dozens of nftables rules.
const THROWN_MAX: usize = 256;

/// Returns the destinations that a policy rule of the host routes or refuses itself, so that they become exceptions.
fn destinations(rule: &HostRule, routes: &[HostRoute]) -> Vec<IpNet> {
    if rule.table == Some(TABLE_MAIN) || rule.selector.interface.as_deref() == Some(LOOPBACK) {
        return vec![];
    }
    let dest = rule.selector.dest.unwrap_or(rule.family.everything());
    // If a rule matches all packets, or all unmarked ones, its table's default route acts as the host's default route. A route
    // for everything replaces that route, so it creates no exception.
    let is_for_all = rule.selector.matches_unmarked()
        && rule.selector == Selector { mark: rule.selector.mark, ..Selector::default() };
    let takes_default = !is_for_all && !rule.suppresses_default;
    let Some(table) = rule.table else { return Vec::from_iter(takes_default.then_some(dest)) };
    let in_table = |is_throw: bool| {
        routes.iter().filter(move |route| route.table == table && route.is_throw == is_throw).map(|route| route.network)
    };
    let thrown = Vec::from_iter(in_table(true));
    if thrown.len() > THROWN_MAX {
        return vec![];
    }
    // The longest prefix wins, so a `throw` route takes nothing from a narrower route.
    let networks = in_table(false)
        .filter(|net| takes_default || !is_default_route(*net))
        .flat_map(|net| without(net, &Vec::from_iter(thrown.iter().copied().filter(|hole| net.contains(hole)))));
    IpNet::aggregate(
        &networks
            .filter_map(|net| if dest.contains(&net) { Some(net) } else { net.contains(&dest).then_some(dest) })
            .collect(),
    )
}

/// Splits `selector` into the parts that remain without the addresses that the `earlier` rule sends to the main table. If that
/// rule also depends on ports, an fwmark or another interface, `selector` is returned unchanged.
fn except(selector: Selector, earlier: &Selector, everything: IpNet) -> Vec<Selector> {
    let rest = |network: Option<IpNet>, hole| without(network.unwrap_or(everything), &[hole]).into_iter().map(Some);
    let applies = earlier.ports.is_any()
        && earlier.matches_unmarked()
        && (earlier.interface.is_none() || earlier.interface == selector.interface);
    if !applies || !earlier.source.or(earlier.dest).is_some_and(|network| everything.contains(&network)) {
        return vec![selector];
    }
    let sources = earlier.source.into_iter().flat_map(|hole| rest(selector.source, hole));
    let dests = earlier.dest.into_iter().flat_map(|hole| rest(selector.dest, hole));
    let parts = Vec::from_iter(
        sources
            .map(|source| Selector { source, ..selector.clone() })
            .chain(dests.map(|dest| Selector { dest, ..selector.clone() })),
    );
    if parts.contains(&selector) { vec![selector] } else { parts }
}

#[cfg(test)]
mod tests {
    use super::*;
    use arctic_host::kernel::Family;

    fn decided(mark: (u32, u32), routes: &[(&str, bool)]) -> Vec<String> {
        let selector = Selector { mark: Some(mark), ..Selector::default() };
        let rule = HostRule { family: Family::V4, priority: 100, selector, table: Some(7), suppresses_default: false };
        let routes = routes.iter().map(|&(network, is_throw)| HostRoute {
            network: network.parse().unwrap(),
            table: 7,
            next_hop: None,
            is_throw,
        });
        destinations(&rule, &Vec::from_iter(routes)).iter().map(IpNet::to_string).collect()
    }

    #[test]
    fn a_throw_route_takes_its_network_only_from_wider_routes() {
        let routes = [("0.0.0.0/0", false), ("128.0.0.0/1", true), ("192.0.2.0/24", false)];
        assert_eq!(decided((1, 0xff), &routes), ["0.0.0.0/1", "192.0.2.0/24"]);
    }

    #[test]
    fn the_default_route_for_all_unmarked_packets_is_no_exception() {
        assert_eq!(decided((0, 0xff), &[("0.0.0.0/0", false), ("192.0.2.0/24", false)]), ["192.0.2.0/24"]);
    }

    #[test]
    fn an_earlier_rule_for_the_main_table_keeps_its_clients_in_the_tunnel() {
        let from = |source: &str| Selector { source: source.parse().ok(), ..Selector::default() };
        let left = |earlier| except(from("10.0.0.0/24"), &from(earlier), IpNet::default());
        assert_eq!(left("10.0.0.0/25"), [from("10.0.0.128/25")]);
        assert_eq!(left("10.9.0.0/25"), [from("10.0.0.0/24")]);
        assert_eq!(left("10.0.0.0/8"), []);
    }
}
