//! The query parameters. Their comments become their descriptions in the OpenAPI document.

use crate::formats::*;
use crate::json;
use arctic_core::{
    model::{Code, FlowState, PeerId, PeerStatus, Refused, ServiceId, UnixTime, json_words},
    wire::applied::WAIT_MAX_S,
};
use schemars::JsonSchema;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use std::net::IpAddr;

type Limit = QueryCount<usize, 10_000>;

/// Reads decoded query parameters, and ignores those that `T` does not have.
pub fn read<T: DeserializeOwned>(parameters: &[(String, String)]) -> Result<T, Refused> {
    json::read(&parameters.iter().cloned().collect())
        .map_err(|error| Refused::new(Code::InvalidRequest, format!("parameter `{}`{}", error.path, error.fault)))
}

#[derive(Deserialize, JsonSchema)]
pub struct DryRun {
    /// Validate the request without changing anything.
    #[serde(default, with = "QueryFlag")]
    pub dry_run: Option<bool>,
}

#[derive(Deserialize, JsonSchema)]
pub struct Wait {
    /// Validate the request without changing anything.
    #[serde(default, with = "QueryFlag")]
    pub dry_run: Option<bool>,
    /// Wait until the change is applied before responding: on the source peer and the target peer for a service or a route,
    /// and on this agent for a peer's settings.
    #[serde(default, with = "Word::<WaitUntil>")]
    pub wait: Option<WaitUntil>,
    /// How many seconds to wait with wait=applied. The default is 30.
    #[serde(default, with = "QueryCount::<u64, WAIT_MAX_S>")]
    pub timeout_s: Option<u64>,
}

json_words! {
    pub enum WaitUntil {
        Applied, "applied";
    }
}

#[derive(Deserialize, JsonSchema)]
pub struct Readiness {
    /// This parameter has no effect, because the response always lists every readiness check.
    #[schemars(with = "bool")]
    #[serde(default, with = "Text")]
    pub verbose: Option<String>,
    /// A comma-separated list of checks to skip.
    #[schemars(length(max = 256))]
    #[serde(default, with = "Text")]
    pub exclude: Option<String>,
    /// Also check whether this host can serve as its site's gateway.
    #[serde(default, with = "QueryFlag")]
    pub gateway: Option<bool>,
}

#[derive(Deserialize, JsonSchema)]
pub struct ClearLock {
    /// Validate the request without changing anything.
    #[serde(default, with = "QueryFlag")]
    pub dry_run: Option<bool>,
    /// Release the lock even if someone else holds it.
    #[serde(default, with = "QueryFlag")]
    pub force: Option<bool>,
}

#[derive(Deserialize, JsonSchema)]
pub struct PendingChanges {
    /// Apply the request only to this agent, not to the other peers.
    #[serde(default, with = "QueryFlag")]
    pub local: Option<bool>,
}

#[derive(Deserialize, JsonSchema)]
pub struct Confirm {
    /// Validate the request without changing anything.
    #[serde(default, with = "QueryFlag")]
    pub dry_run: Option<bool>,
    /// Apply the request only to this agent, not to the other peers.
    #[serde(default, with = "QueryFlag")]
    pub local: Option<bool>,
    /// Confirm only the pending change with this id.
    #[schemars(length(max = 64))]
    #[serde(default, with = "Text")]
    pub id: Option<String>,
}

#[derive(Deserialize, JsonSchema)]
pub struct Events {
    /// Send only events that match these comma-separated types or patterns, such as peer.*.
    #[schemars(with = "Vec<String>", length(min = 1))]
    #[serde(default, with = "Text")]
    pub r#type: Option<String>,
    /// Resume after the event or log line with this id. Use 0 to start with the oldest one that is retained.
    #[schemars(length(max = 64))]
    #[serde(default, with = "Text")]
    pub since: Option<String>,
}

