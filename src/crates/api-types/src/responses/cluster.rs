//! The response types for health checks, cluster status, the cluster lock, pending changes, the audit log and events.

use crate::formats::*;
use arctic_cluster::license::State;
use arctic_core::{model::PeerStatus, wire::record::AdmissionMode};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// The `/readyz` message for a reconciler that has not completed its first pass. The CLI matches this exact text to
/// show that the agent is starting rather than degraded.
pub const NO_PASS_YET: &str = "no pass has succeeded yet";
/// The message of the readiness check `identity`, which the CLI recognises.
pub const DATABASE_LOST: &str = "not bootstrapped, because the database was lost; fail-closed traffic is still dropped";
/// How that message begins while a join is unfinished. The reason follows.
pub const JOIN_UNFINISHED: &str = "not bootstrapped, because this host has not finished joining: ";

/// The response of `/livez`. The order of its fields is part of the compatibility contract.
#[derive(Clone, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[schemars(!default, rename = "Live")]
pub struct Liveness {
    #[schemars(extend("enum" = ["ok", "fail"]))]
    pub status: String,
    #[schemars(with = "Time")]
    pub timestamp: String,
}

/// The response of `/readyz`. The order of its fields is part of the compatibility contract.
#[derive(Clone, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[schemars(!default, rename = "Ready")]
pub struct Readiness {
    #[schemars(extend("enum" = ["ok", "fail"]))]
    pub status: String,
    #[schemars(with = "Time")]
    pub timestamp: String,
    pub checks: Vec<ReadinessCheck>,
}

#[derive(Clone, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[schemars(!default)]
pub struct ReadinessCheck {
    pub name: String,
    #[schemars(extend("enum" = ["ok", "fail"]))]
    pub status: String,
    pub message: String,
}

/// An agent's public identity. Ids that do not exist yet are empty strings.
#[derive(Clone, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[schemars(!default)]
pub struct Identity {
    pub peer_id: String,
    pub public_key: String,
    pub license_id: String,
    pub cluster_id: String,
    pub version: String,
    /// The commit that the agent was built from, or `development` or `unknown`.
    pub build: String,
    /// Whether the agent serves HTTPS on its API port.
    pub tls: bool,
}

#[derive(Clone, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[schemars(!default)]
pub struct ClusterStatus {
    #[schemars(with = "Id")]
    pub cluster_id: String,
    #[schemars(with = "Vec<Id>")]
    pub aliases: Vec<String>,
    /// What becomes of the traffic of this host's routes while Arctic does not carry it, with one sentence for each case
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(with = "Vec<String>")]
    pub fallbacks: Option<Vec<String>>,
    #[schemars(with = "Id")]
    pub local_peer_id: String,
    pub converged: bool,
    pub registries: BTreeMap<String, Registry>,
    pub peers: Vec<PeerSummary>,
    #[schemars(with = "Word<State>")]
    pub license_state: String,
    #[schemars(with = "Word<AdmissionMode>")]
    pub admission_mode: String,
    pub lock: Option<ClusterLock>,
    pub warnings: Vec<String>,
    pub findings: Vec<Finding>,
}

#[derive(Clone, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[schemars(!default)]
pub struct Registry {
    pub count: usize,
    pub digest: String,
}

#[derive(Clone, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[schemars(!default)]
pub struct PeerSummary {
    #[schemars(with = "Id")]
    pub id: String,
    pub name: String,
    #[schemars(with = "Word<PeerStatus>")]
    pub status: String,
    pub reason: Option<String>,
    #[schemars(with = "Option<Time>")]
    pub last_seen: Option<String>,
    pub endpoint: Option<String>,
    pub rtt_ms: Option<f64>,
    pub version: Option<String>,
    /// The digest that the peer last reported for each registry
    pub registries: BTreeMap<String, String>,
}

#[derive(Clone, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[schemars(!default)]
pub struct Finding {
    pub id: String,
    pub cause: String,
    pub fix: String,
}

#[derive(Clone, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[schemars(!default)]
pub struct Synced {
    #[schemars(extend("const" = true))]
    pub triggered: bool,
    pub peers: usize,
    pub reached: usize,
}

#[derive(Clone, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[schemars(!default)]
pub struct ClusterInit {
    #[schemars(with = "Id")]
    pub cluster_id: String,
    #[schemars(with = "Option<Id>")]
    pub created_by: Option<String>,
    #[schemars(with = "Id")]
    pub oldest_peer_id: String,
    pub was_created: bool,
    pub message: String,
}

#[derive(Clone, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[schemars(!default, rename = "Lock")]
pub struct ClusterLock {
    #[schemars(with = "Id")]
    pub holder_peer: String,
    pub holder_name: Option<String>,
    #[schemars(with = "Option<Id>")]
    pub client_id: Option<String>,
    pub purpose: String,
    #[schemars(with = "Time")]
    pub acquired_at: String,
    pub ttl_s: u32,
    #[schemars(with = "Time")]
    pub expires_at: String,
    /// The cluster lock's token, which is sent only to the holder and is null in a dry run
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(with = "Option<String>")]
    pub token: Option<Option<String>>,
}

#[derive(Clone, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[schemars(!default)]
pub struct LockState {
    pub lock: Option<ClusterLock>,
}

#[derive(Clone, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[schemars(!default)]
pub struct ClearedLock {
    pub cleared: Option<ClusterLock>,
}

/// A change to services that their source peer reverts at a deadline unless it is confirmed.
#[derive(Clone, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[schemars(!default, rename = "PendingConfirm")]
pub struct PendingChange {
    pub id: String,
    #[schemars(with = "Id")]
    pub peer_id: String,
    #[schemars(with = "Option<Id>")]
    pub client_id: Option<String>,
    pub services: Vec<String>,
    #[schemars(with = "Time")]
    pub created_at: String,
    #[schemars(with = "Time")]
    pub deadline: String,
}

#[derive(Clone, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[schemars(!default, rename = "Pending")]
pub struct NewPendingChange {
    pub pending: PendingChange,
}

#[derive(Clone, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[schemars(!default)]
pub struct PendingList {
    pub pending: Vec<PendingChange>,
    #[schemars(with = "Vec<Id>")]
    pub unreached: Vec<String>,
}

#[derive(Clone, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[schemars(!default)]
pub struct Confirmed {
    pub confirmed: Vec<PendingChange>,
    #[schemars(with = "Vec<Id>")]
    pub unreached: Vec<String>,
}

#[derive(Clone, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[schemars(!default)]
pub struct AuditEntry {
    #[schemars(with = "Time")]
    pub time: String,
    pub actor: String,
    pub actor_name: Option<String>,
    pub source: String,
    pub verb: String,
    pub object: String,
    pub object_name: Option<String>,
    pub result: String,
    pub request_id: String,
    /// Who did what on which host, as a sentence
    pub summary: String,
}

#[derive(Clone, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[schemars(!default)]
pub struct AuditList {
    pub entries: Vec<AuditEntry>,
}

/// The fields that every event has. The other fields depend on its type.
#[derive(Clone, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[schemars(!default)]
pub struct Event {
    pub id: String,
    #[schemars(with = "Time")]
    pub at: String,
    pub r#type: String,
}
