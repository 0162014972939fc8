//! Reads the networks that other programs route outside the main table, as a mesh VPN does for its peers.

use super::{route, rule};
use crate::rtnl::ROUTE_HEADER_BYTES;
use crate::{
    failed,
    netlink::{self, NLM_F_DUMP, NLM_F_REQUEST, Writer},
    netlink_socket::NetlinkSocket,
    rtnl::{Rtnl, address_family},
};
use arctic_core::wire::ip;
use arctic_host::kernel::{Family, KernelError};
use ipnet::IpNet;
use rtnetlink::packet_route::route::{RouteHeader, RouteType};
use std::{collections::BTreeSet, io};

/// A table with more routes than this is left out, and is not read to its end. It may hold a full BGP feed.
const ROUTES_MAX: usize = 4096;

/// Returns the networks in the tables that other programs' policy rules select, and the destinations of those rules.
pub(crate) fn networks(rtnl: &Rtnl) -> Result<BTreeSet<IpNet>, KernelError> {
    let mut networks = BTreeSet::new();
    for family in Family::BOTH {
        networks.extend(rule::read_selective(rtnl, family)?.iter().filter_map(|rule| rule.selector.dest));

        let mut tables: BTreeSet<u32> =
            rule::read_foreign(rtnl, family)?.iter().filter_map(|rule| rule.table).collect();
        tables.remove(&route::TABLE_MAIN);
        tables.remove(&libc::RT_TABLE_LOCAL.into());
        for table in tables {
            networks
                .extend(networks_in(family, table).map_err(|e| failed(format!("reading routing table {table}"), &e))?);
        }
    }
    Ok(networks)
}

fn networks_in(family: Family, table: u32) -> io::Result<Vec<IpNet>> {
    let mut request = Writer::default();
    request.message(libc::RTM_GETROUTE, NLM_F_REQUEST | NLM_F_DUMP, 0, |w| {
        let mut header = [0; ROUTE_HEADER_BYTES];
        header[0] = address_family(family).into();
        w.raw(&header);
        w.bytes(libc::RTA_TABLE, &table.to_ne_bytes());
    });

    // The only way to abandon a dump is to close its socket, so each table gets its own.
    let dump = NetlinkSocket::open(libc::NETLINK_ROUTE)?;
    dump.socket.set_netlink_strict_chk(true)?;
    dump.send(&request.bytes)?;

    let mut routes = vec![];
    while let Some(datagram) = dump.receive()? {
        for message in netlink::messages(&datagram) {
            if message.kind == libc::RTM_NEWROUTE {
                routes.push(unicast_network(&message.payload));
            } else if let Some(refusal) = netlink::parse_error(&message).filter(|e| e.errno != libc::ENOENT) {
                return Err(io::Error::from_raw_os_error(refusal.errno));
            }
        }
        if routes.len() > ROUTES_MAX {
            return Ok(vec![]);
        }
    }
    Ok(routes.into_iter().flatten().collect())
}

fn unicast_network(route: &[u8]) -> Option<IpNet> {
    let header = RouteHeader::parse(route).ok().filter(|header| header.kind == RouteType::Unicast)?;
    let dest = netlink::attribute(route.get(ROUTE_HEADER_BYTES..)?, libc::RTA_DST)?;
    IpNet::new(ip::address(dest)?, header.destination_prefix_length).ok()
}
