//! The response types for the networks that peers offer, and for the policy of a host.

use crate::formats::*;
use arctic_core::model::InlineState;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

#[derive(Clone, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[schemars(!default)]
pub struct Site {
    /// Id of the peer
    #[schemars(with = "Id")]
    pub peer_id: String,
    /// Name of the peer
    pub peer_name: String,
    /// Networks that the peer offers to the cluster
    pub advertise: Vec<String>,
    /// Whether the peer takes routes for the networks that others offer
    pub accept_routes: bool,
    /// Whether the peer may manage only itself and its own services
    pub restricted: bool,
    /// Rules of the peer's policy; null if it has none
    pub policy: Option<Vec<String>>,
    /// Whether the peer drops the traffic for accepted offers while it cannot carry it
    pub fail_closed: bool,
    /// Whether the peer delivers traffic with the addresses of its clients
    pub keep_addresses: bool,
    /// Transport of the peer's automatic services
    #[schemars(with = "TransportName")]
    pub transport_type: String,
    /// Bandwidth limit of each automatic service in Mbit/s; 0 means unlimited
    pub bandwidth_limit_mbps: u32,
    /// Class of the automatic services: realtime, normal, background or null
    pub class: Option<String>,
    /// Whether the automatic services stay off metered uplinks
    pub avoid_metered: bool,
    /// Networks that an administrator allows the restricted member to offer; null if it has no grant
    pub granted: Option<Vec<String>>,
    /// Whether the peer is an inline server
    pub inline: bool,
    /// Addresses that the peer offers to other inline servers
    pub inline_addresses: Vec<String>,
    /// Whether the TCP connections of the inline server may get early ACKs
    pub short_cut: bool,
    /// Whether the inline server's traffic is carried even where that gains no speed; absent if not
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(with = "bool")]
    pub carry_near: Option<bool>,
    /// Whether the cluster's administrators may change the inline server; absent if not
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(with = "bool")]
    pub managed: Option<bool>,
    /// Whether the traffic for accepted offers takes the default route while Arctic does not carry it; absent if not
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(with = "bool")]
    pub fail_open: Option<bool>,
    /// Notes on each rule of the peer's policy, in the order of the rules
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(with = "Vec<RuleNotes>")]
    pub policy_notes: Option<Vec<RuleNotes>>,
}

#[derive(Clone, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[schemars(!default)]
pub struct Offer {
    /// Network that is offered
    pub network: String,
    /// Peer that offers the network
    #[schemars(with = "Id")]
    pub peer_id: String,
    /// Name of that peer
    pub peer_name: String,
    /// What the connected agent does with the offer: routed, local, ignored or declined
    #[schemars(extend("enum" = ["routed", "local", "ignored", "declined"]))]
    pub status: String,
    /// Reason why the connected agent has no route for the offer, or does not use it for all traffic
    pub reason: Option<String>,
    /// Service with a manual route into the network, if the offer is ignored or declined; absent if there is none
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(with = "String")]
    pub manual_service: Option<String>,
    /// State of the traffic with this address of another server; absent unless the connected agent is inline
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(with = "InlineTraffic")]
    pub inline: Option<InlineTraffic>,
}

/// Whether Arctic carries the traffic with another inline server. Unless it does, that traffic takes the wire in clear.
#[derive(Clone, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[schemars(!default)]
pub struct InlineTraffic {
    /// carried, starting, bypassed (the wire is the better way, or the operator has chosen it), paused or failed
    #[schemars(with = "Word<InlineState>")]
    pub state: String,
    /// Time when this state began, or when the agent last started or reloaded
    #[schemars(with = "Time")]
    pub since: String,
    /// Reason why the traffic is not carried
    pub reason: Option<String>,
    /// Command to run on the agent's host, or a sentence that says what to do
    pub fix: Option<String>,
}

impl InlineTraffic {
    pub fn is(&self, state: InlineState) -> bool {
        self.state == state.text()
    }
}

#[derive(Clone, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[schemars(!default)]
pub struct SiteList {
    pub sites: Vec<Site>,
    pub offers: Vec<Offer>,
}

#[derive(Clone, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[schemars(!default)]
pub struct PolicyRule {
    /// Number of the rule, counted from 1
    pub number: usize,
    /// Text of the rule, with the names that its peers had when it was written
    pub rule: String,
    /// Text of the rule with the ids of its peers, for sending it back unchanged
    pub rule_with_ids: String,
    /// Number of flows that the rule has refused since the agent started
    pub refused_total: u64,
    /// Ids of the peers that the rule names
    #[schemars(with = "Vec<Id>")]
    pub peer_ids: Vec<String>,
    /// Reasons why the rule does not do what its text suggests
    pub warnings: Vec<String>,
}

/// An entry of a site's `policy_notes`.
#[derive(Clone, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[schemars(!default)]
pub struct RuleNotes {
    /// Ids of the peers that the rule names
    #[schemars(with = "Vec<Id>")]
    pub peer_ids: Vec<String>,
    /// Reasons why the rule does not do what its text suggests
    pub warnings: Vec<String>,
}

#[derive(Clone, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[schemars(!default)]
pub struct Policy {
    /// Whether the host has a policy; without one, its offers and its role decide what it delivers
    pub enabled: bool,
    /// Rules of the policy
    pub rules: Vec<PolicyRule>,
    /// Number of flows that were refused because no rule allows them
    pub refused_by_default_total: u64,
    /// Number that identifies these rules, for If-Match
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(with = "u64")]
    pub version: Option<u64>,
}
