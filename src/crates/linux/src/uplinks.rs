//! Reads the routes, the counters and the reverse-path filter of the host's interfaces.

use super::{
    link,
    netlink::{self, NLM_F_DUMP, Netlink},
    route,
    rtnl::{Rtnl, attribute, opaque},
};
use arctic_host::kernel::{Family, KernelError, UplinkFacts};
use ipnet::IpNet;
use rtnetlink::packet_route::{
    link::LinkAttribute,
    route::{RouteAttribute, RouteHeader, RouteType},
};
use std::{collections::BTreeMap, net::IpAddr};

/// These numbers come from `linux/rtnetlink.h` and `linux/nexthop.h`. The libc crate lacks them.
const RTM_GETNEXTHOP: u16 = 106;
const RTA_NH_ID: u16 = 30;
const NHA_ID: u16 = 1;
const NHA_GROUP: u16 = 2;
const NHA_OIF: u16 = 5;
/// The size of `nhmsg`, and of each `nexthop_grp`.
const NEXTHOP_BYTES: usize = 8;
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
    let (mut ipv6_metrics, mut objects) = (vec![], None);
    for family in Family::BOTH {
        for route in route::list(rtnl, family, route::TABLE_MAIN, is_unicast, "reading routes")? {
            let bytes_of = |kind| {
                route.attributes.iter().find_map(|attribute| match attribute {
                    RouteAttribute::Other(other) => opaque::bytes(other, kind),
                    _ => None,
                })
            };
            let destination = bytes_of(libc::RTA_DST).and_then(|bytes| address_of(&bytes));
            let object = bytes_of(RTA_NH_ID).and_then(|bytes| number_of(&bytes));
            if object.is_some() && objects.is_none() {
                objects = Some(nexthop_objects()?);
            }
            let of_object = object.and_then(|id| objects.as_ref()?.get(&id)).into_iter().flatten().copied();
            let metric = attribute!(route.attributes, RouteAttribute::Priority).copied().unwrap_or(0);
            let network = destination.and_then(|ip| IpNet::new(ip, route.header.destination_prefix_length).ok());
            let hops = attribute!(route.attributes, RouteAttribute::MultiPath).into_iter().flatten();
            let direct = attribute!(route.attributes, RouteAttribute::Oif).copied();
            for index in hops.map(|hop| hop.interface_index).chain(direct).chain(of_object) {
                let Some(facts) = found.get_mut(&index) else { continue };
                match network.filter(|network| network.prefix_len() > 0) {
                    Some(network) => facts.networks.push(network),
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

/// Returns the interfaces of each nexthop object. With `nexthop_compat_mode=0`, a route names only its object.
fn nexthop_objects() -> Result<BTreeMap<u32, Vec<u32>>, KernelError> {
    let attempted = "reading nexthop objects";
    let socket = Netlink::open(netlink_sys::protocols::NETLINK_ROUTE).map_err(|e| super::failed(attempted, &e))?;
    let listed = socket.list(RTM_GETNEXTHOP, NLM_F_DUMP, attempted, |w| w.raw(&[0; NEXTHOP_BYTES]))?;
    let number = |object: &[u8], kind| number_of(netlink::attribute(object, kind)?);
    let objects = listed.iter().filter_map(|message| message.payload.get(NEXTHOP_BYTES..));
    let objects: BTreeMap<_, _> = objects.filter_map(|object| Some((number(object, NHA_ID)?, object))).collect();
    let interfaces = |id, object| {
        let members = netlink::attribute(object, NHA_GROUP).unwrap_or_default().chunks(NEXTHOP_BYTES);
        members.filter_map(number_of).chain([id]).filter_map(|id| number(objects.get(&id)?, NHA_OIF)).collect()
    };
    Ok(objects.iter().map(|(id, object)| (*id, interfaces(*id, object))).collect())
}

fn number_of(bytes: &[u8]) -> Option<u32> {
    bytes.first_chunk().copied().map(u32::from_ne_bytes)
}

fn address_of(bytes: &[u8]) -> Option<IpAddr> {
    <[u8; 4]>::try_from(bytes).map(IpAddr::from).or_else(|_| <[u8; 16]>::try_from(bytes).map(IpAddr::from)).ok()
}

fn filter_of(interface: &str) -> u8 {
    let text = std::fs::read_to_string(format!("/proc/sys/net/ipv4/conf/{interface}/rp_filter"));
    text.ok().and_then(|text| text.trim().parse().ok()).unwrap_or(0)
}
