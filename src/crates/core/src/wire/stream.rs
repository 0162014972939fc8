//! The header of a stream between two peers, and the target peer's reply (dataplane.md §1.3). All numbers are
//! big-endian.
//!
//! The header is `length:u16 version:u8 flags:u8 service:16 source:addr dest:addr [ticket:u64] [dscp:u8]`. `length` counts the
//! bytes that follow it, and `addr` is `family:u8 (4|6) address:(4|16) port:u16`. The reply is `version:u8 code:u8`,
//! and code 0 means success.

use crate::model::{ServiceId, words};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

pub(crate) const STREAM_VERSION: u8 = 1;
/// The maximum size of a stream header, including its length field.
pub const HEADER_MAX_BYTES: usize = LENGTH_BYTES + 2 + 16 + 2 * (1 + 16 + 2) + 8 + 1;
pub const REPLY_BYTES: usize = 2;
const LENGTH_BYTES: usize = 2;
const FLAG_TRANSPARENT: u8 = 1;
const FLAG_LIMITED: u8 = 2;
const FLAG_TICKET: u8 = 4;
const FLAG_DSCP: u8 = 8;
const FLAG_MAY_DECLINE: u8 = 16;
/// The first release that knows the last two flags.
pub const LONGER_HEADERS_SINCE: &str = "0.8.0";
/// The placeholder port in a stream header that stands for the target peer's API, whichever port the API really uses.
const API_PORT: u16 = 1;

#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum StreamError {
    #[error("stream header is longer than {HEADER_MAX_BYTES} bytes")]
    TooLong,
    #[error("stream header or reply has version {0}, expected {STREAM_VERSION}")]
    Version(u8),
    #[error("stream header is malformed: {0}")]
    Malformed(&'static str),
    #[error("stream reply has the unknown code {0}")]
    UnknownCode(u8),
}

/// The description of a flow that the source peer sends to the target peer. Addresses are canonical: never IPv4-mapped,
/// and without a scope.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct StreamHeader {
    pub service: ServiceId,
    pub source: SocketAddr,
    pub dest: SocketAddr,
    /// Whether the flow uses transparent mode, in which the target peer must connect to the destination from the
    /// client's address (dataplane.md §4).
    pub transparent: bool,
    /// Whether the source peer enforces the service's bandwidth limit, so that the target peer must not send faster
    /// either (dataplane.md §9).
    pub limited: bool,
    /// The stream's ticket, which is an ID for deduplication. If the source peer sends the same stream over two
    /// connections, the target peer recognizes the duplicate by its ticket and connects to the destination only once.
    pub ticket: Option<u64>,
    /// The DSCP of the client's SYN.
    pub dscp: u8,
    /// Whether the source peer can still carry the connection as packets, if the target peer declines the stream.
    pub may_decline: bool,
}

impl StreamHeader {
    /// Returns a stream header for probing a target peer. Its destination is port 0 on loopback, which a target peer of
    /// any release rejects without connecting. Receiving that rejection shows that the peer is reachable.
    pub fn echo(service: ServiceId) -> Self {
        let nowhere = SocketAddr::from((Ipv4Addr::LOCALHOST, 0));
        Self {
            service,
            source: nowhere,
            dest: nowhere,
            transparent: false,
            limited: false,
            ticket: None,
            dscp: 0,
            may_decline: false,
        }
    }

    pub fn is_echo(&self) -> bool {
        *self == Self::echo(self.service)
    }

    /// Returns a stream header that asks the target peer to connect the stream to its own API instead of to a client's
    /// destination.
    pub fn call() -> Self {
        let api = SocketAddr::from((Ipv4Addr::LOCALHOST, API_PORT));
        Self { source: api, dest: api, ..Self::echo(ServiceId::from_bytes([0; 16])) }
    }

    pub fn is_call(&self) -> bool {
        *self == Self::call()
    }

    pub fn encode(&self) -> Vec<u8> {
        let ticket = self.ticket.is_some();
        let flags = [
            (self.transparent, FLAG_TRANSPARENT),
            (self.limited, FLAG_LIMITED),
            (ticket, FLAG_TICKET),
            (self.dscp != 0, FLAG_DSCP),
            (self.may_decline, FLAG_MAY_DECLINE),
        ];
        let flags = flags.into_iter().filter(|(is_set, _)| *is_set).map(|(_, flag)| flag).sum();
        let mut out = vec![0, 0, STREAM_VERSION, flags];
        out.extend(self.service.to_bytes());
        put_addr(&mut out, self.source);
        put_addr(&mut out, self.dest);
        out.extend(self.ticket.iter().flat_map(|ticket| ticket.to_be_bytes()));
        out.extend((self.dscp != 0).then_some(self.dscp));
        let length = (out.len() - LENGTH_BYTES) as u16;
        out[..LENGTH_BYTES].copy_from_slice(&length.to_be_bytes());
        out
    }

