//! The frames of a channel, which is the TLS connection that carries the requests between two peers (cluster.md §12).
//!
//! A frame has a type of one byte, a length of two bytes, and a payload.

use crate::model::{Endpoint, PeerId};
use serde::{Deserialize, Serialize};
use std::{fmt, str::FromStr};

/// The protocol name of a channel in the TLS handshake.
pub const ALPN: &[u8] = b"arctic-link/1";
pub const HEAD_BYTES: usize = 3;
/// The largest payload. With its head, it fills one TLS record.
pub const PAYLOAD_MAX_BYTES: usize = 16 * 1024 - HEAD_BYTES;
/// The first byte of a connection that presents a [`Ticket`]. Neither HTTP nor TLS begins with it.
pub const TICKET_MARK: u8 = 0xa7;
/// The header with which a request on a channel names the connection that it is about.
pub const HEADER_TICKET: &str = "x-arctic-ticket";
/// The header of a heartbeat that has no body because nothing has changed (cluster.md §6).
pub const HEADER_UNCHANGED: &str = "x-arctic-unchanged";

/// A random number that ties a new TCP connection to a request on a channel. It is used once.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Ticket(pub [u8; 16]);

impl Ticket {
    /// Returns the bytes with which a connection presents this ticket.
    pub fn preamble(self) -> [u8; 17] {
        let mut bytes = [TICKET_MARK; 17];
        bytes[1..].copy_from_slice(&self.0);
        bytes
    }
}

impl fmt::Display for Ticket {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:032x}", u128::from_be_bytes(self.0))
    }
}

impl FromStr for Ticket {
    type Err = std::num::ParseIntError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        u128::from_str_radix(text, 16).map(|number| Self(number.to_be_bytes()))
    }
}

/// The first frame of the side that dialled.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Hello {
    pub peer_id: PeerId,
    /// The member that relays this channel.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub relay: Option<PeerId>,
}

/// Asks for an [`Frame::Echo`], to learn whether the channel works and how long a round trip takes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Probe {
    /// The sender's monotonic time in microseconds, which the echo returns.
    pub sent_at: u64,
    /// Whether the sender can connect to the receiver, or `None` if it does not know yet.
    pub can_dial: Option<bool>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Frame {
    /// Bytes of the HTTP/2 connection on which the sender makes requests. An empty payload ends that connection.
    Requests(Vec<u8>),
    /// Bytes of the HTTP/2 connection on which the sender responds to requests. An empty payload ends that connection.
    Responses(Vec<u8>),
    Hello(Hello),
    Probe(Probe),
    Echo(u64),
    /// Asks the side that dialled the channel for a further connection, which presents this ticket.
    CallBack(Ticket),
    /// Offers the sender's private address, in case both peers are in one network.
    Address(Endpoint),
    /// Asks the receiver to begin no more requests on this channel.
    Closing,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("the peer sent a malformed frame of type {0}")]
pub struct MalformedFrame(pub u8);

impl Frame {
    /// Appends the frame to `out`.
    pub fn encode(&self, out: &mut Vec<u8>) {
        let mut put = |kind: u8, payload: &[u8]| {
            assert!(payload.len() <= PAYLOAD_MAX_BYTES, "the sender splits longer data into several frames");
            out.push(kind);
            out.extend((payload.len() as u16).to_be_bytes());
            out.extend(payload);
        };
        match self {
            Self::Requests(bytes) => put(0, bytes),
            Self::Responses(bytes) => put(1, bytes),
            Self::Hello(hello) => put(2, &serde_json::to_vec(hello).expect("ids serialize")),
            Self::Probe(Probe { sent_at, can_dial }) => {
                put(3, &[&sent_at.to_be_bytes()[..], &[can_dial.map_or(2, u8::from)]].concat());
            }
            Self::Echo(sent_at) => put(4, &sent_at.to_be_bytes()),
            Self::CallBack(ticket) => put(5, &ticket.0),
            Self::Address(endpoint) => put(6, endpoint.to_string().as_bytes()),
            Self::Closing => put(7, &[]),
        }
    }

    /// Returns the length of the payload that follows `head`.
    pub fn payload_bytes(head: [u8; HEAD_BYTES]) -> Result<usize, MalformedFrame> {
        let bytes = usize::from(u16::from_be_bytes([head[1], head[2]]));
        if bytes <= PAYLOAD_MAX_BYTES { Ok(bytes) } else { Err(MalformedFrame(head[0])) }
    }

    /// Parses a frame. Returns `None` for a type that a later release has added.
    pub fn decode([kind, ..]: [u8; HEAD_BYTES], payload: Vec<u8>) -> Result<Option<Self>, MalformedFrame> {
        let number = || payload.first_chunk().copied().map(u64::from_be_bytes);
        let frame = match kind {
            0 => Some(Self::Requests(payload)),
            1 => Some(Self::Responses(payload)),
            2 => serde_json::from_slice(&payload).ok().map(Self::Hello),
            3 => number()
                .zip(payload.get(8))
                .map(|(sent_at, flag)| Self::Probe(Probe { sent_at, can_dial: (*flag < 2).then_some(*flag == 1) })),
            4 => number().map(Self::Echo),
            5 => payload.first_chunk().map(|ticket| Self::CallBack(Ticket(*ticket))),
            6 => str::from_utf8(&payload).ok().and_then(|text| text.parse().ok()).map(Self::Address),
            7 => Some(Self::Closing),
            _ => return Ok(None),
        };
        frame.map(Some).ok_or(MalformedFrame(kind))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn frames_keep_their_bytes() {
        let probe = |can_dial| Frame::Probe(Probe { sent_at: 258, can_dial });
        for (frame, bytes) in [
            (Frame::Requests(vec![9]), &[0, 0, 1, 9][..]),
            (Frame::Responses(vec![]), &[1, 0, 0]),
            (probe(Some(false)), &[3, 0, 9, 0, 0, 0, 0, 0, 0, 1, 2, 0]),
            (probe(Some(true)), &[3, 0, 9, 0, 0, 0, 0, 0, 0, 1, 2, 1]),
            (probe(None), &[3, 0, 9, 0, 0, 0, 0, 0, 0, 1, 2, 2]),
            (Frame::Echo(258), &[4, 0, 8, 0, 0, 0, 0, 0, 0, 1, 2]),
            (Frame::Address("10.0.0.1:80".parse().unwrap()), b"\x06\x00\x0b10.0.0.1:80"),
            (Frame::Closing, &[7, 0, 0]),
        ] {
            let mut encoded = Vec::new();
            frame.encode(&mut encoded);
            assert_eq!(encoded, bytes);
            let (head, payload) = bytes.split_first_chunk().unwrap();
            assert_eq!(Frame::payload_bytes(*head), Ok(payload.len()));
            assert_eq!(Frame::decode(*head, payload.to_vec()), Ok(Some(frame)));
        }
    }

    #[test]
    fn an_unknown_type_is_skipped_and_a_short_or_long_frame_is_an_error() {
        assert_eq!(Frame::decode([200, 0, 1], vec![1]), Ok(None));
        for kind in 2..=6 {
            assert_eq!(Frame::decode([kind, 0, 0], vec![]), Err(MalformedFrame(kind)));
        }
        assert_eq!(Frame::payload_bytes([0, 0x40, 0]), Err(MalformedFrame(0)));
    }

    #[test]
    fn a_ticket_survives_its_header() {
        let ticket = Ticket(std::array::from_fn(|n| n as u8));
        assert_eq!(ticket.to_string().parse(), Ok(ticket));
    }
}
