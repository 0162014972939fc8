//! The response types for the usage record.

use crate::formats::*;
use arctic_core::model::json_words;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

#[derive(Clone, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[schemars(!default)]
pub struct UsageRow {
    /// What the row counts: traffic, other (too small to be listed), relayed, speed_test, overhead, or bypass (outside Arctic)
    #[schemars(with = "Word<RowKind>")]
    pub kind: String,
    /// Start of the hour or of the day
    #[schemars(with = "Option<Time>")]
    pub time: Option<String>,
    /// Address of the end that began the flows
    pub client: Option<String>,
    pub destination: Option<String>,
    /// Protocol and port of the destination, such as tcp/5432 or icmp
    pub port: Option<String>,
    /// Peer at the other end of the service
    #[schemars(with = "Option<Id>")]
    pub peer_id: Option<String>,
    pub peer_name: Option<String>,
    /// Named uplink of this host
    pub uplink: Option<String>,
    pub bytes: u64,
    /// Bytes that the clients sent; only for traffic and other
    pub bytes_sent: Option<u64>,
    pub bytes_received: Option<u64>,
}

#[derive(Clone, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[schemars(!default)]
pub struct UsageReport {
    #[schemars(with = "Time")]
    pub since: String,
    #[schemars(with = "Time")]
    pub until: String,
    /// Whether clients and destinations are recorded
    pub has_clients: bool,
    pub total_bytes: u64,
    pub rows: Vec<UsageRow>,
    /// Whether the rows may lack traffic that was too small to keep its client, destination, port or peer
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(with = "bool")]
    pub is_lower_bound: Option<bool>,
    /// Whether traffic outside Arctic was counted in every hour, which needs a named uplink
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(with = "bool")]
    pub counts_bypass: Option<bool>,
}

json_words! {
    pub enum RowKind {
        Traffic, "traffic";
        /// Traffic whose details were not kept, or that is beyond the limit.
        Other, "other";
        /// What this host has passed on between two peers. It counts for both, as it crosses the line twice.
        Relayed, "relayed";
        SpeedTest, "speed_test";
        /// Headers, retransmissions, parity and the cluster's own traffic.
        Overhead, "overhead";
        /// What an uplink has carried outside Arctic.
        Bypass, "bypass";
    }
}
