//! The messages between inline servers (docs/internals/inline.md).
//!
//! | Message | Way | Format |
//! |---|---|---|
//! | [`AddressChallenge`] | Plain UDP to an offered address | `magic:8 from:16 to:16 nonce:16 address:16 known_report:u32`, and padding if it is large |
//! | The capture probe | Like a challenge, but its sender captures it | `magic:8` |
//! | [`Report`] | A datagram of the session | `magic:8 stance:u8 has_echo:u8 nonce:16`, then `length:u8 address` for each address |
//! | [`Echo`] | A datagram of the session | `magic:8 nonce:16` |
//! | [`UdpLimit`] | A datagram of the session | `magic:8 is_to_receiver:u8 bytes_per_s:u64` |
//! | A probe | Plain IP, with the addresses and ports of a flow | The headers of one of its packets, with [`PROBE_ID`] |
//! | [`Verdict`] | A datagram of the session | `magic:8 kind:u8 routers:u8 protocol:u8`, then the [ends](put_ends) of its flow |
//! | [`Notice`] | A datagram of the session | `magic:8 kind:u8`, then the [ends](put_ends) of its connection |
//! | An IP packet | A datagram of the session | The packet, followed by one byte for its [`Tag`] |

use super::ip::{TcpEnds, address, octets};
use crate::model::{Doubt, PeerId};
use sha2::{Digest, Sha256};
use std::net::{IpAddr, SocketAddr};

/// The whole payload of the datagram with which an agent tests that it captures packets.
pub const CAPTURE_PROBE: [u8; 8] = *b"\0ac\0take";
const CHALLENGE: &[u8] = b"\0ac\0addr";
const REPORT: &[u8] = b"\0ac\0wire";
const NOTICE: &[u8] = b"\0ac\0lost";
const ECHO: &[u8] = b"\0ac\0echo";
const UDP_LIMIT: &[u8] = b"\0ac\0rate";
const VERDICT: &[u8] = b"\0ac\0flow";
/// The size of a large challenge, which is the UDP payload of the smallest packet that IPv6 must pass.
const LARGE_CHALLENGE_BYTES: usize = 1232;

/// The identification of an IPv4 probe, and the flow label of an IPv6 one.
pub const PROBE_ID: u16 = 0xac71;
/// A probe of TCP other than a SYN has this many bytes after its IP header.
pub const SHORT_PROBE_BYTES: usize = 20;
/// One of another protocol than TCP has this many, which is the header of UDP or of an echo request.
pub const DATAGRAM_PROBE_BYTES: usize = 8;

pub type Nonce = [u8; 16];

/// Returns whether a plain UDP datagram is a challenge, or a capture probe that its sender has failed to capture.
pub fn is_plain_message(datagram: &[u8]) -> bool {
    datagram.starts_with(CHALLENGE) || datagram == CAPTURE_PROBE
}

/// Asks a peer to prove that it receives what plain routing delivers to one of its addresses.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct AddressChallenge {
    pub from: PeerId,
    pub to: PeerId,
    pub nonce: Nonce,
    /// It is `None` in the challenge of 0.7.0.
    pub asked: Option<Asked>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Asked {
    /// The address to which the challenge was sent. NAT may have replaced it.
    pub address: IpAddr,
    /// The [digest](Report::digest) of the receiver's last report. An [`Echo`] suffices while that is up to date.
    pub known_report: u32,
    pub is_large: bool,
}

impl AddressChallenge {
    pub fn encode(&self) -> Vec<u8> {
        let mut out = [CHALLENGE, &self.from.to_bytes(), &self.to.to_bytes(), &self.nonce].concat();
        if let Some(Asked { address, known_report, is_large }) = self.asked {
            put_address(&mut out, address);
            out.extend(known_report.to_be_bytes());
            out.resize(if is_large { LARGE_CHALLENGE_BYTES } else { out.len() }, 0);
        }
        out
    }

    pub fn decode(datagram: &[u8]) -> Option<Self> {
        let (&from, rest) = datagram.strip_prefix(CHALLENGE)?.split_first_chunk()?;
        let (&to, rest) = rest.split_first_chunk()?;
        let (&nonce, mut rest) = rest.split_first_chunk()?;

        let asked = take_address(&mut rest).zip(rest.split_first_chunk()).map(|(address, (&digest, padding))| Asked {
            address,
            known_report: u32::from_be_bytes(digest),
            is_large: !padding.is_empty(),
        });
        Some(Self { from: PeerId::from_bytes(from), to: PeerId::from_bytes(to), nonce, asked })
    }
}

