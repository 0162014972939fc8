//! The messages of `POST /v1/gossip/applied`, with which one peer asks another whether its reconcilers have applied a
//! service (api.md §2).

use crate::model::ServiceId;
use serde::{Deserialize, Serialize};

pub const PATH: &str = "/v1/gossip/applied";
/// The longest time, in seconds, that a request may wait for a service to be applied.
pub const WAIT_MAX_S: u64 = 120;

/// A request to wait until a version of a service has been applied.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct AppliedRequest {
    pub service: ServiceId,
    /// The minimum version of the service that must be applied, or `None` to wait for the removal of the service.
    pub version: Option<u64>,
    /// The longest time, in milliseconds, to wait for the service to be applied. The response is sent as soon as the
    /// service has been applied.
    pub wait_ms: u64,
}

/// A peer's response to a request to wait until a service has been applied. `waiting_for` lists what the peer's
/// reconcilers have not applied yet, and is empty if the service is fully applied.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct AppliedReply {
    pub waiting_for: Vec<Unapplied>,
    /// The IP forwarding settings, in `sysctl` syntax, that are off on the responding host and that the agent there
    /// would enable for a service.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub forwarding_to_turn_on: Vec<String>,
}

/// A reconciler's report that it has not applied a service yet, with the reason.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Unapplied {
    /// The reconciler that has not applied the service yet, or `None` if the peer that was asked gave no valid
    /// response.
    pub reconciler: Option<String>,
    /// Whether applying the service is still `pending` or has `failed`.
    pub status: String,
    pub reason: String,
    pub message: String,
}
