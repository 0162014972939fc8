//! Works out the outer packets of each line that is a tunnel or a translator. The constants come from `linux/if_tunnel.h`,
//! `linux/if_link.h`, `linux/genetlink.h` and `linux/wireguard.h`.

use crate::{
    failed,
    netlink::{NLM_F_ACK, NLM_F_DUMP, Netlink, attribute, text},
    routing::main_table::MainTable,
};
use arctic_core::wire::ip::{self, UDP};
use arctic_host::kernel::{Family, KernelError, OuterPackets};
use ipnet::IpNet;
use libc::{IFLA_IFNAME, IFLA_INFO_DATA, IFLA_INFO_KIND, IFLA_LINK_NETNSID, IFLA_LINKINFO};
use libc::{NETLINK_GENERIC, NETLINK_ROUTE};
use std::collections::BTreeSet;

const READING: &str = "reading the tunnel of a line";
/// The size of `ifinfomsg`, and of `genlmsghdr`.
const LINK_HEADER_BYTES: usize = 16;
const GENERIC_HEADER_BYTES: usize = 4;
const IPV4_IN_IP: u8 = 4;
const IPV6_IN_IP: u8 = 41;
const GRE: u8 = 47;
const ESP: u8 = 50;
/// IPsec exchanges its keys on these UDP ports. Behind NAT, the second carries its traffic too.
const IKE_PORTS: [u16; 2] = [500, 4500];

/// How the kernel describes one kind of tunnel.
struct Encapsulation {
    /// The outer address families, each with the attribute for the far end's address.
    far_ends: &'static [(Family, u16)],
    /// The attribute for the destination port. If that is set, the tunnel uses UDP instead of `protocols`.
    port: Option<u16>,
    protocols: &'static [u8],
}

impl Encapsulation {
    fn of(kind: &str) -> Option<Self> {
        use Family::{V4, V6};
        let (far_ends, port, protocols): (&[_], _, &[_]) = match kind {
            "ipip" | "sit" => (&[(V4, 3)], Some(18), &[IPV4_IN_IP, IPV6_IN_IP]),
            "ip6tnl" => (&[(V6, 3)], Some(18), &[IPV4_IN_IP, IPV6_IN_IP]),
            "gre" | "gretap" => (&[(V4, 7)], Some(17), &[GRE]),
            "ip6gre" | "ip6gretap" => (&[(V6, 7)], Some(17), &[GRE]),
            "vti" => (&[(V4, 5)], None, &[ESP]),
            "vti6" => (&[(V6, 5)], None, &[ESP]),
            "vxlan" => (&[(V4, 2), (V6, 16)], Some(15), &[]),
            "geneve" => (&[(V4, 2), (V6, 7)], Some(5), &[]),
            _ => return None,
        };
        Some(Self { far_ends, port, protocols })
    }

    fn outer_packets(&self, settings: &[u8]) -> Vec<OuterPackets> {
        let address = |&(_, kind)| ip::address(attribute(settings, kind)?).filter(|ip| !ip.is_unspecified());
        let fixed = self.far_ends.iter().find_map(address).map(IpNet::from);
        let port = self.port.and_then(|kind| attribute(settings, kind)?.first_chunk().copied());
        let port = port.map(u16::from_be_bytes).filter(|port| *port != 0);
        // Any user can send UDP, so a port is never opened towards every address.
        let ports = port.into_iter().chain(IKE_PORTS.into_iter().filter(|_| self.protocols == [ESP]));
        let in_udp =
            ports.filter_map(|port| Some(OuterPackets::SentTo { far_end: fixed?, protocol: UDP, port: Some(port) }));
        let far_ends = match fixed {
            _ if port.is_some() => vec![],
            Some(fixed) => vec![fixed],
            None => self.far_ends.iter().map(|(family, _)| family.everything()).collect(),
        };
        let to = |far_end| {
            self.protocols.iter().map(move |&protocol| OuterPackets::SentTo { far_end, protocol, port: None })
        };
        far_ends.into_iter().flat_map(to).chain(in_udp).collect()
    }
}

/// Returns the outer packets that the kernel knows of, and the names of the lines that a program serves through a TUN device.
pub(crate) fn outer_packets(table: &MainTable) -> Result<(BTreeSet<OuterPackets>, Vec<String>), KernelError> {
    let [with_v4, with_v6] = Family::BOTH.map(|family| table.lines(family));
    let netlink = Netlink::open(NETLINK_ROUTE).map_err(|e| failed(READING, &e))?;
    let (mut found, mut served) = (BTreeSet::new(), vec![]);
    for &index in with_v4.union(&with_v6) {
        let Some(link) = read_link(&netlink, index)? else { continue };
        let Some((header, attributes)) = link.split_first_chunk::<LINK_HEADER_BYTES>() else { continue };
        let info = |kind| attribute(attribute(attributes, IFLA_LINKINFO).unwrap_or_default(), kind).unwrap_or_default();
        let (name, kind) = (text(attribute(attributes, IFLA_IFNAME).unwrap_or_default()), text(info(IFLA_INFO_KIND)));
        // A tunnel that was moved here from another network namespace sends its outer packets there.
        if attribute(attributes, IFLA_LINK_NETNSID).is_none() {
            found.extend(Encapsulation::of(&kind).iter().flat_map(|known| known.outer_packets(info(IFLA_INFO_DATA))));
            if kind == "wireguard" {
                found.extend(wireguard_port(&name)?.map(|port| OuterPackets::SentFrom { port, user: None }));
            }
        }
        // A TUN device has a carrier while a program has it open.
        let flags = u32::from_ne_bytes([header[8], header[9], header[10], header[11]]);
        if kind == "tun" && flags & libc::IFF_LOWER_UP as u32 != 0 {
            served.push(name.clone());
        }
        // A translator takes IPv4 by its default route, and returns IPv6 that leaves by another line.
        if !with_v6.is_empty() && !with_v6.contains(&index) {
            let is_ethernet = u16::from_ne_bytes([header[2], header[3]]) == libc::ARPHRD_ETHER;
            let sources = translated_sources(&kind, is_ethernet, || table.networks_of(index));
            found.extend(sources.into_iter().map(|source| OuterPackets::Translated { device: name.clone(), source }));
        }
    }
    Ok((found, served))
}

