use arctic_core::model::{PublicKey, hex};
use sha2::{Digest, Sha256};
use std::collections::BTreeMap;

/// The id by which licenses name a key: the first 16 hex digits of SHA-256 of its 32 bytes (licensing.md §1).
pub fn key_id(key: &PublicKey) -> String {
    hex(&Sha256::digest(key.as_bytes())[..8])
}

/// The keys that may sign licenses. A running agent has those of its build and no way to change them (licensing.md §2).
/// Without any, in an open build, a license is signed by its owner.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct TrustRoots(BTreeMap<String, PublicKey>);

impl TrustRoots {
    pub fn from_keys(keys: impl IntoIterator<Item = PublicKey>) -> Self {
        Self(keys.into_iter().map(|k| (key_id(&k), k)).collect())
    }
    /// Sorted.
    pub fn key_ids(&self) -> Vec<String> {
        self.0.keys().cloned().collect()
    }
    pub fn is_open(&self) -> bool {
        self.0.is_empty()
    }
    pub(super) fn get(&self, key_id: &str) -> Option<&PublicKey> {
        self.0.get(key_id)
    }
}
