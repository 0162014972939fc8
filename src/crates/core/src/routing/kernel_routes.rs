//! Compares a restricted member's offer with the routes of the host's kernel (sites.md §3).

use super::{is_default_route, overlap};
use ipnet::IpNet;
use std::{cmp::Reverse, collections::BTreeSet, net::IpAddr};

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct NextHop {
    /// The index of the outgoing interface.
    pub link: u32,
    /// The router, or `None` if the destination is on the link.
    pub gateway: Option<IpAddr>,
}

impl NextHop {
    /// Returns whether two next hops lead the same way. Across address families only the interface is compared, because a
    /// router's IPv4 and IPv6 addresses are unrelated.
    fn is_same_as(&self, other: &Self) -> bool {
        let families_differ = self.gateway.zip(other.gateway).is_some_and(|(a, b)| a.is_ipv4() != b.is_ipv4());
        self.link == other.link && (self.gateway == other.gateway || families_differ)
    }
}

/// A unicast route that another program has given the kernel.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct KernelRoute {
    pub network: IpNet,
    pub table: u32,
    pub metric: u32,
    pub next_hops: Vec<NextHop>,
}

/// Returns the widest non-default route that overlaps `offered` and uses none of the next hops `towards` the offering member. A
/// route is ignored if a better one in its table leads towards the member and takes all of that traffic.
pub fn conflicting_route<'a>(
    routes: &'a [KernelRoute],
    offered: IpNet,
    towards: &BTreeSet<NextHop>,
) -> Option<&'a KernelRoute> {
    let relevant = routes.iter().filter(|route| !is_default_route(route.network) && overlap(route.network, offered));
    let (agreeing, others): (Vec<&KernelRoute>, Vec<&KernelRoute>) =
        relevant.partition(|route| route.next_hops.iter().any(|hop| towards.iter().any(|known| known.is_same_as(hop))));
    let rank = |route: &KernelRoute| (route.network.prefix_len(), Reverse(route.metric));
    let conflicts = others.into_iter().filter(|route| {
        let shared = if route.network.contains(&offered) { offered } else { route.network };
        !agreeing
            .iter()
            .any(|better| better.table == route.table && better.network.contains(&shared) && rank(better) > rank(route))
    });
    conflicts.min_by_key(|route| route.network.prefix_len())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn hop(link: u32, gateway: &str) -> NextHop {
        NextHop { link, gateway: gateway.parse().ok() }
    }

    #[test]
    fn an_offer_conflicts_with_the_routes_that_lead_elsewhere() {
        let (wan, core) = (hop(1, "192.0.2.1"), hop(2, "10.0.0.2"));
        for (offered, routes, conflicts) in [
            ("10.5.0.0/24", &[("0.0.0.0/0", 0, core), ("0.0.0.0/1", 0, core), ("10.6.0.0/24", 0, core)][..], false),
            ("10.5.0.0/24", &[("10.5.0.0/24", 0, wan)], false),
            ("10.5.0.0/24", &[("10.5.0.0/24", 0, hop(1, "192.0.2.9"))], true),
            ("10.5.0.0/24", &[("10.0.0.0/8", 0, core)], true),
            ("10.5.0.0/24", &[("10.0.0.0/8", 0, core), ("10.5.0.0/16", 0, wan)], false),
            ("10.5.0.0/24", &[("10.0.0.0/8", 0, core), ("10.5.0.0/25", 0, wan)], true),
            ("10.5.0.0/24", &[("10.5.0.7/32", 0, core), ("10.5.0.0/24", 0, wan)], true),
            ("10.5.0.0/24", &[("10.5.0.0/24", 9, core), ("10.5.0.0/24", 1, wan)], false),
            ("10.5.0.0/24", &[("10.5.0.0/24", 1, core), ("10.5.0.0/24", 9, wan)], true),
            ("fd05::/64", &[("fd05::/48", 0, hop(1, "fe80::1"))], false),
            ("fd05::/64", &[("fd05::/48", 0, hop(2, "fe80::1"))], true),
        ] {
            let route = |&(network, metric, hop): &(&str, u32, NextHop)| KernelRoute {
                network: network.parse().unwrap(),
                table: 254,
                metric,
                next_hops: vec![hop],
            };
            let routes: Vec<_> = routes.iter().map(route).collect();
            assert_eq!(
                conflicting_route(&routes, offered.parse().unwrap(), &[wan].into()).is_some(),
                conflicts,
                "{routes:?}"
            );
        }
    }
}
