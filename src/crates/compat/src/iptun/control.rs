//! The messages that two agents exchange inside a WireGuard session, besides IP packets and error correction. Their
//! first byte cannot start an IP packet. Integers are big-endian.
//!
//! ```text
//! probe     3 parity:u8 instance:u32 token:u64 padded_before:u16 padding
//! ack       4 parity:u8 instance:u32 token:u64 probe_bytes:u16
//! fragment  5 half:u8 length:u16 id:u32 bytes padding
//! ```

use super::wireguard::Instance;

const PROBE: u8 = 3;
const ACK: u8 = 4;
const FRAGMENT: u8 = 5;
/// The size of an acknowledgement, and of a probe without padding.
pub(super) const PROBE_BYTES: usize = 16;
pub(super) const FRAGMENT_HEADER_BYTES: usize = 8;

/// What an agent says about itself in each probe and acknowledgement.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Hello {
    pub instance: Instance,
    /// Whether the agent sends and accepts parity.
    pub parity: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Control<'a> {
    /// Asks for an acknowledgement with the same token. The `padded_before` messages before this one were MTU probes,
    /// whose loss says nothing about the path's loss rate.
    Probe { hello: Hello, token: u64, padded_before: u16 },
    /// Acknowledges a probe that had `probe_bytes` bytes with its padding.
    Ack { hello: Hello, token: u64, probe_bytes: u16 },
    /// One half of a packet that exceeds the path MTU.
    Fragment { id: u32, is_second: bool, bytes: &'a [u8] },
}

impl<'a> Control<'a> {
    pub fn decode(message: &'a [u8]) -> Option<Self> {
        let (&[kind @ PROBE..=FRAGMENT, flags], rest) = message.split_first_chunk()? else { return None };
        let flag = flags & 1 == 1;
        if kind == FRAGMENT {
            let (length, rest) = rest.split_first_chunk()?;
            let (id, rest) = rest.split_first_chunk()?;
            let bytes = rest.get(..u16::from_be_bytes(*length).into())?;
            return Some(Self::Fragment { id: u32::from_be_bytes(*id), is_second: flag, bytes });
        }
        let (instance, rest) = rest.split_first_chunk()?;
        let (token, rest) = rest.split_first_chunk()?;
        let hello = Hello { instance: Instance::new(u32::from_be_bytes(*instance)), parity: flag };
        let (token, last) = (u64::from_be_bytes(*token), u16::from_be_bytes(*rest.first_chunk()?));
        Some(match kind {
            PROBE => Self::Probe { hello, token, padded_before: last },
            _ => Self::Ack { hello, token, probe_bytes: last },
        })
    }

    pub fn encode(self) -> Vec<u8> {
        let probe = |kind, hello: Hello, token: u64, last: u16| {
            let head = [kind, hello.parity.into()];
            [&head[..], &hello.instance.bits().to_be_bytes(), &token.to_be_bytes(), &last.to_be_bytes()].concat()
        };
        match self {
            Self::Probe { hello, token, padded_before } => probe(PROBE, hello, token, padded_before),
            Self::Ack { hello, token, probe_bytes } => probe(ACK, hello, token, probe_bytes),
            Self::Fragment { id, is_second, bytes } => {
                let head = [FRAGMENT, is_second.into()];
                [&head[..], &(bytes.len() as u16).to_be_bytes(), &id.to_be_bytes(), bytes].concat()
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_wire_format_is_fixed_and_truncated_messages_are_rejected() {
        let hello = Hello { instance: Instance::new(0x01_0203), parity: true };
        let cases: [(Control<'_>, &[u8]); 3] = [
            (Control::Probe { hello, token: 9, padded_before: 2 }, &[3, 1, 0, 1, 2, 3, 0, 0, 0, 0, 0, 0, 0, 9, 0, 2]),
            (Control::Ack { hello, token: 9, probe_bytes: 258 }, &[4, 1, 0, 1, 2, 3, 0, 0, 0, 0, 0, 0, 0, 9, 1, 2]),
            (Control::Fragment { id: 7, is_second: true, bytes: &[8, 9] }, &[5, 1, 0, 2, 0, 0, 0, 7, 8, 9]),
        ];
        for (message, bytes) in cases {
            assert_eq!(message.encode(), bytes);
            assert_eq!(Control::decode(&[bytes, &[0; 9]].concat()), Some(message), "padding is ignored");
            assert!((0..bytes.len()).all(|len| Control::decode(&bytes[..len]).is_none()));
        }
    }
}
