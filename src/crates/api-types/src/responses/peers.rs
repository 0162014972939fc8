//! The response types for peers, invitations and admission.

use super::InlineTraffic;
use crate::formats::*;
use arctic_core::{
    model::{ApiAccess, PeerStatus},
    wire::record::AdmissionMode,
};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

#[derive(Clone, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[schemars(!default)]
pub struct Peer {
    /// Unique id; commands also accept the peer's name or a prefix of the id
    #[schemars(with = "Id")]
    pub id: String,
    /// Name that this agent uses for the peer; other peers may use a different name
    pub name: String,
    /// Name that the peer uses for itself
    pub self_name: Option<String>,
    /// Whether the peer is the agent you are connected to
    pub is_local: bool,
    /// Health of the peer: discovered, handshaking, healthy, unhealthy or unreachable
    #[schemars(with = "Word<PeerStatus>")]
    pub status: String,
    /// Reason why the peer is not healthy, if known
    pub reason: Option<String>,
    /// First of the peer's endpoints
    pub address: Option<String>,
    /// Addresses of the peer's API, in the order in which they are tried
    pub endpoints: Vec<String>,
    /// How this agent reaches the peer: endpoint (directly), reverse (reverse connection) or relay NAME
    pub reached_by: Option<String>,
    /// Transports, addresses and ports on which the peer has accepted service traffic from this agent
    pub services_at: Vec<String>,
    /// Last time that the peer was known to be alive, directly or through other peers
    #[schemars(with = "Option<Time>")]
    pub last_seen: Option<String>,
    /// RTT of this agent's API requests to the peer, such as heartbeats, in milliseconds
    pub rtt_ms: Option<f64>,
    /// Share of the packets on the path to the peer that were lost in the last minute; none if too few were observed
    pub loss_percent: Option<f64>,
    /// Current rate on the wire to the peer, in bits per second
    pub bps_sent: Option<u64>,
    /// Current rate on the wire from the peer, in bits per second
    pub bps_received: Option<u64>,
    /// Bytes on the wire to the peer since this agent started, with headers, retransmissions and parity
    pub bytes_sent: Option<u64>,
    /// Bytes on the wire from the peer since this agent started
    pub bytes_received: Option<u64>,
    /// Arctic version that the peer runs
    pub version: Option<String>,
    /// Whether this agent applies bandwidth limits to traffic that it sends to the peer
    pub qos_enabled: bool,
    /// Whether the peer accepts operator requests (public) or not (internal); set on the peer's own host
    #[schemars(with = "Option<Word<ApiAccess>>")]
    pub api_access: Option<String>,
    /// Id of the peer's license
    #[schemars(with = "Option<Id>")]
    pub license_id: Option<String>,
    /// State of the peer's license
    pub license_state: Option<String>,
    /// Ed25519 public key of the peer, in base64
    pub public_key: String,
    /// Time when this agent first learned of the peer
    #[schemars(with = "Time")]
    pub created_at: String,
    /// Whether the peer may manage only itself and its own services; absent if it is an administrator
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(with = "bool")]
    pub restricted: Option<bool>,
    /// Address that bootstrapped this agent without its recovery token; absent for other peers, and if root did it on this host
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(with = "String")]
    pub bootstrapped_from: Option<String>,
    /// Whether the peer responded to the probe of `peers get`; its status follows only after 30 s of silence
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(with = "bool")]
    pub responds: Option<bool>,
    /// Warnings about a peer that was just added
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(with = "Vec<String>")]
    pub warnings: Option<Vec<String>>,
    /// Delay under load: how far the RTT of the session with the peer is above its minimum, in milliseconds
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(with = "f64")]
    pub queue_delay_ms: Option<f64>,
    /// How the session with the peer carries traffic: udp, relay or tcp
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(with = "String")]
    pub session_path: Option<String>,
    /// Name of the member that relays the session
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(with = "String")]
    pub session_relay: Option<String>,
    /// Uplink of this host that the session prefers
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(with = "String")]
    pub uplink: Option<String>,
    /// Mode of the congestion control on the preferred path: startup, bbr, bounded, call, crowd, competing or background
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(with = "String")]
    pub congestion_mode: Option<String>,
    /// Reason for that mode
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(with = "String")]
    pub congestion_reason: Option<String>,
    /// Direction in which the session leaves part of a line to other traffic: sending, receiving or both
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(with = "String")]
    pub giving_way: Option<String>,
    /// Bytes that this host may have in flight on that path
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(with = "u64")]
    pub window_bytes: Option<u64>,
    /// Rate at which this host may send on that path, in bits per second
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(with = "u64")]
    pub pacing_bps: Option<u64>,
    /// State of the traffic with the peer, which is carried if that of any address is; absent unless this host is inline
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(with = "InlineTraffic")]
    pub inline: Option<InlineTraffic>,
}

