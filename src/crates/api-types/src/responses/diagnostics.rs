//! The results of `doctor`, `ping`, `routes explain` and `test`.

use super::InlineTraffic;
use crate::formats::*;
use arctic_core::{
    model::{self, RouteId, Verdict},
    routing::Mismatch,
};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

#[derive(Clone, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[schemars(!default)]
pub struct Check {
    pub id: String,
    #[schemars(extend("enum" = ["fail", "warn", "skip", "pass"]))]
    pub status: String,
    pub summary: String,
    pub cause: Option<String>,
    pub fix: Option<String>,
}

/// The results of the `doctor` checks, worst first.
#[derive(Clone, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[schemars(!default, rename = "Checks")]
pub struct CheckList {
    pub checks: Vec<Check>,
    /// Ids of the warnings that are only advice about how the host was set up
    pub advice: Vec<String>,
}

#[derive(Clone, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[schemars(!default)]
pub struct Ping {
    #[schemars(with = "Id")]
    pub peer_id: String,
    pub peer_name: String,
    pub planes: Vec<Plane>,
}

/// The result of pinging a peer over one transport.
#[derive(Clone, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[schemars(!default)]
pub struct Plane {
    #[schemars(extend("enum" = ["api", "tcp", "kcp", "tunnel"]))]
    pub plane: String,
    #[schemars(extend("enum" = ["ok", "silent", "off"]))]
    pub status: String,
    pub asked: u32,
    pub answered: u32,
    /// Packet loss in percent
    pub loss: Option<f64>,
    pub rtt_min_ms: Option<f64>,
    pub rtt_avg_ms: Option<f64>,
    pub rtt_p99_ms: Option<f64>,
    pub endpoint: Option<String>,
    pub mtu: Option<u32>,
    pub reason: Option<String>,
}

/// An explanation of what this agent would do with a packet, and why.
#[derive(Clone, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[schemars(!default)]
pub struct Explanation {
    #[schemars(extend("enum" = ["captured", "excluded", "not_captured"]))]
    pub result: String,
    pub message: String,
    /// What becomes of the traffic while Arctic does not carry it; absent if no route matches
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(with = "String")]
    pub fallback: Option<String>,
    #[schemars(extend("enum" = ["tproxy", "iptun", null]))]
    pub plane: Option<String>,
    #[schemars(with = "Option<Id>")]
    pub service_id: Option<String>,
    pub service_name: Option<String>,
    pub route_id: Option<RouteId>,
    #[schemars(with = "Option<Id>")]
    pub target_peer_id: Option<String>,
    pub target_peer_name: Option<String>,
    #[schemars(with = "Option<TransportName>")]
    pub transport: Option<String>,
    pub mark: Option<u32>,
    pub limit_mbps: Option<u32>,
    pub candidates: Vec<Candidate>,
    pub candidates_total: usize,
    /// What the policies of the delivering peer and of the cluster do with the packet, and by which rule
    pub policy_decisions: Vec<String>,
    /// Reason why the policy of the target peer refuses the traffic
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(with = "String")]
    pub policy_refusal: Option<String>,
    /// State of the traffic, if the packet travels between this host and another inline server
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(with = "InlineTraffic")]
    pub inline: Option<InlineTraffic>,
}

/// A candidate route that `routes explain` evaluated for the packet.
#[derive(Clone, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[schemars(!default)]
pub struct Candidate {
    #[schemars(with = "Id")]
    pub service_id: String,
    pub service_name: Option<String>,
    pub route_id: Option<RouteId>,
    pub source_cidr: Option<String>,
    pub dest_cidr: Option<String>,
    pub priority: u16,
    pub interface: Option<String>,
    #[schemars(extend("enum" = ["wins", "loses"]))]
    pub outcome: String,
    #[schemars(extend("enum" = candidate_reasons()))]
    pub reason: String,
    pub message: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(with = "String")]
    pub ports: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(with = "bool")]
    pub automatic: Option<bool>,
}

#[derive(Clone, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[schemars(!default, rename = "Tested")]
pub struct ConnectionTest {
    pub source: String,
    pub dest: String,
    #[schemars(extend("enum" = ["open", "refused", "not_carried", "unanswered"]))]
    pub result: String,
    #[schemars(extend("enum" = ["route", "firewall", "agent", "path", "target", "server", null]))]
    pub refused_by: Option<String>,
    pub reason: Option<String>,
    pub message: String,
    #[schemars(with = "Option<Id>")]
    pub service_id: Option<String>,
    pub service_name: Option<String>,
    #[schemars(with = "Option<Id>")]
    pub target_peer_id: Option<String>,
    pub target_peer_name: Option<String>,
    #[schemars(with = "Option<TransportName>")]
    pub transport: Option<String>,
    pub took_ms: Option<f64>,
    pub peer_rtt_ms: Option<f64>,
    #[schemars(extend("enum" = ["tcp", "udp"]))]
    pub protocol: String,
    /// Name of the host whose firewall has dropped the probe
    pub firewall_host: Option<String>,
    /// Netfilter hook in which the probe was dropped
    pub firewall_hook: Option<String>,
    /// Chains of which one has dropped the probe, if they are known
    pub firewall_chains: Vec<String>,
    /// Command to run on the agent's host, or a sentence that says what to do
    pub fix: Option<String>,
    /// Parts of the way that could not be tested, and why
    pub warnings: Vec<String>,
    /// State of the traffic, if the test leads to another inline server
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(with = "InlineTraffic")]
    pub inline: Option<InlineTraffic>,
}

/// The `reason` of a test between inline servers whose packets a firewall on the wire has stopped.
pub const PROVIDER_FIREWALL: &str = "provider_firewall";

fn candidate_reasons() -> Vec<&'static str> {
    [&["WINS", "LESS_PREFERRED"][..], &Mismatch::ALL.map(Mismatch::label), &["EXCLUDED", "NOT_CARRIED", "INACTIVE"]]
        .concat()
}

impl From<model::Check> for Check {
    fn from(model::Check { id, status, summary, cause, fix }: model::Check) -> Self {
        let status = match status {
            Verdict::Fail => "fail",
            Verdict::Warn => "warn",
            Verdict::Skip => "skip",
            Verdict::Pass => "pass",
        };
        Self { id: id.to_owned(), status: status.to_owned(), summary: summary.to_owned(), cause, fix }
    }
}