/// The response to a challenge whose sender has the latest report.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Echo(pub Nonce);

impl Echo {
    pub fn encode(self) -> Vec<u8> {
        [ECHO, &self.0].concat()
    }

    pub fn decode(datagram: &[u8]) -> Option<Self> {
        Some(Self(*datagram.strip_prefix(ECHO)?.first_chunk()?))
    }
}

/// The limit on UDP that an agent has found between itself and a peer. A rate of zero means that it knows of none.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct UdpLimit {
    /// Whether the limit is in the direction of this message.
    pub is_to_receiver: bool,
    pub bytes_per_s: u64,
}

impl UdpLimit {
    pub fn encode(self) -> Vec<u8> {
        [UDP_LIMIT, &[self.is_to_receiver.into()], &self.bytes_per_s.to_be_bytes()].concat()
    }

    pub fn decode(datagram: &[u8]) -> Option<Self> {
        let (&direction, rate) = datagram.strip_prefix(UDP_LIMIT)?.split_first()?;
        Some(Self { is_to_receiver: direction != 0, bytes_per_s: u64::from_be_bytes(*rate.first_chunk()?) })
    }
}

/// Whether an inline server wants its traffic to be carried.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Stance {
    #[default]
    Ready = 0,
    Paused = 1,
    Stopping = 2,
    /// It is ready, but sees no gain itself.
    Near = 3,
    Throttled = 4,
}

/// What an inline server tells a peer in response to a challenge, and whenever the content changes.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Report {
    pub stance: Stance,
    /// The nonce of the challenge to which this responds.
    pub echo: Option<Nonce>,
    /// The receiver's addresses with which the sender is ready to exchange packets.
    pub accepts: Vec<IpAddr>,
}

impl Report {
    pub fn is_one(datagram: &[u8]) -> bool {
        datagram.starts_with(REPORT)
    }

    /// Returns a number other than zero that changes with the report.
    pub fn digest(&self) -> u32 {
        let hash = Sha256::digest(self.encode());
        u32::from_be_bytes([hash[0] | 1, hash[1], hash[2], hash[3]])
    }

    pub fn encode(&self) -> Vec<u8> {
        let head = [self.stance as u8, self.echo.is_some().into()];
        let mut out = [REPORT, &head, &self.echo.unwrap_or_default()].concat();
        for bytes in self.accepts.iter().copied().map(octets) {
            out.push(bytes.len() as u8);
            out.extend(bytes);
        }
        out
    }

    pub fn decode(datagram: &[u8]) -> Option<Self> {
        let (&[stance, has_echo], rest) = datagram.strip_prefix(REPORT)?.split_first_chunk()?;
        let stances = [Stance::Ready, Stance::Paused, Stance::Stopping, Stance::Near, Stance::Throttled];
        let stance = stances.into_iter().nth(stance.into())?;
        let (&nonce, mut rest) = rest.split_first_chunk()?;

        let mut accepts = vec![];
        while let Some(&length) = rest.split_off_first() {
            accepts.push(address(rest.split_off(..usize::from(length))?)?);
        }
        Some(Self { stance, echo: (has_echo != 0).then_some(nonce), accepts })
    }
}

/// The bytes that [`put_ends`] writes.
pub const ENDS_BYTES: usize = 2 * (16 + 2);

/// Names a connection to the other agent by its offered addresses: `address:16 port:u16` of the local end, then of the remote one.
pub fn put_ends(out: &mut Vec<u8>, ends: TcpEnds) {
    for end in [ends.local, ends.remote] {
        put_address(out, end.ip());
        out.extend(end.port().to_be_bytes());
    }
}

fn put_address(out: &mut Vec<u8>, address: IpAddr) {
    out.extend(match address {
        IpAddr::V4(address) => address.to_ipv6_mapped().octets(),
        IpAddr::V6(address) => address.octets(),
    });
}

fn take_address(bytes: &mut &[u8]) -> Option<IpAddr> {
    Some(IpAddr::from(*bytes.split_off(..16)?.first_chunk::<16>()?).to_canonical())
}

