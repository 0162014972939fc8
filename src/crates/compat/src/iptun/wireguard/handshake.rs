//! WireGuard's Noise IKpsk2 handshake (§5.4.2, §5.4.3). This module builds and reads handshake messages without their
//! MACs, and derives the session keys.

use super::message::{self, INITIATION, INITIATION_NOISE, RESPONSE, RESPONSE_NOISE};
use arctic_core::model::Rng;
use arctic_transport::noise::{self, KEY_BYTES, Keys, StaticKey, append};
use snow::{Builder, HandshakeState};
use std::time::Duration;
use x25519_dalek::StaticSecret;

const PATTERN: &str = "Noise_IKpsk2_25519_ChaChaPoly_BLAKE2s";
const PROLOGUE: &[u8] = b"WireGuard v1 zx2c4 Jason@zx2c4.com";
/// The all-zero value that WireGuard uses when there is no pre-shared key.
const NO_PSK: [u8; KEY_BYTES] = [0; KEY_BYTES];
/// The Unix epoch in TAI64, with the current 37 leap seconds. With a smaller offset, peers would reject an upgraded
/// agent's first initiations as older than those of the previous release.
const TAI64_EPOCH: u64 = (1 << 62) + 37;

/// The layout of a timestamp's last four bytes, which TAI64N fills with nanoseconds: a flag that no count of nanoseconds
/// sets, ten bits of milliseconds, and the instance. Receivers only compare timestamps as numbers.
const HAS_INSTANCE: u32 = 1 << 31;
const INSTANCE_BITS: u32 = 21;

/// A random number that tells the processes with one key apart. An initiation carries it in its encrypted timestamp,
/// which also tells the responder that the initiator understands control messages.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Instance(u32);

impl Instance {
    pub fn new(bits: u32) -> Self {
        Self(bits & ((1 << INSTANCE_BITS) - 1))
    }

    pub fn bits(self) -> u32 {
        self.0
    }
}

/// The creation time of a WireGuard handshake initiation. Later timestamps compare as greater.
pub(super) type Timestamp = [u8; 12];

pub(super) fn timestamp(since_1970: Duration, instance: Option<Instance>) -> Timestamp {
    let with = |instance: Instance| HAS_INSTANCE | since_1970.subsec_millis() << INSTANCE_BITS | instance.0;
    let mut stamp = Timestamp::default();
    stamp[..8].copy_from_slice(&(TAI64_EPOCH + since_1970.as_secs()).to_be_bytes());
    stamp[8..].copy_from_slice(&instance.map_or(since_1970.subsec_nanos(), with).to_be_bytes());
    stamp
}

/// This peer's static private key.
pub struct Identity(StaticSecret);

/// A WireGuard handshake initiation that was sent and is waiting for its response.
pub(super) struct Initiated(HandshakeState);

/// An authenticated WireGuard handshake initiation from another peer. It may still be a replay.
pub struct Initiation {
    state: HandshakeState,
    pub peer: StaticKey,
    pub(super) made: Timestamp,
}

impl Identity {
    pub fn new(secret: StaticSecret) -> Self {
        Self(secret)
    }

    fn builder(&self, rng: &mut Rng) -> Builder<'_> {
        noise::builder(PATTERN, PROLOGUE, &self.0, rng)
            .psk(2, &NO_PSK)
            .expect("IKpsk2 has a pre-shared key at position 2")
    }

    /// Starts a handshake and returns its state and initiation message. Returns `None` if the peer's public key is
    /// invalid.
    pub(super) fn initiate(
        &self,
        peer: &StaticKey,
        index: u32,
        made: Timestamp,
        rng: &mut Rng,
    ) -> Option<(Initiated, Vec<u8>)> {
        let mut state = self.builder(rng).remote_public_key(peer).ok()?.build_initiator().ok()?;
        let mut out = vec![];
        message::begin(INITIATION, index, &mut out);
        append(&mut out, INITIATION_NOISE.len(), |noise| state.write_message(&made, noise))?;
        Some((Initiated(state), out))
    }

    pub fn read_initiation(&self, datagram: &[u8], rng: &mut Rng) -> Option<Initiation> {
        let (mut state, mut made) = (self.builder(rng).build_responder().ok()?, Timestamp::default());
        state.read_message(datagram.get(INITIATION_NOISE)?, &mut made).ok()?;
        Some(Initiation { peer: state.get_remote_static()?.try_into().ok()?, state, made })
    }
}

impl Initiation {
    pub fn instance(&self) -> Option<Instance> {
        let last = u32::from_be_bytes(*self.made.last_chunk()?);
        (last & HAS_INSTANCE != 0).then(|| Instance::new(last))
    }

    pub(super) fn respond(mut self, index: u32, remote_index: u32) -> Option<(Keys, Vec<u8>)> {
        let mut out = vec![];
        message::begin(RESPONSE, index, &mut out);
        out.extend(remote_index.to_le_bytes());
        append(&mut out, RESPONSE_NOISE.len(), |noise| self.state.write_message(&[], noise))?;
        Some((Keys::new(self.state, false)?, out))
    }
}

impl Initiated {
    /// Processes a handshake response. An invalid response leaves the state unchanged.
    pub fn read_response(&mut self, datagram: &[u8]) -> Option<()> {
        self.0.read_message(datagram.get(RESPONSE_NOISE)?, &mut []).ok().map(drop)
    }

    /// Returns the session keys once a valid response has been read.
    pub fn into_keys(self) -> Option<Keys> {
        Keys::new(self.0, false)
    }
}
