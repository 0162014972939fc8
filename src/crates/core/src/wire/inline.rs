//! The messages between inline servers (docs/internals/inline.md).
//!
//! | Message | Way | Format |
//! |---|---|---|
//! | [`AddressChallenge`] | Plain UDP to an offered address | `magic:8 from:16 to:16 nonce:16` |
//! | The capture probe | Like a challenge, but its sender captures it | `magic:8` |
//! | [`Report`] | A datagram of the session | `magic:8 stance:u8 has_echo:u8 nonce:16`, then `length:u8 address` for each address |
//! | [`Notice`] | A datagram of the session | `magic:8 kind:u8`, then the [ends](put_ends) of its connection |
//! | An IP packet | A datagram of the session | The packet, followed by one byte for its [`Tag`] |

use super::ip::{TcpEnds, address, octets};
use crate::model::{Doubt, PeerId};
use std::net::{IpAddr, SocketAddr};

/// The whole payload of the datagram with which an agent renews its lease, and tests that it captures packets.
pub const CAPTURE_PROBE: [u8; 8] = *b"\0ac\0take";
const CHALLENGE: &[u8] = b"\0ac\0addr";
const REPORT: &[u8] = b"\0ac\0wire";
const NOTICE: &[u8] = b"\0ac\0lost";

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
}

impl AddressChallenge {
    pub fn encode(&self) -> Vec<u8> {
        [CHALLENGE, &self.from.to_bytes(), &self.to.to_bytes(), &self.nonce].concat()
    }

    pub fn decode(datagram: &[u8]) -> Option<Self> {
        let (&from, rest) = datagram.strip_prefix(CHALLENGE)?.split_first_chunk()?;
        let (&to, rest) = rest.split_first_chunk()?;
        Some(Self { from: PeerId::from_bytes(from), to: PeerId::from_bytes(to), nonce: *rest.first_chunk()? })
    }
}

/// Whether an inline server wants its traffic to be carried.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Stance {
    #[default]
    Ready = 0,
    Paused = 1,
    Stopping = 2,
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
        let stance = [Stance::Ready, Stance::Paused, Stance::Stopping].into_iter().nth(stance.into())?;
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
        let address = match end.ip() {
            IpAddr::V4(address) => address.to_ipv6_mapped(),
            IpAddr::V6(address) => address,
        };
        out.extend(address.octets());
        out.extend(end.port().to_be_bytes());
    }
}

/// Reads what the other agent has written with [`put_ends`], whose local end is the remote one here.
pub fn take_ends(bytes: &mut &[u8]) -> Option<TcpEnds> {
    let mut take_end = || {
        let address = IpAddr::from(*bytes.split_off(..16)?.first_chunk::<16>()?).to_canonical();
        Some(SocketAddr::new(address, u16::from_be_bytes(*bytes.split_off(..2)?.first_chunk()?)))
    };
    let remote = take_end()?;
    let local = take_end()?;
    (local.is_ipv4() == remote.is_ipv4()).then_some(TcpEnds { local, remote })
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

/// What the kernel does with the segments of one TCP connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default)]
pub enum Pin {
    /// It treats them like all other packets between the same addresses.
    #[default]
    Free = 0,
    /// It captures them for one lease, even if those addresses have returned to the wire.
    Busy = 1,
    /// It captures them in the same way, and drops them once the lease has ended, because the agent has acknowledged bytes.
    Held = 2,
}

impl Pin {
    pub const ALL: [Self; 3] = [Self::Free, Self::Busy, Self::Held];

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
        let challenge =
            AddressChallenge { from: PeerId::from_bytes([1; 16]), to: PeerId::from_bytes([2; 16]), nonce: [3; 16] };
        let bytes = challenge.encode();
        assert_eq!(AddressChallenge::decode(&bytes), Some(challenge));
        assert!((0..bytes.len()).all(|length| AddressChallenge::decode(&bytes[..length]).is_none()));

        let accepts = vec!["192.0.2.1".parse().unwrap(), "2001:db8::1".parse().unwrap()];
        let report = Report { stance: Stance::Paused, echo: Some([4; 16]), accepts };
        let bytes = report.encode();
        assert_eq!(Report::decode(&bytes), Some(report));
        assert_eq!(Report::decode(&bytes[..bytes.len() - 1]), None);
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
