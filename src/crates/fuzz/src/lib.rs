//! Fuzz targets for the parsers that Arctic implements itself. README.md explains how to run and extend them.
//!
//! Each target is an ordinary function, so the tests of this crate need neither libFuzzer nor a C++ compiler. The
//! programs in `bin/` pass the functions to libFuzzer.

#![forbid(unsafe_code)]

pub mod channel_frames;
pub mod dhcp;
pub mod early_acks;
pub mod gossip;
pub mod invitations;
pub mod kcp_packets;
pub mod nftables;
pub mod session;
mod steps;
#[cfg(test)]
mod tests;
pub mod tls_records;

use arctic_core::model::{PeerId, Rng, SigningKey};
use std::{env, fs, path::Path};

pub struct Target {
    /// Runs one fuzz input, and panics if the code under test violates a property. Returns a count of what that code
    /// accepted, such as packets or records. The smoke test requires a nonzero count to prove that each starting input
    /// is valid.
    pub run: fn(&[u8]) -> usize,
    /// Generates valid inputs, from which the fuzzer starts.
    pub seeds: fn() -> Vec<Vec<u8>>,
}

impl Target {
    /// Writes the fuzzer's starting inputs into the directory that `ARCTIC_FUZZ_CORPUS` names. Does nothing if the
    /// variable is unset, which is the case when a single saved input is replayed.
    pub fn write_seeds(&self) {
        let Some(corpus) = env::var_os("ARCTIC_FUZZ_CORPUS") else { return };
        for (number, seed) in (self.seeds)().iter().enumerate() {
            let path = Path::new(&corpus).join(format!("seed-{number}"));
            fs::write(&path, seed).unwrap_or_else(|e| panic!("cannot write {}: {e}", path.display()));
        }
    }
}

/// Returns the identity key of the test host with this number.
fn key(host: u8) -> SigningKey {
    SigningKey::from_seed([host; 32])
}

fn peer_id(host: u8) -> PeerId {
    PeerId::from_bytes([host; 16])
}

fn rng(seed: u8) -> Rng {
    Rng::from_seed([seed; 32])
}
