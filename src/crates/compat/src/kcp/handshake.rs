//! The kcp handshake: Noise IK with X25519, ChaCha20-Poly1305 and SHA-256.
//!
//! The messages are `initiation: kind:4 sender:u32 noise:113 mac:16` and `response: kind:4 sender:u32 receiver:u32
//! noise:49 mac:16`. The MAC is keyed with the receiver's static public key, so a sender who does not know that key
//! cannot cause Diffie-Hellman work. The encrypted payloads tell whether each CPU has AES instructions. If both do,
//! data packets use AES-256-GCM with the same keys. A response is 8 bytes longer if it names the responder's instance.

use arctic_core::model::Rng;
use arctic_transport::{
    Instance,
    noise::{self, KEY_BYTES, Keys, StaticKey, TAG_BYTES, append},
};
use aws_lc_rs::hmac;
use sha2::{Digest, Sha256};
use snow::{Builder, HandshakeState};
use subtle::ConstantTimeEq;
use x25519_dalek::{PublicKey, StaticSecret};

/// A session's ID, chosen by the initiator. A later handshake with the same ID renews the session's keys.
pub type SessionId = [u8; 16];

const PATTERN: &str = "Noise_IK_25519_ChaChaPoly_SHA256";
const PROLOGUE: &[u8] = b"arctic/kcp/v1";
const MAC_LABEL: &[u8] = b"arctic/kcp/mac/v1";
const MAC_BYTES: usize = 16;
/// The size of an initiation's encrypted payload: the session ID and one byte of flags.
const HELLO_BYTES: usize = size_of::<SessionId>() + 1;
pub(super) const NOISE_INITIATION_BYTES: usize = KEY_BYTES + (KEY_BYTES + TAG_BYTES) + (HELLO_BYTES + TAG_BYTES);
pub(super) const NOISE_RESPONSE_BYTES: usize = KEY_BYTES + 1 + TAG_BYTES;
pub(super) const INITIATION_BYTES: usize = 8 + NOISE_INITIATION_BYTES + MAC_BYTES;
pub(super) const RESPONSE_BYTES: usize = 12 + NOISE_RESPONSE_BYTES + MAC_BYTES;
/// The sizes of a response without and with an instance.
pub(super) const RESPONSE_SIZES: [usize; 2] = [RESPONSE_BYTES, RESPONSE_BYTES + Instance::BYTES];
pub(super) const INITIATION: u8 = 1;
pub(super) const RESPONSE: u8 = 2;
pub(super) const DATA: u8 = 4;

/// A flag of a kcp handshake response: the responder already has the session that the initiation names.
const KNOWN: u8 = 1;
/// A flag of both handshake messages that selects AES-256-GCM. Receivers ignore flags that they do not know.
pub(super) const AES: u8 = 2;
/// A flag of both kcp handshake messages. It says that the sender can keep a session with both the old and the new
/// agent process while the receiver reloads.
const KEEPS_BOTH: u8 = 4;
/// A flag of both kcp handshake messages: the sender can recover lost packets from long parity groups, which cover more
/// packets with less parity.
const LONG_GROUPS: u8 = 16;
/// A flag of a kcp handshake initiation: sessions with older agent processes on the initiator's host, which are
/// draining after a reload, must stay open.
const KEEP_PREVIOUS: u8 = 8;
/// A flag of both kcp handshake messages: the sender has parity turned off, and asks the receiver to send none either.
const NO_PARITY: u8 = 32;
/// A flag of both kcp handshake messages: the sender supports a path for each pair of uplinks.
const MULTIPATH: u8 = 64;
/// A flag of a kcp handshake initiation: the responder may append its instance to the flags of its response.
const WANTS_INSTANCE: u8 = 128;

/// A handshake that is waiting for its response.
pub struct Initiated {
    state: HandshakeState,
    offers_aes: bool,
    aes: bool,
}

/// This peer's static key pair.
pub(super) struct Identity {
    secret: StaticSecret,
    pub public: StaticKey,
    /// Whether the CPU has AES instructions.
    aes: bool,
    /// Whether this peer sends and wants parity.
    pub parity: bool,
    /// Whether this peer announces that it supports several paths.
    pub multipath: bool,
    /// This process's instance. Without one, the handshakes are those of version 0.2.0.
    pub instance: Option<Instance>,
}

/// The decrypted payload of a kcp handshake initiation.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Hello {
    pub session: SessionId,
    /// Whether kcp sessions with older agent processes on the initiator's host, which are draining after a reload, must
    /// stay open.
    pub keep_previous: bool,
    /// Whether the initiator can keep a session with both the old and the new agent process while the responder
    /// reloads.
    pub keeps_both: bool,
    pub long_groups: bool,
    pub no_parity: bool,
    pub multipath: bool,
}

