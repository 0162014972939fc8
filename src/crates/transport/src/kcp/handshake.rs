//! The handshake of a session: Noise IK over X25519, ChaCha20-Poly1305 and SHA-256.
//!
//! `initiation: kind:4 sender:u32 noise:113 mac:16`, `response: kind:4 sender:u32 receiver:u32 noise:49 mac:16`; the mac
//! is keyed with the receiver's static key, so that who does not know it costs no Diffie-Hellman. The sealed parts say
//! whether a processor has AES instructions: where both have, packets are under AES-256-GCM with the same keys.

use crate::noise::{self, KEY_BYTES, Keys, StaticKey, TAG_BYTES, append};
use arctic_core::model::Rng;
use aws_lc_rs::hmac;
use sha2::{Digest, Sha256};
use snow::{Builder, HandshakeState};
use subtle::ConstantTimeEq;
use x25519_dalek::{PublicKey, StaticSecret};

/// A session's name, chosen by its initiator; handshakes of one session renew its keys.
pub type SessionId = [u8; 16];

const PATTERN: &str = "Noise_IK_25519_ChaChaPoly_SHA256";
const PROLOGUE: &[u8] = b"arctic/kcp/v1";
const MAC_LABEL: &[u8] = b"arctic/kcp/mac/v1";
const MAC_BYTES: usize = 16;
/// Sealed in an initiation: the session's name, and flags.
const SAID_BYTES: usize = size_of::<SessionId>() + 1;
pub(super) const NOISE_INITIATION_BYTES: usize = KEY_BYTES + (KEY_BYTES + TAG_BYTES) + (SAID_BYTES + TAG_BYTES);
pub(super) const NOISE_RESPONSE_BYTES: usize = KEY_BYTES + 1 + TAG_BYTES;
pub(super) const INITIATION_BYTES: usize = 8 + NOISE_INITIATION_BYTES + MAC_BYTES;
pub(super) const RESPONSE_BYTES: usize = 12 + NOISE_RESPONSE_BYTES + MAC_BYTES;
pub(super) const INITIATION: u8 = 1;
pub(super) const RESPONSE: u8 = 2;
pub(super) const DATA: u8 = 4;

/// Flags of a response.
const KNOWN: u8 = 1;
/// Of both. Who does not know a flag takes no notice of it.
pub(super) const AES: u8 = 2;
/// The peer keeps sessions with two processes of a host beside each other.
const KEEPS_BOTH: u8 = 4;
/// The peer rebuilds packets of long groups too.
const LONG_GROUPS: u8 = 16;
/// Flag of an initiation: sessions with earlier processes of the host go on.
const BESIDE: u8 = 8;

/// A handshake that waits for its response.
pub struct Initiated {
    state: HandshakeState,
    offers_aes: bool,
    aes: bool,
}

/// This peer's static key.
pub(super) struct Identity {
    secret: StaticSecret,
    pub public: StaticKey,
    /// Whether the processor is quick at AES.
    aes: bool,
}

/// What an initiation says.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Said {
    pub session: SessionId,
    /// Sessions with earlier processes of the initiator's host go on.
    pub beside: bool,
    /// Whether the initiator can have such too.
    pub keeps_both: bool,
    pub long_groups: bool,
}

/// What a response says.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Found {
    /// The session goes on.
    pub known: bool,
    pub keeps_both: bool,
    pub long_groups: bool,
}

/// An initiation that got its response.
pub(super) struct Answered {
    pub peer: StaticKey,
    pub said: Said,
    pub keys: Keys,
}

impl Identity {
    pub fn new(secret: StaticSecret, aes: bool) -> Self {
        let public = PublicKey::from(&secret).to_bytes();
        Self { secret, public, aes }
    }

