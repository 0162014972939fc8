//! Reads what a host has sent on its uplink, as the provider sees it.

use std::fmt;
use std::io::{ErrorKind, Read};
use std::net::{IpAddr, SocketAddr};

use anyhow::{Context, Result, ensure};
use socket2::Socket;

use super::plan::{DualStack, FAR_EMPTY_LAN, FAR_LAN, Family, GATEWAY_WAN};
use super::sockets::ignore_outgoing;
use crate::lab::{Host, listen, lost};
use crate::topology::API_PORT;

const ETHERNET_HEADER_BYTES: usize = 14;
/// This is enough for all headers and for a probe's payload, also if an ICMP error quotes it.
const SNAPSHOT_BYTES: usize = 256;
const ICMP_HEADER_BYTES: usize = 8;
const VXLAN_HEADER_BYTES: usize = 8;
const PROBE_ID: [u8; 2] = [0xac, 0x71];
const SYN: u8 = 0x02;
const ICMP: u8 = libc::IPPROTO_ICMP as u8;
const ICMPV6: u8 = libc::IPPROTO_ICMPV6 as u8;

/// The kernel queues the packets until they are taken, so a packet belongs to the time before the next call of `take`.
pub(crate) struct Tap {
    socket: Socket,
    sender: String,
}

pub(crate) struct Packet {
    sender: String,
    pub protocol: Protocol,
    /// The ports are zero unless the protocol is TCP or UDP.
    pub source: SocketAddr,
    pub destination: SocketAddr,
    pub payload: Vec<u8>,
    /// Whether an inline server asks with it if the wire passes a flow. It then has only headers.
    pub is_probe: bool,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Protocol {
    Tcp { flags: u8 },
    Udp,
    Other(u8),
}

impl Tap {
    /// Reads the device `to-<sender>` of the provider.
    pub(crate) fn open(provider: &Host, sender: &Host) -> Result<Tap> {
        let socket = provider.run(|| listen(&format!("to-{sender}")))?;
        ignore_outgoing(&socket)?;
        socket.set_nonblocking(true)?;
        Ok(Tap { socket, sender: sender.name().to_owned() })
    }

    /// Returns the IP packets since the last call. Fails if one is missing, because the rest then prove nothing.
    pub(crate) fn take(&self) -> Result<Vec<Packet>> {
        let (mut packets, mut frame) = (vec![], [0; SNAPSHOT_BYTES]);
        loop {
            match (&self.socket).read(&mut frame) {
                Ok(length) => packets.extend(Packet::parse(&self.sender, &frame[..length])),
                Err(error) if error.kind() == ErrorKind::WouldBlock => break,
                Err(error) => return Err(error).with_context(|| format!("reading the uplink of {}", self.sender)),
            }
        }
        let lost = lost(&self.socket)?;
        ensure!(lost == 0, "the kernel dropped {lost} packets from the capture of the uplink of {}", self.sender);
        Ok(packets)
    }
}

impl Packet {
    fn parse(sender: &str, frame: &[u8]) -> Option<Packet> {
        let (ethernet, ip) = frame.split_at_checked(ETHERNET_HEADER_BYTES)?;
        matches!(ethernet[12..], [0x08, 0x00] | [0x86, 0xdd]).then(|| Packet::parse_ip(sender, ip))?
    }

    /// Probes have no IPv4 options. Whatever follows an IPv6 extension header counts as payload.
    fn parse_ip(sender: &str, ip: &[u8]) -> Option<Packet> {
        let v4 = |at: usize| Some(IpAddr::from(*ip.get(at..)?.first_chunk::<4>()?));
        let v6 = |at: usize| Some(IpAddr::from(*ip.get(at..)?.first_chunk::<16>()?));
        let (number, source, destination, rest) = match ip.first()? >> 4 {
            4 => (*ip.get(9)?, v4(12)?, v4(16)?, ip.get(20..)?),
            6 => (*ip.get(6)?, v6(8)?, v6(24)?, ip.get(40..)?),
            _ => return None,
        };
        let (protocol, header_bytes) = match (i32::from(number), rest.get(12..14)) {
            (libc::IPPROTO_TCP, Some(&[offset, flags])) => (Protocol::Tcp { flags }, usize::from(offset >> 4) * 4),
            (libc::IPPROTO_UDP, _) => (Protocol::Udp, 8),
            _ => (Protocol::Other(number), 0),
        };
        let (header, payload) = rest.split_at(header_bytes.min(rest.len()));
        let port = |at: usize| header.get(at..at + 2).map_or(0, |bytes| u16::from_be_bytes([bytes[0], bytes[1]]));
        Some(Packet {
            sender: sender.to_owned(),
            protocol,
            source: SocketAddr::new(source, port(0)),
            destination: SocketAddr::new(destination, port(2)),
            payload: payload.to_vec(),
            is_probe: ip[if source.is_ipv4() { 4..6 } else { 2..4 }] == PROBE_ID
                && (payload.is_empty() || rest.len() == ICMP_HEADER_BYTES),
        })
    }

    pub(crate) fn is_neighbour_discovery(&self) -> bool {
        self.protocol == Protocol::Other(ICMPV6) && matches!(self.payload.first(), Some(133..=137))
    }

    /// Returns the packet that an ICMP error is about.
    pub(crate) fn quoted(&self) -> Option<Packet> {
        let is_error = match (self.protocol, self.payload.first()?) {
            (Protocol::Other(ICMP), kind) => [3, 11, 12].contains(kind),
            (Protocol::Other(ICMPV6), kind) => *kind < 128,
            _ => false,
        };
        is_error.then(|| Packet::parse_ip(&self.sender, self.payload.get(ICMP_HEADER_BYTES..)?))?
    }

    /// Returns the IP packet inside a datagram of VXLAN.
    pub(crate) fn inside_vxlan(&self) -> Option<Packet> {
        Packet::parse(&self.sender, self.payload.get(VXLAN_HEADER_BYTES..)?)
    }

    /// Returns whether the gateway's agent asks with this packet if plain routing reaches the far agent at its private address.
    pub(crate) fn is_proof(&self) -> bool {
        let family = Family::of(self.source.ip());
        let is_for_far_site = [FAR_LAN, FAR_EMPTY_LAN].iter().any(|far| far.ip(family) == self.destination.ip());
        self.is_syn()
            && self.payload.is_empty()
            && self.source.ip() == GATEWAY_WAN.ip(family)
            && is_for_far_site
            && self.destination.port() == API_PORT
    }

    pub(crate) fn is_tcp(&self) -> bool {
        matches!(self.protocol, Protocol::Tcp { .. })
    }

    pub(crate) fn is_syn(&self) -> bool {
        matches!(self.protocol, Protocol::Tcp { flags } if flags & SYN != 0)
    }
}

impl fmt::Display for Packet {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.protocol {
            Protocol::Tcp { flags } => write!(f, "TCP with the flags {flags:#04x}")?,
            Protocol::Udp => write!(f, "UDP")?,
            Protocol::Other(number) => write!(f, "IP protocol {number}")?,
        }
        write!(f, " from {} to {} on the uplink of {}", self.source, self.destination, self.sender)?;
        let text: String =
            self.payload.iter().map(|&b| if matches!(b, b' '..=b'~') { b.into() } else { '.' }).collect();
        write!(f, ", with the payload \"{text}\"")
    }
}
