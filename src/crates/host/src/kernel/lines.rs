//! The host's lines to the Internet, which are its interfaces with a default route in the main routing table.

use super::{Family, UplinkFacts};
use ipnet::IpNet;

/// The packets in which a line that is a tunnel or a translator carries its traffic.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum OuterPackets {
    /// The IPv6 packets that the host forwards from a 464XLAT translator.
    Translated { device: String, source: Option<IpNet> },
    /// What the host sends to the far end of a tunnel. That is a whole address family if the tunnel has no fixed end.
    SentTo { far_end: IpNet, protocol: u8, port: Option<u16> },
    /// What the host sends from a tunnel's own UDP port. A program's port counts only for its user, because another user could
    /// bind it on another address. The kernel's tunnels have no user.
    SentFrom { port: u16, user: Option<u32> },
}

/// An interface as `/etc/config/network` names it. Its device depends on its protocol, and may change at a reconnection.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct LogicalInterface {
    pub name: String,
    pub protocol: String,
    /// Whether another interface has created this one, so that it has no section in the configuration.
    pub is_dynamic: bool,
    /// The device on which the protocol runs, such as the Ethernet port of a PPPoE line.
    pub device: Option<String>,
    /// The device that carries IP packets. There is none while the interface is down.
    pub l3_device: Option<String>,
}

/// OpenWrt's protocols append these to an interface's name when they create an interface for its IPv4 or IPv6. For example, the
/// DS-Lite tunnel of `wan` is `wan6_4`, or `wan_6_4` with PPPoE.
const DYNAMIC_SUFFIXES: [&str; 5] = ["", "_4", "_6_4", "6_4", "_6"];

/// Returns the device that an uplink's name stands for. The name is that of a device or of a logical interface.
pub fn device_of<'a>(name: &str, devices: &'a [UplinkFacts], logical: &[LogicalInterface]) -> Option<&'a UplinkFacts> {
    let device = |name: &str| devices.iter().find(|facts| facts.link.name == name);
    let Some(interface) = logical.iter().find(|interface| interface.name == name) else { return device(name) };
    let family = DYNAMIC_SUFFIXES.iter().filter_map(|suffix| {
        let is_wanted = |other: &&LogicalInterface| other.name.strip_prefix(name) == Some(suffix);
        logical.iter().find(is_wanted).filter(|other| suffix.is_empty() || other.is_dynamic)
    });
    // On a line without IPv4, the DHCP client stays down while another interface uses its device for IPv6.
    let of_dhcp = interface.device.as_ref().filter(|_| interface.protocol == "dhcp");
    let candidates = family.filter_map(|member| member.l3_device.as_ref()).chain(of_dhcp);
    // A device may have the interface's name too, and count for it unless it is the line of another interface.
    let is_taken = logical.iter().any(|other| other.l3_device.as_deref() == Some(name));
    let candidates = candidates.filter_map(|name| device(name)).chain(device(name).filter(|_| !is_taken));
    // IPv4 comes first, because more peers have it.
    let routed = |family| candidates.clone().find(|facts| facts.default_routes.contains(&family));
    routed(Family::V4).or_else(|| routed(Family::V6)).or_else(|| device(interface.l3_device.as_ref()?))
}

#[cfg(test)]
mod tests {
    use super::{super::Link, *};

    /// Resolves `wan`. A device is written as `NAME FAMILIES`, and an interface as `NAME PROTOCOL DEVICE [L3_DEVICE]`.
    fn resolved(devices: &[&str], interfaces: &[&str]) -> Option<String> {
        let device = |text: &&str| {
            let (name, families) = text.split_once(' ').unwrap_or((text, ""));
            let routed = Family::BOTH.into_iter().zip(['4', '6']).filter(|(_, digit)| families.contains(*digit));
            UplinkFacts {
                link: Link { name: name.to_owned(), ..Link::default() },
                default_routes: routed.map(|(family, _)| family).collect(),
                ..UplinkFacts::default()
            }
        };
        let interface = |text: &&str| {
            let mut words = text.split(' ').map(str::to_owned);
            let (name, protocol) = (words.next().unwrap(), words.next().unwrap());
            let is_dynamic = name.contains('_') && protocol != "static";
            LogicalInterface { name, protocol, is_dynamic, device: words.next(), l3_device: words.next() }
        };
        let devices = Vec::from_iter(devices.iter().map(device));
        device_of("wan", &devices, &Vec::from_iter(interfaces.iter().map(interface)))
            .map(|facts| facts.link.name.clone())
    }

    #[test]
    fn a_logical_name_stands_for_the_device_that_carries_its_traffic() {
        for (devices, interfaces, expected) in [
            (&["wan 4"][..], &[][..], Some("wan")),
            (&["eth1 4"], &[], None),
            (&["eth1 4"], &["wan dhcp eth1 eth1"], Some("eth1")),
            (&["eth1"], &["wan dhcp eth1 eth1"], Some("eth1")),
            (&["eth1"], &["wan dhcp eth1"], None),
            (&["eth1 6"], &["wan dhcp eth1", "wan6 dhcpv6 eth1 eth1"], Some("eth1")),
            (&["wan", "pppoe-wan 4"], &["wan pppoe wan pppoe-wan"], Some("pppoe-wan")),
            (&["wan"], &["wan pppoe wan"], None),
            (&["eth1 4"], &["wan pppoe eth1", "modem dhcp eth1 eth1"], None),
            (&["wan 4"], &["wan pppoe wan", "modem dhcp wan wan"], None),
            (&["eth1 6", "ds-wan6_4 4"], &["wan dhcp eth1", "wan6_4 dslite - ds-wan6_4"], Some("ds-wan6_4")),
            (&["wwan0 6", "464-wan_6_4 4"], &["wan qmi - wwan0", "wan_6_4 464xlat - 464-wan_6_4"], Some("464-wan_6_4")),
            (&["eth1 6", "eth2 4"], &["wan dhcpv6 eth1 eth1", "wan_4 static eth2 eth2"], Some("eth1")),
        ] {
            assert_eq!(resolved(devices, interfaces).as_deref(), expected, "{devices:?} with {interfaces:?}");
        }
    }
}
