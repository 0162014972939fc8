//! The license, and the keys that this build trusts to sign one.

pub use arctic_cluster::license::{
    ClockSnapshot, EffectiveClock, EndpointGroup, Entitlement, Features, FeaturesError, IP_TUNNEL, JsonError, KCP,
    KNOWN_FEATURES, LICENSE_MAX_BYTES, LicenseDocument, LicenseError, MARK_PERSIST_INTERVAL, OWN_RENEWAL_COMMAND,
    RENEWAL_COMMAND, State, TICK_INTERVAL, Terms, check_admission, days_left, features_of, grace_ends_at, key_id,
    median_time, parse_strict_json, read_only_ends_at, state_at, state_since, warning_begins_at,
};

use arctic_cluster::license::TrustRoots as Keys;
use arctic_core::model::PublicKey;
use std::ops::Deref;

// `const EMBEDDED: &[[u8; 32]]`, written by build.rs, which has checked each key.
include!(concat!(env!("OUT_DIR"), "/license_keys.rs"));

/// The keys that may sign licenses.
///
/// This wraps the type of `arctic-cluster` to add [`TrustRoots::embedded`]. Only this crate knows the keys of the build, so
/// a new key does not recompile the other crates.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct TrustRoots(Keys);

impl TrustRoots {
    /// The keys compiled into this program. An open build has none.
    pub fn embedded() -> Self {
        Self::from_keys(EMBEDDED.iter().map(|key| PublicKey::from_bytes(*key).expect("build.rs checked this key")))
    }

    pub fn from_keys(keys: impl IntoIterator<Item = PublicKey>) -> Self {
        Self(Keys::from_keys(keys))
    }
}

impl Deref for TrustRoots {
    type Target = Keys;

    fn deref(&self) -> &Keys {
        &self.0
    }
}

impl From<TrustRoots> for Keys {
    fn from(roots: TrustRoots) -> Self {
        roots.0
    }
}
