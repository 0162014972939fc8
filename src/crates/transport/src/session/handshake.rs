//! The handshake: Noise IK with X25519, ChaCha20-Poly1305 and SHA-256.
//!
//! Each message is a header, the Noise message with a [`Hello`], and a MAC. The MAC is keyed with the receiver's public
//! key, so a sender who does not know that key cannot cause Diffie-Hellman work.

use super::{
    HandshakeLimits, Reject,
    header::{self, Header, INITIATION, RESPONSE},
    message::take,
};
use crate::{
    Instance,
    budget::Budget,
    multiplexer::UplinkLoad,
    noise::{self, KEY_BYTES, Keys, StaticKey},
    other_traffic::OtherTraffic,
    recent::Recent,
};
use arctic_core::model::{Mono, Path, Rng, UPLINKS_MAX};
use aws_lc_rs::hmac;
use snow::HandshakeState;
use std::{
    net::{IpAddr, Ipv4Addr},
    sync::Arc,
};
use subtle::ConstantTimeEq;
use x25519_dalek::{PublicKey, StaticSecret};

const PATTERN: &str = "Noise_IK_25519_ChaChaPoly_SHA256";
const PROLOGUE: &[u8] = b"arctic/session/v1";
const MAC_BYTES: usize = 16;
/// The limit on a Noise message, which leaves a later release room for further fields.
const NOISE_MAX_BYTES: usize = 256;
/// Four flags of a [`Hello`] that are always set and never read. Version 0.7.0 withholds some frames from a peer without them.
const KNOWS_ALL_FRAMES: u8 = 0xf0;
/// The capacity of the set of ephemeral keys that detects replayed initiations.
const EPHEMERALS_MAX: usize = 8192;

/// What all sessions of a process have in common.
pub struct Identity {
    secret: StaticSecret,
    pub(super) public: StaticKey,
    pub(super) aes: bool,
    pub(super) parity: bool,
    pub(super) shows_dscp: bool,
    pub(super) instance: Instance,
    pub(super) port: u16,
    pub(super) budget: Arc<Budget>,
    /// The load of each named uplink, and last that of all other interfaces.
    pub(super) uplinks: [Arc<UplinkLoad>; UPLINKS_MAX + 1],
}

/// Identifies one end of a session. Each end picks its tag before the handshake, so simultaneous handshakes yield one session.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Tag {
    pub instance: Instance,
    pub random: [u8; 8],
}

/// The payload of both handshake messages.
#[derive(Debug, Clone, Copy)]
pub(super) struct Hello {
    /// The index by which the sender finds the keys of this handshake.
    pub index: u32,
    pub sender: Tag,
    /// The receiver's tag. An initiation lacks it if it asks for a new session, and a response if the session has ended.
    pub receiver: Option<Tag>,
    /// Whether the sender's processor has AES instructions. If both have, packets use AES-256-GCM.
    pub aes: bool,
    pub parity: bool,
    /// Whether the sessions with earlier processes on the sender's host must stay open, because they are draining.
    pub keeps_previous: bool,
}

impl Hello {
    fn encode(&self) -> Vec<u8> {
        let flags = [self.aes, self.parity, self.keeps_previous, self.receiver.is_some()];
        let flags = flags.iter().rev().fold(0, |all, is_set| (all << 1) | u8::from(*is_set));
        let mut out = vec![flags | KNOWS_ALL_FRAMES];
        out.extend(self.index.to_be_bytes());
        for tag in std::iter::once(self.sender).chain(self.receiver) {
            out.extend(tag.instance.0.into_iter().chain(tag.random));
        }
        out
    }

    fn decode(mut input: &[u8]) -> Option<Self> {
        let ([flags], index) = (take(&mut input)?, u32::from_be_bytes(take(&mut input)?));
        let [aes, parity, keeps_previous, has_receiver] = [1, 2, 4, 8].map(|bit| flags & bit != 0);
        let mut tag = || Some(Tag { instance: Instance(take(&mut input)?), random: take(&mut input)? });
        let (sender, receiver) = (tag()?, if has_receiver { Some(tag()?) } else { None });
        Some(Self { index, sender, receiver, aes, parity, keeps_previous })
    }
}

impl Identity {
    /// `aes` tells whether the processor has AES instructions, and `port` is the UDP port on which the host receives.
    pub fn new(
        secret: StaticSecret,
        aes: bool,
        parity: bool,
        shows_dscp: bool,
        instance: Instance,
        port: u16,
        budget: Arc<Budget>,
    ) -> Arc<Self> {
        Arc::new(Self {
            public: PublicKey::from(&secret).to_bytes(),
            secret,
            aes,
            parity,
            instance,
            port,
            budget,
            uplinks: Default::default(),
            shows_dscp,
        })
    }

    /// Returns a bit for each uplink that carries a call.
    pub fn uplinks_with_calls(&self, now: Mono) -> u8 {
        self.uplinks.iter().rfold(0, |bits, uplink| (bits << 1) | u8::from(uplink.has_call(now)))
    }

    /// Makes the sessions protect the calls of another process, which has returned `bits` from [`Self::uplinks_with_calls`].
    pub fn add_calls(&self, now: Mono, bits: u8) {
        (0..).zip(&self.uplinks).filter(|(slot, _)| bits >> slot & 1 != 0).for_each(|(_, uplink)| uplink.add_call(now));
    }

    /// Tells the sessions about the other traffic on the uplink in `slot`. `UPLINKS_MAX` stands for an uplink without a name.
    pub fn set_other_traffic(&self, now: Mono, slot: usize, traffic: OtherTraffic) {
        self.uplinks[slot].set_other_traffic(now, traffic);
    }

