//! Builds the packets that the agent writes to its device for the firewall, and reads the responses.

use arctic_core::{
    model::Family,
    wire::ip::{TCP, octets},
};
use arctic_host::kernel::{ANNOUNCEMENT_PROTOCOL, PROBED_CLIENT_OFFSET, TEST_PORT, main_table_alias, probe_alias};
use arctic_linux::{conntrack::ProbedConnection, synack::packet, verdicts::Logged};
use arctic_transport::iptun::packet::{Header, Role};
use serde::{Deserialize, Serialize};
use std::{
    io,
    net::{IpAddr, SocketAddr},
};

const SYN: u8 = 0x02;
const RST: u8 = 0x04;
const ACK: u8 = 0x10;
const OPTION_NOP: u8 = 1;
const OPTION_MSS: u8 = 2;
const OPTION_MD5: u8 = 19;
const FLAGS_OFFSET: usize = 13;
const OPTIONS_OFFSET: usize = 20;
const HEADER_BYTES: usize = 44;
/// The type and code of "port unreachable" in ICMP and ICMPv6.
const PORT_UNREACHABLE_V4: [u8; 2] = [3, 3];
const PORT_UNREACHABLE_V6: [u8; 2] = [1, 4];
const REDIRECT_V4: u8 = 5;

/// A segment of a remote client that the firewall is to judge. `relay` exchanges probes and verdicts with other releases, so
/// later fields have defaults.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Probe {
    /// The client address that the firewall is shown. With `None`, it sees the alias address from which all probes are sent.
    pub client: Option<IpAddr>,
    pub client_port: u16,
    pub dest: SocketAddr,
    /// The destination that the client has named, if `dest` is the result of NAT.
    pub named: Option<SocketAddr>,
    /// The mark that the firewall has given to the connection at its SYN.
    #[serde(default)]
    pub connection_mark: u32,
    /// Whether the probe skips the host's policy rules.
    #[serde(default)]
    pub uses_main_table: bool,
    /// Whether the connection continues through one of this host's own services.
    pub is_onward: bool,
    /// Whether the segment belongs to an established connection. Otherwise it is a SYN.
    pub is_established: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Verdict {
    Accepted(Acceptance),
    /// The firewall has responded with a reset, or to a SYN with "port unreachable".
    Refused,
    /// The firewall, or routing, has responded with any other ICMP error.
    Unreachable,
}

/// What the host has done with a probe that its firewall accepts.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Acceptance {
    /// The destination after any port forward.
    pub dest: SocketAddr,
    /// The MSS, if a rule has lowered it.
    pub mss: Option<u16>,
    pub way: Option<Way>,
    #[serde(default)]
    pub connection_mark: u32,
}

/// How the host has routed a probe.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Way {
    /// The outgoing interface, or `None` if the probe was delivered to this host.
    pub link: Option<u32>,
    pub mark: u32,
}

impl Probe {
    pub(crate) fn syn(client: Option<IpAddr>, client_port: u16, dest: SocketAddr, is_onward: bool) -> Self {
        Self {
            client,
            client_port,
            dest,
            named: None,
            connection_mark: 0,
            uses_main_table: false,
            is_onward,
            is_established: false,
        }
    }

    pub(crate) fn connection(&self) -> ProbedConnection {
        let named = self.named.unwrap_or(self.dest);
        ProbedConnection { source: self.source(), named, dest: self.dest, mark: self.connection_mark }
    }

    /// Returns the source by which conntrack and routing know the probe.
    pub(crate) fn source(&self) -> SocketAddr {
        let port = if self.client_port == 0 { TEST_PORT } else { self.client_port };
        let family = Family::of(self.dest.ip());
        let alias = if self.uses_main_table { main_table_alias(family) } else { probe_alias(family, self.is_onward) };
        SocketAddr::new(alias, port)
    }

    /// Builds the IP packet. `token` is its sequence number and its acknowledgement number, by which every response is
    /// recognised.
    ///
    /// The client's address stands where a signed connection has its MD5 digest (RFC 2385). If Arctic's rules are missing and
    /// the probe reaches the server, the server therefore ignores it.
    pub(crate) fn packet(&self, token: u32) -> io::Result<Vec<u8>> {
        let ProbedConnection { source, named, .. } = self.connection();
        let mut segment = [source.port().to_be_bytes(), named.port().to_be_bytes()].concat();
        segment.extend([token.to_be_bytes(); 2].concat());
        segment.extend([(HEADER_BYTES as u8 / 4) << 4, if self.is_established { ACK } else { SYN }]);
        segment.extend([0xff, 0xff, 0, 0, 0, 0]);
        segment.extend([[OPTION_MSS, 4], usual_mss(self.dest.ip()).to_be_bytes()].concat());
        segment.extend([OPTION_NOP, OPTION_NOP, OPTION_MD5, 18]);
        debug_assert_eq!(segment.len(), usize::from(PROBED_CLIENT_OFFSET));
        segment.extend(octets(self.client.filter(|ip| ip.is_ipv4() == source.is_ipv4()).unwrap_or(source.ip())));
        segment.resize(HEADER_BYTES, 0);
        packet(source.ip(), named.ip(), TCP, segment)
    }
}

/// Builds the packet that tells Arctic's rules which client has an alias.
pub(crate) fn announcement(client: IpAddr, alias: IpAddr) -> io::Result<Vec<u8>> {
    packet(client, alias, ANNOUNCEMENT_PROTOCOL, vec![0; 8])
}

/// Returns the MSS of a client on Ethernet.
fn usual_mss(dest: IpAddr) -> u16 {
    if dest.is_ipv4() { 1460 } else { 1440 }
}