/// Reads what the other agent has written with [`put_ends`], whose local end is the remote one here.
pub fn take_ends(bytes: &mut &[u8]) -> Option<TcpEnds> {
    let mut take_end = || {
        let address = take_address(bytes)?;
        Some(SocketAddr::new(address, u16::from_be_bytes(*bytes.split_off(..2)?.first_chunk()?)))
    };
    let remote = take_end()?;
    let local = take_end()?;
    (local.is_ipv4() == remote.is_ipv4()).then_some(TcpEnds { local, remote })
}

/// The protocol and the ends of a flow, as one host sees them. A protocol without ports has the port 0.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Flow {
    pub protocol: u8,
    pub local: SocketAddr,
    pub remote: SocketAddr,
}

/// What the agents tell each other about the probe of a flow.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Verdict {
    /// The sender of the probe asks whether it has arrived.
    Wanted,
    Passed {
        routers: u8,
    },
    Missing,
    /// The probe of an open TCP connection has arrived.
    PassedInMidStream,
    /// Datagrams have arrived for which their receiver has no probe.
    Unknown,
    /// The sender has left an open TCP connection to the wire.
    OnWire,
}

impl Verdict {
    pub fn encode(self, Flow { protocol, local, remote }: Flow) -> Vec<u8> {
        let [kind, routers] = match self {
            Self::Wanted => [0, 0],
            Self::Passed { routers } => [1, routers],
            Self::Missing => [2, 0],
            Self::PassedInMidStream => [3, 0],
            Self::Unknown => [4, 0],
            Self::OnWire => [5, 0],
        };
        let mut out = [VERDICT, &[kind, routers, protocol]].concat();
        put_ends(&mut out, TcpEnds { local, remote });
        out
    }

    pub fn decode(datagram: &[u8]) -> Option<(Self, Flow)> {
        let (&[kind, routers, protocol], mut rest) = datagram.strip_prefix(VERDICT)?.split_first_chunk()?;
        let kinds = [
            Self::Wanted,
            Self::Passed { routers },
            Self::Missing,
            Self::PassedInMidStream,
            Self::Unknown,
            Self::OnWire,
        ];
        let TcpEnds { local, remote } = take_ends(&mut rest)?;
        Some((kinds.into_iter().nth(kind.into())?, Flow { protocol, local, remote }))
    }
}

/// What the agents tell each other about a connection that cannot go on.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Notice {
    /// Acknowledged bytes are lost, so the receiver of this notice must reset its end.
    Lost = 0,
    Understood = 1,
}

impl Notice {
    pub fn encode(self, ends: TcpEnds) -> Vec<u8> {
        let mut out = [NOTICE, &[self as u8]].concat();
        put_ends(&mut out, ends);
        out
    }

    pub fn decode(datagram: &[u8]) -> Option<(Self, TcpEnds)> {
        let (&kind, mut rest) = datagram.strip_prefix(NOTICE)?.split_first()?;
        let notice = [Self::Lost, Self::Understood].into_iter().nth(kind.into())?;
        Some((notice, take_ends(&mut rest)?))
    }
}

/// What the kernel does with the segments of one TCP connection. Only [`Pin::Begun`] is about UDP.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default)]
pub enum Pin {
    /// It treats them like all other packets between the same addresses.
    #[default]
    Free = 0,
    /// It captures them for one lease, even if those addresses have returned to the wire.
    Busy = 1,
    /// It captures them in the same way, and drops them once the lease has ended, because the agent has acknowledged bytes.
    Held = 2,
    /// It leaves them on the wire, even if those addresses are taken.
    Wire = 3,
    /// It captures them while the agent runs, because the wire has not been shown to pass them.
    Kept = 4,
    /// It forgets [`Self::Wire`] and [`Self::Kept`], because the connection needs neither, or is over.
    Released = 5,
    /// It forgets that a UDP flow has seemed to begin with an arriving datagram, because the flow has begun on this host.
    Begun = 6,
}

/// Returns the sequence and the acknowledgement number of the segment by which an agent renews its lease.
pub fn lease_password(mut secret: [u8; 8]) -> [u8; 8] {
    secret[7] = u8::MAX;
    secret
}

impl Pin {
    pub const ALL: [Self; 7] =
        [Self::Free, Self::Busy, Self::Held, Self::Wire, Self::Kept, Self::Released, Self::Begun];