    /// Appends an initiation to `out`. Returns `None` if the peer's key is invalid.
    pub(super) fn initiate(
        &self,
        peer: &StaticKey,
        hello: Hello,
        rng: &mut Rng,
        out: &mut Vec<u8>,
    ) -> Option<HandshakeState> {
        let builder = noise::builder(PATTERN, PROLOGUE, &self.secret, rng);
        let mut state = builder.remote_public_key(peer).ok()?.build_initiator().ok()?;
        write(&mut state, Header { kind: INITIATION, index: 0, number: 0 }, hello, peer, out)?;
        Some(state)
    }

    /// Returns the Noise message of a datagram whose MAC matches this host's key.
    pub(super) fn verify<'a>(&self, datagram: &'a [u8]) -> Result<&'a [u8], Reject> {
        let (message, tag) = datagram.split_last_chunk::<MAC_BYTES>().ok_or(Reject::Malformed)?;
        let noise =
            message.get(header::BYTES..).filter(|noise| noise.len() <= NOISE_MAX_BYTES).ok_or(Reject::Malformed)?;
        if mac(&self.public, message).ct_eq(tag).into() { Ok(noise) } else { Err(Reject::Mac) }
    }
}

/// Decrypts the handshake initiations of all peers in one place, because the sender is known only after decryption.
pub struct Responder {
    identity: Arc<Identity>,
    rng: Rng,
    limits: HandshakeLimits,
    ephemerals: Recent<[u8; KEY_BYTES]>,
}

/// An initiation that has been decrypted.
pub struct Initiation {
    state: HandshakeState,
    key: StaticKey,
    pub(super) hello: Hello,
    pub(super) bytes: usize,
}

impl Responder {
    /// `rng` must be cryptographically secure.
    pub fn new(identity: Arc<Identity>, rng: Rng) -> Self {
        Self { identity, rng, limits: HandshakeLimits::new(), ephemerals: Recent::new(EPHEMERALS_MAX) }
    }

    /// Sets the addresses that the trusted peers have announced, for which a share of the handshakes is reserved.
    pub fn set_peer_addresses(&mut self, addresses: impl IntoIterator<Item = IpAddr>) {
        self.limits.set_announced(addresses);
    }

    /// Records an address at which a peer has responded, so that its handshakes may use the share reserved for peers.
    pub fn add_proven(&mut self, address: IpAddr) {
        self.limits.add_proven(address);
    }

    pub fn read(&mut self, now: Mono, arrival: Path, datagram: &[u8]) -> Result<Initiation, Reject> {
        let noise = self.identity.verify(datagram)?;
        let ephemeral = *noise.first_chunk().ok_or(Reject::Malformed)?;
        if self.ephemerals.contains(&ephemeral) {
            return Err(Reject::Repeated);
        }
        // Relayed and TLS initiations come through a cluster member. Each relay or connection gets a made-up address, which
        // is rate-limited like that of a peer.
        let from = match arrival {
            Path::Udp { remote, .. } => remote.ip(),
            Path::Relayed { relay } => relay.to_bytes().into(),
            Path::Tcp { connection } => Ipv4Addr::from_bits(u32::from(connection as u8)).into(),
        };
        if arrival.remote().is_none() {
            self.limits.add_proven(from);
        }
        if !self.limits.admit(now, from) {
            return Err(Reject::Busy);
        }
        let builder = noise::builder(PATTERN, PROLOGUE, &self.identity.secret, &mut self.rng);
        let mut state = builder.build_responder().map_err(|_| Reject::Handshake)?;
        let hello = read(&mut state, noise)?;
        let key = state.get_remote_static().and_then(|key| key.try_into().ok()).ok_or(Reject::Handshake)?;
        self.ephemerals.insert(ephemeral);
        Ok(Initiation { state, key, hello, bytes: datagram.len() })
    }
}

impl Initiation {
    /// Returns the sender's key.
    pub fn key(&self) -> StaticKey {
        self.key
    }

    /// Appends the response to `out`, and returns the keys.
    pub(super) fn respond(mut self, hello: Hello, out: &mut Vec<u8>) -> Option<Keys> {
        write(&mut self.state, Header { kind: RESPONSE, index: self.hello.index, number: 0 }, hello, &self.key, out)?;
        Keys::new(self.state, hello.aes && self.hello.aes)
    }
}

/// Reads a Noise message. A forged one leaves the state unchanged.
pub(super) fn read(state: &mut HandshakeState, noise: &[u8]) -> Result<Hello, Reject> {
    let mut payload = [0; NOISE_MAX_BYTES];
    let length = state.read_message(noise, &mut payload).map_err(|_| Reject::Handshake)?;
    Hello::decode(&payload[..length]).ok_or(Reject::Handshake)
}

fn write(state: &mut HandshakeState, header: Header, hello: Hello, to: &StaticKey, out: &mut Vec<u8>) -> Option<()> {
    let (start, mut noise) = (out.len(), [0; NOISE_MAX_BYTES]);
    let length = state.write_message(&hello.encode(), &mut noise).ok()?;
    header.write(out);
    out.extend_from_slice(&noise[..length]);
    out.extend(mac(to, &out[start..]));
    Some(())
}

pub(super) fn mac(receiver: &StaticKey, message: &[u8]) -> [u8; MAC_BYTES] {
    let tag = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, &[PROLOGUE, receiver].concat()), message);
    *tag.as_ref().first_chunk().expect("SHA-256 is longer than the MAC")
}