/// Reads a probe that has passed the firewall, and returns its token too.
pub(super) fn read_accepted(Logged { packet, mark, leaves_by, .. }: Logged<'_>) -> Option<(u32, Acceptance)> {
    let header = Header::parse(packet).ok().filter(|header| header.protocol == TCP)?;
    let segment = packet.get(header.transport..)?;
    let port = u16::from_be_bytes(*segment.get(2..)?.first_chunk()?);
    let mss = match *segment.get(OPTIONS_OFFSET..)? {
        [OPTION_MSS, 4, high, low, ..] => Some(u16::from_be_bytes([high, low])),
        _ => None,
    };
    let mss = mss.filter(|mss| *mss < usual_mss(header.dest));
    let way = Some(Way { link: leaves_by, mark });
    Some((
        number_at(segment, 4)?,
        Acceptance { dest: SocketAddr::new(header.dest, port), mss, way, connection_mark: 0 },
    ))
}

pub(crate) fn is_reset(packet: &[u8], header: &Header) -> bool {
    header.protocol == TCP && packet.get(header.transport + FLAGS_OFFSET).is_some_and(|flags| flags & RST != 0)
}

/// Reads a reset or an ICMP error about a probe, and returns the probe's token and the verdict.
pub(super) fn read_rejection(packet: &[u8], header: &Header) -> Option<(u32, Verdict)> {
    let transport = packet.get(header.transport..)?;
    if header.protocol == TCP {
        let flags = transport.get(FLAGS_OFFSET).filter(|flags| *flags & RST != 0)?;
        // The reset for a SYN acknowledges it. The reset for any other segment has that segment's acknowledgement number.
        let token = if flags & ACK != 0 { number_at(transport, 8)?.wrapping_sub(1) } else { number_at(transport, 4)? };
        return Some((token, Verdict::Refused));
    }
    let Role::ErrorAbout(at) = header.role(packet).ok()?? else { return None };
    // A hub sends a redirect for a probe that leaves by the device on which it arrived, but forwards it all the same.
    if header.dest.is_ipv4() && transport.starts_with(&[REDIRECT_V4]) {
        return None;
    }
    let quoted = packet.get(at + header.quoted(packet, at).ok()?.transport..)?;
    let token = number_at(quoted, 4)?;
    let is_syn = quoted.get(FLAGS_OFFSET)? & SYN != 0;
    let closed_port = if header.dest.is_ipv4() { PORT_UNREACHABLE_V4 } else { PORT_UNREACHABLE_V6 };
    Some((token, if is_syn && transport.starts_with(&closed_port) { Verdict::Refused } else { Verdict::Unreachable }))
}

fn number_at(bytes: &[u8], at: usize) -> Option<u32> {
    bytes.get(at..)?.first_chunk().copied().map(u32::from_be_bytes)
}

#[cfg(test)]
mod tests {
    use super::*;
    use arctic_core::wire::ip::{ICMP, ICMP_V6};

    fn probes() -> [Probe; 2] {
        [("10.1.0.2", "10.2.0.2:443"), ("fd01::2", "[fd02::2]:443")]
            .map(|(client, dest)| Probe::syn(client.parse().ok(), 4000, dest.parse().unwrap(), false))
    }

    fn accepted(packet: &[u8]) -> Option<(u32, SocketAddr, Option<u16>)> {
        let (token, found) = read_accepted(Logged { packet, mark: 0, entered_by: None, leaves_by: None })?;
        Some((token, found.dest, found.mss))
    }

    #[test]
    fn the_messages_of_version_0_5_0_are_understood() {
        let probe = r#"{"client":"10.1.0.2","client_port":4000,"dest":"10.2.0.2:443","is_onward":false,"is_established":false}"#;
        assert_eq!(serde_json::from_str::<Probe>(probe).unwrap(), probes()[0]);
        let verdict = serde_json::from_str(r#"{"Accepted":{"dest":"10.2.0.2:443","mss":null}}"#).unwrap();
        assert!(matches!(verdict, Verdict::Accepted(Acceptance { way: None, .. })));
    }

    #[test]
    fn an_accepted_probe_has_an_mss_only_if_a_rule_has_lowered_it() {
        for probe in probes() {
            let mut packet = probe.packet(7).unwrap();
            let segment = Header::parse(&packet).unwrap().transport;
            assert!(packet[segment + usize::from(PROBED_CLIENT_OFFSET)..].starts_with(&octets(probe.client.unwrap())));
            assert_eq!(accepted(&packet), Some((7, probe.dest, None)));
            packet[segment + OPTIONS_OFFSET + 2..][..2].copy_from_slice(&1300u16.to_be_bytes());
            assert_eq!(accepted(&packet), Some((7, probe.dest, Some(1300))));
            assert!((0..packet.len()).all(|len| accepted(&packet[..len]).is_none()));
        }
    }

    #[test]
    fn only_the_error_for_a_closed_port_counts_as_a_refusal_and_a_redirect_is_no_verdict() {
        let [v4, v6] = probes();
        for (probe, protocol, kind, verdict) in [
            (v4, ICMP, [5, 1], None),
            (v4, ICMP, [3, 3], Some(Verdict::Refused)),
            (Probe { is_established: true, ..v4 }, ICMP, [3, 3], Some(Verdict::Unreachable)),
            (v4, ICMP, [3, 13], Some(Verdict::Unreachable)),
            (v6, ICMP_V6, [1, 4], Some(Verdict::Refused)),
            (v6, ICMP_V6, [1, 1], Some(Verdict::Unreachable)),
        ] {
            let message = [&kind[..], &[0; 6], &probe.packet(9).unwrap()].concat();
            let error = packet(probe.dest.ip(), probe.source().ip(), protocol, message).unwrap();
            assert_eq!(read_rejection(&error, &Header::parse(&error).unwrap()), verdict.map(|verdict| (9, verdict)));
        }
    }
}
