//! The responses of earlier releases that have grown since. Their field `json` also holds the later keys.

use arctic_agent::api::responses::{
    self as own, CandidateView, CheckView, ConditionView, Field, FromJson, Malformed, MeasurementView, OfferView,
    Response, TrafficView, read_field, read_object,
};
use arctic_core::model::{
    ApiAccess, Endpoint, FlowCarrier, FlowState, LicenseId, PeerId, PeerStatus, PublicKey, RouteId, ServiceId,
    ServiceState, Transport, UnixTime,
};
use ipnet::IpNet;
use serde_json::Value;
use std::net::{IpAddr, SocketAddr};

/// Defines a view and its response from the same notation as the product's macro of this name.
macro_rules! view {
    ($(pub struct $view:ident => $response:ident {
        $($field:ident: $type:ty,)* $(; $($optional:ident: $optional_type:ty,)*)?
    })*) => {$(
        #[derive(serde::Serialize)]
        #[serde(transparent)]
        pub struct $view(own::$view);

        impl $view {
            pub const KEYS: &'static [&'static str] = &[$(stringify!($field)),*];
            pub const ABOUT: &'static [(&'static str, &'static str)] = own::$view::ABOUT;
        }

        impl Field for $view {
            type Read = $response;
        }

        #[derive(Clone, Default)]
        pub struct $response {
            pub json: Value,
            $(pub $field: <$type as Field>::Read,)*
            $($(pub $optional: Option<<$optional_type as Field>::Read>,)*)?
        }

        impl FromJson for $response {
            #[inline]
            fn from_json(json: &Value) -> Result<Self, Malformed> {
                let object = read_object(json)?;
                Ok(Self {
                    $($field: read_field(object, stringify!($field))?,)*
                    $($($optional: read_field(object, stringify!($optional))?,)*)?
                    json: json.clone(),
                })
            }
        }

        impl Response for $response {
            #[inline]
            fn json(&self) -> &Value {
                &self.json
            }
            #[inline]
            fn json_mut(&mut self) -> &mut Value {
                &mut self.json
            }
        }
    )*};
}

