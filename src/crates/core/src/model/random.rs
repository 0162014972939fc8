//! A stream of random bytes, which `Env::rng` gives to each state machine.

use rand_chacha::ChaCha20Rng;
use rand_core::{Rng as _, SeedableRng};

#[derive(Debug, Clone)]
pub struct Rng(Source);

#[derive(Debug, Clone)]
#[allow(clippy::large_enum_variant, reason = "the data planes use the large variant, and must not allocate for it")]
enum Source {
    /// A random number generator, which is ChaCha20 keyed by a 32-byte seed. It is cryptographically strong if the seed
    /// is unpredictable. Its secrets may have a source of their own.
    Seeded(ChaCha20Rng, Option<Fill>),
    External(Fill),
}

type Fill = fn(&mut [u8]);

/// Returns a seeded generator that is fast enough for the packet path. It and its forks get secret keys from `fill` instead, so
/// that a process that resumes twice from one memory snapshot does not repeat an ephemeral key.
pub fn rng_with_secrets_from(seed: [u8; 32], fill: Fill) -> Rng {
    Rng(Source::Seeded(ChaCha20Rng::from_seed(seed), Some(fill)))
}

impl Rng {
    /// Creates a deterministic random number generator: the same seed always gives the same bytes.
    pub fn from_seed(seed: [u8; 32]) -> Self {
        Self(Source::Seeded(ChaCha20Rng::from_seed(seed), None))
    }
    /// Creates a random number generator that gets every byte from `fill`. It keeps no state from which its output
    /// could be reconstructed.
    pub fn from_source(fill: fn(&mut [u8])) -> Self {
        Self(Source::External(fill))
    }
    /// Returns a new random number generator whose output is independent of this generator's later output.
    pub fn fork(&mut self) -> Self {
        match self.0 {
            Source::Seeded(_, secrets) => Self(Source::Seeded(ChaCha20Rng::from_seed(self.bytes()), secrets)),
            Source::External(fill) => Self::from_source(fill),
        }
    }
    /// Returns 32 random bytes for a key, and reseeds the generator so that the key cannot be reconstructed from its later state.
    pub fn secret(&mut self) -> [u8; 32] {
        if let Source::Seeded(_, Some(fill)) = self.0 {
            return Self::from_source(fill).bytes();
        }
        let secret = self.bytes();
        *self = self.fork();
        secret
    }
    pub fn u64(&mut self) -> u64 {
        match &mut self.0 {
            Source::Seeded(stream, _) => stream.next_u64(),
            Source::External(_) => u64::from_le_bytes(self.bytes()),
        }
    }
    pub fn u128(&mut self) -> u128 {
        (u128::from(self.u64()) << 64) | u128::from(self.u64())
    }
    pub fn bytes<const N: usize>(&mut self) -> [u8; N] {
        let mut out = [0; N];
        match &mut self.0 {
            Source::Seeded(stream, _) => stream.fill_bytes(&mut out),
            Source::External(fill) => fill(&mut out),
        }
        out
    }
    /// Returns a uniform value in `0..bound`, or 0 if `bound` is 0. The probability of each value is off by less than 2^-64.
    pub fn below(&mut self, bound: u64) -> u64 {
        ((u128::from(self.u64()) * u128::from(bound)) >> 64) as u64
    }
}
