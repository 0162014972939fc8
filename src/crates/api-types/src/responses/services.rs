//! The response types for services, routes and flows, and the extra fields of a response to an API write request.

use super::InlineTraffic;
use crate::formats::*;
use arctic_core::model::{FlowCarrier, FlowState, RouteId, ServiceState, TrafficClass};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

#[derive(Clone, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[schemars(!default)]
pub struct Service {
    /// Unique id; its first 15 characters are the name of the service's interface
    #[schemars(with = "Id")]
    pub id: String,
    /// Unique name of 1 to 63 characters from A-Z a-z 0-9 . _ -
    pub name: String,
    /// Peer that captures the traffic and owns the service
    #[schemars(with = "Id")]
    pub source_peer_id: String,
    /// Name of the source peer
    pub source_peer_name: Option<String>,
    /// Peer that delivers the traffic to its destination
    #[schemars(with = "Id")]
    pub target_peer_id: String,
    /// Name of the target peer
    pub target_peer_name: Option<String>,
    /// Fallback targets, used while the targets before them are unreachable; most preferred first
    #[schemars(with = "Vec<Id>")]
    pub fallback_peer_ids: Vec<String>,
    /// active if the service carries the traffic of its routes; otherwise inactive, and a condition says why
    #[schemars(with = "Word<ServiceState>")]
    pub state: String,
    /// Transport for TCP flows: tcp, kcp (over UDP, for long or lossy paths) or auto (chosen for the path)
    #[schemars(with = "TransportName")]
    pub transport_type: String,
    /// Transport that new TCP flows use; for auto, only the source peer shows the current choice
    #[schemars(with = "TransportName")]
    pub effective_transport: String,
    /// Bandwidth limit in Mbit/s; 0 means unlimited
    pub bandwidth_limit_mbps: u32,
    /// Whether the service has its own MACVLAN interface
    pub requires_interface: bool,
    /// Whether the destination sees the client's own address (TCP only)
    pub fully_transparent: bool,
    /// Whether traffic is dropped rather than routed normally while the service is inactive or the agent is down
    pub fail_closed: bool,
    /// Whether traffic stays off metered uplinks
    pub avoid_metered: bool,
    /// Requested IPv4 address and prefix length for the service's interface
    pub desired_ipv4_cidr: Option<String>,
    /// Requested IPv6 address and prefix length for the service's interface
    pub desired_ipv6_cidr: Option<String>,
    /// Name of the service's interface
    pub interface_name: Option<String>,
    /// MAC address of the service's interface
    pub interface_mac: Option<String>,
    /// Current IPv4 address of the service's interface
    pub interface_ipv4_cidr: Option<String>,
    /// Current IPv6 address of the service's interface
    pub interface_ipv6_cidr: Option<String>,
    /// Firewall mark that the service's packets carry inside the host
    pub fwmark: Option<u32>,
    /// Version that increases with each change; send it in If-Match to detect concurrent changes
    pub version: u64,
    /// Time when the service was created
    #[schemars(with = "Time")]
    pub created_at: String,
    /// Time when the service was last changed
    #[schemars(with = "Time")]
    pub updated_at: String,
    /// Status of the service in each reconciler (applied, pending or failed), with the reason
    pub conditions: Vec<Condition>,
    /// Traffic counters on this agent; null if this agent is neither the source peer nor a target peer
    pub traffic: Option<Traffic>,
    /// Whether the source peer maintains the service from the networks that its targets offer
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(with = "bool")]
    pub automatic: Option<bool>,
    /// Whether an operator has paused the service or its host, as known to the source peer; absent if not
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(with = "bool")]
    pub paused: Option<bool>,
    /// Names of the fallback targets
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(with = "Vec<Option<String>>")]
    pub fallback_peer_names: Option<Vec<Option<String>>>,
    /// Target peer that new flows currently go to, as known to the source peer
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(with = "Id")]
    pub current_target_peer_id: Option<String>,
    /// Reason why auto chose the current transport
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(with = "String")]
    pub transport_reason: Option<String>,
    /// Number of routes in the service
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(with = "usize")]
    pub route_count: Option<usize>,
    /// Whether TCP crosses the IP tunnel as packets, instead of passing the proxy; absent if not
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(with = "bool")]
    pub tcp_as_packets: Option<bool>,
    /// Whether a client's connection may open before the server has accepted it; absent if not
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(with = "bool")]
    pub answer_early: Option<bool>,
    /// Share of a full link: realtime, normal or background; a route's class wins over its service's, and that over DSCP
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(with = "Word<TrafficClass>")]
    pub class: Option<String>,
    /// Whether a service's routes for everything leave new flows to plain routing while no target responds; absent if not
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(with = "bool")]
    pub fail_open: Option<bool>,
    /// State of the traffic between two inline servers; absent unless this agent is one of them
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(with = "InlineTraffic")]
    pub inline: Option<InlineTraffic>,
    // Only a route has this key, but the published schema of a service lists it.
    /// Whether a route leaves its traffic to plain routing; absent if not
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(with = "bool")]
    pub direct: Option<bool>,
    /// Routes of the service, most preferred first
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(with = "Vec<Route>")]
    pub routes: Option<Vec<Route>>,
}

