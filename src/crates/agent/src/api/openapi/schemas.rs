//! The request and response formats of api.md as JSON Schema 2020-12.

use crate::{
    api::{
        handlers::replace::SERVICES_MAX,
        requests::{
            AddPeerRequest, CredentialRequest, DESCRIPTION, ENDPOINTS, GrantRequest, InvitationRequest, OwnPeerRequest,
            ServiceEnds, Settable, SiteRequest,
        },
        responses::*,
        schema::{Schema, answer, at, constant, count, fields, flag, id, list, nullable, one_of, text, text_of, whole},
    },
    node::EVENT_TYPES,
};
use arctic_core::{
    model::{
        DeliveryMode, FlowState, PeerSettings, PeerStatus, ROUTES_PER_SERVICE_MAX, RouteSettings, ScopeSet,
        ServiceSettings, TcpCapture, UplinkRole,
    },
    wire::{
        perf::{MBPS_MAX, SECONDS_MAX},
        record::AdmissionMode,
    },
};
use serde_json::{Value, json};

/// Returns the schema and description of a query parameter.
pub(super) fn parameter(name: &str) -> Value {
    let (schema, description) = match name {
        "dry_run" => (flag(), "Validate the request without changing anything."),
        "wait" => (
            json!({"enum": ["applied"]}),
            "Wait until the change is applied before responding: on the source peer and the target peer for \
                 a service or a route, and on this agent for a peer's settings.",
        ),
        "timeout_s" => (whole(1, 120), "How many seconds to wait with wait=applied. The default is 30."),
        "is_local" => (flag(), "If true, list only this agent. If false, list only the other peers."),
        "requires_interface" => {
            (flag(), "If true, list only services with their own interface. If false, list only those without one.")
        }
        "status" => (json!({"enum": PeerStatus::ALL}), "List only peers with this status."),
        "source_peer_id" => (id(), "List only services with this source peer."),
        "target_peer_id" => (id(), "List only services with this target peer. Fallback targets do not count."),
        "service_id" => (id(), "List only flows of this service."),
        "state" => (json!({"enum": FlowState::ALL}), "List only flows in this state."),
        "from" => (at(), "Begin with this hour; the default is midnight UTC."),
        "to" => (at(), "End at this time; the default is now."),
        "by" => (
            json!({"type": "array", "minItems": 1, "items": {"enum": crate::node::usage::Dimension::ALL}}),
            "Group by these comma-separated fields; the default is client.",
        ),
        "client" | "destination" => (
            json!({"type": "string", "anyOf": [{"format": "ipv4"}, {"format": "ipv6"}]}),
            "Count only the flows with this address.",
        ),
        "via" => (text_of(64), "Count only the traffic with the peer that has this id."),
        "uplink" => (text_of(15), "Count only the traffic of this uplink."),
        "busiest" => (flag(), "List only open flows, sorted by current throughput with the highest first."),
        "force" => (flag(), "Release the lock even if someone else holds it."),
        "local" => (flag(), "Apply the request only to this agent, not to the other peers."),
        "id" => (text_of(64), "Confirm only the pending change with this id."),
        "type" => (
            json!({"type": "array", "minItems": 1, "items": {"enum": event_patterns()}}),
            "Send only events that match these comma-separated types or patterns, such as peer.*.",
        ),
        "since" => (
            text_of(64),
            "Resume after the event or log line with this id. Use 0 to start with the oldest one that is retained.",
        ),
        "level" => (
            one_of(["error", "warn", "info", "debug", "trace"]),
            "The lowest log level to send. The default is the agent's own log level.",
        ),
        "limit" => (whole(1, 10_000), "The maximum number of entries to return."),
        "count" => (
            whole(1, 100),
            "The number of probes to send over each of the API, tcp, kcp and the IP tunnel. The default is 5.",
        ),
        "verbose" => (flag(), "This parameter has no effect, because the response always lists every readiness check."),
        "exclude" => (text_of(256), "A comma-separated list of checks to skip."),
        _ => (text(), ""),
    };
    json!({"schema": schema, "description": description, "required": false, "explode": false})
}

