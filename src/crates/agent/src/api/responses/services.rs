//! The response types for services, routes and flows, and the extra fields of a response to an API write request.

use super::view;
use crate::{
    api::schema::{list, nullable, one_of, refer},
    reconcile::{ConditionStatus, Reconciler},
};
use arctic_core::model::{
    FlowCarrier, FlowState, PeerId, RouteId, ServiceId, ServiceState, TrafficClass, Transport, UnixTime,
};
use ipnet::IpNet;

view! {
    pub struct ServiceView => Service {
        /// Unique id; its first 15 characters are the name of the service's interface
        id: ServiceId,
        /// Unique name of 1 to 63 characters from A-Z a-z 0-9 . _ -
        name: String,
        /// Peer that captures the traffic and owns the service
        source_peer_id: PeerId,
        /// Name of the source peer
        source_peer_name: Option<String>,
        /// Peer that delivers the traffic to its destination
        target_peer_id: PeerId,
        /// Name of the target peer
        target_peer_name: Option<String>,
        /// Fallback targets, used while the targets before them are unreachable; most preferred first
        fallback_peer_ids: Vec<PeerId>,
        /// active if the service carries the traffic of its routes; otherwise inactive, and a condition says why
        state: ServiceState,
        /// Transport for TCP flows: tcp, kcp (over UDP, for long or lossy paths) or auto (chosen for the path)
        transport_type: Transport,
        /// Transport that new TCP flows use; for auto, only the source peer shows the current choice
        effective_transport: Transport,
        /// Bandwidth limit in Mbit/s; 0 means unlimited
        bandwidth_limit_mbps: u32,
        /// Whether the service has its own MACVLAN interface
        requires_interface: bool,
        /// Whether the destination sees the client's own address (TCP only)
        fully_transparent: bool,
        /// Whether traffic is dropped rather than routed normally while the service is inactive or the agent is down
        fail_closed: bool,
        /// Whether traffic stays off metered uplinks
        avoid_metered: bool,
        /// Requested IPv4 address and prefix length for the service's interface
        desired_ipv4_cidr: Option<IpNet>,
        /// Requested IPv6 address and prefix length for the service's interface
        desired_ipv6_cidr: Option<IpNet>,
        /// Name of the service's interface
        interface_name: Option<String>,
        /// MAC address of the service's interface
        interface_mac: Option<String>,
        /// Current IPv4 address of the service's interface
        interface_ipv4_cidr: Option<IpNet>,
        /// Current IPv6 address of the service's interface
        interface_ipv6_cidr: Option<IpNet>,
        /// Firewall mark that the service's packets carry inside the host
        fwmark: Option<u32>,
        /// Version that increases with each change; send it in If-Match to detect concurrent changes
        version: u64,
        /// Time when the service was created
        created_at: UnixTime,
        /// Time when the service was last changed
        updated_at: UnixTime,
        /// Status of the service in each reconciler (applied, pending or failed), with the reason
        conditions: Vec<ConditionView>,
        /// Traffic counters on this agent; null if this agent is neither the source peer nor a target peer
        traffic: Option<TrafficView> = nullable(refer("Traffic")),
        ;
        /// Whether the source peer maintains the service from the networks that its targets offer
        automatic: bool,
        /// Whether an operator has paused the service or its host, as known to the source peer; absent if not
        paused: bool,
        /// Names of the fallback targets
        fallback_peer_names: Vec<Option<String>>,
        /// Target peer that new flows currently go to, as known to the source peer
        current_target_peer_id: PeerId,
        /// Reason why auto chose the current transport
        transport_reason: String,
        /// Number of routes in the service
        route_count: usize,
        /// Whether TCP crosses the IP tunnel as packets, instead of passing the proxy; absent if not
        tcp_as_packets: bool,
        /// Share of a full link: realtime, normal or background; a route's class wins over its service's, and that over DSCP
        class: &'static str = one_of(TrafficClass::ALL.map(TrafficClass::text)),
        /// Whether a service's routes for everything leave new flows to plain routing while no target responds; absent if not
        fail_open: bool,
        // Only a route has this key, but the published schema of a service lists it.
        /// Whether a route leaves its traffic to plain routing; absent if not
        direct: bool,
        /// Routes of the service, most preferred first
        routes: Vec<RouteView> = list(refer("Route")),
    }

    pub struct ServiceListView => ServiceList {
        services: Vec<ServiceView>,
    }

    /// The status of a service in one reconciler.
    pub struct ConditionView => Condition {
        reconciler: Reconciler = one_of(Reconciler::ALL.map(Reconciler::text)),
        status: ConditionStatus = one_of(ConditionStatus::ALL.map(ConditionStatus::text)),
        reason: String,
        message: String,
        observed_version: u64,
        at: UnixTime,
    }

    pub struct RouteView => Route {
        /// Number of the route within its service; never reused
        id: RouteId,
        /// Priority from 0 to 65535; among equally specific routes, the higher value wins
        priority: u16,
        /// Source network that the route matches; null matches any source
        source_cidr: Option<IpNet>,
        /// Destination network that the route matches; null matches any destination
        dest_cidr: Option<IpNet>,
        /// Version of the service at the route's last change
        version: u64,
        /// Time when the route was added
        created_at: UnixTime,
        ;
        /// Protocols and destination ports that the route matches, such as tcp/873; absent if it matches all
        ports: String,
        /// Share of a full link: realtime, normal or background; a route's class wins over its service's, and that over DSCP
        class: &'static str = one_of(TrafficClass::ALL.map(TrafficClass::text)),
        // Only a service has this key, but the published schema of a route lists it.
        /// Whether a service's routes for everything leave new flows to plain routing while no target responds; absent if not
        fail_open: bool,
        /// Whether a route leaves its traffic to plain routing; absent if not
        direct: bool,
        /// Whether a route for everything yields to the host's own routing; absent for other routes
        yields: bool,
    }

    pub struct RouteListView => RouteList {
        routes: Vec<RouteView> = list(refer("Route")),
    }

    pub struct AddedRoutesView => AddedRoutes {
        route_ids: Vec<RouteId>,
        count: usize,
        ;
        warnings: Vec<String>,
    }

    /// The fields that `?wait=applied` adds to the response to an API write request.
    pub struct AppliedView => Applied {
        applied: bool,
        waiting_for: Vec<UnappliedView>,
    }

    /// A reconciler that has not applied a change yet, as listed in the response to a `?wait=applied` request.
    pub struct UnappliedView => Unapplied {
        peer_id: PeerId,
        peer_name: String,
        reconciler: Option<String>,
        status: String = one_of(["pending", "failed"]),
        reason: String,
        message: String,
    }

    /// The `notices` field of a response, which reports an API write request's side effects on a host, such as enabling
    /// IP forwarding.
    pub struct NoticesView => Notices {
        notices: Vec<String>,
    }

    /// The payload and connection counters of a service.
    #[derive(Default)]
    pub struct TrafficView => Traffic {
        /// Bytes sent towards the target peer since the agent started
        bytes_to_target: u64,
        /// Bytes sent towards the source peer since the agent started
        bytes_to_source: u64,
        /// Throughput towards the target peer in bit/s, over the last few seconds
        bps_to_target: u64,
        /// Throughput towards the source peer in bit/s, over the last few seconds
        bps_to_source: u64,
        /// Number of open TCP connections
        connections: u64,
        /// Number of TCP connections opened since the agent started
        connections_total: u64,
        /// Number of refused connections
        refused_total: u64,
        /// Number of lost IP tunnel packets that this agent rebuilt from parity
        repaired_total: u64,
    }

    /// A service reduced to its name, limit and traffic counters, for clients that poll every second.
    pub struct ServiceTrafficView => ServiceTraffic {
        /// Id of the service
        id: ServiceId,
        /// Name of the service
        name: String,
        /// Bandwidth limit in Mbit/s; 0 means unlimited
        bandwidth_limit_mbps: u32,
        /// Traffic counters of the service on this agent
        traffic: TrafficView = refer("Traffic"),
    }

    pub struct TrafficListView => TrafficList {
        services: Vec<ServiceTrafficView>,
    }

    pub struct FlowView => Flow {
        /// Unique id of the flow
        id: String,
        /// Service that carries the flow
        service_id: ServiceId,
        /// Name of the service
        service_name: Option<String>,
        /// Client that opened the flow, as ADDRESS:PORT
        client: String,
        /// Destination of the flow, as ADDRESS:PORT; the port is 0 if the protocol has no ports
        destination: String,
        /// IP protocol: tcp, udp, icmp, icmpv6 or a protocol number
        protocol: String,
        /// How the flow is carried to the target peer: tcp, kcp or the IP tunnel
        carrier: FlowCarrier,
        /// Peer that delivers the flow to its destination
        target_peer_id: PeerId,
        /// Name of the target peer
        target_peer_name: Option<String>,
        /// State of the flow: open, ended or refused
        state: FlowState,
        /// Bytes sent by the client
        bytes_to_target: u64,
        /// Bytes sent by the destination
        bytes_to_source: u64,
        /// Throughput from the client in bit/s, over the last few seconds
        bps_to_target: u64,
        /// Throughput from the destination in bit/s, over the last few seconds
        bps_to_source: u64,
        /// RTT between the source peer and the target peer, in milliseconds
        rtt_ms: Option<f64>,
        /// Time when the flow was opened or refused
        started_at: UnixTime,
        /// Time when the flow ended
        ended_at: Option<UnixTime>,
        /// Reason why the flow ended or was refused
        reason: Option<String>,
        /// How the IP tunnel treats an open flow: download, stream, call or messages
        treatment: Option<String>,
        /// What a proxied TCP flow mostly waits for: client, server, path, limit, source_processor, target_processor, round_trips, idle or unsure
        waits_for: Option<&'static str>,
        /// Shares of the last few seconds of an open flow, or of the active time of an ended one; the largest is first
        waits: Vec<WaitShareView>,
        /// Mean time that the server took to begin a response, in milliseconds
        server_response_ms: Option<f64>,
        /// What was seen of a flow whose verdict is unsure, as a sentence
        observation: Option<String>,
        /// Bytes that the programs keep under way in each round trip, if the verdict is unsure and the path has room
        in_flight_bytes: Option<u64>,
        /// End that sent last, if the verdict is unsure and the flow is silent: client or server
        last_sender: Option<&'static str>,
        /// Length of that silence, in milliseconds
        silent_ms: Option<u64>,
        /// What would make the flow faster, or that Arctic cannot
        advice: Option<String>,
        /// Why the peer at the other end has not contributed to the verdict
        caveat: Option<String>,
        /// Whether a flow between inline servers takes the proxy or travels as packets, and why
        way: Option<String>,
        ;
        /// A member through which the flow would have a much better way than its direct path
        hub: HubView,
    }

    pub struct HubView => Hub {
        /// Peer that would pass the traffic on
        peer_id: PeerId,
        /// Name of that peer
        peer_name: String,
        /// How the two ways compare, in plain words
        text: String,
        /// Commands that lead new connections to the flow's server that way, in order
        commands: Vec<String>,
    }

    pub struct WaitShareView => WaitShare {
        /// One of the values of waits_for
        cause: &'static str,
        /// The cause in plain words
        text: String,
        /// Share of the time
        percent: u32,
    }

    pub struct FlowListView => FlowList {
        flows: Vec<FlowView>,
        /// Number of open flows, including those that are not listed
        open: usize,
    }
}