view! {
    pub struct ServiceView => Service {
        id: ServiceId,
        name: String,
        source_peer_id: PeerId,
        source_peer_name: Option<String>,
        target_peer_id: PeerId,
        target_peer_name: Option<String>,
        fallback_peer_ids: Vec<PeerId>,
        state: ServiceState,
        transport_type: Transport,
        effective_transport: Transport,
        bandwidth_limit_mbps: u32,
        requires_interface: bool,
        fully_transparent: bool,
        fail_closed: bool,
        avoid_metered: bool,
        desired_ipv4_cidr: Option<IpNet>,
        desired_ipv6_cidr: Option<IpNet>,
        interface_name: Option<String>,
        interface_mac: Option<String>,
        interface_ipv4_cidr: Option<IpNet>,
        interface_ipv6_cidr: Option<IpNet>,
        fwmark: Option<u32>,
        version: u64,
        created_at: UnixTime,
        updated_at: UnixTime,
        conditions: Vec<ConditionView>,
        traffic: Option<TrafficView>,
        ;
        automatic: bool,
        fallback_peer_names: Vec<Option<String>>,
        current_target_peer_id: PeerId,
        transport_reason: String,
        route_count: usize,
        routes: Vec<RouteView>,
    }

    pub struct ServiceListView => ServiceList {
        services: Vec<ServiceView>,
    }

    pub struct RouteView => Route {
        id: RouteId,
        priority: u16,
        source_cidr: Option<IpNet>,
        dest_cidr: Option<IpNet>,
        version: u64,
        created_at: UnixTime,
        ;
        ports: String,
    }

    pub struct RouteListView => RouteList {
        routes: Vec<RouteView>,
    }

    pub struct FlowView => Flow {
        id: String,
        service_id: ServiceId,
        service_name: Option<String>,
        client: String,
        destination: String,
        protocol: String,
        carrier: FlowCarrier,
        target_peer_id: PeerId,
        target_peer_name: Option<String>,
        state: FlowState,
        bytes_to_target: u64,
        bytes_to_source: u64,
        bps_to_target: u64,
        bps_to_source: u64,
        rtt_ms: Option<f64>,
        started_at: UnixTime,
        ended_at: Option<UnixTime>,
        reason: Option<String>,
    }

    pub struct FlowListView => FlowList {
        flows: Vec<FlowView>,
        open: usize,
    }

    pub struct UplinkView => Uplink {
        name: String,
        role: &'static str,
        state: &'static str,
        reason: Option<String>,
        preferred: bool,
        metered: bool,
        addresses: Vec<IpAddr>,
        rtt_ms: Option<f64>,
        loss_percent: Option<f64>,
        bps_sent: u64,
        bps_received: u64,
        allowance_bytes: Option<u64>,
        used_bytes: u64,
        renewal_day: u16,
        renews_at: UnixTime,
        ;
        warnings: Vec<String>,
    }

    pub struct UplinkListView => UplinkList {
        uplinks: Vec<UplinkView>,
    }

    pub struct PeerView => Peer {
        id: PeerId,
        name: String,
        self_name: Option<String>,
        is_local: bool,
        status: PeerStatus,
        reason: Option<String>,
        address: Option<Endpoint>,
        endpoints: Vec<Endpoint>,
        reached_by: Option<String>,
        services_at: Vec<String>,
        last_seen: Option<UnixTime>,
        rtt_ms: Option<f64>,
        loss_percent: Option<f64>,
        bps_sent: Option<u64>,
        bps_received: Option<u64>,
        bytes_sent: Option<u64>,
        bytes_received: Option<u64>,
        version: Option<String>,
        qos_enabled: bool,
        api_access: Option<ApiAccess>,
        license_id: Option<LicenseId>,
        license_state: Option<String>,
        public_key: PublicKey,
        created_at: UnixTime,
        ;
        restricted: bool,
        responds: bool,
        warnings: Vec<String>,
    }

    pub struct PeerListView => PeerList {
        peers: Vec<PeerView>,
    }

    pub struct NewInvitationView => NewInvitation {
        invitation: Option<String>,
        expires_at: Option<UnixTime>,
    }

    pub struct PerfView => Perf {
        peer_id: PeerId,
        peer_name: String,
        from_here: bool,
        seconds: u32,
        max_mbps: u32,
        rtt_idle_ms: Option<f64>,
        ways: Vec<MeasurementView>,
        verdict: Option<&'static str>,
        message: Option<String>,
    }

    pub struct SiteView => Site {
        peer_id: PeerId,
        peer_name: String,
        advertise: Vec<IpNet>,
        accept_routes: bool,
        restricted: bool,
        policy: Option<Vec<String>>,
    }

    pub struct SiteListView => SiteList {
        sites: Vec<SiteView>,
        offers: Vec<OfferView>,
    }

    pub struct PolicyRuleView => PolicyRule {
        number: usize,
        rule: String,
        rule_with_ids: String,
        refused_total: u64,
    }

    pub struct PolicyView => Policy {
        enabled: bool,
        rules: Vec<PolicyRuleView>,
        refused_by_default_total: u64,
    }

    pub struct CheckListView => CheckList {
        checks: Vec<CheckView>,
    }

    pub struct ExplanationView => Explanation {
        result: &'static str,
        message: String,
        plane: Option<&'static str>,
        service_id: Option<ServiceId>,
        service_name: Option<String>,
        route_id: Option<RouteId>,
        target_peer_id: Option<PeerId>,
        target_peer_name: Option<String>,
        transport: Option<Transport>,
        mark: Option<u32>,
        limit_mbps: Option<u32>,
        candidates: Vec<CandidateView>,
        candidates_total: usize,
        ;
        policy_refusal: String,
    }

    pub struct ConnectionTestView => ConnectionTest {
        source: IpAddr,
        dest: SocketAddr,
        result: &'static str,
        refused_by: Option<&'static str>,
        reason: Option<&'static str>,
        message: String,
        service_id: Option<ServiceId>,
        service_name: Option<String>,
        target_peer_id: Option<PeerId>,
        target_peer_name: Option<String>,
        transport: Option<Transport>,
        took_ms: Option<f64>,
        peer_rtt_ms: Option<f64>,
    }
}
