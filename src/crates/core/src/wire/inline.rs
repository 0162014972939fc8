//! The messages between inline servers (docs/internals/inline.md).
//!
//! | Message | Way | Format |
//! |---|---|---|
//! | [`AddressChallenge`] | Plain UDP to an offered address | `magic:8 from:16 to:16 nonce:16` |
//! | The capture probe | Like a challenge, but its sender captures it | `magic:8` |
//! | [`Report`] | A datagram of the session | `magic:8 stance:u8 has_echo:u8 nonce:16`, then `length:u8 address` for each address |
//! | An IP packet | A datagram of the session | The packet, followed by one byte for its [`Tag`] |

use super::ip::{address, octets};
use crate::model::{Doubt, PeerId};
use std::net::IpAddr;

/// The whole payload of the datagram with which an agent renews its lease, and tests that it captures packets.
pub const CAPTURE_PROBE: [u8; 8] = *b"\0ac\0take";
const CHALLENGE: &[u8] = b"\0ac\0addr";
const REPORT: &[u8] = b"\0ac\0wire";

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

/// The byte after an inline packet. A packet of the IP tunnel has none, which tells the two apart.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Tag {
    Plain,
    /// The sender is ready to hand the connection of this SYN or SYN-ACK to the proxy.
    ShortCut,
    /// The connection of this SYN or SYN-ACK travels as packets.
    Packets(Doubt),
}

impl Tag {
    const SHORT_CUT: u8 = 0xff;

    pub fn encode(self) -> u8 {
        match self {
            Self::Plain => 0,
            Self::ShortCut => Self::SHORT_CUT,
            Self::Packets(doubt) => doubt as u8,
        }
    }

    /// A reason that only a later release knows counts as none.
    pub fn decode(byte: u8) -> Self {
        match byte {
            Self::SHORT_CUT => Self::ShortCut,
            code => Doubt::from_code(code).map_or(Self::Plain, Self::Packets),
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
    fn every_known_tag_has_a_byte_of_its_own() {
        let known = (0..=u8::MAX).filter(|byte| Tag::decode(*byte).encode() == *byte);
        assert!(known.eq((0..=Doubt::Declined as u8).chain([Tag::SHORT_CUT])));
    }
}
