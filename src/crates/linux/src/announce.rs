//! Announces new addresses to neighbours with gratuitous ARP (RFC 5227 §3) and unsolicited neighbour advertisements
//! (RFC 4861 §7.2.6).

use super::packet::{ETHERTYPE_ARP, ETHERTYPE_IPV6, sending};
use arctic_core::wire::ip::{ICMP_V6, checksum};
use arctic_host::kernel::Mac;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

/// The fixed start of an ARP packet for IPv4 over Ethernet.
pub(crate) const ARP: [u8; 6] = [0, 1, 8, 0, 6, 4];
const BROADCAST: Mac = Mac([0xff; 6]);
/// The multicast MAC address of the all-nodes group `ff02::1`.
const ALL_NODES: Mac = Mac([0x33, 0x33, 0, 0, 0, 1]);
const NEIGHBOUR_ADVERTISEMENT: u8 = 136;
/// The Override flag of an IPv6 neighbour advertisement, which makes neighbours replace their cached MAC address.
const FLAG_OVERRIDE: u8 = 0x20;
const OPTION_TARGET_MAC: u8 = 2;

/// Announces `addresses` to an interface's neighbours with gratuitous ARP or neighbour advertisements. A failure is
/// only logged: an interface that is not running needs no announcement, and its addresses are announced again when it
/// comes up.
pub(crate) fn send(index: u32, mac: Mac, addresses: &[IpAddr]) {
    if addresses.is_empty() {
        return;
    }
    let sent = sending(index).and_then(|socket| {
        addresses.iter().try_for_each(|address| {
            let frame = match address {
                IpAddr::V4(v4) => gratuitous_arp(mac, *v4),
                IpAddr::V6(v6) => unsolicited_advertisement(mac, *v6),
            };
            socket.send(&frame).map(drop)
        })
    });
    if let Err(e) = sent {
        tracing::debug!(index, error = %e, "cannot announce the interface's addresses to its neighbours");
    }
}

pub(crate) fn ethernet(to: Mac, from: Mac, kind: u16) -> Vec<u8> {
    [&to.0[..], &from.0, &kind.to_be_bytes()].concat()
}

fn gratuitous_arp(mac: Mac, address: Ipv4Addr) -> Vec<u8> {
    arp(mac, address, address)
}

/// Builds a broadcast ARP request for `target` from the address `sender`.
pub(crate) fn arp(mac: Mac, sender: Ipv4Addr, target: Ipv4Addr) -> Vec<u8> {
    let mut frame = ethernet(BROADCAST, mac, ETHERTYPE_ARP);
    frame.extend(ARP);
    frame.extend([0, 1]);
    frame.extend(mac.0);
    frame.extend(sender.octets());
    frame.extend([0; 6]);
    frame.extend(target.octets());
    frame
}

pub(crate) fn unsolicited_advertisement(mac: Mac, address: Ipv6Addr) -> Vec<u8> {
    let to = Ipv6Addr::new(0xff02, 0, 0, 0, 0, 0, 0, 1);
    let head = [NEIGHBOUR_ADVERTISEMENT, 0, 0, 0, FLAG_OVERRIDE, 0, 0, 0];
    let option = [&[OPTION_TARGET_MAC, 1][..], &mac.0].concat();
    neighbour_discovery(ethernet(ALL_NODES, mac, ETHERTYPE_IPV6), address, to, &head, address, &option)
}

/// Appends an IPv6 neighbour discovery message about `target` to an Ethernet header, and fills in its checksum.
pub(crate) fn neighbour_discovery(
    mut frame: Vec<u8>,
    from: Ipv6Addr,
    to: Ipv6Addr,
    head: &[u8; 8],
    target: Ipv6Addr,
    option: &[u8],
) -> Vec<u8> {
    let mut body = [&head[..], &target.octets(), option].concat();
    let length = body.len() as u8;
    let pseudo = [&from.octets()[..], &to.octets(), &[0, 0, 0, length, 0, 0, 0, ICMP_V6]].concat();
    let sum = checksum(&[&pseudo[..], &body].concat());
    body[2..4].copy_from_slice(&sum.to_be_bytes());
    frame.extend([0x60, 0, 0, 0, 0, length, ICMP_V6, 255]);
    frame.extend(from.octets());
    frame.extend(to.octets());
    frame.extend(body);
    frame
}

#[cfg(test)]
mod tests {
    use super::*;

    const MAC: Mac = Mac([2, 0, 0, 0, 0, 9]);

    #[test]
    fn an_arp_announcement_has_the_address_as_sender_and_target() {
        let frame = gratuitous_arp(MAC, Ipv4Addr::new(192, 0, 2, 7));
        assert_eq!(frame.len(), 42);
        assert_eq!((&frame[..6], &frame[6..12], &frame[12..14]), (&[0xff; 6][..], &MAC.0[..], &[8, 6][..]));
        assert_eq!((&frame[28..32], &frame[38..42]), (&[192, 0, 2, 7][..], &[192, 0, 2, 7][..]));
    }

    #[test]
    fn an_advertisement_has_a_correct_checksum() {
        let address: Ipv6Addr = "2001:db8::7".parse().unwrap();
        let frame = unsolicited_advertisement(MAC, address);
        let (ip, body) = (&frame[14..54], &frame[54..]);
        let pseudo = [&ip[8..40], &[0, 0, 0, 32, 0, 0, 0, 58]].concat();
        assert_eq!(checksum(&[&pseudo[..], body].concat()), 0);
        assert_eq!((body[0], &body[8..24]), (136, &address.octets()[..]));
    }
}
