//! The results of `perf`.

use crate::formats::*;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

#[derive(Clone, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[schemars(!default)]
pub struct Perf {
    #[schemars(with = "Id")]
    pub peer_id: String,
    pub peer_name: String,
    pub from_here: bool,
    pub seconds: u32,
    pub max_mbps: u32,
    pub rtt_idle_ms: Option<f64>,
    pub ways: Vec<Measurement>,
    #[schemars(extend("enum" = ["faster", "same", "slower", null]))]
    pub verdict: Option<String>,
    pub message: Option<String>,
    /// Transports that the services with the peer use, which the verdict is about
    #[schemars(with = "Vec<TransportName>")]
    pub transports_in_use: Vec<String>,
}

/// The throughput of a direct connection, or of one transport.
#[derive(Clone, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[schemars(!default)]
pub struct Measurement {
    #[schemars(extend("enum" = ["direct", "tcp", "kcp"]))]
    pub way: String,
    #[schemars(extend("enum" = ["ok", "failed"]))]
    pub status: String,
    pub congestion: Option<String>,
    pub large_buffers: bool,
    pub mbps: Option<f64>,
    pub segments: Option<u32>,
    pub retransmits: Option<u32>,
    pub rtt_loaded_ms: Option<f64>,
    pub reason: Option<String>,
}

#[derive(Clone, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[schemars(!default)]
pub struct CallPerf {
    #[schemars(with = "Id")]
    pub peer_id: String,
    pub peer_name: String,
    pub seconds: u32,
    pub max_mbps: u32,
    pub calls: Vec<CallMeasurement>,
    pub message: Option<String>,
}

/// The worse figures of the two directions of a call. The delays are one-way.
#[derive(Clone, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[schemars(!default)]
pub struct CallMeasurement {
    #[schemars(extend("enum" = ["direct", "arctic"]))]
    pub way: String,
    #[schemars(extend("enum" = ["idle", "download", "upload"]))]
    pub load: String,
    #[schemars(extend("enum" = ["ok", "failed"]))]
    pub status: String,
    pub load_mbps: Option<f64>,
    pub delay_ms: Option<f64>,
    pub delay_p99_ms: Option<f64>,
    pub loss_percent: Option<f64>,
    pub score: Option<f64>,
    pub reason: Option<String>,
}
