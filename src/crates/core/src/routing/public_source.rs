//! Lets a server appear to other servers with the address that 1:1 NAT gives it by plain routing (dataplane.md §4).

use super::{Forwarding, is_single_address};
use ipnet::IpNet;
use std::net::IpAddr;

/// A translation of the source of this host's own traffic to one server.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PublicSource {
    pub own: IpNet,
    pub public: IpAddr,
    pub server: IpAddr,
}

impl PublicSource {
    /// Returns a translation for each route to a single address. A route with a source network would no longer match.
    pub fn all(forwarding: &Forwarding) -> impl Iterator<Item = Self> {
        forwarding.sites.public_sources.iter().flat_map(|(&own, &public)| {
            let routes = forwarding.routes().iter().filter(|route| route.source.is_none() && route.ports.is_any());
            let servers = routes.filter_map(|route| route.dest).filter(|dest| is_single_address(*dest));
            servers.filter(move |dest| dest.addr().is_ipv4() == public.is_ipv4()).map(move |dest| Self {
                own,
                public,
                server: dest.addr(),
            })
        })
    }

    /// Returns the address under which the target peer learns of `client`.
    pub fn of(forwarding: &Forwarding, client: IpAddr, server: IpAddr) -> IpAddr {
        Self::all(forwarding)
            .find(|found| found.own.contains(&client) && found.server == server)
            .map_or(client, |found| found.public)
    }
}
