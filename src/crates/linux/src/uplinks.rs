//! Reads the routes, the counters and the reverse-path filter of the host's interfaces.

use super::{
    link, route,
    rtnl::{Rtnl, attribute, opaque},
};
use arctic_host::kernel::{Family, KernelError, UplinkFacts};
use ipnet::IpNet;
use rtnetlink::packet_route::{
    link::LinkAttribute,
    route::{RouteAttribute, RouteHeader, RouteType},
};
use std::{collections::BTreeMap, net::IpAddr};

/// The limit on the networks that are listed for one interface, because each datagram is compared with them.
const NETWORKS_MAX: usize = 256;
const STRICT_FILTER: u8 = 1;

pub fn read(rtnl: &Rtnl) -> Result<Vec<UplinkFacts>, KernelError> {
    let mut found = BTreeMap::new();
    for message in rtnl.list("reading links", |handle| handle.link().get().execute())? {
        let Some((index, link)) = link::parse_link(&message) else { continue };
        let counters = message.attributes.iter().find_map(|attribute| match attribute {
            LinkAttribute::Other(other) => opaque::bytes(other, libc::IFLA_STATS64),
            _ => None,
        });
        // `rtnl_link_stats64` begins with the packets and then the bytes, each received and sent.
        let counter = |n: usize| counters.as_ref()?.as_chunks().0.get(n).copied().map(u64::from_ne_bytes);
        let [bytes_received, bytes_sent] = [2, 3].map(|n| counter(n).unwrap_or(0));
        found.insert(index, UplinkFacts { index, link, bytes_sent, bytes_received, ..UplinkFacts::default() });
    }
    for (index, net) in link::addresses(rtnl)? {
        found.entry(index).and_modify(|facts| _ = facts.link.addresses.insert(net));
    }
    let is_unicast = |route: &[u8]| RouteHeader::parse(route).is_ok_and(|header| header.kind == RouteType::Unicast);
    let mut ipv6_metrics = vec![];
    for family in Family::BOTH {
        for route in route::list(rtnl, family, route::TABLE_MAIN, is_unicast, "reading routes")? {
            let destination = route.attributes.iter().find_map(|attribute| match attribute {
                RouteAttribute::Other(other) => address_of(&opaque::bytes(other, libc::RTA_DST)?),
                _ => None,
            });
            let metric = attribute!(route.attributes, RouteAttribute::Priority).copied().unwrap_or(0);
            let network = destination.and_then(|ip| IpNet::new(ip, route.header.destination_prefix_length).ok());
            let hops = attribute!(route.attributes, RouteAttribute::MultiPath).into_iter().flatten();
            let direct = attribute!(route.attributes, RouteAttribute::Oif).copied();
            for index in hops.map(|hop| hop.interface_index).chain(direct) {
                let Some(facts) = found.get_mut(&index) else { continue };
                match network.filter(|network| network.prefix_len() > 0) {
                    Some(network) => facts.networks.extend((facts.networks.len() < NETWORKS_MAX).then_some(network)),
                    None => {
                        facts.default_routes.insert(family);
                        ipv6_metrics.extend((family == Family::V6).then_some((metric, index)));
                    }
                }
            }
        }
    }
    let lowest = ipv6_metrics.iter().map(|(metric, _)| *metric).min();
    for (_, index) in ipv6_metrics.into_iter().filter(|(metric, _)| Some(*metric) == lowest) {
        found.entry(index).and_modify(|facts| facts.has_best_ipv6_route = true);
    }
    // The higher of the two values applies.
    let of_all = filter_of("all");
    for facts in found.values_mut().filter(|facts| facts.default_routes.contains(&Family::V4)) {
        facts.has_strict_filter = filter_of(&facts.link.name).max(of_all) == STRICT_FILTER;
    }
    Ok(found.into_values().collect())
}

fn address_of(bytes: &[u8]) -> Option<IpAddr> {
    <[u8; 4]>::try_from(bytes).map(IpAddr::from).or_else(|_| <[u8; 16]>::try_from(bytes).map(IpAddr::from)).ok()
}

fn filter_of(interface: &str) -> u8 {
    let text = std::fs::read_to_string(format!("/proc/sys/net/ipv4/conf/{interface}/rp_filter"));
    text.ok().and_then(|text| text.trim().parse().ok()).unwrap_or(0)
}
