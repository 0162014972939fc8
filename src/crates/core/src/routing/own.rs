//! Networks in which the host itself is: a route that covers one among others leaves it alone (dataplane.md §8).

use ipnet::IpNet;
use std::{collections::BTreeSet, net::IpAddr};

/// Whether a route with these CIDRs covers a network without naming it, or a part of it.
pub fn covers_among_others(source: Option<IpNet>, dest: Option<IpNet>, network: IpNet) -> bool {
    match dest {
        Some(dest) => dest.prefix_len() < network.prefix_len() && dest.contains(&network),
        None => source.is_none_or(|source| source.addr().is_ipv4() == network.addr().is_ipv4()),
    }
}

/// The smallest of these networks that holds an address.
pub fn network_of(networks: &BTreeSet<IpNet>, ip: IpAddr) -> Option<IpNet> {
    networks.iter().filter(|network| network.contains(&ip)).max_by_key(|network| network.prefix_len()).copied()
}
