//! The wire format of the cluster lock (cluster.md §9): the bodies of `lock` records, and the request that a claimant
//! sends to its peers.

use super::gossip::Digest;
use crate::model::{ClientId, PeerId, UnixTime};
use serde::{Deserialize, Serialize};

/// The HTTP path to which a peer posts its requests for the cluster lock.
pub const PATH: &str = "/v1/gossip/lock";
/// The maximum length, in characters, of the text that says why the cluster lock was taken.
pub const PURPOSE_MAX_CHARS: usize = 200;
/// The shortest lifetime, in seconds, that an API client may request for a lease on the cluster lock.
pub const TTL_MIN_S: u32 = 5;
/// The lifetime, in seconds, of a lease on the cluster lock if the API client does not request one. The lease expires
/// after this time unless it is renewed.
pub const TTL_DEFAULT_S: u32 = 60;
/// The longest lifetime, in seconds, that an API client may request for a lease on the cluster lock.
pub const TTL_MAX_S: u32 = 600;
/// The ID of the record in which a peer publishes its lease on the cluster lock.
pub const LEASE_ID: &str = "lease";
/// The ID of the record with which a peer forcibly releases another peer's lease on the cluster lock.
pub const CLEARING_ID: &str = "clearing";

/// The public description of a lease on the cluster lock. Only the holder knows the lease's secret token.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Lease {
    pub holder_peer: PeerId,
    /// The API client that holds the cluster lock, or `None` for an operator who used the holding peer's recovery
    /// token.
    pub client_id: Option<ClientId>,
    pub purpose: String,
    /// The SHA-256 of the secret token that proves who holds the cluster lock.
    pub token: Digest,
    /// When the lease on the cluster lock was acquired, by the holder's clock. The earlier of two competing leases
    /// wins. This time plays no part in when a lease expires.
    pub acquired_at: UnixTime,
    pub ttl_s: u32,
}

impl Lease {
    /// Returns the sort key that decides between competing leases on the cluster lock. The lease with the smaller key
    /// wins.
    pub fn rank(&self) -> (UnixTime, Digest) {
        (self.acquired_at, self.token)
    }

    pub fn is_sound(&self) -> bool {
        (TTL_MIN_S..=TTL_MAX_S).contains(&self.ttl_s) && is_purpose(&self.purpose)
    }
}

/// Returns whether `text` is valid as the stated reason for taking the cluster lock.
pub fn is_purpose(text: &str) -> bool {
    !text.trim().is_empty() && text.chars().count() <= PURPOSE_MAX_CHARS && !text.chars().any(char::is_control)
}

/// The body of a `lock` record, which publishes or forcibly releases a lease on the cluster lock.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(untagged)]
pub enum LockBody {
    /// An active lease on the cluster lock, which is stored under the record ID [`LEASE_ID`].
    Lease(Lease),
    /// An operator has forcibly released the lease on the cluster lock whose token has this digest. This record is
    /// stored under the ID [`CLEARING_ID`].
    Clearing { cleared: Digest },
}

/// A request that a claimant sends to each peer, either to claim the cluster lock or to withdraw its claim.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum LockRequest {
    Claim(Lease),
    Withdraw(Digest),
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum LockReply {
    /// The peer grants the claim to the cluster lock, or acknowledges that a claim was withdrawn.
    Granted,
    /// The peer rejects the claim to the cluster lock because of the competing lease `lease`. `held` is true if the
    /// competitor already holds the lock, and false if it is still collecting grants.
    Refused { lease: Lease, held: bool },
}
