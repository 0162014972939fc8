//! Decides which source address a server's forwarded traffic has at another server (dataplane.md §4).
//!
//! A *server* is a host that offers only single addresses, as `up --host-to-host` makes it do.

use super::Forwarding;
use crate::model::PeerId;
use std::net::IpAddr;

/// Each address takes one conntrack label.
pub(crate) const SERVER_ADDRESSES_MAX: usize = 16;

/// An address to which a server may masquerade the flows that it forwards.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ServerAddress {
    pub own: IpAddr,
    /// The address that other servers see, which differs behind 1:1 NAT.
    pub shown: IpAddr,
}

impl ServerAddress {
    /// Returns the offered addresses of this host, or none if it is no server.
    pub fn all(forwarding: &Forwarding) -> impl Iterator<Item = Self> {
        let sites = &forwarding.sites;
        let of_offer = |shown| {
            let behind_nat = sites.public_sources.iter().find(|(_, public)| **public == shown);
            Self { own: behind_nat.map_or(shown, |(own, _)| own.addr()), shown }
        };
        sites.server_addresses().map(of_offer).take(SERVER_ADDRESSES_MAX)
    }
}

/// Returns whether a flow of the peer `from` that cannot keep its client's address must keep its alias even if this server
/// forwards it, as to a container. This host's own address would make a stranger count as local.
pub fn shows_alias(forwarding: &Forwarding, from: PeerId, dest: IpAddr) -> bool {
    forwarding.sites.server_addresses().any(|own| own == dest) && forwarding.sites.is_server(from)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::routing::{Owner, SiteMap};

    fn ip(text: &str) -> IpAddr {
        text.parse().unwrap()
    }

    fn offering(networks: &[&str], change: impl FnOnce(&mut SiteMap)) -> Forwarding {
        let mut sites = SiteMap::default();
        sites.keeps_for_host = true;
        sites.keep_addresses_in(networks.iter().map(|network| network.parse().unwrap()).collect());
        change(&mut sites);

        let mut forwarding = Forwarding::default();
        forwarding.set_sites(sites);
        forwarding
    }

    #[test]
    fn a_server_behind_nat_shows_its_public_address_and_a_gateway_is_no_server() {
        let server = offering(&["198.51.100.10/32", "2001:db8::10/128"], |sites| {
            sites.insert_public_address(ip("198.51.100.10"), ip("10.0.0.5"));
        });
        let found = Vec::from_iter(ServerAddress::all(&server).map(|address| [address.own, address.shown]));
        assert_eq!(found, [[ip("10.0.0.5"), ip("198.51.100.10")], [ip("2001:db8::10"); 2]]);

        let gateway = offering(&["198.51.100.10/32", "10.1.0.0/24"], |_| {});
        assert_eq!(ServerAddress::all(&gateway).count(), 0);
    }

    #[test]
    fn only_the_clients_of_another_server_get_an_alias() {
        let [server, gateway, laptop] = [1, 2, 3].map(|n| PeerId::from_bytes([n; 16]));
        let forwarding = offering(&["198.51.100.10/32"], |sites| {
            for (network, peer) in [("203.0.113.20/32", server), ("10.2.0.0/24", gateway), ("192.0.2.1/32", gateway)] {
                sites.insert(network.parse().unwrap(), Owner::Peer(peer));
            }
        });

        let to_host = [server, gateway, laptop].map(|from| shows_alias(&forwarding, from, ip("198.51.100.10")));
        assert_eq!(to_host, [true, false, false]);
        assert!(!shows_alias(&forwarding, server, ip("198.51.100.11")));
    }
}
