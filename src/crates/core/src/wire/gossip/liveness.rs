//! Liveness updates, with which peers tell each other by gossip how long ago a third peer was alive (cluster.md §6).
//! Each takes eight bytes, in base64 in JSON.

use super::{Malformed, bound};
use crate::model::PeerId;
use base64::{Engine, engine::general_purpose::STANDARD_NO_PAD as BASE64};
use serde::{Deserialize, Deserializer, Serialize, Serializer, de::Error as _};
use std::time::Duration;

/// The maximum number of liveness updates (reports of how long ago another peer was alive) in one gossip message.
pub const LIVENESS_UPDATES_MAX: usize = 128;
/// The maximum number of gossip hops over which a report that a peer was alive is forwarded, including the first. Each
/// hop makes the report's age less accurate, so this bounds that error.
pub const HOPS_MAX: u8 = 15;
/// The maximum age up to which gossip still forwards a report that a peer was alive.
pub const AGE_MAX: Duration = Duration::from_millis(TICK_MS * AGE_MAX_TICKS);
const TICK_MS: u64 = 100;
const AGE_MAX_TICKS: u64 = (1 << 12) - 1;
const TAIL_BYTES: usize = 6;
const UPDATE_BYTES: usize = TAIL_BYTES + 2;

/// The last 48 bits of a peer ID, which are random. Gossiped liveness updates use them as a short name for the peer.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Tail(pub u64);

impl Tail {
    pub fn of(peer: PeerId) -> Self {
        Self((u128::from_be_bytes(peer.to_bytes()) & ((1 << (8 * TAIL_BYTES)) - 1)) as u64)
    }
}

/// A liveness update, which says how long ago a peer was alive. The age is relative, so no clocks are compared.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LivenessUpdate {
    pub of: Tail,
    /// How long ago the peer was alive, rounded up to 0.1 s and at most [`AGE_MAX`].
    pub age: Duration,
    /// The number of gossip hops that this report of a peer being alive has travelled, including the current message,
    /// from 1 to [`HOPS_MAX`].
    pub hops: u8,
}

impl LivenessUpdate {
    fn write(&self) -> [u8; UPDATE_BYTES] {
        let ticks = (self.age.as_millis() as u64).div_ceil(TICK_MS).min(AGE_MAX_TICKS);
        (self.of.0 << 16 | u64::from(self.hops & 15) << 12 | ticks).to_be_bytes()
    }

    fn read(bytes: [u8; UPDATE_BYTES]) -> Self {
        let all = u64::from_be_bytes(bytes);
        let age = Duration::from_millis((all & AGE_MAX_TICKS) * TICK_MS);
        Self { of: Tail(all >> 16), age, hops: (all >> 12 & 15) as u8 }
    }
}

/// A list of at most [`LIVENESS_UPDATES_MAX`] gossiped reports of how long ago other peers were alive.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct LivenessUpdates(pub Vec<LivenessUpdate>);

impl LivenessUpdates {
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(super) fn check(&self) -> Result<(), Malformed> {
        bound(self.0.len() <= LIVENESS_UPDATES_MAX, "too many liveness updates")?;
        bound(self.0.iter().all(|update| update.hops >= 1), "a relayed liveness update has a hop count of 0")
    }
}

impl Serialize for LivenessUpdates {
    fn serialize<S: Serializer>(&self, s: S) -> Result<S::Ok, S::Error> {
        let bytes: Vec<u8> = self.0.iter().flat_map(LivenessUpdate::write).collect();
        s.serialize_str(&BASE64.encode(bytes))
    }
}

impl<'de> Deserialize<'de> for LivenessUpdates {
    fn deserialize<D: Deserializer<'de>>(d: D) -> Result<Self, D::Error> {
        let text = std::borrow::Cow::<str>::deserialize(d)?;
        let bytes = BASE64.decode(text.as_bytes()).map_err(|_| D::Error::custom("liveness updates are not base64"))?;
        let (all, rest) = bytes.as_chunks::<UPDATE_BYTES>();
        if !rest.is_empty() {
            return Err(D::Error::custom("liveness updates must be 8 bytes each"));
        }
        Ok(Self(all.iter().map(|bytes| LivenessUpdate::read(*bytes)).collect()))
    }
}
