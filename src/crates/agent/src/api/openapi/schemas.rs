//! The shapes of api.md as JSON Schema 2020-12.

use crate::{
    api::{
        CredentialView, FlowView, PeerView, RouteView, ServiceTrafficView, ServiceView, TrafficView,
        perf::ways,
        requests::{CredentialRequest, DESCRIPTION, ENDPOINTS, PeerRequest, ServiceEnds, Settable},
        schema::{
            Schema, and_maybe, answer, at, count, fields, flag, id, list, nullable, one_of, refer, text, text_of, whole,
        },
    },
    node::EVENT_TYPES,
};
use arctic_cluster::license::State;
use arctic_core::{
    model::{
        Code, FlowState, PeerSettings, PeerStatus, ROUTES_PER_SERVICE_MAX, RouteSettings, ScopeSet, ServiceSettings,
        Transport,
    },
    routing::Mismatch,
    wire::{
        perf::{MBPS_MAX, SECONDS_MAX},
        record::AdmissionMode,
    },
};
use serde_json::{Value, json};

/// One parameter of a query.
pub(super) fn parameter(name: &str) -> Value {
    let (schema, description) = match name {
        "dry_run" => (flag(), "Only validate; nothing changes."),
        "wait" => (json!({"enum": ["applied"]}), "Answer once the reconcilers of both ends have applied the change."),
        "timeout_s" => (whole(1, 120), "How long to wait; goes with wait=applied. 30 if left out."),
        "is_local" => (flag(), "Only the agent itself, or only others."),
        "requires_interface" => (flag(), "Only services with an interface, or only those without."),
        "status" => (json!({"enum": PeerStatus::ALL}), "Only peers of this status."),
        "source_peer_id" | "target_peer_id" => (id(), "Only services of this peer."),
        "service_id" => (id(), "Only flows of this service."),
        "state" => (json!({"enum": FlowState::ALL}), "Only flows that are open, that ended, or that were refused."),
        "busiest" => (flag(), "Only open ones, the one that carries most at present first."),
        "force" => (flag(), "Whoever holds it."),
        "local" => (flag(), "Only the called agent."),
        "id" => (text_of(64), "Only this one."),
        "type" => (
            json!({"type": "array", "minItems": 1, "items": {"enum": event_patterns()}}),
            "Only events of this type, or family as peer.*; several between commas.",
        ),
        "since" => (text_of(64), "Id of the last event that the listener has; 0: begin with all events that are kept."),
        "level" => (
            one_of(["error", "warn", "info", "debug", "trace"]),
            "The least that is told; that of the agent's log if left out.",
        ),
        "limit" => (whole(1, 10_000), "How many."),
        "count" => (whole(1, 100), "How many questions by each way; 5 if left out."),
        "verbose" => (flag(), "Has no effect: every check is always shown."),
        "exclude" => (text_of(256), "Checks that are left out, between commas."),
        _ => (text(), ""),
    };
    json!({"schema": schema, "description": description, "required": false, "explode": false})
}

fn event_patterns() -> Vec<String> {
    let families = EVENT_TYPES.iter().filter_map(|kind| Some(format!("{}.*", kind.split_once('.')?.0)));
    let mut all: Vec<String> = families.chain(EVENT_TYPES.map(str::to_owned)).chain(["*".to_owned()]).collect();
    all.dedup();
    all
}

/// A request: no other fields, and those that are `required`.
fn request(required: &[&str], fields: impl IntoIterator<Item = (impl Into<String>, Value)>) -> Value {
    let properties = Value::from_iter(fields);
    json!({"type": "object", "required": required, "properties": properties, "additionalProperties": false})
}

/// A measured figure, if there is one.
fn number() -> Value {
    Option::<f64>::schema()
}

fn admission_mode() -> Value {
    one_of(AdmissionMode::ALL.map(AdmissionMode::text))
}