fn event_patterns() -> Vec<String> {
    let families = EVENT_TYPES.iter().filter_map(|kind| Some(format!("{}.*", kind.split_once('.')?.0)));
    let mut all: Vec<String> =
        families.chain(EVENT_TYPES.iter().copied().map(str::to_owned)).chain(["*".to_owned()]).collect();
    all.dedup();
    all
}

/// Returns the schema of a request body that allows only `fields` and must contain those in `required`.
fn request(required: &[&str], fields: impl IntoIterator<Item = (impl Into<String>, Value)>) -> Value {
    let properties = Value::from_iter(fields);
    json!({"type": "object", "required": required, "properties": properties, "additionalProperties": false})
}

/// Adds to a schema the optional fields that a write can append to its response, such as the result of `?wait=applied`.
fn extended<More: Schema>(mut schema: Value) -> Value {
    for (name, field) in More::schema()["properties"].as_object().into_iter().flatten() {
        schema["properties"][name] = field.clone();
    }
    schema
}

type Schemas = Vec<(&'static str, Value)>;

/// Returns all JSON schemas of the OpenAPI document, keyed by name.
pub(super) fn all() -> Value {
    let all = [any(), health(), peers(), services(), routes(), sites(), credentials(), cluster(), confirm(), license()];
    all.into_iter().flatten().collect()
}

fn any() -> Schemas {
    Vec::from(fields! { Anything: Value::schema(), Error: ErrorView::schema() })
}

fn health() -> Schemas {
    Vec::from(fields! { Live: LivenessView::schema(), Ready: ReadinessView::schema() })
}

fn peers() -> Schemas {
    let mut add_peer = request(&[], AddPeerRequest::properties());
    add_peer["anyOf"] = json!([{"required": ["endpoints"]}, {"required": ["address"]}]);
    Vec::from(fields! {
        Peer: extended::<AppliedView>(PeerView::schema()),
        PeerList: PeerListView::schema(),
        PeerInterval: PeerIntervalView::schema(),
        PeerHistory: PeerHistoryView::schema(),
        AddPeer: add_peer,
        AddedPeer: added_peer(),
        UpdatePeer: request(&[], PeerSettings::properties()),
        UpdateSelf: request(&[], OwnPeerRequest::properties()),
        PresentInvitation: request(&["invitation"], fields! { invitation: text() }),
        Admission: AdmissionView::schema(),
        SetAdmission: request(&["mode"], fields! { mode: AdmissionMode::schema() }),
        WaitingHost: WaitingHostView::schema(),
        WaitingHostList: WaitingHostListView::schema(),
        NewInvitation: NewInvitationView::schema(),
        CustomInvitation: request(&[], InvitationRequest::properties()),
        InvitationList: InvitationListView::schema(),
        Departure: answer(fields! {
            action: constant("deactivated"),
            peer_id: id(), public_key: text(), cluster_id: id(),
            version: nullable(count()), deactivated_at: nullable(at()), signature: nullable(text()),
        }),
        Uplink: UplinkView::schema(),
        UplinkList: UplinkListView::schema(),
        PutUplink: request(&[], fields! {
            role: one_of(UplinkRole::ALL.map(UplinkRole::text)), metered: flag(),
            allowance: text(), renewal_day: whole(1, 31),
        }),
        Ping: PingView::schema(),
        MeasurePeer: request(&[], fields! {
            compare: flag(), reverse: flag(),
            seconds: whole(1, SECONDS_MAX.into()), max_mbps: whole(1, MBPS_MAX.into()),
        }),
        Perf: PerfView::schema(),
        MeasureCall: request(&[], fields! { seconds: whole(1, SECONDS_MAX.into()), max_mbps: whole(1, MBPS_MAX.into()) }),
        CallPerf: CallPerfView::schema(),
    })
}

/// Returns the schema of a peer without the fields that describe its session.
fn added_peer() -> Value {
    let of_session = [
        key!(Peer.queue_delay_ms),
        key!(Peer.session_path),
        key!(Peer.session_relay),
        key!(Peer.uplink),
        key!(Peer.congestion_mode),
        key!(Peer.congestion_reason),
        key!(Peer.giving_way),
        key!(Peer.window_bytes),
        key!(Peer.pacing_bps),
    ];

    let mut schema = PeerView::schema();
    if let Some(properties) = schema["properties"].as_object_mut() {
        properties.retain(|name, _| !of_session.contains(&name.as_str()));
    }
    schema
}

fn services() -> Schemas {
    let settings = || ServiceSettings::properties().into_iter();
    let create = ServiceEnds::properties().into_iter().chain(settings());
    let several = |items: Value| json!({"type": "array", "items": items, "minItems": 1, "maxItems": SERVICES_MAX});
    let new = settings().chain([("target_peer_id".to_owned(), text()), ("routes".to_owned(), new_routes())]);
    let replace = request(
        &["delete", "create"],
        fields! {
            source_peer_id: text(),
            delete: several(request(&["id"], fields! { id: id(), version: count() })),
            create: several(request(&["target_peer_id"], new)),
        },
    );
    Vec::from(fields! {
        Service: extended::<AppliedView>(extended::<NoticesView>(ServiceView::schema())),
        ReplaceServices: replace,
        ReplacedServices: extended::<AppliedView>(extended::<NoticesView>(ServiceListView::schema())),
        ServiceList: ServiceListView::schema(),
        CreateService: request(&["target_peer_id"], create),
        UpdateService: request(&[], settings()),
        Applied: AppliedView::schema(),
        Traffic: TrafficView::schema(),
        TrafficList: TrafficListView::schema(),
        FlowList: FlowListView::schema(),
        UsageReport: UsageReportView::schema(),
    })
}

fn sites() -> Schemas {
    let rules = json!({"type": "array", "items": text(), "maxItems": crate::api::handlers::policy::LINES_MAX});
    Vec::from(fields! {
        Site: SiteView::schema(),
        SiteList: SiteListView::schema(),
        UpdateSite: request(&[], arctic_core::model::SiteSettings::properties().into_iter().chain(SiteRequest::properties())),
        SetGrant: request(&["networks"], GrantRequest::properties()),
        Policy: extended::<NoticesView>(extended::<AppliedView>(PolicyView::schema())),
        SetPolicy: json!({"oneOf": [
            request(&["rules"], fields! { rules: nullable(rules) }),
            request(&["add"], fields! { add: text() }),
            request(&["delete"], fields! { delete: text() }),
        ]}),
    })
}

fn route() -> Value {
    request(&[], RouteSettings::properties())
}

fn new_routes() -> Value {
    json!({"type": "array", "items": route(), "minItems": 1, "maxItems": ROUTES_PER_SERVICE_MAX})
}

fn routes() -> Schemas {
    let address = || json!({"anyOf": [{"type": "string", "format": "ipv4"}, {"type": "string", "format": "ipv6"}]});
    Vec::from(fields! {
        Route: extended::<AppliedView>(extended::<NoticesView>(RouteView::schema())),
        RouteList: RouteListView::schema(),
        AddRoutes: request(&["routes"], fields! { routes: new_routes() }),
        AddedRoutes: extended::<AppliedView>(extended::<NoticesView>(AddedRoutesView::schema())),
        UpdateRoute: route(),
        Packet: request(&["src", "dst", "proto"], fields! {
            src: address(), dst: address(),
            proto: json!({"anyOf": [one_of(["tcp", "udp", "icmp", "icmpv6"]), whole(0, 255)]}),
            dport: nullable(whole(0, 65_535)),
            iface: nullable(json!({"type": "string", "minLength": 1, "maxLength": 15})),
        }),
        Explanation: ExplanationView::schema(),
        Test: request(&["dest"], fields! { dest: text(), src: text(), protocol: json!({"enum": ["tcp", "udp"]}) }),
        Tested: ConnectionTestView::schema(),
    })
}

fn credentials() -> Schemas {
    let scopes = ScopeSet::schema;
    let key = answer(fields! {
        kty: constant("OKP"), crv: constant("Ed25519"), x: text(), kid: id(),
        use: constant("sig"), alg: constant("EdDSA"),
    });
    Vec::from(fields! {
        TokenRequest: request(&["grant_type"], fields! {
            grant_type: constant("client_credentials"), client_id: text(), client_secret: text(), scope: text(),
        }),
        Token: TokenView::schema(),
        OpenidConfiguration: answer(fields! {
            issuer: id(), token_endpoint: text(), jwks_uri: text(),
            grant_types_supported: list(text()), scopes_supported: scopes(),
            id_token_signing_alg_values_supported: list(text()),
            token_endpoint_auth_methods_supported: list(text()),
        }),
        AuthorizationServer: answer(fields! {
            issuer: text(), token_endpoint: text(), jwks_uri: text(),
            response_types_supported: list(text()),
            grant_types_supported: list(text()), scopes_supported: scopes(),
            token_endpoint_auth_methods_supported: list(text()),
        }),
        Keys: answer(fields! { keys: list(key) }),
        CredentialList: CredentialListView::schema(),
        CreateCredential: request(&[], CredentialRequest::properties()),
        NewCredential: NewCredentialView::schema(),
        Deleted: answer(fields! { deleted: constant(true) }),
        SharedCredential: SharedCredentialView::schema(),
        RotatedCredential: RotatedCredentialView::schema(),
    })
}

fn cluster() -> Schemas {
    let purpose = json!({"type": "string", "minLength": 1, "maxLength": 200, "pattern": "\\S"});
    let mut take_lock = request(&[], fields! { purpose: purpose, ttl_s: whole(5, 600), token: text() });
    take_lock["anyOf"] = json!([{"required": ["purpose"]}, {"required": ["token"]}]);
    Vec::from(fields! {
        Identity: IdentityView::schema(),
        ClusterStatus: ClusterStatusView::schema(),
        Checks: CheckListView::schema(),
        HostList: HostListView::schema(),
        CaptureMode: extended::<AppliedView>(CaptureModeView::schema()),
        SetCaptureMode: request(&[], fields! {
            mode: one_of(TcpCapture::ALL.map(TcpCapture::text)),
            delivery: one_of(DeliveryMode::ALL.map(DeliveryMode::text)),
        }),
        Pause: extended::<NoticesView>(extended::<AppliedView>(PauseView::schema())),
        SetPause: request(&["paused"], fields! { paused: flag(), service_id: text() }),
        Webhook: WebhookView::schema(),
        WebhookList: WebhookListView::schema(),
        AddWebhook: request(&["webhook_url"], fields! { webhook_url: text_of(2048) }),
        ScrapeTargets: list(answer(fields! { targets: list(text()), labels: Value::schema() })),
        Synced: SyncedView::schema(),
        InitCluster: request(&[], fields! { force: flag() }),
        ClusterInit: ClusterInitView::schema(),
        Lock: ClusterLockView::schema(),
        LockState: LockStateView::schema(),
        ClearedLock: ClearedLockView::schema(),
        TakeLock: take_lock,
        AuditList: AuditListView::schema(),
    })
}

fn confirm() -> Schemas {
    let services = json!({"type": "array", "items": text_of(64), "maxItems": 1000});
    Vec::from(fields! {
        PendingConfirm: PendingChangeView::schema(),
        Pending: NewPendingChangeView::schema(),
        PendingList: PendingListView::schema(),
        Confirmed: ConfirmedView::schema(),
        BeginConfirm: request(&["within_s", "services"], fields! {
            within_s: whole(5, 3600), services: services, site: flag(), cluster_policy: flag(), id: text_of(64),
        }),
    })
}

fn license() -> Schemas {
    Vec::from(fields! {
        LicenseState: LicenseStateView::schema(),
        UpdateLicense: json!({"type": "object", "description": "A license document, either as the whole body or in the `license` field."}),
        Bootstrap: json!({
            "type": "object",
            "description": "Either a license document as the whole body, or an object with the fields below that contains \
                 `license` or `invitation`.",
            "properties": {"license": {"type": "object"}, "invitation": text(), "name": text(),
                "description": (DESCRIPTION.schema)(), "endpoints": (ENDPOINTS.schema)()},
        }),
        Bootstrapped: BootstrappedView::schema(),
    })
}
