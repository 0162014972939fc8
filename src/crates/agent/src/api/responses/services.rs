//! Services, routes, flows, and what the response to a write adds to them.

use super::view;
use crate::{
    api::schema::{list, nullable, one_of, refer},
    reconcile::{ConditionStatus, Reconciler},
};
use arctic_core::model::{FlowCarrier, FlowState, PeerId, RouteId, ServiceId, ServiceState, Transport, UnixTime};
use ipnet::IpNet;

view! {
    pub struct ServiceView => Service {
        /// Unique id; its first 15 characters name its interface
        id: ServiceId,
        /// Unique name, 1 to 63 of A-Z a-z 0-9 . _ -
        name: String,
        /// Peer where the traffic enters; it owns the service
        source_peer_id: PeerId,
        /// Its name
        source_peer_name: Option<String>,
        /// Peer where the traffic leaves
        target_peer_id: PeerId,
        /// Its name
        target_peer_name: Option<String>,
        /// Peers that take its place while it does not answer, most preferred first
        fallback_peer_ids: Vec<PeerId>,
        /// active: it carries what its routes take; inactive: a condition says why not
        state: ServiceState,
        /// What carries TCP flows: tcp; kcp, over UDP, for long paths and those with loss; or auto, whichever serves the path
        transport_type: Transport,
        /// What carries new ones now, as far as the called agent knows; but for auto it differs only with a failed condition
        effective_transport: Transport,
        /// Limit in Mbit/s, 0 is unlimited
        bandwidth_limit_mbps: u32,
        /// Whether it has an interface of its own (MACVLAN)
        requires_interface: bool,
        /// Whether the destination sees the client's own address; TCP only
        fully_transparent: bool,
        /// Whether its traffic is dropped, instead of using plain routing, while it is inactive or the agent is gone
        fail_closed: bool,
        /// IPv4 address of that interface with its prefix
        desired_ipv4_cidr: Option<IpNet>,
        /// IPv6 address of that interface with its prefix
        desired_ipv6_cidr: Option<IpNet>,
        /// Its interface
        interface_name: Option<String>,
        /// Hardware address of its interface
        interface_mac: Option<String>,
        /// IPv4 address that its interface has
        interface_ipv4_cidr: Option<IpNet>,
        /// IPv6 address that its interface has
        interface_ipv6_cidr: Option<IpNet>,
        /// Mark that its packets carry inside of the host
        fwmark: Option<u32>,
        /// Counts its changes; If-Match refuses a change of another version
        version: u64,
        /// When it was created
        created_at: UnixTime,
        /// When it was last changed
        updated_at: UnixTime,
        /// What each reconciler made of it: applied, pending or failed, and why
        conditions: Vec<ConditionView>,
        /// What the called agent saw of it; none where that agent is no end of it
        traffic: Option<TrafficView> = nullable(refer("Traffic")),
        ;
        /// Their names
        fallback_peer_names: Vec<Option<String>>,
        /// The target that new traffic goes to now, as the source knows it
        current_target_peer_id: PeerId,
        /// Why auto chose it
        transport_reason: String,
        /// How many routes it has
        route_count: usize,
        /// Its routes, most preferred first
        routes: Vec<RouteView> = list(refer("Route")),
    }

    pub struct ServiceListView => ServiceList {
        services: Vec<ServiceView>,
    }

    /// What one reconciler made of a service.
    pub struct ConditionView => Condition {
        reconciler: Reconciler = one_of(Reconciler::ALL.map(Reconciler::text)),
        status: ConditionStatus = one_of(ConditionStatus::ALL.map(ConditionStatus::text)),
        reason: String,
        message: String,
        observed_version: u64,
        at: UnixTime,
    }

    pub struct RouteView => Route {
        /// Number in its service, never used again
        id: RouteId,
        /// 0 to 65535; among equally specific routes the higher value wins
        priority: u16,
        /// Traffic from this network; none means any source
        source_cidr: Option<IpNet>,
        /// Traffic to this network; none means any destination
        dest_cidr: Option<IpNet>,
        /// Version of the service when it was last changed
        version: u64,
        /// When it was added
        created_at: UnixTime,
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

    /// The fields that `?wait=applied` adds to the response to a write.
    pub struct AppliedView => Applied {
        applied: bool,
        waiting_for: Vec<UnappliedView>,
    }

    /// A reconciler that has not applied a change yet.
    pub struct UnappliedView => Unapplied {
        peer_id: PeerId,
        peer_name: String,
        reconciler: Option<String>,
        status: String = one_of(["pending", "failed"]),
        reason: String,
        message: String,
    }

    /// The field that a response gains if the write changes something else on a host, such as IP forwarding.
    pub struct NoticesView => Notices {
        notices: Vec<String>,
    }

    /// Payload and connections of a service.
    #[derive(Default)]
    pub struct TrafficView => Traffic {
        /// Bytes to the target since the agent was started
        bytes_to_target: u64,
        /// Bytes to the source
        bytes_to_source: u64,
        /// Bits a second to the target, over the last seconds
        bps_to_target: u64,
        /// Bits a second to the source
        bps_to_source: u64,
        /// Connections that are open
        connections: u64,
        /// Connections that were opened since the agent was started
        connections_total: u64,
        /// Connections that were refused
        refused_total: u64,
        /// Lost datagrams that were repaired where they arrive, if that is here
        repaired_total: u64,
    }

    /// As little of a service as tells its traffic, for who asks each second.
    pub struct ServiceTrafficView => ServiceTraffic {
        /// Its id
        id: ServiceId,
        /// Its name
        name: String,
        /// Limit in Mbit/s, 0 is unlimited
        bandwidth_limit_mbps: u32,
        /// What the called agent saw of it
        traffic: TrafficView = refer("Traffic"),
    }

    pub struct TrafficListView => TrafficList {
        services: Vec<ServiceTrafficView>,
    }

    pub struct FlowView => Flow {
        /// Tells it from others
        id: String,
        /// Service that carries it
        service_id: ServiceId,
        /// Its name
        service_name: Option<String>,
        /// Who opened it, as ADDRESS:PORT
        client: String,
        /// Where it leads, as ADDRESS:PORT; port 0 where its protocol has none
        destination: String,
        /// tcp, udp, icmp, icmpv6, or a number
        protocol: String,
        /// What carries it to the target peer: tcp, kcp, or the IP tunnel
        carrier: FlowCarrier,
        /// Peer where it leaves
        target_peer_id: PeerId,
        /// Its name
        target_peer_name: Option<String>,
        /// open, ended, or refused
        state: FlowState,
        /// Bytes of the client
        bytes_to_target: u64,
        /// Bytes of the destination
        bytes_to_source: u64,
        /// Bits a second of the client, over the last seconds
        bps_to_target: u64,
        /// Bits a second of the destination
        bps_to_source: u64,
        /// Round trip between the two peers, in ms
        rtt_ms: Option<f64>,
        /// When it was opened or refused
        started_at: UnixTime,
        /// When it ended
        ended_at: Option<UnixTime>,
        /// How it ended, or why it was refused
        reason: Option<String>,
    }

    pub struct FlowListView => FlowList {
        flows: Vec<FlowView>,
        /// Number of open flows, including those that are not listed
        open: usize,
    }
}
