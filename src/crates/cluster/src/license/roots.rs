use arctic_core::model::{CollectMap, PublicKey, hex};
use sha2::{Digest, Sha256};
use std::collections::BTreeMap;

/// Returns the id by which a license names its signing key: the first 16 hex digits of the SHA-256 of the 32-byte key
/// (licensing.md §1).
pub fn key_id(key: &PublicKey) -> String {
    hex(&Sha256::digest(key.as_bytes())[..8])
}

/// The vendor keys that may sign licenses. They are compiled into the agent and cannot be changed at run time
/// (licensing.md §2). An open build has none, and accepts licenses signed by their owner instead.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct TrustRoots(BTreeMap<String, PublicKey>);

impl TrustRoots {
    pub fn from_keys(keys: impl IntoIterator<Item = PublicKey>) -> Self {
        Self(keys.into_iter().map(|k| (key_id(&k), k)).collect_map())
    }
    /// Returns the ids of the vendor keys that may sign licenses, sorted.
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