/// Returns the sources of the IPv6 packets that may come from a translator behind a device. `None` stands for any source.
fn translated_sources(kind: &str, is_ethernet: bool, routed: impl Fn() -> Vec<IpNet>) -> Vec<Option<IpNet>> {
    match (kind, is_ethernet) {
        // The device of OpenWrt's translator, nat46, has no kind.
        ("" | "nat46" | "ipxlat", false) => vec![None],
        // Clients may be behind such a device too, so only a single address with a route of its own counts.
        ("veth" | "tun", _) => routed().into_iter().filter(|net| net.prefix_len() == 128).map(Some).collect(),
        _ => vec![],
    }
}

/// Returns the kernel's description of a link, or `None` if the link has just been removed.
fn read_link(netlink: &Netlink, index: u32) -> Result<Option<Vec<u8>>, KernelError> {
    let header = [[0; 4], index.to_ne_bytes(), [0; 4], [0; 4]];
    match netlink.list(libc::RTM_GETLINK, NLM_F_ACK, READING, |w| w.raw(header.as_flattened())) {
        Err(e) if e.errno == Some(libc::ENODEV) => Ok(None),
        listed => Ok(listed?.pop().map(|message| message.payload)),
    }
}

/// Returns the UDP port of a device of the kernel's WireGuard. Its far ends are not used, because they may roam.
fn wireguard_port(device: &str) -> Result<Option<u16>, KernelError> {
    const CONTROLLER: u16 = 0x10;
    const GET_FAMILY: u8 = 3;
    const FAMILY_ID: u16 = 1;
    const GET_DEVICE: u8 = 0;
    const LISTEN_PORT: u16 = 6;
    /// Both requests have their name in this attribute.
    const NAME: u16 = 2;
    let netlink = Netlink::open(NETLINK_GENERIC).map_err(|e| failed(READING, &e))?;
    let ask = |family, flags, command, name: &str, wanted| {
        let listed = netlink.list(family, flags, READING, |w| {
            w.raw(&[command, 1, 0, 0]);
            w.string(NAME, name);
        })?;
        let values = listed.iter().filter_map(|reply| attribute(reply.payload.get(GENERIC_HEADER_BYTES..)?, wanted));
        Ok(values.filter_map(<[u8]>::first_chunk).copied().map(u16::from_ne_bytes).find(|number| *number != 0))
    };
    let Some(family) = ask(CONTROLLER, NLM_F_ACK, GET_FAMILY, "wireguard", FAMILY_ID)? else { return Ok(None) };
    ask(family, NLM_F_DUMP, GET_DEVICE, device, LISTEN_PORT)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::netlink::Writer;

    fn sent(kind: &str, settings: &[(u16, &[u8])]) -> Vec<String> {
        let mut w = Writer::default();
        settings.iter().for_each(|(kind, value)| w.bytes(*kind, value));
        let shown = |packets| match packets {
            OuterPackets::SentTo { far_end, protocol, port } => format!("{far_end} {protocol} {}", port.unwrap_or(0)),
            other => panic!("{other:?}"),
        };
        Encapsulation::of(kind).unwrap().outer_packets(&w.bytes).into_iter().map(shown).collect()
    }

    #[test]
    fn a_tunnel_is_known_by_its_far_end_and_its_encapsulation() {
        let aftr = "2001:db8::1".parse::<std::net::Ipv6Addr>().unwrap().octets();
        assert_eq!(sent("ip6tnl", &[(3, &aftr), (18, &[0, 0])]), ["2001:db8::1/128 4 0", "2001:db8::1/128 41 0"]);
        assert_eq!(sent("sit", &[(3, &[0; 4])]), ["0.0.0.0/0 4 0", "0.0.0.0/0 41 0"]);
        assert_eq!(sent("gre", &[(7, &[192, 0, 2, 1]), (17, &[0x15, 0xb3])]), ["192.0.2.1/32 17 5555"]);
        assert_eq!(sent("vxlan", &[(16, &aftr), (15, &[0x12, 0xb5])]), ["2001:db8::1/128 17 4789"]);
        assert_eq!(sent("vxlan", &[(15, &[0x12, 0xb5])]), [""; 0]);
        let ipsec = ["192.0.2.1/32 50 0", "192.0.2.1/32 17 500", "192.0.2.1/32 17 4500"];
        assert_eq!(sent("vti", &[(5, &[192, 0, 2, 1])]), ipsec);
    }

    #[test]
    fn the_clients_of_a_gateway_with_one_interface_are_not_taken_for_a_translator() {
        let routed = || ["2001:db8:1::/64", "2001:db8:2::1/128"].map(|net| net.parse().unwrap()).to_vec();
        assert_eq!(translated_sources("", true, routed), []);
        assert_eq!(translated_sources("wireguard", false, routed), []);
        assert_eq!(translated_sources("veth", true, routed), [Some(routed()[1])]);
        assert_eq!(translated_sources("tun", false, routed), [Some(routed()[1])]);
    }
}
