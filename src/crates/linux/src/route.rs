//! Routes in our tables over rtnetlink (`linux/rtnetlink.h`), and what rules, routes and links share.

use super::netlink::{CREATE_NEW, Message, NLM_F_DUMP, Netlink, attribute};
use arctic_core::wire::ip::address;
use arctic_host::kernel::{DefaultRoute, Family, KernelError, POLICY_PROTOCOL, POLICY_TABLES, PolicyItem};
use libc::{
    RTA_GATEWAY, RTA_MULTIPATH, RTA_OIF, RTA_PRIORITY, RTA_TABLE, RTM_DELROUTE, RTM_DELRULE, RTM_GETROUTE,
    RTM_NEWROUTE, RTN_LOCAL, RTN_UNICAST,
};

const HEADER_BYTES: usize = 12;
const TABLE_MAIN: u32 = 254;
const SCOPE_LINK: u8 = 253;
const SCOPE_HOST: u8 = 254;
/// In every namespace.
const LOOPBACK_INDEX: u32 = 1;

/// An object of ours as the kernel listed it; its payload names it exactly.
#[derive(Debug, Clone)]
pub struct Found {
    pub item: PolicyItem,
    pub payload: Vec<u8>,
}

/// Our routes of one family in all our tables.
pub fn read(netlink: &Netlink, family: Family) -> Result<Vec<Found>, KernelError> {
    let mut found = vec![];
    for table in POLICY_TABLES {
        found.extend(list(netlink, family, table, "reading routes")?.iter().filter_map(parse));
    }
    Ok(found)
}

/// A table at a time: the kernel filters, so a host with a million foreign routes costs nothing.
fn list(netlink: &Netlink, family: Family, table: u32, attempted: &str) -> Result<Vec<Message>, KernelError> {
    netlink.list(RTM_GETROUTE, NLM_F_DUMP, attempted, |w| {
        w.raw(&[address_family(family), 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0]);
        w.bytes(RTA_TABLE, &table.to_ne_bytes());
    })
}

/// `default dev <device> table <table>`; without a device `local default dev lo table <table>`.
pub fn add_default(netlink: &Netlink, family: Family, table: u32, device: Option<u32>) -> Result<(), KernelError> {
    let (scope, kind, attempted) = match device {
        Some(device) => {
            let attempted = format!("adding the default route of {family:?} by device {device} to table {table}");
            (SCOPE_LINK, RTN_UNICAST, attempted)
        }
        None => (SCOPE_HOST, RTN_LOCAL, format!("adding the local default route of {family:?} to table {table}")),
    };
    netlink.change(RTM_NEWROUTE, CREATE_NEW, attempted, |w| {
        w.raw(&[address_family(family), 0, 0, 0, 0, POLICY_PROTOCOL, scope, kind, 0, 0, 0, 0]);
        w.bytes(RTA_TABLE, &table.to_ne_bytes());
        w.bytes(RTA_OIF, &device.unwrap_or(LOOPBACK_INDEX).to_ne_bytes());
    })
}

/// The preferred default route in the main table.
pub fn default_route(netlink: &Netlink, family: Family) -> Result<Option<DefaultRoute>, KernelError> {
    let routes = list(netlink, family, TABLE_MAIN, "reading the default route")?;
    let of_family = routes.iter().filter(|m| m.payload.first() == Some(&address_family(family)));
    Ok(of_family.filter_map(parse_default).min_by_key(|(metric, route)| (*metric, route.link)).map(|(_, route)| route))
}

/// A default route in the main table, and its metric.
fn parse_default(message: &Message) -> Option<(u32, DefaultRoute)> {
    let header = message.payload.get(..HEADER_BYTES)?;
    let attributes = message.payload.get(HEADER_BYTES..)?;
    let everywhere = header[1] == 0 && header[7] == RTN_UNICAST && table_of(message) == Some(TABLE_MAIN);
    // The first next hop of several: length, flags, weight, index.
    let first_hop = || ne32(attribute(attributes, RTA_MULTIPATH)?.get(4..8)?);
    let link = attribute(attributes, RTA_OIF).and_then(ne32).or_else(first_hop)?;
    let gateway = attribute(attributes, RTA_GATEWAY).and_then(address);
    let metric = attribute(attributes, RTA_PRIORITY).and_then(ne32).unwrap_or(0);
    (message.kind == RTM_NEWROUTE && everywhere).then_some((metric, DefaultRoute { link, gateway }))
}

/// Deletes exactly the route or rule that was read.
pub fn delete(netlink: &Netlink, found: &Found) -> Result<(), KernelError> {
    let (kind, noun) = match found.item {
        PolicyItem::Rule { .. } => (RTM_DELRULE, "policy rule"),
        _ => (RTM_DELROUTE, "route"),
    };
    netlink.change(kind, 0, format!("deleting {noun} {:?}", found.item), |w| w.raw(&found.payload))
}

/// None for a foreign route.
fn parse(message: &Message) -> Option<Found> {
    let table = table_of(message)?;
    let header = message.payload.get(..HEADER_BYTES)?;
    if message.kind != RTM_NEWROUTE || header[5] != POLICY_PROTOCOL || !POLICY_TABLES.contains(&table) {
        return None;
    }
    let family = family_of(header[0])?;
    let leaves_by = attribute(message.payload.get(HEADER_BYTES..)?, RTA_OIF).and_then(ne32);
    let plain = header[1..4] == [0; 3];
    let gateway = attribute(message.payload.get(HEADER_BYTES..)?, RTA_GATEWAY);
    let item = match (header[7], leaves_by) {
        (RTN_LOCAL, Some(LOOPBACK_INDEX)) if plain => PolicyItem::LocalDefault { family, table },
        (RTN_UNICAST, Some(device)) if plain && gateway.is_none() => {
            PolicyItem::DeviceDefault { family, table, device }
        }
        _ => PolicyItem::UnknownRoute { family, table },
    };
    Some(Found { item, payload: message.payload.clone() })
}

/// The table of a route message.
pub fn table_of(message: &Message) -> Option<u32> {
    attribute(message.payload.get(HEADER_BYTES..)?, RTA_TABLE).and_then(ne32)
}

pub fn address_family(family: Family) -> u8 {
    match family {
        Family::V4 => libc::AF_INET as u8,
        Family::V6 => libc::AF_INET6 as u8,
    }
}

pub fn family_of(number: u8) -> Option<Family> {
    Family::BOTH.into_iter().find(|f| address_family(*f) == number)
}

pub fn ne32(bytes: &[u8]) -> Option<u32> {
    bytes.try_into().ok().map(u32::from_ne_bytes)
}
