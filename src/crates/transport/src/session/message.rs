//! The encrypted messages about a session and its paths. Each fills one packet, which is neither acknowledged nor under
//! congestion control.

use crate::multiplexer::PathId;
use arctic_core::model::{Degradation, PeerId, UPLINKS_MAX, Uplink, UplinkRole};
use std::net::{IpAddr, SocketAddr};

/// The slot number (uplink index) for the end of a path that uses none of the named uplinks.
pub(super) const UNNAMED: u8 = UPLINKS_MAX as u8;
pub(super) const RELAYS_MAX: usize = 2;
/// The bytes that a relay's session adds to a datagram: a header, the message's type, a peer's ID and a tag.
pub(super) const RELAYING_BYTES: usize = 8 + 1 + 16 + 16;

/// The bytes that a packet adds to a message: a header and a tag.
const SEALING_BYTES: usize = 8 + 16;
/// The size of a challenge without an announcement.
const BARE_CHALLENGE_BYTES: usize = 16;

/// What one end tells the other about itself.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Announcement {
    /// Grows with each change, so that a reordered message does not undo a later one.
    pub version: u32,
    pub port: u16,
    /// Whether this end has a use for the session.
    pub is_needed: bool,
    /// Whether a reload has replaced this end's process.
    pub is_leaving: bool,
    /// How often this end has moved a working path to a better address or port, which the other end should follow.
    pub moves: u8,
    pub uplinks: Vec<Uplink>,
    pub relays: Vec<PeerId>,
    /// The addresses at which a relay sees this end's spare ports.
    pub observed: Vec<SocketAddr>,
    pub degraded: Vec<(PathId, Degradation)>,
    /// The list comes last, and is left out if it is empty.
    pub port_requests: Vec<PortRequest>,
}

/// Asks the peer to challenge this end from a fresh port. Each new number for a path is another request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct PortRequest {
    pub path: PathId,
    pub number: u8,
}

/// The body of a challenge and of its response.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Probe {
    pub token: u64,
    /// The slot of the sender's uplink.
    pub slot: u8,
    /// The version of the receiver's announcement that the sender has.
    pub seen: u32,
    /// The sender's announcement, until the receiver is known to have it.
    pub announcement: Option<Announcement>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Message<'a> {
    /// `is_search` says that the sender wants to open the path, so that the receiver should validate it too.
    Challenge {
        probe: Probe,
        is_search: bool,
    },
    /// `observed` is the address from which the challenge came.
    Response {
        probe: Probe,
        observed: Option<SocketAddr>,
    },
    /// An acknowledgement is overdue on this path.
    Suspect(PathId),
    Close,
    ToRelay {
        to: PeerId,
        datagram: &'a [u8],
    },
    FromRelay {
        from: PeerId,
        datagram: &'a [u8],
    },
}

const CHALLENGE: u8 = 1;
const RESPONSE: u8 = 2;
const SUSPECT: u8 = 3;
const CLOSE: u8 = 4;
const TO_RELAY: u8 = 5;
const FROM_RELAY: u8 = 6;

impl<'a> Message<'a> {
    pub(crate) fn encode(&self, out: &mut Vec<u8>) {
        match self {
            Self::Challenge { probe, is_search } => {
                out.extend([CHALLENGE, u8::from(*is_search)]);
                probe.encode(out);
            }
            Self::Response { probe, observed } => {
                out.push(RESPONSE);
                put_list(out, observed.as_slice(), put_address);
                probe.encode(out);
            }
            Self::Suspect(id) => out.extend([SUSPECT, id.0]),
            Self::Close => out.push(CLOSE),
            Self::ToRelay { to: peer, datagram } | Self::FromRelay { from: peer, datagram } => {
                out.push(if matches!(self, Self::ToRelay { .. }) { TO_RELAY } else { FROM_RELAY });
                out.extend(peer.to_bytes());
                out.extend_from_slice(datagram);
            }
        }
    }

    /// Returns whether this response and a challenge in return would exceed three times the datagram that has brought a
    /// message of `received` bytes (RFC 9000 §8).
    pub(crate) fn amplifies(&self, received: usize) -> bool {
        let mut encoded = vec![];
        self.encode(&mut encoded);
        encoded.len() + BARE_CHALLENGE_BYTES + 2 * SEALING_BYTES > 3 * (received + SEALING_BYTES)
    }

    /// Bytes after a message are ignored, so that a later release can add fields.
    pub(crate) fn decode(mut payload: &'a [u8]) -> Option<Self> {
        let input = &mut payload;
        Some(match take(input)? {
            [CHALLENGE] => Self::Challenge { is_search: take(input)? != [0], probe: Probe::decode(input)? },
            [RESPONSE] => {
                Self::Response { observed: take_list(input, 1, take_address)?.pop(), probe: Probe::decode(input)? }
            }
            [SUSPECT] => Self::Suspect(PathId(take::<1>(input)?[0])),
            [CLOSE] => Self::Close,
            [TO_RELAY] => Self::ToRelay { to: PeerId::from_bytes(take(input)?), datagram: payload },
            [FROM_RELAY] => Self::FromRelay { from: PeerId::from_bytes(take(input)?), datagram: payload },
            _ => return None,
        })
    }
}

impl Probe {
    fn encode(&self, out: &mut Vec<u8>) {
        out.extend(self.token.to_be_bytes());
        out.push(self.slot);
        out.extend(self.seen.to_be_bytes());
        put_list(out, self.announcement.as_slice(), Announcement::encode);
    }

