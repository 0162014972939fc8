//! The addresses and ports, which are the same for every seed.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Family {
    V4,
    V6,
}

pub(crate) const FAMILIES: [Family; 2] = [Family::V4, Family::V6];

impl Family {
    pub(crate) fn of(address: IpAddr) -> Family {
        if address.is_ipv4() { Family::V4 } else { Family::V6 }
    }

    /// Returns the unspecified address.
    pub(crate) fn any(self) -> IpAddr {
        self.select(Ipv4Addr::UNSPECIFIED.into(), Ipv6Addr::UNSPECIFIED.into())
    }

    pub(crate) fn select<T>(self, v4: T, v6: T) -> T {
        if self == Family::V4 { v4 } else { v6 }
    }
}

/// A pair of an IPv4 and an IPv6 address, in a /24 and a /64.
pub(crate) trait DualStack: Copy {
    fn ip(self, family: Family) -> IpAddr;

    fn cidr(self, family: Family) -> String {
        format!("{}/{}", self.ip(family), family.select(24, 64))
    }
}

/// A site, a subnet and a host: `Address(71, 1, 10)` stands for both 10.71.1.10 and fd71:1::10.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Address(u8, u8, u8);

impl DualStack for Address {
    fn ip(self, family: Family) -> IpAddr {
        let Address(site, subnet, host) = self;
        let text = family.select(format!("10.{site}.{subnet}.{host}"), format!("fd{site}:{subnet}::{host}"));
        text.parse().expect("a site has two digits")
    }
}

impl Address {
    pub(crate) fn subnet(self, family: Family) -> String {
        Address(self.0, self.1, 0).cidr(family)
    }

    pub(crate) fn site(self, family: Family) -> String {
        format!("{}/16", Address(self.0, 0, 0).ip(family))
    }

    pub(crate) fn site_contains(self, address: IpAddr) -> bool {
        match (address, self.ip(Family::V6)) {
            (IpAddr::V6(address), IpAddr::V6(own)) => address.segments()[0] == own.segments()[0],
            (address, _) => matches!(address, IpAddr::V4(address) if address.octets().starts_with(&[10, self.0])),
        }
    }
}

pub(crate) const GATEWAY_WAN: Address = Address(70, 0, 1);
pub(crate) const FAR_WAN: Address = Address(70, 0, 2);
pub(crate) const PROVIDER: Address = Address(70, 0, 3);
/// Another customer in the uplink's network, who uses the gateway as a router.
pub(crate) const STRANGER: Address = Address(70, 0, 4);
pub(crate) const PUBLIC_SERVER: Address = Address(70, 8, 10);
/// A public server that gets a route while connections to it are open.
pub(crate) const LATER_ROUTED: Address = Address(70, 8, 11);

pub(crate) const GATEWAY_LAN: Address = Address(71, 1, 1);
pub(crate) const LAPTOP: Address = Address(71, 1, 10);
pub(crate) const PHONES: [Address; 2] = [Address(71, 1, 20), Address(71, 1, 21)];
pub(crate) const CAMERA: Address = Address(71, 1, 66);
/// An address of the LAN on a machine in the guests' network.
pub(crate) const MISPLACED: Address = Address(71, 1, 99);
pub(crate) const GATEWAY_GUESTS: Address = Address(71, 2, 1);
pub(crate) const GUEST: Address = Address(71, 2, 10);
pub(crate) const GATEWAY_TUNNEL: Address = Address(71, 9, 1);
pub(crate) const FAR_TUNNEL: Address = Address(71, 9, 2);

pub(crate) const FAR_LAN: Address = Address(72, 1, 1);
pub(crate) const SERVER: Address = Address(72, 1, 10);
pub(crate) const PRINTER: Address = Address(72, 1, 11);
/// A server for which the gateway may have a static or policy route to the provider.
pub(crate) const REROUTED: Address = Address(72, 1, 12);
/// An address of the far site that a direct route leaves to the provider.
pub(crate) const EXEMPT: Address = Address(72, 1, 13);
pub(crate) const FAR_EMPTY_LAN: Address = Address(72, 2, 1);
pub(crate) const DEAD_HOST: Address = Address(72, 2, 10);

pub(crate) mod port {
    /// The laptop, the phones and the gateway may always reach this port.
    pub(crate) const OPEN: u16 = 7000;
    /// The random forward rules choose among these.
    pub(crate) const FILTERED: [u16; 2] = [7001, 7002];
    pub(crate) const RATE_LIMITED: u16 = 7003;
    pub(crate) const WITH_QUOTA: u16 = 7004;
    pub(crate) const BLOCKED_AT_FAR_END: u16 = 7005;
    pub(crate) const BLOCKED_IN_OUTPUT: u16 = 7006;
    pub(crate) const BLOCKED_BY_MARK: u16 = 7007;
    /// The gateway's own service. DNAT may lead other destinations to it, as routers do with DNS.
    pub(crate) const LOCAL: u16 = 7008;
    /// Both ends set a DSCP on the packets of this port, and discard those that arrive without it.
    pub(crate) const WITH_DSCP: u16 = 7009;
    /// The far end may refuse this port to one client.
    pub(crate) const FILTERED_AT_FAR_END: u16 = 7010;
    /// The gateway's input or output chain may drop the proxy's segments for this port.
    pub(crate) const BLOCKED_AT_PROXY: u16 = 7011;
    /// The far end's own programs may be unable to reach this port.
    pub(crate) const BLOCKED_IN_FAR_OUTPUT: u16 = 7012;
    pub(crate) const SERVED: std::ops::RangeInclusive<u16> = OPEN..=BLOCKED_IN_FAR_OUTPUT;
    /// DNAT may lead this port of any address to the server.
    pub(crate) const FORWARDED: u16 = 7100;
    pub(crate) const CLOSED: u16 = 7101;
    /// The witness's inbound connections reach the gateway at these two ports, and the laptop by the port forward.
    pub(crate) const SSH: u16 = 22;
    pub(crate) const ECHO: u16 = 7103;
    pub(crate) const FORWARDED_TO_ECHO: u16 = 7104;
    /// Inbound connections come from these ports, so that a route with ports covers their replies too.
    pub(crate) const INBOUND_SOURCES: std::ops::Range<u16> = 6000..OPEN;
    /// DNAT at the far end leads this port of its own address to the server.
    pub(crate) const FORWARDED_AT_FAR_END: u16 = 7105;
    /// During some troubles, DNAT at either gateway leads this port to the printer.
    pub(crate) const PUBLISHED: u16 = 7106;
    pub(crate) const TFTP: u16 = 69;
    /// The port from which the TFTP server replies.
    pub(crate) const TFTP_DATA: u16 = 7102;
    pub(crate) const SIP: u16 = 5060;
    /// Each probe has its own source port, which identifies its packets. The kernel's ephemeral ports begin above.
    pub(crate) const SOURCES: std::ops::Range<u16> = 10_000..32_768;
}