/// The decrypted flags of a handshake response.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Found {
    /// Whether the responder already has this session and continues it.
    pub known: bool,
    pub keeps_both: bool,
    pub long_groups: bool,
    pub no_parity: bool,
    pub multipath: bool,
    pub instance: Option<Instance>,
}

/// A kcp handshake initiation that has been responded to, with the resulting session keys.
pub(super) struct Answered {
    pub peer: StaticKey,
    pub hello: Hello,
    pub keys: Keys,
}

impl Identity {
    pub fn new(secret: StaticSecret, aes: bool) -> Self {
        let public = PublicKey::from(&secret).to_bytes();
        Self { secret, public, aes, parity: true, multipath: false, instance: None }
    }

    /// Returns the flags that both handshake messages have.
    fn common_flags(&self) -> u8 {
        KEEPS_BOTH | LONG_GROUPS | if self.parity { 0 } else { NO_PARITY } | if self.multipath { MULTIPATH } else { 0 }
    }

    pub(super) fn builder(&self, rng: &mut Rng) -> Builder<'_> {
        noise::builder(PATTERN, PROLOGUE, &self.secret, rng)
    }

    /// Starts a handshake with the peer that has this key, and returns its state and first datagram. Returns `None` if
    /// the key is invalid.
    pub fn initiate(
        &self,
        peer: &StaticKey,
        index: u32,
        session: &SessionId,
        keep_previous: bool,
        rng: &mut Rng,
    ) -> Option<(Initiated, Vec<u8>)> {
        let mut state = self.builder(rng).remote_public_key(peer).ok()?.build_initiator().ok()?;
        let mut out = vec![INITIATION, 0, 0, 0];
        out.extend(index.to_be_bytes());
        let mut hello = [0; HELLO_BYTES];
        hello[..session.len()].copy_from_slice(session);
        hello[session.len()] = self.common_flags()
            | if self.aes { AES } else { 0 }
            | if keep_previous { KEEP_PREVIOUS } else { 0 }
            | if self.instance.is_some() { WANTS_INSTANCE } else { 0 };
        append(&mut out, NOISE_INITIATION_BYTES, |noise| state.write_message(&hello, noise))?;
        seal_mac(peer, &mut out);
        Some((Initiated { state, offers_aes: self.aes, aes: false }, out))
    }

    /// Returns whether a handshake message's MAC matches this peer's key. Check this before any Diffie-Hellman
    /// operation.
    pub fn is_for_us(&self, datagram: &[u8]) -> bool {
        datagram
            .split_last_chunk::<MAC_BYTES>()
            .is_some_and(|(message, tag)| mac(&self.public, message).ct_eq(tag).into())
    }

    /// Reads an initiation with a valid MAC and builds the response. `answer` returns the local index and whether the
    /// session is known, or `None` to send no response.
    pub fn respond(
        &self,
        initiation: &[u8],
        rng: &mut Rng,
        answer: impl FnOnce(&StaticKey, &Hello) -> Option<(u32, bool)>,
    ) -> Option<(Answered, Vec<u8>)> {
        let mut state = self.builder(rng).build_responder().ok()?;
        let mut hello = [0; HELLO_BYTES];
        let noise = initiation.get(8..8 + NOISE_INITIATION_BYTES)?;
        if state.read_message(noise, &mut hello).ok()? != hello.len() {
            return None;
        }
        let (session, flags) = (*hello.first_chunk()?, hello[HELLO_BYTES - 1]);
        let aes = self.aes && flags & AES != 0;
        let [keep_previous, keeps_both, long_groups, no_parity] =
            [KEEP_PREVIOUS, KEEPS_BOTH, LONG_GROUPS, NO_PARITY].map(|flag| flags & flag != 0);
        let hello =
            Hello { session, keep_previous, keeps_both, long_groups, no_parity, multipath: flags & MULTIPATH != 0 };
        let peer = StaticKey::try_from(state.get_remote_static()?).ok()?;
        let (index, known) = answer(&peer, &hello)?;
        let mut out = vec![RESPONSE, 0, 0, 0];
        out.extend(index.to_be_bytes());
        out.extend_from_slice(&initiation[4..8]);
        let instance = self.instance.as_ref().filter(|_| flags & WANTS_INSTANCE != 0).map_or(&[][..], |own| &own.0);
        let flags = self.common_flags() | if known { KNOWN } else { 0 } | if aes { AES } else { 0 };
        let payload = [&[flags], instance].concat();
        append(&mut out, NOISE_RESPONSE_BYTES + instance.len(), |noise| state.write_message(&payload, noise))?;
        seal_mac(&peer, &mut out);
        let keys = Keys::new(state, aes)?;
        Some((Answered { peer, hello, keys }, out))
    }
}

