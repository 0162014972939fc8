//! Reads and writes the routes in Arctic's routing tables.

use crate::rtnl::{Rtnl, address_family, attribute};
use arctic_host::kernel::{Family, KernelError, LOCK_TABLES, POLICY_PROTOCOL, POLICY_TABLES, PolicyItem};
use rtnetlink::{
    RouteMessageBuilder,
    packet_route::route::{RouteAddress, RouteAttribute, RouteHeader, RouteMessage, RouteScope, RouteType},
};
use std::net::IpAddr;

pub(crate) const TABLE_MAIN: u32 = 254;
/// The index of the loopback interface, which is the same in every network namespace.
pub(crate) const LOOPBACK_INDEX: u32 = 1;

/// Returns the kernel routes of one address family that captured packets may take, each with the netlink message
/// that `delete` needs.
pub(crate) fn read(rtnl: &Rtnl, family: Family) -> Result<Vec<(PolicyItem, RouteMessage)>, KernelError> {
    let is_ours = |route: &[u8]| RouteHeader::parse(route).is_ok_and(|h| u8::from(h.protocol) == POLICY_PROTOCOL);
    let mut found = vec![];
    for table in POLICY_TABLES.filter(|table| *table != super::spare_routes::TABLE && !LOCK_TABLES.contains(table)) {
        let routes = list(rtnl, family, table, is_ours, "reading routes")?;
        found.extend(routes.into_iter().map(|route| (policy_item(family, table, &route), route)));
    }
    Ok(found)
}

/// Lists the routes of one table. The kernel does the filtering, so a million routes in other tables cost nothing.
pub(crate) fn list(
    rtnl: &Rtnl,
    family: Family,
    table: u32,
    keep: impl Fn(&[u8]) -> bool,
    attempted: &str,
) -> Result<Vec<RouteMessage>, KernelError> {
    rtnl.list_where(attempted, keep, |handle| {
        handle.route().dump().match_family(address_family(family)).match_table(table).execute()
    })
}

pub(crate) fn builder(family: Family, table: u32) -> RouteMessageBuilder<IpAddr> {
    let mut builder = RouteMessageBuilder::<IpAddr>::new_static().table_id(table);
    builder.get_mut().header.address_family = address_family(family);
    builder
}

/// Adds the route `default dev <device> table <table>` or, without a device, `local default dev lo table <table>`.
pub(crate) fn add_default(rtnl: &Rtnl, family: Family, table: u32, device: Option<u32>) -> Result<(), KernelError> {
    let (scope, kind, attempted) = match device {
        Some(device) => {
            let attempted = format!("adding the {family:?} default route via device {device} to table {table}");
            (RouteScope::Link, RouteType::Unicast, attempted)
        }
        None => {
            let attempted = format!("adding the {family:?} local default route to table {table}");
            (RouteScope::Host, RouteType::Local, attempted)
        }
    };
    let route = builder(family, table).protocol(POLICY_PROTOCOL.into()).scope(scope).kind(kind);
    let route = route.output_interface(device.unwrap_or(LOOPBACK_INDEX)).build();
    rtnl.change(attempted, |handle| handle.route().add(route).execute())
}

/// Deletes a route from the kernel, identifying it by the netlink message in which the kernel listed it.
pub(crate) fn delete(rtnl: &Rtnl, item: &PolicyItem, route: &RouteMessage) -> Result<(), KernelError> {
    rtnl.change(format!("deleting route {item:?}"), |handle| handle.route().del(route.clone()).execute())
}

fn policy_item(family: Family, table: u32, route: &RouteMessage) -> PolicyItem {
    let RouteMessage { header, attributes, .. } = route;
    let matches_all = header.destination_prefix_length == 0 && header.source_prefix_length == 0 && header.tos == 0;
    let has_gateway = attribute!(attributes, RouteAttribute::Gateway).is_some();
    match (header.kind, attribute!(attributes, RouteAttribute::Oif).copied()) {
        (RouteType::Local, Some(LOOPBACK_INDEX)) if matches_all => PolicyItem::LocalDefault { family, table },
        (RouteType::Unicast, Some(device)) if matches_all && !has_gateway => {
            PolicyItem::DeviceDefault { family, table, device }
        }
        _ => PolicyItem::UnknownRoute { family, table },
    }
}

/// Returns a route's table number from its attribute. The header holds only numbers below 256, but the kernel always
/// sends the attribute too.
pub(crate) fn table_of(route: &RouteMessage) -> Option<u32> {
    attribute!(route.attributes, RouteAttribute::Table).copied()
}

pub(crate) fn gateway(attributes: &[RouteAttribute]) -> Option<IpAddr> {
    attribute!(attributes, RouteAttribute::Gateway).and_then(ip_address)
}

pub(super) fn ip_address(address: &RouteAddress) -> Option<IpAddr> {
    match address {
        RouteAddress::Inet(v4) => Some(IpAddr::V4(*v4)),
        RouteAddress::Inet6(v6) => Some(IpAddr::V6(*v6)),
        _ => None,
    }
}