    pub(super) fn builder(&self, rng: &mut Rng) -> Builder<'_> {
        noise::builder(PATTERN, PROLOGUE, &self.secret, rng)
    }

    /// A handshake to the peer with this key, and its first datagram. `None` for a key that no honest peer has.
    pub fn initiate(
        &self,
        peer: &StaticKey,
        index: u32,
        session: &SessionId,
        beside: bool,
        rng: &mut Rng,
    ) -> Option<(Initiated, Vec<u8>)> {
        let mut state = self.builder(rng).remote_public_key(peer).ok()?.build_initiator().ok()?;
        let mut out = vec![INITIATION, 0, 0, 0];
        out.extend(index.to_be_bytes());
        let mut said = [0; SAID_BYTES];
        said[..session.len()].copy_from_slice(session);
        said[session.len()] =
            KEEPS_BOTH | LONG_GROUPS | if self.aes { AES } else { 0 } | if beside { BESIDE } else { 0 };
        append(&mut out, NOISE_INITIATION_BYTES, |noise| state.write_message(&said, noise))?;
        seal_mac(peer, &mut out);
        Some((Initiated { state, offers_aes: self.aes, aes: false }, out))
    }

    /// Whether the mac is for us: checked before any Diffie-Hellman.
    pub fn is_for_us(&self, datagram: &[u8]) -> bool {
        datagram.split_last_chunk::<MAC_BYTES>().is_some_and(|(said, tag)| mac(&self.public, said).ct_eq(tag).into())
    }

    /// Reads an initiation whose mac is good; `answer` decides over the response: the own index and whether the
    /// session is known, or `None` for silence.
    pub fn respond(
        &self,
        initiation: &[u8],
        rng: &mut Rng,
        answer: impl FnOnce(&StaticKey, &Said) -> Option<(u32, bool)>,
    ) -> Option<(Answered, Vec<u8>)> {
        let mut state = self.builder(rng).build_responder().ok()?;
        let mut said = [0; SAID_BYTES];
        let noise = initiation.get(8..8 + NOISE_INITIATION_BYTES)?;
        if state.read_message(noise, &mut said).ok()? != said.len() {
            return None;
        }
        let (session, flags) = (*said.first_chunk()?, said[SAID_BYTES - 1]);
        let aes = self.aes && flags & AES != 0;
        let [beside, keeps_both, long_groups] = [BESIDE, KEEPS_BOTH, LONG_GROUPS].map(|flag| flags & flag != 0);
        let said = Said { session, beside, keeps_both, long_groups };
        let peer = StaticKey::try_from(state.get_remote_static()?).ok()?;
        let (index, known) = answer(&peer, &said)?;
        let mut out = vec![RESPONSE, 0, 0, 0];
        out.extend(index.to_be_bytes());
        out.extend_from_slice(&initiation[4..8]);
        let flags = KEEPS_BOTH | LONG_GROUPS | if known { KNOWN } else { 0 } | if aes { AES } else { 0 };
        append(&mut out, NOISE_RESPONSE_BYTES, |noise| state.write_message(&[flags], noise))?;
        seal_mac(&peer, &mut out);
        let keys = Keys::new(state, aes)?;
        Some((Answered { peer, said, keys }, out))
    }
}

impl Initiated {
    /// Reads a response: the keys, and what the peer says. A wrong one changes nothing.
    pub fn finish(&mut self, response: &[u8]) -> Option<Found> {
        let mut flags = [0];
        let read = self.state.read_message(response.get(12..12 + NOISE_RESPONSE_BYTES)?, &mut flags).ok()?;
        let [flags] = flags;
        self.aes = flags & AES != 0;
        let [known, keeps_both, long_groups] = [KNOWN, KEEPS_BOTH, LONG_GROUPS].map(|flag| flags & flag != 0);
        let found = Found { known, keeps_both, long_groups };
        (read == 1 && (self.offers_aes || !self.aes)).then_some(found)
    }

    /// After [`Initiated::finish`].
    pub fn into_keys(self) -> Option<Keys> {
        Keys::new(self.state, self.aes)
    }
}

fn mac(receiver: &StaticKey, said: &[u8]) -> [u8; MAC_BYTES] {
    let key: [u8; 32] = Sha256::new().chain_update(MAC_LABEL).chain_update(receiver).finalize().into();
    let tag = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, &key), said);
    tag.as_ref()[..MAC_BYTES].try_into().expect("SHA-256 is longer than the mac")
}