impl Initiated {
    /// Reads a kcp handshake response and returns its flags. An invalid response leaves the state unchanged.
    pub fn finish(&mut self, response: &[u8]) -> Option<Found> {
        let mut payload = [0; 1 + Instance::BYTES];
        let (message, _mac) = response.split_last_chunk::<MAC_BYTES>()?;
        let read = self.state.read_message(message.get(12..)?, &mut payload).ok()?;
        let (&flags, instance) = payload[..read].split_first()?;
        let instance = instance.try_into().ok().map(Instance);
        self.aes = flags & AES != 0;
        let [known, keeps_both, long_groups, no_parity] =
            [KNOWN, KEEPS_BOTH, LONG_GROUPS, NO_PARITY].map(|flag| flags & flag != 0);
        let found = Found { known, keeps_both, long_groups, no_parity, multipath: flags & MULTIPATH != 0, instance };
        (self.offers_aes || !self.aes).then_some(found)
    }

    /// Returns the session keys. Call this after [`Initiated::finish`] has succeeded.
    pub fn into_keys(self) -> Option<Keys> {
        Keys::new(self.state, self.aes)
    }
}

fn mac(receiver: &StaticKey, message: &[u8]) -> [u8; MAC_BYTES] {
    let key: [u8; 32] = Sha256::new().chain_update(MAC_LABEL).chain_update(receiver).finalize().into();
    let tag = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, &key), message);
    tag.as_ref()[..MAC_BYTES].try_into().expect("SHA-256 is longer than the MAC")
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
        assert_eq!(
            answered.hello,
            Hello {
                session: [9; 16],
                keep_previous: true,
                keeps_both: true,
                long_groups: true,
                no_parity: false,
                multipath: false
            }
        );
        assert!(a.is_for_us(&second));
        let mut forged = second.clone();
        forged[20] ^= 1;
        assert_eq!(initiated.finish(&forged), None, "a forged response changes nothing");
        assert_eq!(
            initiated.finish(&second),
            Some(Found {
                known: true,
                keeps_both: true,
                long_groups: true,
                no_parity: false,
                multipath: false,
                instance: None
            })
        );
        let keys = initiated.into_keys().unwrap();
        assert_eq!([&keys, &answered.keys].map(Keys::is_aes), [aes; 2]);
        let (mut sealed, mut opened) = (vec![], vec![]);
        keys.seal(5, b"hello", &mut sealed);
        assert_eq!(answered.keys.open(6, &sealed, &mut opened), None);
        assert_eq!(keys.open(5, &sealed, &mut opened), None, "each direction has its own key");
        assert_eq!(answered.keys.open(5, &sealed, &mut opened), Some(()));
        assert_eq!(opened, b"hello");
    }

    /// The wire format must not change, so that agents of all releases can interoperate.
    #[test]
    fn a_seeded_handshake_produces_the_same_bytes_as_earlier_releases() {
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
    fn a_response_names_the_instance_only_if_both_ends_support_that() {
        for (asks, names) in [(true, true), (true, false), (false, true)] {
            let (mut a, mut b, mut rng) = pair();
            (a.instance, b.instance) = (asks.then_some(Instance([1; 8])), names.then_some(Instance([2; 8])));
            let (mut initiated, first) = a.initiate(&b.public, 7, &[9; 16], false, &mut rng).unwrap();
            let (_, second) = b.respond(&first, &mut rng, |_, _| Some((8, false))).unwrap();
            assert_eq!(second.len(), RESPONSE_SIZES[usize::from(asks && names)]);
            assert_eq!(initiated.finish(&second).unwrap().instance, b.instance.filter(|_| asks));
        }
    }

    #[test]
    fn rejects_a_key_of_small_order() {
        let (a, _, mut rng) = pair();
        assert!(a.initiate(&[0; 32], 1, &[0; 16], false, &mut rng).is_none());
    }

    #[test]
    fn rejects_an_initiation_with_any_bit_flipped() {
        let (a, b, mut rng) = pair();
        let (_, first) = a.initiate(&b.public, 7, &[9; 16], false, &mut rng).unwrap();
        for bit in 0..first.len() * 8 {
            let mut flipped = first.clone();
            flipped[bit / 8] ^= 1 << (bit % 8);
            assert!(!b.is_for_us(&flipped), "bit {bit}");
        }
    }
}
