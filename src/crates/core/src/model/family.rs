//! The two IP versions, and the addresses that Arctic reserves in each.

use ipnet::IpNet;
use std::net::IpAddr;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Family {
    V4,
    V6,
}

impl Family {
    pub const BOTH: [Family; 2] = [Family::V4, Family::V6];

    pub fn of(ip: std::net::IpAddr) -> Self {
        if ip.is_ipv4() { Family::V4 } else { Family::V6 }
    }

    /// The network of all its addresses.
    pub fn everything(self) -> IpNet {
        match self {
            Family::V4 => IpNet::V4(Default::default()),
            Family::V6 => IpNet::V6(Default::default()),
        }
    }

    pub const fn name(self) -> &'static str {
        match self {
            Family::V4 => "IPv4",
            Family::V6 => "IPv6",
        }
    }
}

/// Where the exit of the IP tunnel puts clients, each under an address of its own, so that clients of two peers may have
/// the same one (dataplane.md §3). IPv4: a part of 240.0.0.0/4, which is reserved (RFC 1112 §4) and on no host; IPv6: a
/// unique local prefix (RFC 4193) of our own, `arctic` in ASCII behind `fd`.
pub fn alias_network(family: Family) -> IpNet {
    match family {
        Family::V4 => IpNet::new_assert(IpAddr::from([251, 97, 0, 0]), 16),
        Family::V6 => IpNet::new_assert(IpAddr::from([0xfd61, 0x7263, 0x7469, 0x6300, 0, 0, 0, 0]), 64),
    }
}

/// The upper half of the aliases. Packets from these addresses are passed on into the exit's own routes.
pub fn onward_network(family: Family) -> IpNet {
    match family {
        Family::V4 => IpNet::new_assert(IpAddr::from([251, 97, 128, 0]), 17),
        Family::V6 => IpNet::new_assert(IpAddr::from([0xfd61, 0x7263, 0x7469, 0x6300, 0, 0, 0, 0x8000]), 113),
    }
}
