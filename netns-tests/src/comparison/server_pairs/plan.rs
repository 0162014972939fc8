//! The addresses and ports of a pair of servers.

use std::net::IpAddr;

use crate::comparison::plan::{DualStack, Family};

/// The servers, in the order of every array of two.
pub(crate) const NAMES: [&str; 2] = ["london", "tokyo"];
pub(crate) const SIDES: [usize; 2] = [0, 1];

pub(crate) fn other(side: usize) -> usize {
    1 - side
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Address {
    v4_prefix: &'static str,
    v6_prefix: &'static str,
    host: u8,
}

impl DualStack for Address {
    fn ip(self, family: Family) -> IpAddr {
        let Address { v4_prefix, v6_prefix, host } = self;
        let text = family.select(format!("{v4_prefix}.{host}"), format!("{v6_prefix}::{host}"));
        text.parse().expect("the prefixes are constants")
    }
}

impl Address {
    const fn new(v4_prefix: &'static str, v6_prefix: &'static str, host: u8) -> Address {
        Address { v4_prefix, v6_prefix, host }
    }

    /// Returns another address of the same subnet.
    pub(crate) fn with_host(self, host: u8) -> Address {
        Address { host, ..self }
    }

    /// Returns the address that is this many further in the subnet.
    pub(crate) fn plus(self, offset: u8) -> Address {
        self.with_host(self.host + offset)
    }

    /// Returns the address that others see if a NAT maps this one into the IPv4 subnet of `outside`.
    pub(crate) fn mapped_into(self, outside: Address) -> Address {
        Address { v4_prefix: outside.v4_prefix, ..self }
    }

    pub(crate) fn router(self) -> Address {
        self.with_host(1)
    }

    pub(crate) fn subnet(self, family: Family) -> String {
        self.with_host(0).cidr(family)
    }
}

pub(crate) const PUBLIC: [Address; 2] =
    [Address::new("198.51.100", "2001:db8:1", 10), Address::new("203.0.113", "2001:db8:2", 20)];
/// What the uplinks have behind 1:1 NAT, which translates only IPv4.
pub(crate) const BEHIND_NAT: [Address; 2] =
    [Address::new("10.70.1", "2001:db8:11", 10), Address::new("10.70.2", "2001:db8:12", 20)];
pub(crate) const GUESTS: [Address; 2] = [Address::new("10.41.0", "fd41:0", 10), Address::new("10.42.0", "fd42:0", 10)];
pub(crate) const IN_VXLAN: [Address; 2] =
    [Address::new("10.99.0", "fd99:0", 10), Address::new("10.99.0", "fd99:0", 20)];
pub(crate) const STRANGER: Address = Address::new("192.0.2", "2001:db8:9", 10);
/// DNAT leads a server's own programs from this address to the other server, as for a service of Kubernetes.
pub(crate) const VIRTUAL: Address = Address::new("10.96.0", "fd96:0", 10);

pub(crate) mod port {
    use std::ops::{Range, RangeInclusive};

    /// No rule stops this port.
    pub(crate) const OPEN: u16 = 7000;
    /// The random rules choose among these.
    pub(crate) const FILTERED: [u16; 2] = [7001, 7002];
    pub(crate) const CLOSED_ON_UPLINK: u16 = 7003;
    pub(crate) const OPEN_ONLY_ON_UPLINK: u16 = 7004;
    pub(crate) const BLOCKED_IN_OUTPUT: u16 = 7005;
    pub(crate) const UNTRACKED: u16 = 7006;
    /// `tproxy` leads the first of these to the listener of the second.
    pub(crate) const TPROXIED: u16 = 7007;
    pub(crate) const TRANSPARENT_PROXY: u16 = 7008;
    pub(crate) const SYNPROXIED: u16 = 7009;
    /// The receiver leads these to the open port: its own, that of its guest, and that of the other server.
    pub(crate) const REDIRECTED: u16 = 7010;
    pub(crate) const PUBLISHED: u16 = 7011;
    pub(crate) const RELAYED: u16 = 7012;
    /// The sender translates the destination port, the source address or the source port of these.
    pub(crate) const LOCAL_DNAT: u16 = 7013;
    pub(crate) const LOCAL_SNAT: u16 = 7014;
    pub(crate) const LOCAL_PORT_SNAT: u16 = 7015;
    pub(crate) const COUNTED: u16 = 7016;
    /// The receiver drops the packets of this port that have lost their DSCP.
    pub(crate) const WITH_DSCP: u16 = 7017;
    pub(crate) const WITH_MD5: u16 = 7018;
    /// The sockets of these ports are bound to the uplink and to the loopback address.
    pub(crate) const BOUND_TO_UPLINK: u16 = 7019;
    pub(crate) const BOUND_TO_LOOPBACK: u16 = 7020;
    pub(crate) const SERVED: RangeInclusive<u16> = OPEN..=BOUND_TO_LOOPBACK;
    pub(crate) const CLOSED: u16 = 7021;
    pub(crate) const VXLAN: u16 = 7022;
    /// Each TCP or UDP packet of a probe has one of these ports, and no packet of Arctic has.
    pub(crate) const OF_PROBES: RangeInclusive<u16> = OPEN..=VXLAN;
    /// Each probe has its own source port, which identifies its packets. The kernel's ephemeral ports begin above.
    pub(crate) const SOURCES: Range<u16> = 10_000..32_768;
    pub(crate) const TRANSLATED_SOURCES: &str = "9000-9999";
}
