//! The datagrams of NAT traversal (cluster.md §12). Each begins with a type and three zero bytes, as those of kcp do, so
//! a relay receives them on its kcp port.

pub use super::tokens::Token;

use arctic_core::{
    model::{PeerId, Rng},
    wire::detour::DatagramPort,
};
use arctic_transport::noise::{StaticKey, TAG_BYTES};
use aws_lc_rs::{
    aead::{Aad, CHACHA20_POLY1305, LessSafeKey, NONCE_LEN, Nonce, UnboundKey},
    hmac,
};
use std::net::{IpAddr, Ipv6Addr, SocketAddr};
use x25519_dalek::{PublicKey, StaticSecret};

pub const HEADER_BYTES: usize = 4;
const LABEL: &[u8] = b"arctic/traversal/v1";
const BODY_BYTES: usize = 1 + 8 + 8 + 16 + 2;
const SEALED_BYTES: usize = HEADER_BYTES + size_of::<Pseudonym>() + NONCE_LEN + BODY_BYTES + TAG_BYTES;

const HAS_CHALLENGE: u8 = 1;
const HAS_ECHO: u8 = 2;
const IS_RELAYED: u8 = 4;

/// Names a message's sender to its receiver, and to nobody else.
pub type Pseudonym = [u8; 8];

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    /// From a peer to a relay.
    Register,
    /// From a relay to a peer.
    Observed,
    /// From one peer to the other.
    Probe,
    /// A datagram of an engine, which has encrypted it.
    Payload(DatagramPort),
}

const KINDS: [(u8, Kind); 5] = [
    (5, Kind::Register),
    (6, Kind::Observed),
    (7, Kind::Probe),
    (8, Kind::Payload(DatagramPort::Kcp)),
    (9, Kind::Payload(DatagramPort::Iptun)),
];

impl Kind {
    /// Returns the type of a datagram, or `None` if the datagram does not belong to NAT traversal.
    pub fn of(datagram: &[u8]) -> Option<Self> {
        let [first, 0, 0, 0] = *datagram.first_chunk()? else { return None };
        KINDS.iter().find(|(number, _)| *number == first).map(|(_, kind)| *kind)
    }

    pub fn header(self) -> [u8; HEADER_BYTES] {
        [KINDS.iter().find(|(_, kind)| *kind == self).map_or(0, |(number, _)| *number), 0, 0, 0]
    }
}

/// What a message says besides its tokens.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Subject {
    /// The sender wants to exchange datagrams with this peer.
    Register(PeerId),
    /// The relay sees the receiver at this address.
    Observed(SocketAddr),
    /// `public` is the address at which the relay sees the sender.
    Probe { is_relayed: bool, public: Option<SocketAddr> },
}

/// A message of any type but `Payload`. All have the same size, so no response amplifies its request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Message {
    pub challenge: Option<Token>,
    pub echo: Option<Token>,
    pub subject: Subject,
}

impl Message {
    /// Returns the message's type and its body before encryption.
    pub fn encode(&self) -> (Kind, Vec<u8>) {
        let address = |address: SocketAddr| match address.ip() {
            IpAddr::V4(ip) => (ip.to_ipv6_mapped().octets(), address.port()),
            IpAddr::V6(ip) => (ip.octets(), address.port()),
        };
        let (kind, is_relayed, (name, port)) = match self.subject {
            Subject::Register(peer) => (Kind::Register, false, (peer.to_bytes(), 0)),
            Subject::Observed(observed) => (Kind::Observed, false, address(observed)),
            Subject::Probe { is_relayed, public } => (Kind::Probe, is_relayed, public.map(address).unwrap_or_default()),
        };
        let flags =
            [(self.challenge.is_some(), HAS_CHALLENGE), (self.echo.is_some(), HAS_ECHO), (is_relayed, IS_RELAYED)];
        let flags = flags.iter().filter(|(is_set, _)| *is_set).map(|(_, flag)| flag).sum();
        let [challenge, echo] = [self.challenge, self.echo].map(|token| token.map_or([0; 8], |token| token.0));
        (kind, [&[flags][..], &challenge, &echo, &name, &port.to_be_bytes()].concat())
    }