    /// Returns the sequence and the acknowledgement number of the segment by which an agent sets this pin.
    pub fn password(self, mut secret: [u8; 8]) -> [u8; 8] {
        secret[7] = self as u8;
        secret
    }
}

/// The byte after an inline packet.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Tag {
    Plain,
    /// The sender's agent would feed a burst of this TCP connection.
    EarlyAcks,
    Packets(Doubt),
}

impl Tag {
    const EARLY_ACKS: u8 = 0xfe;

    /// Returns the tag of a datagram whose IP packet has `packet_bytes`. A packet of the IP tunnel has none, which tells the two
    /// apart. A value that only another release knows counts as plain.
    pub fn of(datagram: &[u8], packet_bytes: usize) -> Option<Self> {
        let &[byte] = datagram.get(packet_bytes..)? else { return None };
        Some(match byte {
            Self::EARLY_ACKS => Self::EarlyAcks,
            code => Doubt::from_code(code).map_or(Self::Plain, Self::Packets),
        })
    }

    pub fn encode(self) -> u8 {
        match self {
            Self::Plain => 0,
            Self::EarlyAcks => Self::EARLY_ACKS,
            Self::Packets(doubt) => doubt as u8,
        }
    }

    /// Returns why the agent that has tagged a TCP segment would not feed a burst.
    pub fn doubt(self) -> Option<Doubt> {
        match self {
            Self::Plain => Some(Doubt::EarlierRelease),
            Self::EarlyAcks => None,
            Self::Packets(doubt) => Some(doubt),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn messages_survive_their_encoding_and_truncated_ones_are_rejected() {
        let challenge = AddressChallenge {
            from: PeerId::from_bytes([1; 16]),
            to: PeerId::from_bytes([2; 16]),
            nonce: [3; 16],
            asked: None,
        };
        let bytes = challenge.encode();
        assert_eq!(AddressChallenge::decode(&bytes), Some(challenge));
        assert!((0..bytes.len()).all(|length| AddressChallenge::decode(&bytes[..length]).is_none()));

        for is_large in [false, true] {
            let asked = Some(Asked { address: "192.0.2.1".parse().unwrap(), known_report: 7, is_large });
            let longer = AddressChallenge { asked, ..challenge };
            assert_eq!(AddressChallenge::decode(&longer.encode()), Some(longer));
        }

        let accepts = vec!["192.0.2.1".parse().unwrap(), "2001:db8::1".parse().unwrap()];
        let report = Report { stance: Stance::Paused, echo: Some([4; 16]), accepts };
        let bytes = report.encode();
        assert_eq!(Report::decode(&bytes), Some(report));
        assert_eq!(Report::decode(&bytes[..bytes.len() - 1]), None);

        let limit = UdpLimit { is_to_receiver: true, bytes_per_s: 282_640 };
        let bytes = limit.encode();
        assert_eq!(UdpLimit::decode(&bytes), Some(limit));
        assert_eq!(UdpLimit::decode(&bytes[..bytes.len() - 1]), None);
    }

    #[test]
    fn a_notice_names_its_connection_from_the_side_of_its_reader() {
        for [local, remote] in [["192.0.2.1:1", "192.0.2.2:2"], ["[2001:db8::1]:1", "[2001:db8::2]:2"]] {
            let (local, remote) = (local.parse().unwrap(), remote.parse().unwrap());
            let bytes = Notice::Lost.encode(TcpEnds { local, remote });
            assert_eq!(Notice::decode(&bytes), Some((Notice::Lost, TcpEnds { local: remote, remote: local })));
            assert!((0..bytes.len()).all(|length| Notice::decode(&bytes[..length]).is_none()));
        }
    }

    #[test]
    fn only_one_byte_after_a_packet_is_a_tag_and_an_unknown_one_allows_no_early_acks() {
        assert_eq!([Tag::of(&[0; 20], 20), Tag::of(&[0; 22], 20)], [None; 2]);
        for tag in [Tag::Plain, Tag::EarlyAcks, Tag::Packets(Doubt::Far)] {
            assert_eq!(Tag::of(&[tag.encode()], 0), Some(tag));
        }
        assert_eq!(Tag::of(&[0xff], 0).and_then(Tag::doubt), Some(Doubt::EarlierRelease));
    }
}