fn waited() -> [(&'static str, Value); 2] {
    let unapplied = answer(fields! {
        peer_id: id(), peer_name: text(),
        reconciler: nullable(text()), status: one_of(["pending", "failed"]), reason: text(), message: text(),
    });
    fields! { applied: flag(), waiting_for: list(unapplied) }
}

type Schemas = Vec<(&'static str, Value)>;

/// Every schema, by name.
pub(super) fn all() -> Value {
    let all = [any(), health(), peers(), services(), routes(), credentials(), cluster(), confirm(), license()];
    all.into_iter().flatten().collect()
}

fn any() -> Schemas {
    let code = one_of(Code::ALL.iter().map(|code| code.text()));
    let more = fields! {
        error_description: text(), hint: text(), details: json!({"type": "object"}), request_id: text(),
    };
    Vec::from(fields! {
        Anything: json!({"type": "object"}),
        Error: and_maybe(answer(fields! { error: text(), code: code }), more),
    })
}

fn health() -> Schemas {
    let status = || one_of(["ok", "fail"]);
    let check = answer(fields! { name: text(), status: status(), message: text() });
    Vec::from(fields! {
        Live: answer(fields! { status: status(), timestamp: at() }),
        Ready: answer(fields! { status: status(), timestamp: at(), checks: list(check) }),
    })
}

fn peers() -> Schemas {
    let mut add_peer = request(&[], PeerRequest::properties());
    add_peer["anyOf"] = json!([{"required": ["endpoints"]}, {"required": ["address"]}]);
    let plane = answer(fields! {
        plane: one_of(["api", "tcp", "kcp", "tunnel"]), status: one_of(["ok", "silent", "off"]),
        asked: count(), answered: count(), loss: number(),
        rtt_min_ms: number(), rtt_avg_ms: number(), rtt_p99_ms: number(),
        endpoint: nullable(text()), mtu: nullable(count()), reason: nullable(text()),
    });
    let waiting_host = answer(fields! {
        id: id(), name: nullable(text()), status: one_of(["waiting", "approved", "rejected", "joined"]),
        source: text(), endpoints: list(text()), public_key: text(), last_call: at(),
    });
    let way = answer(fields! {
        way: one_of(ways()), status: one_of(["ok", "failed"]), congestion: nullable(text()),
        mbps: number(), segments: nullable(count()), retransmits: nullable(count()), rtt_loaded_ms: number(),
        reason: nullable(text()),
    });
    Vec::from(fields! {
        Peer: and_maybe(PeerView::object(), waited()),
        PeerList: answer(fields! { peers: list(refer("Peer")) }),
        AddPeer: add_peer,
        AddedPeer: PeerView::object(),
        UpdatePeer: request(&[], PeerSettings::properties()),
        Admission: answer(fields! {
            mode: admission_mode(), reason: text(), changed_by: nullable(id()), changed_at: nullable(at()),
            waiting: count(), not_enforced_by: list(id()), warnings: list(text()),
        }),
        SetAdmission: request(&["mode"], fields! { mode: admission_mode() }),
        WaitingHost: and_maybe(waiting_host, fields! { warnings: list(text()) }),
        WaitingHostList: answer(fields! { hosts: list(refer("WaitingHost")) }),
        NewInvitation: answer(fields! { invitation: nullable(text()), expires_at: nullable(at()) }),
        Departure: answer(fields! {
            action: json!({"const": "deactivated"}),
            peer_id: id(), public_key: text(), cluster_id: id(),
            version: nullable(count()), deactivated_at: nullable(at()), signature: nullable(text()),
        }),
        Ping: answer(fields! { peer_id: id(), peer_name: text(), planes: list(plane) }),
        MeasurePeer: request(&[], fields! {
            compare: flag(), reverse: flag(),
            seconds: whole(1, SECONDS_MAX.into()), max_mbps: whole(1, MBPS_MAX.into()),
        }),
        Perf: answer(fields! {
            peer_id: id(), peer_name: text(),
            from_here: flag(), seconds: count(), max_mbps: count(),
            rtt_idle_ms: number(), ways: list(way),
            verdict: nullable(one_of(["faster", "same", "slower"])), message: nullable(text()),
        }),
    })
}

fn services() -> Schemas {
    let create = ServiceEnds::properties().into_iter().chain(ServiceSettings::properties());
    Vec::from(fields! {
        Service: and_maybe(and_maybe(ServiceView::object(), fields! { notices: list(text()) }), waited()),
        ServiceList: answer(fields! { services: list(ServiceView::object()) }),
        CreateService: request(&["target_peer_id"], create),
        UpdateService: request(&[], ServiceSettings::properties()),
        Applied: answer(waited()),
        Traffic: TrafficView::object(),
        TrafficList: answer(fields! { services: list(ServiceTrafficView::object()) }),
        FlowList: answer(fields! { flows: list(FlowView::object()), open: count() }),
    })
}

fn routes() -> Schemas {
    let route = || request(&[], RouteSettings::properties());
    let routes = json!({"type": "array", "items": route(), "minItems": 1, "maxItems": ROUTES_PER_SERVICE_MAX});
    let added = answer(fields! { route_ids: list(count()), count: count() });
    let address = || json!({"anyOf": [{"type": "string", "format": "ipv4"}, {"type": "string", "format": "ipv6"}]});
    let reasons = ["WINS", "LESS_PREFERRED"].into_iter().chain(Mismatch::ALL.map(Mismatch::label));
    let candidate = answer(fields! {
        service_id: id(), service_name: nullable(text()), route_id: nullable(count()),
        source_cidr: nullable(text()), dest_cidr: nullable(text()), priority: u16::schema(),
        interface: nullable(text()),
        outcome: one_of(["wins", "loses"]),
        reason: one_of(reasons.chain(["EXCLUDED", "NOT_CARRIED", "INACTIVE"])), message: text(),
    });
    Vec::from(fields! {
        Route: and_maybe(RouteView::object(), waited()),
        RouteList: answer(fields! { routes: list(refer("Route")) }),
        AddRoutes: request(&["routes"], fields! { routes: routes }),
        AddedRoutes: and_maybe(and_maybe(added, fields! { warnings: list(text()) }), waited()),
        UpdateRoute: route(),
        Packet: request(&["src", "dst", "proto"], fields! {
            src: address(), dst: address(),
            proto: json!({"anyOf": [one_of(["tcp", "udp", "icmp", "icmpv6"]), whole(0, 255)]}),
            dport: nullable(whole(0, 65_535)),
            iface: nullable(json!({"type": "string", "minLength": 1, "maxLength": 15})),
        }),
        Explanation: answer(fields! {
            result: one_of(["captured", "excluded", "not_captured"]), message: text(),
            plane: nullable(one_of(["tproxy", "iptun"])),
            service_id: nullable(id()), service_name: nullable(text()), route_id: nullable(count()),
            target_peer_id: nullable(id()), target_peer_name: nullable(text()),
            transport: nullable(Transport::schema()), mark: nullable(count()), limit_mbps: nullable(count()),
            candidates: list(candidate), candidates_total: count(),
        }),
        Test: request(&["dest"], fields! { dest: text(), src: text() }),
        Tested: answer(fields! {
            source: text(), dest: text(),
            result: one_of(["open", "refused", "not_carried"]),
            refused_by: nullable(one_of(["route", "firewall", "agent", "path", "target", "server"])),
            reason: nullable(text()), message: text(),
            service_id: nullable(id()), service_name: nullable(text()),
            target_peer_id: nullable(id()), target_peer_name: nullable(text()),
            transport: nullable(Transport::schema()), took_ms: number(), peer_rtt_ms: number(),
        }),
    })
}

fn credentials() -> Schemas {
    let is = |word: &str| json!({ "const": word });
    let scopes = ScopeSet::schema;
    let secret = || nullable(text());
    let key = answer(fields! {
        kty: is("OKP"), crv: is("Ed25519"), x: text(), kid: id(), use: is("sig"), alg: is("EdDSA"),
    });
    Vec::from(fields! {
        TokenRequest: request(&["grant_type"], fields! {
            grant_type: is("client_credentials"), client_id: text(), client_secret: text(), scope: text(),
        }),
        Token: answer(fields! {
            access_token: text(), token_type: is("Bearer"), expires_in: count(), scope: text(),
        }),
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
        CredentialList: answer(fields! { credentials: list(CredentialView::object()) }),
        CreateCredential: request(&[], CredentialRequest::properties()),
        NewCredential: answer(fields! { client_id: nullable(id()), client_secret: secret(), scopes: scopes() }),
        Deleted: answer(fields! { deleted: json!({"const": true}) }),
        SharedCredential: answer(fields! {
            client_id: id(), version: count(), rotated_by: nullable(text()), rotated_at: nullable(at()),
        }),
        RotatedCredential: answer(fields! {
            client_id: id(), client_secret: secret(), version: count(),
            rotated_by: nullable(text()), rotated_at: nullable(at()), old_valid_until: at(),
        }),
    })
}

fn cluster() -> Schemas {
    let by_name = |schema: Value| json!({"type": "object", "additionalProperties": schema});
    let peer = answer(fields! {
        id: id(), name: text(), status: PeerStatus::schema(), reason: nullable(text()),
        last_seen: nullable(at()), endpoint: nullable(text()), rtt_ms: number(), version: nullable(text()),
        registries: by_name(text()),
    });
    let check = answer(fields! {
        id: text(), status: one_of(["fail", "warn", "skip", "pass"]),
        summary: text(), cause: nullable(text()), fix: nullable(text()),
    });
    let lock = answer(fields! {
        holder_peer: id(), holder_name: nullable(text()), client_id: nullable(id()), purpose: text(),
        acquired_at: at(), ttl_s: count(), expires_at: at(),
    });
    let purpose = json!({"type": "string", "minLength": 1, "maxLength": 200, "pattern": "\\S"});
    let mut take_lock = request(&[], fields! { purpose: purpose, ttl_s: whole(5, 600), token: text() });
    take_lock["anyOf"] = json!([{"required": ["purpose"]}, {"required": ["token"]}]);
    let entry = answer(fields! {
        time: at(), actor: text(), actor_name: nullable(text()), source: text(),
        verb: text(), object: text(), object_name: nullable(text()),
        result: text(), request_id: text(),
    });
    Vec::from(fields! {
        Identity: answer(fields! {
            peer_id: text(), public_key: text(), license_id: text(), cluster_id: text(), version: text(),
        }),
        ClusterStatus: answer(fields! {
            cluster_id: id(), aliases: list(id()), local_peer_id: id(),
            converged: flag(), registries: by_name(answer(fields! { count: count(), digest: text() })),
            peers: list(peer),
            license_state: State::schema(), admission_mode: admission_mode(),
            lock: nullable(refer("Lock")),
            warnings: list(text()), findings: list(answer(fields! { id: text(), cause: text(), fix: text() })),
        }),
        Checks: answer(fields! { checks: list(check) }),
        Synced: answer(fields! { triggered: json!({"const": true}), peers: count(), reached: count() }),
        InitCluster: request(&[], fields! { force: flag() }),
        ClusterInit: answer(fields! {
            cluster_id: id(), created_by: nullable(id()), oldest_peer_id: id(), was_created: flag(), message: text(),
        }),
        Lock: and_maybe(lock, fields! { token: nullable(text()) }),
        LockState: answer(fields! { lock: nullable(refer("Lock")) }),
        ClearedLock: answer(fields! { cleared: nullable(refer("Lock")) }),
        TakeLock: take_lock,
        AuditList: answer(fields! { entries: list(entry) }),
    })
}

fn confirm() -> Schemas {
    let pending = || list(refer("PendingConfirm"));
    let services = json!({"type": "array", "items": text_of(64), "minItems": 1, "maxItems": 1000});
    Vec::from(fields! {
        PendingConfirm: answer(fields! {
            id: text(), peer_id: id(), client_id: nullable(id()), services: list(text()),
            created_at: at(), deadline: at(),
        }),
        Pending: answer(fields! { pending: refer("PendingConfirm") }),
        PendingList: answer(fields! { pending: pending(), unreached: list(id()) }),
        Confirmed: answer(fields! { confirmed: pending(), unreached: list(id()) }),
        BeginConfirm: request(&["within_s", "services"], fields! {
            within_s: whole(5, 3600), services: services, id: text_of(64),
        }),
    })
}

fn license() -> Schemas {
    let used = || answer(fields! { used: count(), max: count() });
    Vec::from(fields! {
        LicenseState: answer(fields! {
            license: json!({"type": "object"}),
            state: State::schema(), state_since: at(), effective_time: at(),
            expires_at: at(), grace_ends_at: at(), read_only_ends_at: at(),
            days_left: json!({"type": "integer"}), clock_suspect: flag(),
            nodes: used(), services: used(), features: list(text()), warnings: list(text()),
        }),
        UpdateLicense: json!({"type": "object", "description": "A license document, bare or as `license`."}),
        Bootstrap: json!({
            "type": "object",
            "description": "A license document, bare or as `license` beside the fields below, or an invitation.",
            "properties": {"license": {"type": "object"}, "invitation": text(), "name": text(),
                "description": (DESCRIPTION.schema)(), "endpoints": (ENDPOINTS.schema)()},
        }),
        Bootstrapped: answer(fields! {
            peer_id: nullable(id()), peer_public_key: nullable(text()),
            client_id: nullable(id()), client_secret: nullable(text()),
            cluster_id: nullable(id()),
            license_id: id(), expires_at: at(), max_nodes: count(), max_services: count(),
        }),
    })
}
