//! What the kernel knows about the interfaces that an operator may name as uplinks.

use super::Link;
use arctic_core::model::{Family, OrderBy};
use ipnet::IpNet;
use std::{collections::BTreeSet, net::IpAddr};

#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct UplinkFacts {
    pub index: u32,
    pub link: Link,
    /// The families for which the main routing table has a default route through this interface, of any metric.
    pub default_routes: BTreeSet<Family>,
    /// Whether no IPv6 default route has a lower metric than this interface's.
    pub has_best_ipv6_route: bool,
    /// The destinations of the interface's other routes in that table, except for a full Internet routing table.
    pub networks: Vec<IpNet>,
    /// Whether the reverse-path filter drops IPv4 packets unless the best route to their sender uses this interface.
    pub has_strict_filter: bool,
    /// The interface's own counters, which include the traffic of other programs.
    pub bytes_sent: u64,
    pub bytes_received: u64,
}

impl UplinkFacts {
    /// Returns the addresses from which the interface can reach other networks, best first.
    pub fn sources(&self) -> Vec<IpAddr> {
        let is_routed = |ip: &IpAddr| match ip {
            IpAddr::V4(_) => self.default_routes.contains(&Family::V4),
            IpAddr::V6(ip) => self.default_routes.contains(&Family::V6) && !ip.is_unicast_link_local(),
        };
        let mut sources: Vec<IpAddr> = self.link.addresses.iter().map(IpNet::addr).filter(is_routed).collect();
        sources.order_by_key(|ip| match ip {
            IpAddr::V4(ip) => ip.is_link_local(),
            IpAddr::V6(ip) => ip.is_unique_local(),
        });
        sources
    }
}
