//! Translates a server's own address as its provider's 1:1 NAT does, which a carried packet no longer passes.

use crate::iptun::packet::{End, Header, Role};
use std::net::IpAddr;

/// Replaces one address of a packet. In an ICMP error, it also replaces that address in the quoted packet.
pub fn translate(packet: &mut [u8], header: &mut Header, end: End, new: IpAddr) {
    let (old, quoted_end) = match end {
        End::Source => (header.source, End::Dest),
        End::Dest => (header.dest, End::Source),
    };
    if old == new {
        return;
    }
    header.translate(packet, end, new);

    if let Ok(Some(Role::ErrorAbout(at))) = header.role(packet)
        && let Ok(quoted) = header.quoted(packet, at)
        && old == if quoted_end == End::Source { quoted.source } else { quoted.dest }
    {
        quoted.set_address(&mut packet[at..header.len], quoted_end, new);
        header.seal_icmp(packet);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use etherparse::{Icmpv4Type, PacketBuilder, icmpv4::DestUnreachableHeader};

    /// Returns the error with which `server` refuses a datagram of 192.0.2.9.
    fn port_unreachable(server: [u8; 4]) -> Vec<u8> {
        let (mut datagram, mut error) = (vec![], vec![]);
        PacketBuilder::ipv4([192, 0, 2, 9], server, 64).udp(5000, 53).write(&mut datagram, b"query").unwrap();
        let kind = Icmpv4Type::DestinationUnreachable(DestUnreachableHeader::Port);
        PacketBuilder::ipv4(server, [192, 0, 2, 9], 64).icmpv4(kind).write(&mut error, &datagram).unwrap();
        error
    }

    #[test]
    fn an_icmp_error_is_translated_together_with_its_quote() {
        let mut packet = port_unreachable([10, 0, 0, 5]);
        let mut header = Header::parse(&packet).unwrap();
        translate(&mut packet, &mut header, End::Source, IpAddr::from([203, 0, 113, 20]));

        assert_eq!(packet, port_unreachable([203, 0, 113, 20]));
        assert_eq!(Header::parse(&packet), Ok(header));
    }
}