#[derive(Clone, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[schemars(!default)]
pub struct ServiceList {
    pub services: Vec<Service>,
}

/// The status of a service in one reconciler.
#[derive(Clone, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[schemars(!default)]
pub struct Condition {
    #[schemars(extend("enum" = ["network", "firewall", "tproxy", "iptun"]))]
    pub reconciler: String,
    #[schemars(extend("enum" = ["applied", "pending", "failed"]))]
    pub status: String,
    pub reason: String,
    pub message: String,
    pub observed_version: u64,
    #[schemars(with = "Time")]
    pub at: String,
}

#[derive(Clone, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[schemars(!default)]
pub struct Route {
    /// Number of the route within its service; never reused
    pub id: RouteId,
    /// Priority from 0 to 65535; among equally specific routes, the higher value wins
    pub priority: u16,
    /// Source network that the route matches; null matches any source
    pub source_cidr: Option<String>,
    /// Destination network that the route matches; null matches any destination
    pub dest_cidr: Option<String>,
    /// Version of the service at the route's last change
    pub version: u64,
    /// Time when the route was added
    #[schemars(with = "Time")]
    pub created_at: String,
    /// Protocols and destination ports that the route matches, such as tcp/873; absent if it matches all
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(with = "String")]
    pub ports: Option<String>,
    /// Share of a full link: realtime, normal or background; a route's class wins over its service's, and that over DSCP
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(with = "Word<TrafficClass>")]
    pub class: Option<String>,
    // Only a service has this key, but the published schema of a route lists it.
    /// Whether a service's routes for everything leave new flows to plain routing while no target responds; absent if not
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(with = "bool")]
    pub fail_open: Option<bool>,
    /// Whether a route leaves its traffic to plain routing; absent if not
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(with = "bool")]
    pub direct: Option<bool>,
    /// Whether a route for everything yields to the host's own routing; absent for other routes
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(with = "bool")]
    pub yields: Option<bool>,
}

#[derive(Clone, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[schemars(!default)]
pub struct RouteList {
    pub routes: Vec<Route>,
}

#[derive(Clone, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[schemars(!default)]
pub struct AddedRoutes {
    pub route_ids: Vec<RouteId>,
    pub count: usize,
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(with = "Vec<String>")]
    pub warnings: Option<Vec<String>>,
    /// What becomes of the routes' traffic while Arctic does not carry it, and which uplinks they leave out
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(with = "Vec<String>")]
    pub notes: Option<Vec<String>>,
}

/// The fields that `?wait=applied` adds to the response to an API write request.
#[derive(Clone, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[schemars(!default)]
pub struct Applied {
    pub applied: bool,
    pub waiting_for: Vec<Unapplied>,
}

/// A reconciler that has not applied a change yet, as listed in the response to a `?wait=applied` request.
#[derive(Clone, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[schemars(!default)]
pub struct Unapplied {
    #[schemars(with = "Id")]
    pub peer_id: String,
    pub peer_name: String,
    pub reconciler: Option<String>,
    #[schemars(extend("enum" = ["pending", "failed"]))]
    pub status: String,
    pub reason: String,
    pub message: String,
}

/// The `notices` field of a response, which reports an API write request's side effects on a host, such as enabling
/// IP forwarding.
#[derive(Clone, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[schemars(!default)]
pub struct Notices {
    pub notices: Vec<String>,
}

/// The payload and connection counters of a service.
#[derive(Clone, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[schemars(!default)]
pub struct Traffic {
    /// Bytes sent towards the target peer since the agent started
    pub bytes_to_target: u64,
    /// Bytes sent towards the source peer since the agent started
    pub bytes_to_source: u64,
    /// Throughput towards the target peer in bit/s, over the last few seconds
    pub bps_to_target: u64,
    /// Throughput towards the source peer in bit/s, over the last few seconds
    pub bps_to_source: u64,
    /// Number of open TCP connections
    pub connections: u64,
    /// Number of TCP connections opened since the agent started
    pub connections_total: u64,
    /// Number of refused connections
    pub refused_total: u64,
    /// Number of lost IP tunnel packets that this agent rebuilt from parity
    pub repaired_total: u64,
}

