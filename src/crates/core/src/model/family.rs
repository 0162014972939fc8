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

    /// Returns the network that contains every address of this family.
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

/// Returns the network from which a target peer gives each IP tunnel client an alias address, so that clients behind
/// two peers may use the same address (dataplane.md §3). For IPv4 it is part of 240.0.0.0/4, which is reserved (RFC
/// 1112 §4) and unused on hosts. For IPv6 it is a unique local prefix (RFC 4193) made of `fd` followed by `arctic` in
/// ASCII.
pub fn alias_network(family: Family) -> IpNet {
    match family {
        Family::V4 => IpNet::new_assert(IpAddr::from([251, 97, 0, 0]), 16),
        Family::V6 => IpNet::new_assert(IpAddr::from([0xfd61, 0x7263, 0x7469, 0x6300, 0, 0, 0, 0]), 64),
    }
}

/// Returns the network from which a target peer takes a substitute source address (an alias) for IP tunnel packets that
/// it forwards into one of its own services. This network is the upper half of the range that is reserved for aliases.
pub fn onward_network(family: Family) -> IpNet {
    match family {
        Family::V4 => IpNet::new_assert(IpAddr::from([251, 97, 128, 0]), 17),
        Family::V6 => IpNet::new_assert(IpAddr::from([0xfd61, 0x7263, 0x7469, 0x6300, 0, 0, 0, 0x8000]), 113),
    }
}
