//! The response types for the state of all hosts, for the capture mode, for pauses, and for webhooks.

use crate::formats::*;
use arctic_core::model::{DeliveryMode, TcpCapture, json_words};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

#[derive(Clone, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[schemars(!default)]
pub struct Host {
    #[schemars(with = "Id")]
    pub id: String,
    pub name: String,
    pub is_local: bool,
    /// Whether the host is healthy; if not, its problems and uplinks are the last known ones
    pub reachable: bool,
    /// Last time at which the host's report was known to hold; none if the host has not reported to this agent
    #[schemars(with = "Option<Time>")]
    pub as_of: Option<String>,
    /// Seconds since then
    pub age_s: Option<u64>,
    /// Whether the host is reached only through the reserve of an exhausted uplink
    pub on_reserve: bool,
    pub problems: Vec<Problem>,
    pub uplinks: Vec<HostUplink>,
    /// Endpoints of this agent that the host is not known to have stored
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(with = "Vec<String>")]
    pub missing_endpoints: Option<Vec<String>>,
}

#[derive(Clone, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[schemars(!default)]
pub struct Problem {
    pub id: String,
    #[schemars(with = "Word<Severity>")]
    pub severity: String,
    pub cause: String,
    pub fix: String,
}

#[derive(Clone, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[schemars(!default)]
pub struct HostUplink {
    pub name: String,
    pub role: String,
    pub state: String,
    pub degradation: Option<String>,
    pub metered: bool,
}

#[derive(Clone, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[schemars(!default)]
pub struct HostList {
    pub hosts: Vec<Host>,
}

#[derive(Clone, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[schemars(!default)]
pub struct CaptureMode {
    /// Hook at which the host's firewall judges a client's new TCP connection
    #[schemars(with = "Word<TcpCapture>")]
    pub mode: String,
    /// Hook at which it judges the TCP connections that the host delivers for other peers
    #[schemars(with = "Option<Word<DeliveryMode>>")]
    pub delivery: Option<String>,
    /// Rules that the host's firewall lacks in these modes
    pub warnings: Vec<String>,
    /// Number of open TCP connections that take plain routing although a route covers them, or null if that is unknown
    pub unencrypted_connections: Option<usize>,
}

#[derive(Clone, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[schemars(!default)]
pub struct Pause {
    /// Whether all routes of the host are paused
    pub paused: bool,
    /// Names of the services that were paused one by one
    pub services: Vec<String>,
    /// Names of the paused services that fail closed, whose traffic is dropped
    pub blocked: Vec<String>,
}

#[derive(Clone, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[schemars(!default)]
pub struct Webhook {
    pub id: String,
    /// Scheme and host of the URL; the rest is never shown
    pub origin: String,
    /// Name of the administrator that posts
    pub posted_by: Option<String>,
    /// Reason why its posts fail
    pub failure: Option<String>,
}

#[derive(Clone, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[schemars(!default)]
pub struct WebhookList {
    pub webhooks: Vec<Webhook>,
}

/// An entry of Prometheus's HTTP service discovery.
#[derive(Clone, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[schemars(!default)]
pub struct ScrapeTarget {
    pub targets: Vec<String>,
    pub labels: BTreeMap<String, String>,
}

json_words! {
    pub enum Severity {
        Fail, "fail";
        Warn, "warn";
        /// Nobody is alerted to this.
        Advice, "advice";
    }
}
