//! The request and response formats of api.md as JSON Schema 2020-12.

use crate::{
    api::{
        requests::{
            AddPeerRequest, CredentialRequest, GrantRequest, InvitationRequest, OwnPeerRequest, ServiceEnds, Settable,
            SiteRequest, closed_object as request, cluster::*, host::*, lists::*, probes::*, schema_of,
            token::TokenRequest,
        },
        responses::*,
        schema::{Schema, answer, at, constant, count, fields, flag, id, list, nullable, one_of, text, text_of, whole},
    },
    node::EVENT_TYPES,
};
use arctic_core::model::{FlowState, PeerSettings, PeerStatus, RouteSettings, ScopeSet, ServiceSettings};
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
    let mut add_peer = schema_of::<AddPeerRequest>();
    add_peer["anyOf"] = json!([{"required": ["endpoints"]}, {"required": ["address"]}]);
    Vec::from(fields! {
        Peer: extended::<AppliedView>(PeerView::schema()),
        PeerList: PeerListView::schema(),
        PeerInterval: PeerIntervalView::schema(),
        PeerHistory: PeerHistoryView::schema(),
        AddPeer: add_peer,
        AddedPeer: added_peer(),
        UpdatePeer: schema_of::<PeerSettings>(),
        UpdateSelf: schema_of::<OwnPeerRequest>(),
        PresentInvitation: schema_of::<PresentRequest>(),
        Admission: AdmissionView::schema(),
        SetAdmission: schema_of::<AdmissionRequest>(),
        WaitingHost: WaitingHostView::schema(),
        WaitingHostList: WaitingHostListView::schema(),
        NewInvitation: NewInvitationView::schema(),
        CustomInvitation: schema_of::<InvitationRequest>(),
        InvitationList: InvitationListView::schema(),
        Departure: answer(fields! {
            action: constant("deactivated"),
            peer_id: id(), public_key: text(), cluster_id: id(),
            version: nullable(count()), deactivated_at: nullable(at()), signature: nullable(text()),
        }),
        Uplink: UplinkView::schema(),
        UplinkList: UplinkListView::schema(),
        PutUplink: schema_of::<UplinkRequest>(),
        Ping: PingView::schema(),
        MeasurePeer: schema_of::<PerfRequest>(),
        Perf: PerfView::schema(),
        MeasureCall: schema_of::<CallRequest>(),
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
    let create = ServiceEnds::properties().into_iter().chain(ServiceSettings::properties());
    Vec::from(fields! {
        Service: extended::<AppliedView>(extended::<NoticesView>(ServiceView::schema())),
        ReplaceServices: schema_of::<ReplaceRequest>(),
        ReplacedServices: extended::<AppliedView>(extended::<NoticesView>(ServiceListView::schema())),
        ServiceList: ServiceListView::schema(),
        CreateService: request(ServiceEnds::REQUIRED, create),
        UpdateService: schema_of::<ServiceSettings>(),
        Applied: AppliedView::schema(),
        Traffic: TrafficView::schema(),
        TrafficList: TrafficListView::schema(),
        FlowList: FlowListView::schema(),
        UsageReport: UsageReportView::schema(),
    })
}

fn sites() -> Schemas {
    let properties = PolicyRequest::properties();
    let edits = PolicyRequest::KEYS.iter().map(|&key| request(&[key], [(key, properties[key].clone())]));
    Vec::from(fields! {
        Site: SiteView::schema(),
        SiteList: SiteListView::schema(),
        UpdateSite: request(&[], arctic_core::model::SiteSettings::properties().into_iter().chain(SiteRequest::properties())),
        SetGrant: schema_of::<GrantRequest>(),
        Policy: extended::<NoticesView>(extended::<AppliedView>(PolicyView::schema())),
        SetPolicy: json!({"oneOf": Vec::from_iter(edits)}),
    })
}

fn routes() -> Schemas {
    Vec::from(fields! {
        Route: extended::<AppliedView>(extended::<NoticesView>(RouteView::schema())),
        RouteList: RouteListView::schema(),
        AddRoutes: schema_of::<RoutesRequest>(),
        AddedRoutes: extended::<AppliedView>(extended::<NoticesView>(AddedRoutesView::schema())),
        UpdateRoute: schema_of::<RouteSettings>(),
        Packet: schema_of::<PacketRequest>(),
        Explanation: ExplanationView::schema(),
        Test: schema_of::<TestRequest>(),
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
        TokenRequest: schema_of::<TokenRequest>(),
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
        CreateCredential: schema_of::<CredentialRequest>(),
        NewCredential: NewCredentialView::schema(),
        Deleted: answer(fields! { deleted: constant(true) }),
        SharedCredential: SharedCredentialView::schema(),
        RotatedCredential: RotatedCredentialView::schema(),
    })
}

fn cluster() -> Schemas {
    let mut take_lock = schema_of::<LockRequest>();
    take_lock["anyOf"] = json!([{"required": ["purpose"]}, {"required": ["token"]}]);
    Vec::from(fields! {
        Identity: IdentityView::schema(),
        ClusterStatus: ClusterStatusView::schema(),
        Checks: CheckListView::schema(),
        HostList: HostListView::schema(),
        CaptureMode: extended::<AppliedView>(CaptureModeView::schema()),
        SetCaptureMode: schema_of::<CaptureRequest>(),
        Pause: extended::<NoticesView>(extended::<AppliedView>(PauseView::schema())),
        SetPause: schema_of::<PauseRequest>(),
        Webhook: WebhookView::schema(),
        WebhookList: WebhookListView::schema(),
        AddWebhook: schema_of::<WebhookRequest>(),
        ScrapeTargets: list(answer(fields! { targets: list(text()), labels: Value::schema() })),
        Synced: SyncedView::schema(),
        InitCluster: schema_of::<InitRequest>(),
        ClusterInit: ClusterInitView::schema(),
        Lock: ClusterLockView::schema(),
        LockState: LockStateView::schema(),
        ClearedLock: ClearedLockView::schema(),
        TakeLock: take_lock,
        AuditList: AuditListView::schema(),
    })
}

fn confirm() -> Schemas {
    Vec::from(fields! {
        PendingConfirm: PendingChangeView::schema(),
        Pending: NewPendingChangeView::schema(),
        PendingList: PendingListView::schema(),
        Confirmed: ConfirmedView::schema(),
        BeginConfirm: schema_of::<ConfirmRequest>(),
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
            "properties": BootstrapBody::properties(),
        }),
        Bootstrapped: BootstrappedView::schema(),
    })
}
