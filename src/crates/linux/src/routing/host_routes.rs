//! Reads the routes that other programs have given the host, and asks the kernel where an address leads.

use super::route::{self, gateway};
use crate::rtnl::ROUTE_HEADER_BYTES;
use crate::{
    failed, netlink,
    rtnl::{Rtnl, address_family, attribute, opaque},
};
use arctic_core::{
    routing::{KernelRoute, NextHop, is_default_route, overlap, private_ranges},
    wire::ip,
};
use arctic_host::kernel::{Family, KernelError};
use futures_util::{TryStreamExt, stream};
use ipnet::IpNet;
use rtnetlink::packet_route::route::RouteNextHopAttribute;
use rtnetlink::{
    Handle, RouteLookupRequest,
    packet_route::route::{RouteAttribute, RouteHeader, RouteMessage, RouteType},
};
use std::net::IpAddr;

/// Lists the default routes and the routes for private networks, of all tables except Arctic's. The others are dropped
/// before they are decoded, because the host may hold a full BGP feed.
pub(crate) fn read(rtnl: &Rtnl) -> Result<Vec<KernelRoute>, KernelError> {
    let keep = |route: &[u8]| {
        let Ok(header) = RouteHeader::parse(route) else { return false };
        let dest = route.get(ROUTE_HEADER_BYTES..).and_then(|rest| netlink::attribute(rest, libc::RTA_DST));
        listed_network(&header, dest).is_some()
    };
    let mut found = vec![];
    for family in Family::BOTH {
        let routes = rtnl.list_where("reading routes", keep, |handle| {
            handle.route().dump().match_family(address_family(family)).execute()
        })?;
        found.extend(routes.iter().filter_map(parse));
    }
    Ok(found)
}

/// Returns a route if it is one that [`read`] lists.
pub(crate) fn parse(route: &RouteMessage) -> Option<KernelRoute> {
    let dest = route.attributes.iter().find_map(|attribute| match attribute {
        RouteAttribute::Other(other) => opaque::bytes(other, libc::RTA_DST),
        _ => None,
    });
    let network = listed_network(&route.header, dest.as_deref())?;
    let hops = attribute!(route.attributes, RouteAttribute::MultiPath).into_iter().flatten();
    let hops = hops.map(|hop| NextHop {
        link: hop.interface_index,
        gateway: attribute!(hop.attributes, RouteNextHopAttribute::Gateway).and_then(route::ip_address),
    });
    Some(KernelRoute {
        network,
        table: route::table_of(route)?,
        metric: attribute!(route.attributes, RouteAttribute::Priority).copied().unwrap_or(0),
        next_hops: hops.chain(only_hop(route)).collect(),
    })
}

fn listed_network(header: &RouteHeader, dest: Option<&[u8]>) -> Option<IpNet> {
    let family = Family::BOTH.into_iter().find(|family| address_family(*family) == header.address_family)?;
    let address = dest.map_or(Some(family.everything().addr()), ip::address)?;
    let network = IpNet::new(address, header.destination_prefix_length).ok()?;
    let is_foreign =
        header.kind == RouteType::Unicast && u8::from(header.protocol) != arctic_host::kernel::POLICY_PROTOCOL;
    (is_foreign && (is_default_route(network) || private_ranges().any(|range| overlap(range, network))))
        .then_some(network)
}

/// Returns the next hop towards another host for packets with this fwmark, or `None` if there is no route to it.
pub(crate) fn next_hop(rtnl: &Rtnl, ip: IpAddr, mark: u32) -> Result<Option<NextHop>, KernelError> {
    Ok(look_up(rtnl, ip, mark)?.filter(|route| route.header.kind == RouteType::Unicast).as_ref().and_then(only_hop))
}

/// Returns whether the kernel delivers packets for `ip` to this host. Besides the addresses of its interfaces, that holds
/// for broadcast and anycast addresses, and for the networks of `local` routes.
pub fn is_delivered_locally(ip: IpAddr) -> Result<bool, KernelError> {
    let rtnl = Rtnl::open().map_err(|e| failed("opening a netlink socket", &e))?;
    let kind = look_up(&rtnl, ip, 0)?.map(|route| route.header.kind);
    Ok(matches!(kind, Some(RouteType::Local | RouteType::Broadcast | RouteType::Anycast)))
}

pub(crate) fn look_up(rtnl: &Rtnl, ip: IpAddr, mark: u32) -> Result<Option<RouteMessage>, KernelError> {
    let ip = ip.to_canonical();
    let mut request = RouteMessage::default();
    request.header.address_family = address_family(Family::of(ip));
    request.header.destination_prefix_length = IpNet::from(ip).prefix_len();
    request.attributes.push(RouteAttribute::Destination(ip.into()));
    request.attributes.extend((mark != 0).then_some(RouteAttribute::Mark(mark)));
    let ask =
        |handle: Handle| stream::iter([handle.route().lookup(request.clone())]).map_ok(RouteLookupRequest::execute);
    match rtnl.list("looking up a route", |handle| ask(handle).try_flatten()) {
        Err(e) if means_no_route(&e) => Ok(None),
        found => Ok(found?.pop()),
    }
}

/// Returns whether a lookup has found no route, or one of the types unreachable, prohibit and blackhole.
pub(super) fn means_no_route(error: &KernelError) -> bool {
    matches!(error.errno, Some(libc::ENETUNREACH | libc::EHOSTUNREACH | libc::EACCES | libc::EINVAL))
}

pub(crate) fn only_hop(route: &RouteMessage) -> Option<NextHop> {
    Some(NextHop { link: *attribute!(route.attributes, RouteAttribute::Oif)?, gateway: gateway(&route.attributes) })
}
