//! The host's local networks. A route that covers such a network only as part of a wider prefix does not capture its
//! traffic (dataplane.md §8).

use ipnet::IpNet;
use std::{collections::BTreeSet, net::IpAddr};

/// Returns whether a route with these CIDRs covers the local network `network` only as part of a wider prefix, rather
/// than naming that network or a subnet of it.
pub fn covers_among_others(source: Option<IpNet>, dest: Option<IpNet>, network: IpNet) -> bool {
    match dest {
        Some(dest) => dest.prefix_len() < network.prefix_len() && dest.contains(&network),
        None => source.is_none_or(|source| source.addr().is_ipv4() == network.addr().is_ipv4()),
    }
}

/// Returns the smallest of `networks` that contains `ip`.
pub fn network_of(networks: &BTreeSet<IpNet>, ip: IpAddr) -> Option<IpNet> {
    networks.iter().filter(|network| network.contains(&ip)).max_by_key(|network| network.prefix_len()).copied()
}