    pub fn decode(kind: Kind, body: &[u8]) -> Option<Self> {
        let (flags, rest) = body.split_first()?;
        let (challenge, rest) = rest.split_first_chunk()?;
        let (echo, rest) = rest.split_first_chunk()?;
        let (name, port) = rest.split_first_chunk::<16>()?;
        let (ip, port) = (Ipv6Addr::from(*name).to_canonical(), u16::from_be_bytes(port.try_into().ok()?));
        // A peer must not be able to direct probes at the receiver's own host, or at many hosts at once.
        let is_usable = port != 0 && !ip.is_unspecified() && !ip.is_loopback() && !ip.is_multicast();
        let address = is_usable.then_some(SocketAddr::new(ip, port));
        let subject = match kind {
            Kind::Register => Subject::Register(PeerId::from_bytes(*name)),
            Kind::Observed => Subject::Observed(address?),
            Kind::Probe => Subject::Probe { is_relayed: flags & IS_RELAYED != 0, public: address },
            Kind::Payload(_) => return None,
        };
        let token = |flag: u8, bytes: &[u8; 8]| (flags & flag != 0).then_some(Token(*bytes));
        Some(Self { challenge: token(HAS_CHALLENGE, challenge), echo: token(HAS_ECHO, echo), subject })
    }
}

/// The keys of one direction between two members.
struct Direction {
    key: LessSafeKey,
    sender: Pseudonym,
}

/// The keys between this host and another member, which both derive from their static keys. The messages hold no
/// secrets of lasting value, so they do without a handshake.
pub struct PairKeys {
    sealing: Direction,
    opening: Direction,
}

impl PairKeys {
    pub fn new(secret: &StaticSecret, other: &StaticKey) -> Self {
        let own = PublicKey::from(secret).to_bytes();
        let shared = hmac::Key::new(hmac::HMAC_SHA256, secret.diffie_hellman(&(*other).into()).as_bytes());
        let direction = |from: &StaticKey, to: &StaticKey| {
            let derive = |purpose: u8| hmac::sign(&shared, &[LABEL, &[purpose], from, to].concat());
            let key = UnboundKey::new(&CHACHA20_POLY1305, derive(0).as_ref()).expect("SHA-256 has the size of the key");
            let sender = *derive(1).as_ref().first_chunk().expect("SHA-256 is longer than a pseudonym");
            Direction { key: LessSafeKey::new(key), sender }
        };
        Self { sealing: direction(&own, other), opening: direction(other, &own) }
    }

    /// Returns the pseudonym in the other member's messages.
    pub fn pseudonym(&self) -> Pseudonym {
        self.opening.sender
    }

    pub fn seal(&self, message: &Message, rng: &mut Rng) -> Vec<u8> {
        let (kind, body) = message.encode();
        self.seal_body(kind, body, rng)
    }

    pub fn seal_body(&self, kind: Kind, mut body: Vec<u8>, rng: &mut Rng) -> Vec<u8> {
        let (header, nonce) = (kind.header(), rng.bytes::<NONCE_LEN>());
        let sealed = self.sealing.key.seal_in_place_append_tag(
            Nonce::assume_unique_for_key(nonce),
            Aad::from(header),
            &mut body,
        );
        sealed.expect("a message is far below the cipher's limit");
        [&header[..], &self.sealing.sender, &nonce, &body].concat()
    }

    /// Returns the message in a datagram, if the other member has sealed it.
    pub fn open(&self, datagram: &[u8]) -> Option<Message> {
        let kind = Kind::of(datagram).filter(|_| pseudonym_in(datagram) == Some(self.opening.sender))?;
        let (nonce, sealed) = datagram[HEADER_BYTES + size_of::<Pseudonym>()..].split_first_chunk()?;
        let (nonce, mut sealed) = (Nonce::assume_unique_for_key(*nonce), sealed.to_vec());
        Message::decode(kind, self.opening.key.open_in_place(nonce, Aad::from(kind.header()), &mut sealed).ok()?)
    }
}

pub(super) fn pseudonym_in(datagram: &[u8]) -> Option<Pseudonym> {
    datagram.get(HEADER_BYTES..).filter(|_| datagram.len() == SEALED_BYTES)?.first_chunk().copied()
}
