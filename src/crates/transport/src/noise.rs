//! The cryptography of a session's handshake: Noise (revision 34) via `snow`, and the resulting keys.

use arctic_core::model::Rng;
use aws_lc_rs::aead::{AES_256_GCM, Aad, CHACHA20_POLY1305, LessSafeKey, Nonce, UnboundKey};
use snow::{
    Builder, Error, HandshakeState,
    params::{CipherChoice, DHChoice, HashChoice},
    resolvers::{CryptoResolver, DefaultResolver},
    types::{Cipher, Dh, Hash, Random},
};
use x25519_dalek::{PublicKey, StaticSecret};
use zeroize::Zeroizing;

pub(crate) const KEY_BYTES: usize = 32;
pub type StaticKey = [u8; KEY_BYTES];
/// The size of the authentication tag that follows a ciphertext.
pub const TAG_BYTES: usize = 16;

/// Returns a Noise builder for one handshake. `rng` generates the ephemeral key, so it must be cryptographically
/// secure.
pub fn builder<'a>(pattern: &str, prologue: &'a [u8], secret: &'a StaticSecret, rng: &mut Rng) -> Builder<'a> {
    let params = pattern.parse().expect("the Noise pattern name is valid");
    Builder::with_resolver(params, Box::new(Primitives(rng.secret())))
        .prologue(prologue)
        .and_then(|builder| builder.local_private_key(secret.as_bytes()))
        .expect("each builder parameter is set once")
}

/// Appends the handshake message that `write` produces. Returns `None` unless it is exactly `length` bytes long.
pub fn append(out: &mut Vec<u8>, length: usize, write: impl FnOnce(&mut [u8]) -> Result<usize, Error>) -> Option<()> {
    let start = out.len();
    out.resize(start + length, 0);
    (write(&mut out[start..]).ok()? == length).then_some(())
}

/// The encryption and decryption keys from one handshake. The packet number is the nonce, so it must never be reused.
pub struct Keys {
    sealing: LessSafeKey,
    opening: LessSafeKey,
    nonce: fn(u64) -> Nonce,
}

impl Keys {
    /// Derives the keys from a finished handshake. `aes` selects AES-256-GCM instead of ChaCha20-Poly1305.
    pub fn new(mut finished: HandshakeState, aes: bool) -> Option<Self> {
        if !finished.is_handshake_finished() {
            return None;
        }
        let is_initiator = finished.is_initiator();
        let (first, second) = finished.dangerously_get_raw_split();
        let (first, second) = (Zeroizing::new(first), Zeroizing::new(second));
        let (sealing, opening) = if is_initiator { (first, second) } else { (second, first) };
        let (algorithm, nonce): (_, fn(u64) -> Nonce) =
            if aes { (&AES_256_GCM, nonce_of_aes) } else { (&CHACHA20_POLY1305, nonce) };
        let key = |bytes: &[u8; KEY_BYTES]| UnboundKey::new(algorithm, bytes).ok().map(LessSafeKey::new);
        Some(Self { sealing: key(&sealing)?, opening: key(&opening)?, nonce })
    }

    /// Appends the encrypted payload and its authentication tag to `out`.
    pub fn seal(&self, number: u64, payload: &[u8], out: &mut Vec<u8>) {
        let start = out.len();
        out.extend_from_slice(payload);
        self.seal_from(start, number, out);
    }

    /// Encrypts `out[start..]` in place and appends the authentication tag.
    pub(crate) fn seal_from(&self, start: usize, number: u64, out: &mut Vec<u8>) {
        let tag = self.sealing.seal_in_place_separate_tag((self.nonce)(number), Aad::empty(), &mut out[start..]);
        out.extend_from_slice(tag.expect("a packet is far below the cipher's limit").as_ref());
    }

    /// Decrypts a payload into `out`. Returns `None` if it was not encrypted with these keys and this packet number.
    pub fn open(&self, number: u64, sealed: &[u8], out: &mut Vec<u8>) -> Option<()> {
        let (text, tag) = sealed.split_last_chunk::<TAG_BYTES>()?;
        out.resize(text.len(), 0);
        self.opening.open_separate_gather((self.nonce)(number), Aad::empty(), text, tag, out).ok()
    }
}

/// Supplies `snow`'s default hash and cipher, but our own X25519 and a random generator that is seeded for a single
/// handshake.
struct Primitives([u8; 32]);

impl CryptoResolver for Primitives {
    fn resolve_rng(&self) -> Option<Box<dyn Random>> {
        Some(Box::new(Seeded(Rng::from_seed(self.0))))
    }
    fn resolve_dh(&self, choice: &DHChoice) -> Option<Box<dyn Dh>> {
        let unset = X25519 { secret: StaticSecret::from([0; 32]), public: [0; 32] };
        matches!(choice, DHChoice::Curve25519).then(|| Box::new(unset) as _)
    }
    fn resolve_hash(&self, choice: &HashChoice) -> Option<Box<dyn Hash>> {
        DefaultResolver.resolve_hash(choice)
    }
    fn resolve_cipher(&self, choice: &CipherChoice) -> Option<Box<dyn Cipher>> {
        DefaultResolver.resolve_cipher(choice)
    }
}

struct Seeded(Rng);

impl Random for Seeded {
    fn try_fill_bytes(&mut self, dest: &mut [u8]) -> Result<(), Error> {
        dest.chunks_mut(32).for_each(|part| part.copy_from_slice(&self.0.bytes::<32>()[..part.len()]));
        Ok(())
    }
}

struct X25519 {
    secret: StaticSecret,
    public: StaticKey,
}

impl Dh for X25519 {
    fn name(&self) -> &'static str {
        "25519"
    }
    fn pub_len(&self) -> usize {
        KEY_BYTES
    }
    fn priv_len(&self) -> usize {
        KEY_BYTES
    }
    fn set(&mut self, secret: &[u8]) {
        let mut bytes = [0; KEY_BYTES];
        bytes.copy_from_slice(secret);
        self.secret = StaticSecret::from(bytes);
        self.public = PublicKey::from(&self.secret).to_bytes();
    }
    fn generate(&mut self, rng: &mut dyn Random) -> Result<(), Error> {
        let mut bytes = [0; KEY_BYTES];
        rng.try_fill_bytes(&mut bytes)?;
        self.set(&bytes);
        Ok(())
    }
    fn pubkey(&self) -> &[u8] {
        &self.public
    }
    fn privkey(&self) -> &[u8] {
        self.secret.as_bytes()
    }
    fn dh(&self, public: &[u8], out: &mut [u8]) -> Result<(), Error> {
        let public = StaticKey::try_from(public.get(..KEY_BYTES).ok_or(Error::Dh)?).map_err(|_| Error::Dh)?;
        let shared = self.secret.diffie_hellman(&PublicKey::from(public));
        // A public key of small order would produce a predictable shared secret.
        if !shared.was_contributory() {
            return Err(Error::Dh);
        }
        out[..KEY_BYTES].copy_from_slice(shared.as_bytes());
        Ok(())
    }
}

/// Builds a ChaCha20-Poly1305 nonce: 32 zero bits, then the number in little-endian (Noise revision 34 §12.3).
fn nonce(number: u64) -> Nonce {
    let mut bytes = [0; 12];
    bytes[4..].copy_from_slice(&number.to_le_bytes());
    Nonce::assume_unique_for_key(bytes)
}

/// Builds an AES-GCM nonce: 32 zero bits, then the number in big-endian (Noise revision 34 §12.4).
fn nonce_of_aes(number: u64) -> Nonce {
    nonce(number.swap_bytes())
}