    /// Parses a stream header at the start of `input`. Returns the header and its length in bytes, or `None` if `input`
    /// is still too short.
    pub fn decode(input: &[u8]) -> Result<Option<(Self, usize)>, StreamError> {
        let Some((length, rest)) = input.split_first_chunk::<LENGTH_BYTES>() else { return Ok(None) };
        let length = usize::from(u16::from_be_bytes(*length));
        if length > HEADER_MAX_BYTES - LENGTH_BYTES {
            return Err(StreamError::TooLong);
        }
        match rest.first() {
            Some(&version) if version != STREAM_VERSION => return Err(StreamError::Version(version)),
            _ => {}
        }
        let Some(mut body) = rest.get(..length) else { return Ok(None) };
        let [_version, flags] = take(&mut body)?;
        if flags & !(FLAG_TRANSPARENT | FLAG_LIMITED | FLAG_TICKET | FLAG_DSCP | FLAG_MAY_DECLINE) != 0 {
            return Err(StreamError::Malformed("unknown flag"));
        }
        let header = Self {
            service: ServiceId::from_bytes(take(&mut body)?),
            source: take_addr(&mut body)?,
            dest: take_addr(&mut body)?,
            transparent: flags & FLAG_TRANSPARENT != 0,
            limited: flags & FLAG_LIMITED != 0,
            ticket: if flags & FLAG_TICKET != 0 { Some(u64::from_be_bytes(take(&mut body)?)) } else { None },
            dscp: if flags & FLAG_DSCP != 0 { take_dscp(&mut body)? } else { 0 },
            may_decline: flags & FLAG_MAY_DECLINE != 0,
        };
        if body.is_empty() {
            Ok(Some((header, LENGTH_BYTES + length)))
        } else {
            Err(StreamError::Malformed("there are extra bytes after the last field"))
        }
    }
}

fn put_addr(out: &mut Vec<u8>, addr: SocketAddr) {
    let ip = addr.ip().to_canonical();
    out.push(if ip.is_ipv4() { 4 } else { 6 });
    match ip {
        IpAddr::V4(ip) => out.extend(ip.octets()),
        IpAddr::V6(ip) => out.extend(ip.octets()),
    }
    out.extend(addr.port().to_be_bytes());
}

fn take<const N: usize>(body: &mut &[u8]) -> Result<[u8; N], StreamError> {
    let (head, rest) = body.split_first_chunk::<N>().ok_or(StreamError::Malformed("too short"))?;
    *body = rest;
    Ok(*head)
}

fn take_dscp(body: &mut &[u8]) -> Result<u8, StreamError> {
    let [dscp @ 1..64] = take(body)? else { return Err(StreamError::Malformed("the DSCP is out of range")) };
    Ok(dscp)
}

fn take_addr(body: &mut &[u8]) -> Result<SocketAddr, StreamError> {
    let ip = match take::<1>(body)? {
        [4] => IpAddr::V4(Ipv4Addr::from(take::<4>(body)?)),
        [6] => IpAddr::V6(Ipv6Addr::from(take::<16>(body)?)),
        _ => return Err(StreamError::Malformed("address family is neither 4 nor 6")),
    };
    // Allow only one encoding of each address, so that every address list is checked against the same form.
    if ip.to_canonical() != ip {
        return Err(StreamError::Malformed("an IPv4 address is encoded as an IPv4-mapped IPv6 address"));
    }
    Ok(SocketAddr::new(ip, u16::from_be_bytes(take(body)?)))
}

words! {
    /// Why a target peer did not open a stream. The enum's discriminant is the code in the target peer's reply.
    #[repr(u8)]
    pub enum StreamRefusal {
        UnknownService = 1, "exit_unknown_service", "the service is unknown or inactive at the target peer";
        NotTheSource = 2, "exit_not_the_source", "the stream came from a peer that is not the service's source peer";
        OutsideRoutes = 3, "exit_outside_routes", "the destination is outside the routes of the service";
        ForbiddenDestination = 4, "exit_forbidden_destination", "services cannot reach the ports of the target agent itself";
        ConnectionRefused = 5, "exit_connection_refused", "the destination refused the connection";
        ConnectionTimedOut = 6, "exit_connection_timed_out", "the connection to the destination timed out";
        Unreachable = 7, "exit_unreachable", "the destination is unreachable from the target peer";
        TransparentUnavailable = 8, "exit_transparent_unavailable", "transparent mode is not available at the target peer";
        Busy = 9, "exit_busy", "the target peer is shutting down, or has run out of flows, buffer memory or local ports";
        BadHeader = 10, "exit_bad_header", "the target peer could not parse the stream header";
        ForbiddenSource = 11, "exit_forbidden_source", "the target peer is not allowed to connect from the client's address";
        Loop = 12, "exit_loop",
            "routing loop: the target peer opened this connection itself, and its packets to the destination \
                 come back to the source peer";
        Repeated = 13, "exit_repeated", "the target peer already received this stream on another connection";
        Policy = 14, "exit_policy", "the policy or the offers of the target peer do not allow the connection";
        Declined = 15, "exit_declined", "the connection travels as packets, because a rule of the target's firewall must see them";
    }
}

