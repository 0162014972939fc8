//! The bodies of the requests about the whole cluster.

use crate::formats::*;
use arctic_core::wire::{
    lock::{TTL_MAX_S, TTL_MIN_S},
    record::AdmissionMode,
};
use schemars::JsonSchema;
use serde::Deserialize;
use std::time::Duration;

/// The shortest time that a client may request for confirming a change before the agent reverts it.
pub const CONFIRM_MIN: Duration = Duration::from_secs(5);
/// The longest time that a client may request for confirming a change before the agent reverts it.
pub const CONFIRM_MAX: Duration = Duration::from_secs(3600);
/// The longest id of a pending change, and the longest id or name of a service in it.
pub const PENDING_ID_MAX_BYTES: usize = 64;
pub const PENDING_SERVICES_EXPECTED: &str = "a list of service ids or names";

type LockSeconds = Whole<u32, { TTL_MIN_S as u64 }, { TTL_MAX_S as u64 }>;
type ConfirmSeconds = Whole<u64, { CONFIRM_MIN.as_secs() }, { CONFIRM_MAX.as_secs() }>;

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct SetAdmission {
    #[serde(with = "Word::<AdmissionMode>")]
    pub mode: AdmissionMode,
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct InitCluster {
    #[serde(default, with = "Flag")]
    pub force: Option<bool>,
}

/// A request takes the lock for `purpose`, or renews it with `token`.
#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
#[schemars(extend("anyOf" = [{"required": ["purpose"]}, {"required": ["token"]}]))]
pub struct TakeLock {
    #[serde(default, with = "LockPurpose")]
    pub purpose: Option<String>,
    #[serde(default, with = "LockSeconds")]
    pub ttl_s: Option<u32>,
    #[serde(default, with = "Text")]
    pub token: Option<String>,
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct BeginConfirm {
    #[serde(with = "ConfirmSeconds")]
    pub within_s: u64,
    #[serde(with = "PendingServices")]
    pub services: Vec<String>,
    #[serde(default, with = "Flag")]
    pub site: Option<bool>,
    #[serde(default, with = "Flag")]
    pub cluster_policy: Option<bool>,
    #[serde(default, with = "PendingId")]
    pub id: Option<String>,
}

/// A request has exactly one of these fields. A `null` for `rules` clears the policy.
#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
#[schemars(extend("minProperties" = 1, "maxProperties" = 1))]
pub struct SetPolicy {
    #[serde(default, with = "PolicyLines")]
    pub rules: Option<Vec<String>>,
    #[serde(default, with = "Text")]
    pub add: Option<String>,
    #[serde(default, with = "Text")]
    pub delete: Option<String>,
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct AddWebhook {
    #[schemars(length(max = 2048))]
    pub webhook_url: String,
}