    fn decode(input: &mut &[u8]) -> Option<Self> {
        let (token, [slot], seen) = (u64::from_be_bytes(take(input)?), take(input)?, u32::from_be_bytes(take(input)?));
        let announcement = take_list(input, 1, Announcement::decode)?.pop();
        (slot <= UNNAMED).then_some(Self { token, slot, seen, announcement })
    }
}

impl Announcement {
    /// Returns the slots through which this end can reach other networks.
    pub(crate) fn slots(&self) -> impl Iterator<Item = u8> {
        let usable = self.uplinks.iter().filter(|uplink| !uplink.addresses.is_empty());
        usable.map(|uplink| uplink.slot).chain(self.uplinks.is_empty().then_some(UNNAMED))
    }

    /// Returns an uplink's role, and whether it is metered. Without a slot, the preferred uplink is meant.
    pub(crate) fn cost(&self, slot: Option<u8>) -> (UplinkRole, bool) {
        let uplink = self.uplinks.iter().find(|uplink| slot.map_or(uplink.is_preferred, |slot| uplink.slot == slot));
        uplink.map(|uplink| (uplink.role, uplink.is_metered)).unwrap_or_default()
    }

    /// Returns whether both have the same uplinks with the same addresses.
    pub(crate) fn has_addresses_of(&self, other: &Self) -> bool {
        let [own, other] = [self, other].map(|end| end.uplinks.iter().map(|uplink| (uplink.slot, &uplink.addresses)));
        own.eq(other)
    }

    fn encode(&self, out: &mut Vec<u8>) {
        out.extend(self.version.to_be_bytes());
        out.extend(self.port.to_be_bytes());
        out.extend([flags(self.is_needed, self.is_leaving), self.moves]);
        put_list(out, &self.uplinks, |uplink, out| {
            out.extend([uplink.slot, uplink.role as u8, flags(uplink.is_metered, uplink.is_preferred)]);
            put_list(out, &uplink.addresses, put_ip);
        });
        put_list(out, &self.relays, |relay, out| out.extend(relay.to_bytes()));
        put_list(out, &self.observed, put_address);
        put_list(out, &self.degraded, |(id, why), out| out.extend([id.0, *why as u8]));
        if !self.port_requests.is_empty() {
            put_list(out, &self.port_requests, |request, out| out.extend([request.path.0, request.number]));
        }
    }

    fn decode(input: &mut &[u8]) -> Option<Self> {
        let (version, port) = (u32::from_be_bytes(take(input)?), u16::from_be_bytes(take(input)?));
        let ((is_needed, is_leaving), [moves]) = (take_flags(input)?, take(input)?);
        let uplinks = take_list(input, UPLINKS_MAX, |input| {
            let ([slot, role], (is_metered, is_preferred)) = (take(input)?, take_flags(input)?);
            let (role, addresses) = (*UplinkRole::ALL.get(usize::from(role))?, take_list(input, 2, take_ip)?);
            (slot < UNNAMED).then_some(Uplink { slot, role, is_metered, is_preferred, addresses })
        })?;
        let relays = take_list(input, RELAYS_MAX, |input| take(input).map(PeerId::from_bytes))?;
        let observed = take_list(input, 2 * (UPLINKS_MAX + 1), take_address)?;
        let degraded = take_list(input, 32, |input| {
            let [id, why] = take(input)?;
            Some((PathId(id), *Degradation::ALL.get(usize::from(why))?))
        })?;
        let request = |input: &mut &[u8]| take(input).map(|[id, number]| PortRequest { path: PathId(id), number });
        let port_requests = if input.is_empty() { vec![] } else { take_list(input, 32, request)? };
        Some(Self { version, port, is_needed, is_leaving, moves, uplinks, relays, observed, degraded, port_requests })
    }
}

pub(super) fn take<const N: usize>(input: &mut &[u8]) -> Option<[u8; N]> {
    input.split_off(..N)?.try_into().ok()
}

fn flags(first: bool, second: bool) -> u8 {
    u8::from(first) | (u8::from(second) << 1)
}

fn take_flags(input: &mut &[u8]) -> Option<(bool, bool)> {
    take(input).map(|[flags]| (flags & 1 != 0, flags & 2 != 0))
}

fn put_list<T>(out: &mut Vec<u8>, items: &[T], put: impl Fn(&T, &mut Vec<u8>)) {
    out.push(items.len() as u8);
    items.iter().for_each(|item| put(item, out));
}

fn take_list<T>(input: &mut &[u8], most: usize, item: impl Fn(&mut &[u8]) -> Option<T>) -> Option<Vec<T>> {
    let [count] = take(input).filter(|[count]| usize::from(*count) <= most)?;
    (0..count).map(|_| item(input)).collect()
}

fn put_ip(ip: &IpAddr, out: &mut Vec<u8>) {
    match ip {
        IpAddr::V4(ip) => out.extend([4].into_iter().chain(ip.octets())),
        IpAddr::V6(ip) => out.extend([6].into_iter().chain(ip.octets())),
    }
}

fn take_ip(input: &mut &[u8]) -> Option<IpAddr> {
    match take(input)? {
        [4] => take::<4>(input).map(IpAddr::from),
        [6] => take::<16>(input).map(|octets| IpAddr::from(octets).to_canonical()),
        _ => None,
    }
}

fn put_address(address: &SocketAddr, out: &mut Vec<u8>) {
    put_ip(&address.ip(), out);
    out.extend(address.port().to_be_bytes());
}

fn take_address(input: &mut &[u8]) -> Option<SocketAddr> {
    Some(SocketAddr::new(take_ip(input)?, u16::from_be_bytes(take(input)?)))
}
