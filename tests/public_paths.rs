//! The public Rust import paths of the library that programs may rely on. This file fails to compile if one of them is
//! lost.

#![cfg(feature = "compat")]
#![allow(unused_imports, deprecated)]

mod api {
    use arctic::api::{
        Api, CredentialView, FlowView, NO_PASS_YET, PeerView, RouteView, ServiceTrafficView, ServiceView, TrafficView,
    };
}
mod cli {
    use arctic::cli::{AgentCommand, Cli, Command, command, parse, run};
}
mod compose {
    use arctic::compose::{
        Change, ClusterFile, Contact, Counts, Diagnostic, Document, Export, FALLBACKS, Field, FieldChange, Interface,
        Lane, Live, LivePeer, LiveRoute, LiveService, Need, Peer, Plan, Route, RouteChange, Rules, SCHEMA_LINE,
        SavedPlan, Service, Severity, Step, Symbol, Table, TextSpan, View, Work, dot, export, format, left_alone,
        mermaid, parse, peer_ids, plan, read, schema, stages, steps, text_scalar,
    };
}
mod dataplane {
    use arctic::dataplane::{
        Called, Counters, Engine, EngineError, LinuxEngines, Refusal, ServiceCounters, TunnelRefusal, examine_answers,
    };
}
mod dataplane_iptun {
    use arctic::dataplane::iptun::{Gate, INNER_MTU, Outbox, Passed, Received, Sessions, Stop, TunnelRefusal};
}
mod dhcp {
    use arctic::dhcp::{Answering, Asking, Client, Lease, Malformed, Question, Reject, ServerMessage, To};
}
mod env {
    use arctic::env::{
        BoxFuture, BoxListener, BoxStream, Carried, Choice, Clock, Detours, Dialled, Echo, EchoError, EngineSetup,
        Engines, Env, Flow, FlowEnds, FlowFilter, Flows, InterceptPorts, Listener, Net, NotOpened, Questions,
        Randomness, ReachRetired, RunningEngines, ServiceTraffic, Stream, SystemClock, Traffic, TunnelState,
        system_seed,
    };
}
mod gossip {
    use arctic::gossip::{
        CallFailed, Drops, EVENTS_MAX, Event, Facts, Gossip, HEARTBEAT_ALL_PEERS, HEARTBEAT_FANOUT_PEERS,
        HEARTBEAT_INTERVAL, Local, PUSH_ALL_PEERS, PUSH_FANOUT_PEERS, PUSH_QUIET, PeerView, Refusal, RegistryState,
        Reject, RevocationStatus, Revocations, SILENCE_LIMIT, Transmit,
    };
}
mod handshake {
    use arctic::handshake::{
        ANSWER_TIMEOUT, ATTEMPT_OFFSETS, Accepted, Asking, CONNECT_TIMEOUT, Direction, Event, Failure, Ground,
        HandshakeCall, Here, INVITATION_LIFETIME, INVITATIONS_MAX, Initiator, Invitations, Inviter, KnownPeers,
        LicenseCheck, Local, PeerLicense, PendingReverse, Purpose, RESERVED_SESSIONS, REVERSE_BUDGET, Reason, Refusal,
        Reply, Request, Responder, ReverseAnswer, SESSION_LIFETIME, SESSIONS_MAX, SESSIONS_PER_SOURCE_MAX,
        SPENT_CHALLENGES_MAX, SourcePrefix, Target, Tried, VOUCHER_LIFETIME, WaitingHost, WaitingHosts, accept_voucher,
        is_let_in, issue_voucher, judge_again,
    };
}
mod iptun_modules {
    use arctic::iptun::{
        outbox::{Envelope, Outbox},
        paths::{Path, Port},
        sessions::{Answer, PathState, Received, Sessions},
    };
}
mod iptun {
    use arctic::iptun::{Gate, INNER_MTU, Outbox, Passed, Received, Sessions, Stop, TunnelRefusal, Way};
}
mod kernel {
    use arctic::kernel::{
        ANSWERS_GROUP, Action, Barrier, BarrierHook, Base, BoxFuture, Capture, Chain, ChainKind, Covers, DefaultRoute,
        Elements, Expression, Family, Fingerprint, FlowFilter, ForeignRule, FramePort, Hints, Hook, HostFacts,
        HostSetting, HostView, Intercept, Interface, InterfaceChange, IpForwarding, Jump, Kernel, KernelError, Key,
        LIVENESS_REFRESH, LIVENESS_TIMEOUT, LOOPBACK, Link, MACVLAN, Mac, MarkMask, Match, NEIGHBOUR_DISCOVERY,
        Neighbours, Owned, POLICY_PLACES, POLICY_PROTOCOL, POLICY_TABLES, PeerSocket, PolicyChange, PolicyItem,
        PolicyRouting, PolicyRule, Rule, Ruleset, SamplePacket, Set, SettingsChange, Shape, TABLE_CAPTURE, TABLE_TCP,
        TABLE_TUNNEL, TABLE_TUNNEL_DEVICE, Table, Taken, TrackedFlow, Tunnel, VOUCHED_FOR, VOUCHING_PRIORITY,
        alias_network, onward_network, place_before,
    };
}
mod license {
    use arctic::license::{
        ClockSnapshot, EffectiveClock, EndpointGroup, Entitlement, Features, FeaturesError, IP_TUNNEL, JsonError, KCP,
        KNOWN_FEATURES, LICENSE_MAX_BYTES, LicenseDocument, LicenseError, MARK_PERSIST_INTERVAL, OWN_RENEWAL_COMMAND,
        RENEWAL_COMMAND, State, TICK_INTERVAL, Terms, TrustRoots, check_admission, days_left, features_of,
        grace_ends_at, key_id, median_time, parse_strict_json, read_only_ends_at, state_at, state_since,
        warning_begins_at,
    };
}
mod lock {
    use arctic::lock::{ASKED_LIFETIME, ActiveLease, CLEARING_MEMORY, Lock, Unsound};
}
mod membership {
    use arctic::membership::{
        APPROVAL_LIFETIME, Acceptance, Attempts, Author, Birth, By, ClusterFacts, Credential, Departure, Detour,
        FirstWords, HandshakeContext, IDENTITY_CONFLICT_HINT, IdentityConflict, JOINS_AT_ONCE_MAX, Kept, KeptService,
        Ledger, LedgerView, Member, ModeChange, NewCredential, Origin, Own, OwnSettings, PeerRow, PendingConfirm,
        Places, Put, RENEWAL_PAUSE, RENEWAL_PAUSE_MAX, ROTATION_OVERLAP, Reached, Restored, Then,
        VOUCHER_CHECK_INTERVAL, Whereabouts, accept, admission_mode, approve_key, begin_anew, creator_of,
        delete_service_of_departed, discovered, end_approval, facts, follow_host, forget, forget_unvouched, grounds,
        handshake_context, issue_credential, keep_services, learn_own_endpoints, leave, merge_records, mode_change,
        peer_was_revoked, publish_settings, read_service, remove_peer, renew_vouchers, restore_services,
        resume_writing, retire_revoked_credentials, revoke_credential, revoked_clients, rotate_credential,
        set_admission_mode, shared_credential, take_grounds, trim_tombstones, withdraw_trust, write_anew,
    };
}
mod model {
    use arctic::model::{
        ApiAccess, BANDWIDTH_MAX_MBPS, Check, CidrError, ClientId, ClusterId, Code, Contradiction, CustomerId,
        DEFAULT_API_PORT, DataPorts, ENDPOINTS_MAX, EncodingError, Endpoint, EndpointError, EndsError, Finding,
        Findings, FlowCarrier, FlowState, IdError, Invitation, InvitationError, KeyError, LicenseId, Mono,
        NAME_MAX_CHARS, NameError, OF_AGENT, OF_HOST, PeerId, PeerSettings, PeerStatus, PublicKey,
        ROUTES_PER_SERVICE_MAX, Refused, RequestId, Rng, Route, RouteError, RouteId, RouteSettings, SIGNATURE_BYTES,
        Scope, ScopeSet, Secret, Service, ServiceBody, ServiceId, ServiceSettings, ServiceState, Signature, SigningKey,
        TARGETS_PER_SERVICE_MAX, TimeError, Transport, UnixTime, UnknownScope, UnknownTransport, VERSION, Verdict,
        X25519Public, check_ends, check_peer_name, check_route, check_service_name, clip, decode, default_priority,
        examined, fixed_base64, hex, interface_name, lock, looks_like_id, name_key, nearest, never_captured,
        parse_host_cidr, parse_route_cidr, parse_whole, same_name, shell_word, special_networks, whole_number,
        with_causes, without_quotes,
    };
}
mod node {
    use arctic::node::{
        AddPeer, Added, AuditEntry, BootstrapRequest, Bootstrapped, CONFIRM_MAX, CONFIRM_MIN, CallError, ClusterInit,
        ClusterView, Config, ConfigError, DataDirError, EVENT_TYPES, Event, EventLog, Examined, History, Identity,
        IdentityError, Invited, LockOptions, LockView, LogFormat, MAYBE_DONE_HINT, Measured, News, Node, Numbered,
        OnStop, PathPerf, PeerAnswer, PeerCall, PeerHealth, PerfOptions, RecoveryToken, RunError, SETTINGS,
        SWITCHED_PROTOCOL, StartError, SyncOutcome, check_data_dir, made_in,
    };
}
mod node_backup {
    use arctic::node::backup::{
        BackupSummary, HostBackup, HostBackupError, RestoreOutcome, inspect, open, restore, restore_from, save,
        save_with,
    };
}
mod node_daemon {
    use arctic::node::daemon::{DaemonError, claim, clear_kernel, clear_kernel_of, run};
}
mod node_daemon_ports {
    use arctic::node::daemon::ports::{Available, Port};
}
mod node_daemon_preflight {
    use arctic::node::daemon::preflight::{Obstacle, check, stored_membership};
}
mod node_daemon_settings_file {
    use arctic::node::daemon::settings_file::{PATH, PATH_SETTINGS, Problem, SettingsFile, is_setting};
}
mod node_handover {
    use arctic::node::handover::{Handover, Other, Running, State, agent_processes};
}
mod os {
    use arctic::os::{
        HostClaim, LinuxKernel, Repeater, free_bytes, may_write, open_files_max, own_user, raise_open_files, since_boot,
    };
}
mod os_answers {
    use arctic::os::answers::{Answers, Received, SynAck, other_listener};
}
mod os_capability {
    use arctic::os::capability::{NET_ADMIN, NET_RAW, has};
}
mod os_datagram {
    use arctic::os::datagram::{Buffers, Datagrams, Way, path_mtu};
}
mod os_log {
    use arctic::os::log::{JsonLines, Lines, Output, flush};
}
mod os_names {
    use arctic::os::names::{bypass_routes, look_up, look_up_anew};
}
mod os_net {
    use arctic::os::net::{EngineStream, TokioNet, tcp_of, tcp_of_any};
}
mod os_ports {
    use arctic::os::ports::{are_exhausted, connect, connect_like};
}
mod os_race {
    use arctic::os::race::{connect, first, plain_socket};
}
mod os_recent {
    use arctic::os::recent::{LEVELS, LevelGuard, Line, OneLine, Recent, layer, recent};
}
mod os_sockets {
    use arctic::os::sockets::{
        Bbr, BbrPhase, DataSegments, KEEPALIVE, Sending, SendingTime, WAN_BUFFER_BYTES, WAN_SEGMENT_BYTES,
        WAN_UNSENT_BYTES, allow_fragments, bound_arrivals, carried_bytes, congestion, connect_edge, connect_wan,
        entered_by, find_rate_anew, finish_sending, has_peer_ended, last_acknowledged, local_addresses, memory_bytes,
        offers_bbr, path_mtu, round_trip, segments, send_plainly, set_keepalive_time, set_priority, set_rate_max,
        set_receive_buffer, set_reset_on_drop, set_unsent_max, set_user_timeout, set_window, shortest_round_trip,
        transparent_edge_socket, transparent_listener, try_read_wan, tune_edge, unacknowledged_bytes,
        undelivered_bytes, unread_bytes, wan_datagrams, wan_datagrams_after, wan_datagrams_beside_tunnel, wan_listener,
        yield_to_loss,
    };
}
mod os_tun {
    use arctic::os::tun::{NAME_START, Tun, open_clone_device};
}
mod reconcile {
    use arctic::reconcile::{
        Candidate, CaptureVerdict, Change, Compiled, Condition, ConditionStatus, Desired, EngineState, Explanation,
        FirewallStep, FirstPacket, InterfaceFacts, InterfacePlan, InterfaceSpec, InterfaceStep, Marks,
        PEER_UNREACHABLE, Pace, Plane, Publisher, Reason, Reconcile, Reconciler, ReconcilerStatus, Settings, Source,
        Status, StoreSource, TARGET_UNREACHABLE, bound_to_tunnel, compile, explain, interface_specs, lacking, plan,
        plan_interfaces, remove_interfaces,
    };
}
mod routing {
    use arctic::routing::{
        Bypass, CompiledRoute, Criterion, ForwardedService, Forwarding, Mismatch, Onward, PathMonitor, PathState,
        Paths, PeerPath, bypasses, choose, covers_among_others, network_of, sort_routes,
    };
}
mod store {
    use arctic::store::{
        Author, BEHIND_HINT, Backup, BackupError, ClusterFacts, HostFiles, PeerRow, Put, Revision, Store, StoreError,
        Tx, View, drop_foreign_log, remove_database, stored_license,
    };
}
mod ui {
    use arctic::ui::{File, INDEX, file};
}
mod wire_applied {
    use arctic::wire::applied::{AppliedReply, AppliedRequest, PATH, Unapplied, WAIT_MAX_S};
}
mod wire_canonical {
    use arctic::wire::canonical::{CanonicalError, digest, to_canonical};
}
mod wire_detour {
    use arctic::wire::detour::{
        DATAGRAMS_PATH, DatagramPort, Datagrams, HANDSHAKE_REVERSE_PATH, HEADER_CALL_BACK, HEADER_FOR_CALL,
        HandshakeReverse, READY, RELAY_PATH, REVERSE_PATH, Relay,
    };
}
mod wire_gossip {
    use arctic::wire::gossip::{
        ANSWER_MAX_PARTS, ASKED_MAX_BRANCHES, ASKED_MAX_PARTS, Content, Digest, Digests, ENDPOINTS_MAX,
        ENVELOPE_MAX_BYTES, Exchange, Facts, GossipError, Heartbeat, MESSAGE_MAX_BYTES, Malformed, PUSH_HOPS_MAX,
        PushReply, PushRequest, RECORDS_MAX_BYTES, RECORDS_MAX_COUNT, ReconcileReply, ReconcileRequest, Records, Reply,
        Request, VERSION_MAX,
    };
}
mod wire_gossip_life {
    use arctic::wire::gossip::life::{AGE_MAX, HOPS_MAX, LIVES_MAX, Life, Lives, Tail};
}
mod wire_gossip_range {
    use arctic::wire::gossip::range::{
        FANOUT, LEAF_MAX_RECORDS, PATH_DIGITS, Part, Prefix, Salt, Short, ShortHead, TriePath,
    };
}
mod wire_handshake {
    use arctic::wire::handshake::{
        BODY_MAX_BYTES, ENDPOINTS_MAX, ENDPOINTS_TEXT_MAX_BYTES, ErrorBody, FINISH_PATH, Finish, FinishResponse,
        IDENTITY_PATH, INIT_MAX_BYTES, INIT_PATH, Identity, Init, InitResponse, InitiatorPart, MEMBERS_MAX, Message,
        MessageError, PROTOCOL, REFUSAL_SIGNATURE, ResponderPart, SEALED_MAX_BYTES, Sealed, bounded_endpoints,
        conflict_transcript, decode, default_api_port, exchange_digest, heartbeat_answer_transcript,
        initiator_transcript, refusal_transcript, responder_transcript,
    };
}
mod wire_invitation {
    use arctic::wire::invitation::{LicensePart, REDEEM_PATH, Redeem, Redeemed, request_transcript, transcript};
}
mod wire_ip {
    use arctic::wire::ip::{ICMP, ICMP_V6, TCP, UDP, address, checksum, fold, octets, sum_of};
}
mod wire_lock {
    use arctic::wire::lock::{
        CLEARING_ID, LEASE_ID, Lease, LockBody, LockReply, LockRequest, PATH, PURPOSE_MAX_CHARS, TTL_DEFAULT_S,
        TTL_MAX_S, TTL_MIN_S, is_purpose,
    };
}
mod wire_nonces {
    use arctic::wire::nonces::{NONCE_BYTES, NONCES_PER_PEER_MAX, NonceMemory, NonceRefusal, mint_nonce};
}
mod wire_perf {
    use arctic::wire::perf::{Arrived, BLOCK_BYTES, MBPS_MAX, PERF_PATH, Perf, SECONDS_MAX, Sent};
}
mod wire_record {
    use arctic::wire::record::{
        AdmissionBody, AnsweredRevocation, ApprovalBody, ClusterBody, CredentialBody, Deactivation, DepartureBody,
        FloorBody, ID_MAX_BYTES, KIND_MAX_BYTES, LiftedRecord, PeerBody, RECORD_MAX_BYTES, ReadmissionBody, Record,
        RecordError, RecordHead, RecordKey, RevocationBody, RevocationReason, SecretDigest, Voucher,
    };
}
mod wire_request {
    use arctic::wire::request::{
        CLOCK_WINDOW, ClocksApart, HEADER_NONCE, HEADER_ON_BEHALF, HEADER_PEER, HEADER_SIGNATURE, HEADER_TIMESTAMP,
        HEADER_WRITTEN, NONCE_MEMORY, OnBehalf, REVOCATIONS, SignedRequest, Written, check_clock, parse_nonce,
    };
}
mod wire_sign {
    use arctic::wire::sign::Transcript;
}
mod wire_stream {
    use arctic::wire::stream::{
        HEADER_MAX_BYTES, LAST_WORDS_PROTOCOL, REPLY_BYTES, STREAM_VERSION, STREAMS_PROTOCOL, StreamError,
        StreamHeader, StreamReply, TICKETS_PROTOCOL, decode_reply, encode_reply,
    };
}

#[test]
fn the_keys_of_the_build_are_accepted_where_trust_roots_are_asked_for() {
    use arctic::license::TrustRoots;
    let borrowed = |roots: &arctic_cluster::license::TrustRoots| roots.key_ids();
    assert_eq!(borrowed(&TrustRoots::embedded()), TrustRoots::embedded().key_ids());
    assert!(TrustRoots::from_keys([]).is_open());
}

#[test]
fn applies_to_follows_the_uplinks_that_were_set() {
    use arctic::{env::Net, os::egress::applies_to, routing::Egress};
    let results = || [[192, 0, 2, 1], [10, 0, 0, 1]].map(|remote| applies_to(remote.into()));
    assert_eq!(results(), [false, false]);
    let egress = Egress { links: Some(vec![]), elsewhere: vec!["10.0.0.0/8".parse().unwrap()] };
    arctic::os::net::TokioNet::new(None).set_egress(egress);
    assert_eq!(results(), [true, false]);
}
