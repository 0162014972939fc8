//! Manages routing table 612, which holds a copy of one of the host's default routes for each address family.
//!
//! For IPv4, it replaces the default route of a dead uplink while a service fails open. For IPv6, it routes packets from alias
//! addresses on a host like OpenWrt, whose default routes apply only to sources in the provider's prefixes.

use super::{
    host_routes::{next_hop, only_hop},
    route, rule,
};
use crate::{net::FAR_AWAY, rtnl::Rtnl};
use arctic_core::routing::NextHop;
use arctic_host::kernel::{Family, KernelError, POLICY_PROTOCOL, alias_network};
use rtnetlink::packet_route::{
    route::{RouteAttribute, RouteFlags, RouteHeader, RouteType},
    rule::RuleAttribute,
};
use std::net::{Ipv6Addr, UdpSocket};

pub(crate) const TABLE: u32 = 612;
/// The priorities of three rules: the main table without its default routes, then this table for IPv4 and for the IPv6 aliases.
pub(crate) const PRIORITIES: [u32; 3] = [32_764, 32_765, 61_001];

pub(crate) fn set_direct_line(rtnl: &Rtnl, link: Option<u32>) -> Result<(), KernelError> {
    let hops = if link.is_some() { default_hops(rtnl, Family::V4)? } else { vec![] };
    set(rtnl, Family::V4, hops.into_iter().find(|hop| Some(hop.link) == link))
}

pub(crate) fn route_aliases(rtnl: &Rtnl, on: bool, exempt_mark: u32) -> Result<(), KernelError> {
    // The aliases need the route if a socket can connect although a route lookup without a source fails. A socket retries with a
    // source address, so it also finds the routes for a source prefix. Connecting a UDP socket sends nothing.
    let [_, far] = FAR_AWAY;
    let connects = || UdpSocket::bind((Ipv6Addr::UNSPECIFIED, 0)).and_then(|socket| socket.connect((far, 9))).is_ok();
    let is_needed = on && connects() && next_hop(rtnl, far, exempt_mark)?.is_none();
    set(rtnl, Family::V6, if is_needed { default_hops(rtnl, Family::V6)?.first().copied() } else { None })
}

fn default_hops(rtnl: &Rtnl, family: Family) -> Result<Vec<NextHop>, KernelError> {
    let is_default = |route: &[u8]| {
        RouteHeader::parse(route).is_ok_and(|h| h.destination_prefix_length == 0 && h.kind == RouteType::Unicast)
    };
    Ok(route::list(rtnl, family, route::TABLE_MAIN, is_default, "reading default routes")?
        .iter()
        .filter_map(only_hop)
        .collect())
}

pub(crate) fn set(rtnl: &Rtnl, family: Family, hop: Option<NextHop>) -> Result<(), KernelError> {
    let [main, direct, aliases] = PRIORITIES;
    let wanted = match family {
        _ if hop.is_none() => vec![],
        Family::V4 => vec![main, direct],
        Family::V6 => vec![aliases],
    };
    let is_ours = |route: &[u8]| RouteHeader::parse(route).is_ok_and(|h| u8::from(h.protocol) == POLICY_PROTOCOL);
    let (routes, rules) =
        (route::list(rtnl, family, TABLE, is_ours, "reading routes")?, rule::read_spare(rtnl, family)?);
    if routes.iter().map(only_hop).eq(hop.map(Some)) && rules.len() == wanted.len() {
        return Ok(());
    }
    let attempted = || format!("changing the {family:?} default route of table {TABLE}");
    for old in rules.into_iter().rev() {
        rtnl.change(attempted(), |handle| handle.rule().del(old).execute())?;
    }
    for old in routes {
        rtnl.change(attempted(), |handle| handle.route().del(old).execute())?;
    }
    let Some(NextHop { link, gateway }) = hop else { return Ok(()) };
    let mut route = route::builder(family, TABLE).protocol(POLICY_PROTOCOL.into()).output_interface(link).build();
    route.attributes.extend(gateway.map(|ip| RouteAttribute::Gateway(ip.into())));
    route.header.flags.set(RouteFlags::OnLink, gateway.is_some_and(|ip| ip.is_ipv4()));
    rtnl.change(attempted(), |handle| handle.route().add(route).execute())?;
    wanted.into_iter().try_for_each(|priority| {
        rtnl.change(attempted(), |handle| {
            let table = if priority == main { route::TABLE_MAIN } else { TABLE };
            let mut request = handle.rule().add(rule::builder(family, priority).table_id(table).build());
            let message = request.message_mut();
            message.attributes.extend((priority == main).then_some(RuleAttribute::SuppressPrefixLen(0)));
            if priority == aliases {
                message.header.src_len = alias_network(family).prefix_len();
                message.attributes.push(RuleAttribute::Source(alias_network(family).network()));
            }
            request.execute()
        })
    })
}
