//! Reads the host's routes, policy rules and name servers whose traffic a route for everything leaves to plain routing.

use super::rule;
use crate::rtnl::ROUTE_HEADER_BYTES;
use crate::{
    dns, netlink,
    rtnl::{Rtnl, address_family},
    since_boot,
};
use arctic_core::{
    routing::{NextHop, is_default_route, is_private},
    wire::ip,
};
use arctic_host::kernel::{Family, HostRoute, HostRouting, KernelError, POLICY_PROTOCOL};
use ipnet::IpNet;
use rtnetlink::packet_route::{
    AddressFamily,
    address::AddressHeaderFlags,
    route::{RouteHeader, RouteProtocol, RouteType},
};
use std::{
    cell::{Cell, RefCell},
    collections::BTreeSet,
    time::Duration,
};

/// A host with more routes to public networks than this has a full Internet table, which counts as a default route.
const PUBLIC_ROUTES_MAX: u64 = 10_000;
/// The routes are cached for one second per this many public routes, so that a large table is read less often.
const ROUTES_PER_SECOND: u64 = 3_000;

#[derive(Default)]
pub(crate) struct Reader {
    routes: Vec<HostRoute>,
    expires: Duration,
}

/// What a route says about who has added it.
#[derive(Clone, Copy)]
struct Origin {
    protocol: RouteProtocol,
    has_source: bool,
}

impl Origin {
    /// Returns whether the route may have come from the network, as by DHCP or a router advertisement. Not every DHCP client
    /// labels its routes. OpenWrt labels them static, but gives them a source address. Those of dhclient and BusyBox have no
    /// label, so the caller sets `is_suspect` if the interface has a leased address, or if the route leads to a public network
    /// through the gateway of an uplink.
    fn may_be_the_network(self, is_uplink: bool, is_suspect: bool) -> bool {
        match self.protocol {
            RouteProtocol::Dhcp | RouteProtocol::Ra | RouteProtocol::IcmpRedirect => true,
            RouteProtocol::Boot => is_suspect || is_uplink && self.has_source,
            RouteProtocol::Static => is_uplink && self.has_source,
            // These are the networks of the interfaces, which are exempt from capture anyway, so an uplink's can be left out.
            RouteProtocol::Kernel => is_uplink,
            _ => false,
        }
    }
}

impl Reader {
    pub(crate) fn read(&mut self, rtnl: &Rtnl) -> Result<HostRouting, KernelError> {
        if since_boot() >= self.expires {
            self.read_routes(rtnl)?;
        }
        let rules = [rule::read_selective(rtnl, Family::V4)?, rule::read_selective(rtnl, Family::V6)?].concat();
        Ok(HostRouting { routes: self.routes.clone(), rules, name_servers: dns::provider_servers() })
    }

    fn read_routes(&mut self, rtnl: &Rtnl) -> Result<(), KernelError> {
        let (found, public) = (RefCell::new(vec![]), Cell::new(0));
        let fits = |route: &HostRoute| public.get() <= PUBLIC_ROUTES_MAX || !is_public(route);
        for family in Family::BOTH {
            // Parse the raw bytes here and return false, so that the library decodes no route. A decoded one takes nearly a
            // kilobyte.
            let collect = |bytes: &[u8]| {
                let parsed = parse(family, bytes)
                    .inspect(|(route, _)| public.update(|count| count + u64::from(is_public(route))));
                found.borrow_mut().extend(parsed.filter(|(route, _)| fits(route)));
                false
            };
            rtnl.list_where("reading routes", collect, |handle| {
                handle.route().dump().match_family(address_family(family)).execute()
            })?;
        }
        let mut addresses = rtnl.list("reading addresses", |handle| handle.address().dump().execute())?;
        addresses.retain(|a| {
            a.header.family == AddressFamily::Inet && !a.header.flags.contains(AddressHeaderFlags::Permanent)
        });
        let leased = BTreeSet::from_iter(addresses.iter().map(|address| Some(address.header.index)));
        let (mut found, link) = (found.into_inner(), |route: &HostRoute| Some(route.next_hop?.link));
        let uplinks = BTreeSet::from_iter(
            found
                .iter()
                .filter(|(route, _)| !route.is_throw && is_default_route(route.network))
                .map(|(route, _)| link(route)),
        );
        // A DHCP server that sends routes can leave out the default one, so a route to a public network also marks an uplink.
        let is_uplink = |route: &HostRoute| uplinks.contains(&link(route)) || is_public(route);
        let is_suspect = |route: &HostRoute| {
            leased.contains(&link(route))
                || is_public(route) && uplinks.contains(&link(route)) && route.next_hop.is_some()
        };
        found.retain(|(route, origin)| {
            // A `throw` route only narrows an exception, so its origin does not matter.
            route.is_throw
                || is_default_route(route.network)
                || fits(route) && !origin.may_be_the_network(is_uplink(route), is_suspect(route))
        });
        self.routes = found.into_iter().map(|(route, _)| route).collect();
        self.expires = since_boot() + Duration::from_secs(public.get() / ROUTES_PER_SECOND);
        Ok(())
    }
}

fn is_public(route: &HostRoute) -> bool {
    !route.is_throw && !is_default_route(route.network) && !is_private(route.network.addr())
}

fn parse(family: Family, bytes: &[u8]) -> Option<(HostRoute, Origin)> {
    let header = RouteHeader::parse(bytes)
        .ok()
        .filter(|h| h.address_family == address_family(family) && u8::from(h.protocol) != POLICY_PROTOCOL)?;
    let is_throw = header.kind == RouteType::Throw;
    let decides =
        matches!(header.kind, RouteType::Unicast | RouteType::BlackHole | RouteType::Unreachable | RouteType::Prohibit);
    let attributes = bytes.get(ROUTE_HEADER_BYTES..).filter(|_| decides || is_throw)?;
    let value = |kind| netlink::attribute(attributes, kind);
    let number = |kind| value(kind)?.first_chunk().copied().map(u32::from_ne_bytes);
    let address = value(libc::RTA_DST).map_or(Some(family.everything().addr()), ip::address)?;
    let route = HostRoute {
        network: IpNet::new(address, header.destination_prefix_length).ok()?,
        table: number(libc::RTA_TABLE)?,
        next_hop: number(libc::RTA_OIF)
            .filter(|_| header.kind == RouteType::Unicast)
            .map(|link| NextHop { link, gateway: value(libc::RTA_GATEWAY).and_then(ip::address) }),
        is_throw,
    };
    Some((
        route,
        Origin {
            protocol: header.protocol,
            has_source: value(libc::RTA_PREFSRC).is_some() || header.source_prefix_length > 0,
        },
    ))
}
