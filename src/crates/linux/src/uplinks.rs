//! Reads the routes, the counters and the reverse-path filter of the host's interfaces.

use super::{
    link,
    routing::main_table::MainTable,
    rtnl::{Rtnl, opaque},
};
use arctic_host::kernel::{Family, KernelError, UplinkFacts};
use rtnetlink::packet_route::link::LinkAttribute;
use std::collections::BTreeMap;

const STRICT_FILTER: u8 = 1;

pub(crate) fn read(rtnl: &Rtnl, table: &MainTable) -> Result<Vec<UplinkFacts>, KernelError> {
    let mut found = BTreeMap::new();
    for message in rtnl.list("reading links", |handle| handle.link().dump().execute())? {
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
    let lowest = table.default_routes(Family::V6).map(|(metric, _)| metric).min();
    for family in Family::BOTH {
        for (metric, route) in table.default_routes(family) {
            let Some(facts) = found.get_mut(&route.link) else { continue };
            facts.default_routes.insert(family);
            facts.has_best_ipv6_route |=
                family == Family::V6 && (Some(metric) == lowest || table.with_source_prefix.contains(&route.link));
        }
    }
    found.values_mut().for_each(|facts| facts.networks = table.networks_of(facts.index));
    for facts in found.values_mut().filter(|facts| facts.default_routes.contains(&Family::V4)) {
        facts.has_strict_filter = has_strict_filter(&facts.link.name);
    }
    Ok(found.into_values().collect())
}

/// The kernel applies the higher of an interface's `rp_filter` value and that of `all`.
pub(crate) fn has_strict_filter(interface: &str) -> bool {
    highest_setting(interface, "rp_filter") == STRICT_FILTER
}

pub(crate) fn filters_with_mark(interface: &str) -> bool {
    highest_setting(interface, "src_valid_mark") != 0
}

fn highest_setting(interface: &str, key: &str) -> u8 {
    let read =
        |scope| std::fs::read_to_string(format!("/proc/sys/net/ipv4/conf/{scope}/{key}")).ok()?.trim().parse().ok();
    read(interface).max(read("all")).unwrap_or(0)
}
