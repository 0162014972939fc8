//! Checks whether an address is in use on a network, with an ARP probe (RFC 5227 §2.1.1) or IPv6 duplicate address
//! detection (RFC 4862 §5.4.2). Neither probe has a source address, so neighbours cache nothing from it.

use super::{
    announce::{ARP, arp, ethernet, neighbour_discovery},
    packet::{ETHERTYPE_ARP, ETHERTYPE_IPV6, Port},
};
use arctic_host::kernel::{Family, FramePort, Mac};
use std::{
    io,
    net::{IpAddr, Ipv4Addr, Ipv6Addr},
    time::Duration,
};
use tokio::time::timeout;

/// The number of ARP or neighbour discovery probes sent for one address. A neighbour on a modern LAN responds within
/// milliseconds, so the probes are sent faster than the RFC's 1 to 2 s apart.
const PROBES: u32 = 3;
const PROBE_TIMEOUT: Duration = Duration::from_millis(300);
const SOLICITATION: u8 = 135;
const ETHERNET_BYTES: usize = 14;
/// The offset of the target address in a neighbour discovery frame.
const V6_TARGET_AT: usize = ETHERNET_BYTES + 40 + 8;

/// Returns the MAC address of the neighbour that uses `address`, if any responds. `index` and `mac` identify the local interface.
pub(crate) async fn who_has(index: u32, mac: Mac, address: IpAddr) -> io::Result<Option<Mac>> {
    let mut port = Port::of_neighbours(index, Family::of(address))?;
    for _ in 0..PROBES {
        port.send(&probe(mac, address))?;
        let answer = async {
            loop {
                if let Some(holder) = holder(&port.receive().await?, mac, address) {
                    return io::Result::Ok(holder);
                }
            }
        };
        if let Ok(found) = timeout(PROBE_TIMEOUT, answer).await {
            return found.map(Some);
        }
    }
    Ok(None)
}

fn probe(mac: Mac, address: IpAddr) -> Vec<u8> {
    match address {
        IpAddr::V4(v4) => arp(mac, Ipv4Addr::UNSPECIFIED, v4),
        IpAddr::V6(v6) => {
            let [.., a, b, c] = v6.octets();
            let group = Ipv6Addr::new(0xff02, 0, 0, 0, 0, 1, 0xff00 | u16::from(a), u16::from_be_bytes([b, c]));
            let to = ethernet(Mac([0x33, 0x33, 0xff, a, b, c]), mac, ETHERTYPE_IPV6);
            neighbour_discovery(to, Ipv6Addr::UNSPECIFIED, group, &[SOLICITATION, 0, 0, 0, 0, 0, 0, 0], v6, &[])
        }
    }
}

/// Returns the MAC address of the frame's sender if the frame shows that the sender uses `address` or is probing for
/// it. An ARP probe counts only if the sender's MAC address is lower than `own`, so that one of two hosts that probe at
/// the same time gets the address.
fn holder(frame: &[u8], own: Mac, address: IpAddr) -> Option<Mac> {
    let mac = |at: usize| frame.get(at..at + 6)?.try_into().ok().map(Mac);
    let from = match address {
        IpAddr::V4(v4) => {
            let body = frame.get(ETHERNET_BYTES..).filter(|_| frame[12..14] == ETHERTYPE_ARP.to_be_bytes())?;
            let (sender, target) = (body.get(14..18)?, body.get(24..28)?);
            let from = mac(ETHERNET_BYTES + 8)?;
            let takes_it = sender == [0; 4] && target == v4.octets() && from < own;
            (body[..6] == ARP && (sender == v4.octets() || takes_it)).then_some(from)
        }
        IpAddr::V6(v6) => (frame.get(V6_TARGET_AT..V6_TARGET_AT + 16)? == v6.octets()).then(|| mac(6)).flatten(),
    };
    from.filter(|from| *from != own)
}

#[cfg(test)]
mod tests {
    use super::*;

    const OWN: Mac = Mac([2, 0, 0, 0, 0, 5]);
    const LOWER: Mac = Mac([2, 0, 0, 0, 0, 4]);
    const HIGHER: Mac = Mac([2, 0, 0, 0, 0, 6]);

    #[test]
    fn an_address_belongs_to_its_arp_sender_or_to_the_prober_with_the_lower_mac() {
        let address = Ipv4Addr::new(192, 0, 2, 7);
        let heard = |frame: Vec<u8>| holder(&frame, OWN, address.into());
        assert_eq!(heard(arp(HIGHER, address, Ipv4Addr::new(192, 0, 2, 1))), Some(HIGHER));
        assert_eq!(
            heard(arp(HIGHER, Ipv4Addr::new(192, 0, 2, 1), address)),
            None,
            "this host is only resolving the address"
        );
        assert_eq!(heard(probe(LOWER, address.into())), Some(LOWER));
        assert_eq!(heard(probe(HIGHER, address.into())), None);
        assert_eq!(heard(probe(OWN, address.into())), None);
        for length in 0..42 {
            heard(arp(HIGHER, address, address)[..length].to_vec());
        }
    }

    #[test]
    fn an_advertisement_identifies_the_holder_of_an_ipv6_address() {
        let address: Ipv6Addr = "2001:db8::a1b:2c3d".parse().unwrap();
        let told = super::super::announce::unsolicited_advertisement(HIGHER, address);
        assert_eq!(holder(&told, OWN, address.into()), Some(HIGHER));
        assert_eq!(holder(&told, HIGHER, address.into()), None);
        assert_eq!(holder(&told, OWN, "2001:db8::1".parse().unwrap()), None);
        let asked = probe(OWN, address.into());
        assert_eq!((asked.len(), &asked[..6]), (14 + 40 + 24, &[0x33, 0x33, 0xff, 0x1b, 0x2c, 0x3d][..]));
        assert_eq!(&asked[38..54], &"ff02::1:ff1b:2c3d".parse::<Ipv6Addr>().unwrap().octets());
    }
}