pub(super) fn seal_mac(receiver: &StaticKey, out: &mut Vec<u8>) {
    let tag = mac(receiver, out);
    out.extend_from_slice(&tag);
}

#[cfg(test)]
mod tests {
    use super::*;
    use arctic_core::model::hex;

    fn pair() -> (Identity, Identity, Rng) {
        pair_with(true, true)
    }

    fn pair_with(a: bool, b: bool) -> (Identity, Identity, Rng) {
        let of = |seed, aes| Identity::new(StaticSecret::from([seed; 32]), aes);
        (of(1, a), of(2, b), Rng::from_seed([3; 32]))
    }

    #[test]
    fn a_handshake_gives_both_ends_the_same_keys() {
        for (a, b) in [(true, true), (true, false), (false, true), (false, false)] {
            gives_both_ends_the_same_keys(pair_with(a, b), a && b);
        }
    }

    fn gives_both_ends_the_same_keys((a, b, mut rng): (Identity, Identity, Rng), aes: bool) {
        let (mut initiated, first) = a.initiate(&b.public, 7, &[9; 16], true, &mut rng).unwrap();
        assert_eq!(first.len(), INITIATION_BYTES);
        assert!(b.is_for_us(&first) && !a.is_for_us(&first));
        let (answered, second) = b.respond(&first, &mut rng, |_, _| Some((8, true))).unwrap();
        assert_eq!((answered.peer, second.len()), (a.public, RESPONSE_BYTES));
        assert_eq!(answered.said, Said { session: [9; 16], beside: true, keeps_both: true, long_groups: true });
        assert!(a.is_for_us(&second));
        let mut forged = second.clone();
        forged[20] ^= 1;
        assert_eq!(initiated.finish(&forged), None, "a forged response changes nothing");
        assert_eq!(initiated.finish(&second), Some(Found { known: true, keeps_both: true, long_groups: true }));
        let keys = initiated.into_keys().unwrap();
        assert_eq!([&keys, &answered.keys].map(Keys::is_aes), [aes; 2]);
        let (mut sealed, mut opened) = (vec![], vec![]);
        keys.seal(5, b"hello", &mut sealed);
        assert_eq!(answered.keys.open(6, &sealed, &mut opened), None);
        assert_eq!(keys.open(5, &sealed, &mut opened), None, "directions have keys of their own");
        assert_eq!(answered.keys.open(5, &sealed, &mut opened), Some(()));
        assert_eq!(opened, b"hello");
    }

    /// Agents of all releases understand each other.
    #[test]
    fn a_seeded_handshake_has_the_bytes_that_it_always_had() {
        let (a, b, mut rng) = pair();
        let (mut initiated, first) = a.initiate(&b.public, 7, &[9; 16], true, &mut rng.clone()).unwrap();
        rng.fork();
        let (_, second) = b.respond(&first, &mut rng, |_, _| Some((8, true))).unwrap();
        initiated.finish(&second).unwrap();
        let mut packet = vec![];
        initiated.into_keys().unwrap().seal(5, b"hello", &mut packet);
        let digests = [first, second, packet].map(|bytes| hex(&Sha256::digest(bytes)[..8]));
        assert_eq!(digests, ["0f9515bd0da44e6e", "dc7b15b99220ccda", "6012f8382723a908"]);
    }

    #[test]
    fn a_key_of_small_order_is_refused() {
        let (a, _, mut rng) = pair();
        assert!(a.initiate(&[0; 32], 1, &[0; 16], false, &mut rng).is_none());
    }

    #[test]
    fn every_flipped_bit_of_an_initiation_is_refused() {
        let (a, b, mut rng) = pair();
        let (_, first) = a.initiate(&b.public, 7, &[9; 16], false, &mut rng).unwrap();
        for bit in 0..first.len() * 8 {
            let mut flipped = first.clone();
            flipped[bit / 8] ^= 1 << (bit % 8);
            assert!(!b.is_for_us(&flipped), "bit {bit}");
        }
    }
}
