//! Asks the kernel by which interfaces a TCP socket of the agent would leave. A target peer does so for every connection, so the
//! request is written by hand. The constants come from `linux/rtnetlink.h`.

use crate::{
    egress::source_towards,
    failed,
    netlink::{Message, NLM_F_ACK, Netlink, attribute},
    uplinks::{filters_with_mark, has_strict_filter},
};
use arctic_core::wire::ip::{TCP, octets};
use arctic_host::kernel::KernelError;
use libc::NETLINK_ROUTE;
use rustix::net::netdevice::index_to_name;
use std::{
    net::{IpAddr, SocketAddr},
    os::unix::net::UnixDatagram,
};

const RTA_IP_PROTO: u16 = 27;
const RTA_DPORT: u16 = 29;
/// Asks for the route as the table has it, with all its next hops.
const RTM_F_FIB_MATCH: u32 = 0x2000;
const HEADER_BYTES: usize = 12;
const TYPE_OFFSET: usize = 7;
const NEXT_HOP_BYTES: usize = 8;

/// Looks up routes over a socket that is opened at the first use.
#[derive(Default)]
pub struct SocketRoutes(Option<Netlink>);

impl SocketRoutes {
    /// Returns whether a connection with this fwmark can reach `dest` by `link`. `None` stands for this host itself.
    pub fn leads_by(&mut self, link: Option<u32>, dest: SocketAddr, mark: u32) -> Result<bool, KernelError> {
        if self.look_up(None, dest, mark, None)?.contains(&link) {
            return Ok(true);
        }

        // A socket is routed again once it has a source, for which the host may have rules or routes.
        let Some(source) = source_towards(dest, mark, None) else { return Ok(false) };
        Ok(self.look_up(Some(source), dest, mark, None)?.contains(&link))
    }

    /// Returns whether a connection with this fwmark has a route to `dest` once it is bound to `link`.
    pub fn can_bind_to(&mut self, link: u32, dest: SocketAddr, mark: u32) -> Result<bool, KernelError> {
        Ok(self.look_up(None, dest, mark, Some(link))?.contains(&Some(link))
            || self.leads_by(Some(link), dest, mark)?)
    }

    /// Returns the name of `link` if its reverse-path filter would drop the replies of such a connection. A strict filter checks
    /// them without their fwmark, unless `src_valid_mark` is on.
    pub fn filtering_link(&mut self, link: u32, dest: SocketAddr, mark: u32) -> Result<Option<String>, KernelError> {
        let name = dest.is_ipv4().then(|| index_to_name(UnixDatagram::unbound().ok()?, link).ok()).flatten();
        let Some(name) = name.filter(|name| has_strict_filter(name) && !filters_with_mark(name)) else {
            return Ok(None);
        };

        let way_back = self.look_up(source_towards(dest, mark, Some(link)), dest, 0, None)?;
        Ok((!way_back.contains(&Some(link))).then_some(name))
    }

    fn look_up(
        &mut self,
        source: Option<IpAddr>,
        dest: SocketAddr,
        mark: u32,
        bound_to: Option<u32>,
    ) -> Result<Vec<Option<u32>>, KernelError> {
        let attempted = "looking up the route to a server";
        let netlink = self.0.take().map_or_else(|| Netlink::open(NETLINK_ROUTE), Ok);
        let netlink = self.0.insert(netlink.map_err(|e| failed(attempted, &e))?);
        let (family, bits) = if dest.is_ipv4() { (libc::AF_INET, 32) } else { (libc::AF_INET6, 128) };

        let found = netlink.list(libc::RTM_GETROUTE, NLM_F_ACK, attempted, |w| {
            w.raw(&[family as u8, bits, source.map_or(0, |_| bits), 0, 0, 0, 0, 0]);
            w.raw(&RTM_F_FIB_MATCH.to_ne_bytes());
            w.bytes(libc::RTA_DST, &octets(dest.ip()));
            source.into_iter().for_each(|source| w.bytes(libc::RTA_SRC, &octets(source)));
            bound_to.into_iter().for_each(|link| w.bytes(libc::RTA_OIF, &link.to_ne_bytes()));
            w.bytes(libc::RTA_MARK, &mark.to_ne_bytes());
            w.bytes(RTA_IP_PROTO, &[TCP]);
            w.bytes(RTA_DPORT, &dest.port().to_be_bytes());
        });
        match found {
            Err(e) if super::host_routes::means_no_route(&e) => Ok(vec![]),
            found => Ok(found?.first().map_or(vec![], links_of)),
        }
    }
}

fn links_of(route: &Message) -> Vec<Option<u32>> {
    let Some((header, attributes)) = route.payload.split_at_checked(HEADER_BYTES) else { return vec![] };
    if header[TYPE_OFFSET] != libc::RTN_UNICAST {
        return vec![None];
    }

    let only = attribute(attributes, libc::RTA_OIF).and_then(|index| index.first_chunk().copied());
    let mut indexes = Vec::from_iter(only);
    let mut hops = attribute(attributes, libc::RTA_MULTIPATH).unwrap_or_default();
    while let Some(&[first, second, _, _, ref index @ ..]) = hops.first_chunk::<NEXT_HOP_BYTES>() {
        indexes.push(*index);
        let length = usize::from(u16::from_ne_bytes([first, second])).max(NEXT_HOP_BYTES);
        hops = hops.get(length..).unwrap_or_default();
    }
    indexes.into_iter().map(|index| Some(u32::from_ne_bytes(index))).collect()
}
