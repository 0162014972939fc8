//! Builds and checks IP packets without any of the product's code.

use std::net::IpAddr;

const ICMP: u8 = 1;
const UDP: u8 = 17;
const ICMP_V6: u8 = 58;

pub fn ip(text: &str) -> IpAddr {
    text.parse().unwrap()
}

/// Builds an IP packet with correct checksums. `payload` includes the layer 4 header.
pub fn packet(protocol: u8, source: IpAddr, dest: IpAddr, payload: &[u8]) -> Vec<u8> {
    let mut packet = match (source, dest) {
        (IpAddr::V4(s), IpAddr::V4(d)) => {
            let len = (20 + payload.len()) as u16;
            let mut p = vec![0x45, 0, 0, 0, 0x12, 0x34, 0, 0, 64, protocol, 0, 0];
            p[2..4].copy_from_slice(&len.to_be_bytes());
            p.extend(s.octets());
            p.extend(d.octets());
            let sum = !ones(&p, 0);
            p[10..12].copy_from_slice(&sum.to_be_bytes());
            p
        }
        (IpAddr::V6(s), IpAddr::V6(d)) => {
            let mut p = vec![0x60, 0, 0, 0, 0, 0, protocol, 64];
            p[4..6].copy_from_slice(&(payload.len() as u16).to_be_bytes());
            p.extend(s.octets());
            p.extend(d.octets());
            p
        }
        _ => panic!("both addresses must be of the same family"),
    };
    let at = packet.len();
    packet.extend(payload);
    let checksum = match protocol {
        UDP => at + 6,
        ICMP | ICMP_V6 => at + 2,
        _ => return packet,
    };
    packet[checksum..checksum + 2].fill(0);
    let sum = !transport_sum(&packet);
    packet[checksum..checksum + 2].copy_from_slice(&sum.to_be_bytes());
    packet
}

pub fn ones(bytes: &[u8], start: u32) -> u16 {
    let mut sum = start;
    for word in bytes.chunks(2) {
        sum += u32::from(u16::from_be_bytes([word[0], *word.get(1).unwrap_or(&0)]));
    }
    while sum > 0xffff {
        sum = (sum & 0xffff) + (sum >> 16);
    }
    sum as u16
}

/// Returns 0xffff if the packet's UDP or ICMP checksum is correct.
pub fn transport_sum(packet: &[u8]) -> u16 {
    let (protocol, head, addresses) =
        if packet[0] >> 4 == 4 { (packet[9], 20, &packet[12..20]) } else { (packet[6], 40, &packet[8..40]) };
    let payload = &packet[head..];
    let pseudo = u32::from(ones(addresses, 0)) + u32::from(protocol) + payload.len() as u32;
    ones(payload, if protocol == ICMP { 0 } else { pseudo })
}

pub fn checksums_hold(packet: &[u8]) -> bool {
    let head = packet[0] >> 4 != 4 || ones(&packet[..20], 0) == 0xffff;
    let protocol = if packet[0] >> 4 == 4 { packet[9] } else { packet[6] };
    head && (![UDP, ICMP, ICMP_V6].contains(&protocol) || transport_sum(packet) == 0xffff)
}

pub fn udp(source: &str, dest: &str, from: u16, to: u16, text: &[u8]) -> Vec<u8> {
    let mut payload = [from.to_be_bytes(), to.to_be_bytes(), (8 + text.len() as u16).to_be_bytes(), [0, 0]].concat();
    payload.extend(text);
    packet(UDP, ip(source), ip(dest), &payload)
}