/// The target peer's reply to a stream header. After a success, the server's bytes follow.
pub type StreamReply = Result<(), StreamRefusal>;

pub fn encode_reply(reply: StreamReply) -> [u8; REPLY_BYTES] {
    [STREAM_VERSION, reply.err().map_or(0, |refusal| refusal as u8)]
}

pub fn decode_reply(bytes: [u8; REPLY_BYTES]) -> Result<StreamReply, StreamError> {
    match bytes {
        [STREAM_VERSION, 0] => Ok(Ok(())),
        [STREAM_VERSION, code] => {
            let refusal = StreamRefusal::ALL.into_iter().find(|r| *r as u8 == code);
            refusal.map(Err).ok_or(StreamError::UnknownCode(code))
        }
        [version, _] => Err(StreamError::Version(version)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn addr() -> impl Strategy<Value = SocketAddr> {
        (any::<IpAddr>(), any::<u16>()).prop_map(|(ip, port)| SocketAddr::new(ip.to_canonical(), port))
    }

    fn header() -> impl Strategy<Value = StreamHeader> {
        let options = (any::<(bool, bool, Option<u64>, bool)>(), 0..64u8);
        let parts = (any::<[u8; 16]>(), addr(), addr(), options);
        parts.prop_map(|(id, source, dest, ((transparent, limited, ticket, may_decline), dscp))| StreamHeader {
            dscp,
            may_decline,
            service: ServiceId::from_bytes(id),
            source,
            dest,
            transparent,
            limited,
            ticket,
        })
    }

    proptest! {
        #[test]
        fn a_header_round_trips_whatever_follows_it(h in header(), tail in any::<Vec<u8>>()) {
            let mut bytes = h.encode();
            let length = bytes.len();
            prop_assert!(length <= HEADER_MAX_BYTES);
            bytes.extend(tail);
            prop_assert_eq!(StreamHeader::decode(&bytes), Ok(Some((h, length))));
        }

        #[test]
        fn a_partial_header_needs_more_input(h in header(), cut in any::<prop::sample::Index>()) {
            let bytes = h.encode();
            prop_assert_eq!(StreamHeader::decode(&bytes[..cut.index(bytes.len())]), Ok(None));
        }

        #[test]
        fn arbitrary_bytes_are_rejected_or_round_trip(bytes in prop::collection::vec(any::<u8>(), 0..100)) {
            if let Ok(Some((h, length))) = StreamHeader::decode(&bytes) {
                prop_assert_eq!(h.encode(), bytes[..length].to_vec());
            }
        }

        #[test]
        fn a_mutated_header_never_panics(h in header(), at in any::<prop::sample::Index>(), to in any::<u8>()) {
            let mut bytes = h.encode();
            let at = at.index(bytes.len());
            bytes[at] = to;
            let _ = StreamHeader::decode(&bytes);
        }

        #[test]
        fn an_arbitrary_reply_is_rejected_or_round_trips(bytes in any::<[u8; 2]>()) {
            if let Ok(reply) = decode_reply(bytes) {
                prop_assert_eq!(encode_reply(reply), bytes);
            }
        }
    }

    #[test]
    fn every_rejection_code_round_trips() {
        for refusal in StreamRefusal::ALL {
            assert_eq!(decode_reply(encode_reply(Err(refusal))), Ok(Err(refusal)));
        }
        assert_eq!(decode_reply(encode_reply(Ok(()))), Ok(Ok(())));
        assert_eq!(decode_reply([2, 0]), Err(StreamError::Version(2)));
        assert_eq!(decode_reply([1, 200]), Err(StreamError::UnknownCode(200)));
    }

    #[test]
    fn a_header_with_a_bad_length_version_flag_or_address_is_rejected() {
        let header = StreamHeader {
            service: ServiceId::from_bytes([1; 16]),
            source: "10.0.0.1:1".parse().unwrap(),
            dest: "[fd00::1]:2".parse().unwrap(),
            transparent: false,
            limited: false,
            ticket: None,
            dscp: 0,
            may_decline: false,
        };
        let mut other_version = header.encode();
        other_version[2] = 9;
        assert_eq!(StreamHeader::decode(&other_version), Err(StreamError::Version(9)));
        assert_eq!(StreamHeader::decode(&[0xff, 0xff]), Err(StreamError::TooLong));
        let mut flagged = header.encode();
        flagged[3] = 0x80;
        assert!(matches!(StreamHeader::decode(&flagged), Err(StreamError::Malformed(_))));
        let mut mapped = header.encode();
        let v6 = mapped.len() - 18;
        mapped[v6..v6 + 16].copy_from_slice(&Ipv4Addr::LOCALHOST.to_ipv6_mapped().octets());
        assert!(matches!(StreamHeader::decode(&mapped), Err(StreamError::Malformed(_))));
    }
}
