//! Comparisons and arithmetic of networks.

use ipnet::IpNet;
use std::{net::IpAddr, sync::LazyLock};

/// Returns whether a network is a default route, or so large a part of one that a few such networks would replace it.
pub fn is_default_route(network: IpNet) -> bool {
    network.prefix_len() < if network.addr().is_ipv4() { 8 } else { 7 }
}

pub fn overlap(one: IpNet, other: IpNet) -> bool {
    one.contains(&other) || other.contains(&one)
}

/// Returns the ranges of RFC 1918, RFC 6598 and RFC 4193.
pub fn private_ranges() -> impl Iterator<Item = IpNet> {
    let v4 = [([10, 0], 8), ([172, 16], 12), ([192, 168], 16), ([100, 64], 10)];
    let v4 = v4.map(|([first, second], length)| IpNet::new_assert(IpAddr::from([first, second, 0, 0]), length));
    v4.into_iter().chain([IpNet::new_assert(IpAddr::from([0xfc00, 0, 0, 0, 0, 0, 0, 0]), 7)])
}

pub fn is_private(ip: IpAddr) -> bool {
    private_ranges().any(|range| range.contains(&ip))
}

pub fn is_link_local(ip: IpAddr) -> bool {
    match ip {
        IpAddr::V4(v4) => v4.is_link_local(),
        IpAddr::V6(v6) => v6.is_unicast_link_local(),
    }
}

/// Returns whether an address is private or link-local, so that only nearby hosts can reach it.
pub fn is_private_or_link_local(ip: IpAddr) -> bool {
    is_link_local(ip) || is_private(ip)
}

/// Returns whether an address can belong to one host that routers can reach. It must not be unspecified, loopback,
/// link-local, multicast, broadcast or in `0.0.0.0/8`.
pub fn is_routable_host(ip: IpAddr) -> bool {
    let is_special = ip.is_unspecified() || ip.is_loopback() || ip.is_multicast() || is_link_local(ip);
    !is_special && !matches!(ip, IpAddr::V4(v4) if v4.is_broadcast() || v4.octets()[0] == 0)
}

/// Returns what a rate limit counts as one sender: an IPv4 address, or the /64 prefix of an IPv6 address.
pub fn source_prefix(ip: IpAddr) -> IpAddr {
    match ip.to_canonical() {
        IpAddr::V6(v6) => IpAddr::V6((v6.to_bits() & (u128::MAX << 64)).into()),
        v4 => v4,
    }
}

/// Returns whether an address is in the ranges of RFC 1918 or RFC 4193, also if it is IPv4-mapped. Unlike [`is_private`],
/// this excludes the range of carrier-grade NAT, which a provider's other customers use too.
pub fn is_site_private(ip: IpAddr) -> bool {
    match ip.to_canonical() {
        IpAddr::V4(ip) => ip.is_private(),
        IpAddr::V6(ip) => ip.is_unique_local(),
    }
}

/// Returns the global unicast networks, which exclude the private, the link-local and the loopback ranges.
pub fn internet() -> &'static [IpNet] {
    static NETWORKS: LazyLock<Vec<IpNet>> = LazyLock::new(|| {
        let v4 = |([first, second], length): ([u8; 2], u8)| IpNet::new_assert([first, second, 0, 0].into(), length);
        let special = [([0, 0], 8), ([127, 0], 8), ([169, 254], 16), ([224, 0], 3)].map(v4);
        let mut networks = without(v4(([0, 0], 0)), &Vec::from_iter(private_ranges().chain(special)));
        networks.push(IpNet::new_assert([0x2000, 0, 0, 0, 0, 0, 0, 0].into(), 3));
        networks
    });
    &NETWORKS
}

/// Returns whether `inner` lies within `outer` and is smaller.
pub fn is_part_of(inner: IpNet, outer: IpNet) -> bool {
    inner != outer && outer.contains(&inner)
}

pub fn is_single_address(network: IpNet) -> bool {
    network.prefix_len() == network.max_prefix_len()
}

/// Returns the fewest networks that make up `network` without `holes`.
pub fn without(network: IpNet, holes: &[IpNet]) -> Vec<IpNet> {
    let holes = Vec::from_iter(holes.iter().copied().filter(|hole| overlap(*hole, network)));
    if holes.is_empty() {
        vec![network]
    } else if holes.iter().any(|hole| hole.contains(&network)) {
        vec![]
    } else {
        network.subnets(network.prefix_len() + 1).into_iter().flatten().flat_map(|half| without(half, &holes)).collect()
    }
}