/// A service reduced to its name, limit and traffic counters, for clients that poll every second.
#[derive(Clone, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[schemars(!default)]
pub struct ServiceTraffic {
    /// Id of the service
    #[schemars(with = "Id")]
    pub id: String,
    /// Name of the service
    pub name: String,
    /// Bandwidth limit in Mbit/s; 0 means unlimited
    pub bandwidth_limit_mbps: u32,
    /// Traffic counters of the service on this agent
    pub traffic: Traffic,
}

#[derive(Clone, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[schemars(!default)]
pub struct TrafficList {
    pub services: Vec<ServiceTraffic>,
}

#[derive(Clone, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[schemars(!default)]
pub struct Flow {
    /// Unique id of the flow
    pub id: String,
    /// Service that carries the flow
    #[schemars(with = "Id")]
    pub service_id: String,
    /// Name of the service
    pub service_name: Option<String>,
    /// Client that opened the flow, as ADDRESS:PORT
    pub client: String,
    /// Destination of the flow, as ADDRESS:PORT; the port is 0 if the protocol has no ports
    pub destination: String,
    /// IP protocol: tcp, udp, icmp, icmpv6 or a protocol number
    pub protocol: String,
    /// How the flow is carried to the target peer: tcp, kcp or the IP tunnel
    #[schemars(with = "Word<FlowCarrier>")]
    pub carrier: String,
    /// Peer that delivers the flow to its destination
    #[schemars(with = "Id")]
    pub target_peer_id: String,
    /// Name of the target peer
    pub target_peer_name: Option<String>,
    /// State of the flow: open, ended or refused
    #[schemars(with = "Word<FlowState>")]
    pub state: String,
    /// Bytes sent by the client
    pub bytes_to_target: u64,
    /// Bytes sent by the destination
    pub bytes_to_source: u64,
    /// Throughput from the client in bit/s, over the last few seconds
    pub bps_to_target: u64,
    /// Throughput from the destination in bit/s, over the last few seconds
    pub bps_to_source: u64,
    /// RTT between the source peer and the target peer, in milliseconds
    pub rtt_ms: Option<f64>,
    /// Time when the flow was opened or refused
    #[schemars(with = "Time")]
    pub started_at: String,
    /// Time when the flow ended
    #[schemars(with = "Option<Time>")]
    pub ended_at: Option<String>,
    /// Reason why the flow ended or was refused
    pub reason: Option<String>,
    /// How the IP tunnel treats an open flow: download, stream, call or messages
    pub treatment: Option<String>,
    /// What a proxied TCP flow mostly waits for: client, server, path, limit, source_processor, target_processor, round_trips, idle or unsure
    pub waits_for: Option<String>,
    /// Shares of the last few seconds of an open flow, or of the active time of an ended one; the largest is first
    pub waits: Vec<WaitShare>,
    /// Mean time that the server took to begin a response, in milliseconds
    pub server_response_ms: Option<f64>,
    /// What was seen of a flow whose verdict is unsure, as a sentence
    pub observation: Option<String>,
    /// Bytes that the programs keep under way in each round trip, if the verdict is unsure and the path has room
    pub in_flight_bytes: Option<u64>,
    /// End that sent last, if the verdict is unsure and the flow is silent: client or server
    pub last_sender: Option<String>,
    /// Length of that silence, in milliseconds
    pub silent_ms: Option<u64>,
    /// What would make the flow faster, or that Arctic cannot
    pub advice: Option<String>,
    /// Why the peer at the other end has not contributed to the verdict
    pub caveat: Option<String>,
    /// Whether a flow between inline servers takes the proxy or travels as packets, and why
    pub way: Option<String>,
    /// A member through which the flow would have a much better way than its direct path
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(with = "Hub")]
    pub hub: Option<Hub>,
}

#[derive(Clone, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[schemars(!default)]
pub struct Hub {
    /// Peer that would pass the traffic on
    #[schemars(with = "Id")]
    pub peer_id: String,
    /// Name of that peer
    pub peer_name: String,
    /// How the two ways compare, in plain words
    pub text: String,
    /// Commands that lead new connections to the flow's server that way, in order
    pub commands: Vec<String>,
}

#[derive(Clone, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[schemars(!default)]
pub struct WaitShare {
    /// One of the values of waits_for
    pub cause: String,
    /// The cause in plain words
    pub text: String,
    /// Share of the time
    pub percent: u32,
}

#[derive(Clone, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[schemars(!default)]
pub struct FlowList {
    pub flows: Vec<Flow>,
    /// Number of open flows, including those that are not listed
    pub open: usize,
}