#[derive(Deserialize, JsonSchema)]
pub struct Logs {
    /// The lowest log level to send. The default is the agent's own log level.
    #[schemars(extend("enum" = ["error", "warn", "info", "debug", "trace"]))]
    #[serde(default, with = "Text")]
    pub level: Option<String>,
    /// Resume after the event or log line with this id. Use 0 to start with the oldest one that is retained.
    #[schemars(length(max = 64))]
    #[serde(default, with = "Text")]
    pub since: Option<String>,
}

#[derive(Deserialize, JsonSchema)]
pub struct Audit {
    /// The maximum number of entries to return.
    #[serde(default, with = "Limit")]
    pub limit: Option<usize>,
}

#[derive(Deserialize, JsonSchema)]
pub struct Peers {
    /// If true, list only this agent. If false, list only the other peers.
    #[serde(default, with = "QueryFlag")]
    pub is_local: Option<bool>,
    /// List only peers with this status.
    #[serde(default, with = "Word::<PeerStatus>")]
    pub status: Option<PeerStatus>,
}

#[derive(Deserialize, JsonSchema)]
pub struct Ping {
    /// The number of probes to send over each of the API, tcp, kcp and the IP tunnel. The default is 5.
    #[serde(default, with = "QueryCount::<u32, 100>")]
    pub count: Option<u32>,
}

#[derive(Deserialize, JsonSchema)]
pub struct Services {
    /// List only services with this source peer.
    #[serde(default, with = "Id::<PeerId>")]
    pub source_peer_id: Option<PeerId>,
    /// List only services with this target peer. Fallback targets do not count.
    #[serde(default, with = "Id::<PeerId>")]
    pub target_peer_id: Option<PeerId>,
    /// If true, list only services with their own interface. If false, list only those without one.
    #[serde(default, with = "QueryFlag")]
    pub requires_interface: Option<bool>,
}

#[derive(Deserialize, JsonSchema)]
pub struct Flows {
    /// List only flows of this service.
    #[serde(default, with = "Id::<ServiceId>")]
    pub service_id: Option<ServiceId>,
    /// List only flows in this state.
    #[serde(default, with = "Word::<FlowState>")]
    pub state: Option<FlowState>,
    /// List only open flows, sorted by current throughput with the highest first.
    #[serde(default, with = "QueryFlag")]
    pub busiest: Option<bool>,
    /// The maximum number of entries to return.
    #[serde(default, with = "Limit")]
    pub limit: Option<usize>,
}

#[derive(Deserialize, JsonSchema)]
pub struct Usage {
    /// Begin with this hour; the default is midnight UTC.
    #[serde(default, with = "Time")]
    pub from: Option<UnixTime>,
    /// End at this time; the default is now.
    #[serde(default, with = "Time")]
    pub to: Option<UnixTime>,
    /// Group by these comma-separated fields; the default is client.
    #[serde(default, with = "QueryWords::<Dimension>")]
    pub by: Option<Vec<Dimension>>,
    /// Count only the flows with this address.
    #[schemars(extend("anyOf" = [{"format": "ipv4"}, {"format": "ipv6"}]))]
    #[serde(default, with = "Parsed::<IpAddr>")]
    pub client: Option<IpAddr>,
    /// Count only the flows with this address.
    #[schemars(extend("anyOf" = [{"format": "ipv4"}, {"format": "ipv6"}]))]
    #[serde(default, with = "Parsed::<IpAddr>")]
    pub destination: Option<IpAddr>,
    /// Count only the traffic with the peer that has this id.
    #[schemars(length(max = 64))]
    #[serde(default, with = "Parsed::<PeerId>")]
    pub via: Option<PeerId>,
    /// Count only the traffic of this uplink.
    #[schemars(length(max = 15))]
    #[serde(default, with = "Text")]
    pub uplink: Option<String>,
    /// The maximum number of entries to return.
    #[serde(default, with = "Limit")]
    pub limit: Option<usize>,
}

json_words! {
    /// What the rows of a usage report can be grouped by.
    pub enum Dimension {
        Client, "client";
        Destination, "destination";
        Port, "port";
        Peer, "peer";
        Uplink, "uplink";
        Hour, "hour";
        Day, "day";
    }
}