#[derive(Clone, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[schemars(!default)]
pub struct PeerList {
    pub peers: Vec<Peer>,
}

#[derive(Clone, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[schemars(!default)]
pub struct PeerInterval {
    #[schemars(with = "Time")]
    pub ended_at: String,
    pub duration_ms: u64,
    pub rtt_ms: Option<f64>,
    pub loss_percent: Option<f64>,
    pub bps_sent: u64,
    pub bps_received: u64,
    pub bytes_sent: u64,
    pub bytes_received: u64,
}

#[derive(Clone, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[schemars(!default)]
pub struct PeerHistory {
    pub intervals: Vec<PeerInterval>,
}

/// A newly created invitation. In a dry run, it has no id and the other fields are null.
#[derive(Clone, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[schemars(!default)]
pub struct NewInvitation {
    pub invitation: Option<String>,
    #[schemars(with = "Option<Time>")]
    pub expires_at: Option<String>,
    /// Id by which the invitation is listed and revoked
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(with = "String")]
    pub id: Option<String>,
    /// Flag of `arctic up` that makes the new host a server like the inviter, such as --inline; absent for a gateway
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(with = "String")]
    pub server_flag: Option<String>,
}

#[derive(Clone, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[schemars(!default)]
pub struct Admission {
    #[schemars(with = "Word<AdmissionMode>")]
    pub mode: String,
    pub reason: String,
    #[schemars(with = "Option<Id>")]
    pub changed_by: Option<String>,
    #[schemars(with = "Option<Time>")]
    pub changed_at: Option<String>,
    pub waiting: usize,
    #[schemars(with = "Vec<Id>")]
    pub not_enforced_by: Vec<String>,
    pub warnings: Vec<String>,
}

#[derive(Clone, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[schemars(!default)]
pub struct WaitingHost {
    #[schemars(with = "Id")]
    pub id: String,
    pub name: Option<String>,
    #[schemars(extend("enum" = ["waiting", "approved", "rejected", "joined"]))]
    pub status: String,
    pub source: String,
    pub endpoints: Vec<String>,
    pub public_key: String,
    #[schemars(with = "Time")]
    pub last_call: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(with = "Vec<String>")]
    pub warnings: Option<Vec<String>>,
}

#[derive(Clone, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[schemars(!default)]
pub struct WaitingHostList {
    pub hosts: Vec<WaitingHost>,
}

/// The signed notice with which an agent has left its cluster. In a dry run, its last three fields are null.
#[derive(Clone, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[schemars(!default)]
pub struct Departure {
    #[schemars(extend("const" = "deactivated"))]
    pub action: String,
    #[schemars(with = "Id")]
    pub peer_id: String,
    pub public_key: String,
    #[schemars(with = "Id")]
    pub cluster_id: String,
    pub version: Option<u64>,
    #[schemars(with = "Option<Time>")]
    pub deactivated_at: Option<String>,
    pub signature: Option<String>,
}
