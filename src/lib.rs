//! Arctic: an agent that speeds up and encrypts traffic between sites, and its CLI.
//!
//! This crate holds the two programs, the license keys of the build, and the adapters for released types (`src/released`).
//! Everything else is in the crates under `src/crates`. CONTRIBUTING.md says what is promised about the items exported below.
//! docs/internals/architecture.md explains how the crates work together, and docs/glossary.md defines the terms.
//!
//! # Crates
//!
//! A crate depends only on crates above it in this table. The first four do no I/O and do not depend on tokio or SQLite:
//! time and randomness are arguments of their state machines.
//!
//! | Crate | Modules | Job |
//! |---|---|---|
//! | `arctic-core` | `model`, `wire`, `routing`, `dhcp` | Shared values, signed messages, route selection and the DHCP client. |
//! | `arctic-cluster` | `handshake`, `link`, `gossip`, `membership`, `policy`, `lock`, `license` | The protocols that make hosts a cluster. |
//! | `arctic-transport` | `session`, `multiplexer`, `packet`, `congestion`, `streams`, `datagrams`, `iptun`, `inline` | The session with a peer, its streams and datagrams, and the gates for IP packets. |
//! | `arctic-waits` | `recorder`, `triage` | The verdict on what a TCP flow waits for. |
//! | `arctic-host` | `kernel`, `env`, `inline`, `log`, `raw_keys` | Traits for everything outside the process, and the nftables rules as data. |
//! | `arctic-linux` | re-exported as `os` | Netlink, sockets and the TUN device. It has the product's only `unsafe` code. |
//! | `arctic-compat` | `kcp`, `iptun`, `traversal` | The frozen data plane of version 0.2.0 and earlier, behind the default feature `compat`. |
//! | `arctic-dataplane` | re-exported as `dataplane` | The TCP proxy, and the tasks that drive the sessions and the TUN device. |
//! | `arctic-agent` | `store`, `reconcile`, `explain`, `node`, `api`, `ui` | The control plane. It depends only on `arctic-core`, `arctic-cluster`, `arctic-waits` and `arctic-host`. |
//! | `arctic-cli` | `cli`, `compose`, `daemon` | The commands, and the daemon that joins the agent, the data plane and Linux. |
//!
//! `arctic-testing`, `arctic-links` (in `sim/net`) and `arctic-fuzz` serve only tests. Small differences in the formats of
//! earlier releases are handled in modules named `compat`, beside the code that reads those formats.
//!
//! # How a change reaches the traffic
//!
//! ```text
//!  operator                                     peer agent
//!     | arctic CLI / HTTP API                       | channel (TLS, HTTP/2)
//!     v                                             v
//!  api --write--> store <--merge-- gossip, handshake (pure) <-- node (drivers) <-- env::Net
//!                   | Revision (watch)
//!                   v
//!                reconcile: Desired --compile--> --plan--> apply --> kernel::Kernel --> os (nftables, rules)
//!                   | Forwarding (watch, immutable)
//!                   v
//!  client --> dataplane: proxy --> TLS connection of the pool, or the session --> exit --> server
//!                   |    what is not TCP: device --> gate --> the session --> gate --> device, masqueraded
//!  license (pure) --- Entitlement (watch): gates api and reconcile, never the packet path
//! ```
//!
//! The session finds its own paths. TCP to a peer that accepts none takes the reverse connections and relays in `node`.
//!
//! # Where to look
//!
//! | Question | Answer |
//! |---|---|
//! | Where is a route validated? | In `check_route` of `model/service.rs`, for both the API and compose. |
//! | Where is a route stored and ordered? | `store/services.rs` stores it with its service, and `routing::CompiledRoute` orders it. |
//! | Where does a route become an nftables rule? | `reconcile/desired.rs` turns it into a capture, and `kernel/captures.rs` into a rule. |
//! | Where does `routes explain` predict what the rules do? | In `explain` of `arctic-agent`, from the status that the reconcilers publish. |
//! | How does the host's firewall judge captured TCP? | `kernel/ruleset/tcp_arriving.rs` forwards the SYN to the TUN device, and `proxy/synack` reinjects it. |
//! | How does a target peer's firewall judge TCP? | `firewall` of `arctic-dataplane` writes a probe to the TUN device, and `kernel/ruleset/delivery.rs` reports it. |
//! | How do `doctor` and `test` see a firewall's drops? | `kernel/observation.rs` explains it. `node/diagnostics/probe` sends the probe of `test`. |
//! | How does `routes add` check the firewalls? | `api/handlers/route_check.rs` asks both peers, and `node/diagnostics/probe/new_route` reads and probes. |
//! | How is TCP carried without the proxy? | `kernel/ruleset/tcp_packets.rs` labels the connection, and `iptun/gate/tcp.rs` keeps its segments from the proxy. |
//! | How does an inline server take packets from the wire? | `inline` of `arctic-dataplane` decides, and `wire` of `arctic-linux` redirects them. docs/internals/inline.md explains both. |
//! | How does an offer become a route? | `membership/containment.rs` and `routing/offers.rs` judge it, and `node/cluster/sites` writes the automatic service. |
//! | Where is a policy enforced? | In `Forwarding::check_delivery`, which both the proxy's exit and the tunnel's gate call. |
//! | How are simultaneous edits of a policy combined? | In `policy/merge.rs` of `arctic-cluster`, which `store/cluster_policy.rs` calls. |
//! | What outlasts a lost database, and what undoes a change? | `store/guards.rs`, and `store/undo` with its driver `node/apply/confirm`. |
//! | What happens when a gossip record arrives? | `gossip/admit.rs` validates it, and `Member::commit` in `membership/member.rs` stores it. |
//! | Which peers stay connected without traffic? | `gossip/contacts.rs` decides, and `node/reachability/contacts.rs` tells the links and the sessions. |
//! | Which TCP path leads to a peer? | `link` of `arctic-cluster` chooses it, and `node/reachability` opens it. |
//! | Which path or uplink does a packet take? | `session/paths` of `arctic-transport` chooses the paths, and `multiplexer/scheduler.rs` spreads streams over them. |
//! | How does a line that is a tunnel escape a default route? | `lines` of `arctic-linux` finds its outer packets, and `kernel/ruleset/outer_packets.rs` marks them. |
//! | How is packet loss detected? | In `packet/loss.rs` of `arctic-transport`. |
//! | Where does a service get its interface? | `reconcile/network.rs` plans it, and `interface.rs` of `arctic-linux` creates it. |
//!
//! # Instances in one process
//!
//! | Type | Instances |
//! |---|---|
//! | `node::Node`, `store::Store`, `env::Env` | One each, shared through cloned handles. |
//! | `membership::Member`, with its `gossip::Gossip`, `lock::Lock` and `handshake::Responder` | One each once the agent is in a cluster, behind a mutex. |
//! | `link::Link` | One for each peer that this agent has exchanged requests with. |
//! | `handshake::Initiator` | One for each handshake that this agent starts. |
//! | `reconcile::Reconcile`, `dataplane::Engine` | One each once the agent is in a cluster. |
//! | `session::Peer` | One for each peer, behind its own lock. It has one session, plus those with draining processes. |
//! | `routing::Forwarding`, `license::Entitlement` | One current snapshot in a watch channel. Older ones live while a flow uses them. |
//!
//! # What is deliberately absent
//!
//! - Time and randomness come only from `env::Clock` and `Env::rng`, so a simulated node replays exactly. In a real agent,
//!   `Env::rng` reads from the operating system, so its memory holds no seed from which its secrets could be derived.
//! - No code calls a reconciler. Code that wants a change writes to the store.
//! - Arctic edits no other program's configuration, and touches no kernel object that it cannot recognise as its own.
//! - The agent starts no program but `arctic` itself, and needs neither `nft` nor `ip`. `backup restore` and the `agent`
//!   commands that manage the system service start the tools for systemd and for user accounts. Otherwise only `support bundle`
//!   (the tools whose output it collects), `dashboard` (a browser) and `arctic-license` (git) start other programs.
//! - No blocking lock is held across an await, and no queue is unbounded. Work that must not interleave takes an asynchronous
//!   lock, such as `commit_lock`.

#![forbid(unsafe_code)]
#![allow(deprecated, reason = "released names stay exported after they are deprecated")]

pub mod license;
mod released;

/// The HTTP API.
pub mod api {
    pub use crate::released::node::Api;
    pub use crate::released::responses::{FlowView, PeerView, RouteView, ServiceView};
    pub use arctic_agent::api::{CredentialView, NO_PASS_YET, ServiceTrafficView, TrafficView, may_fail_over};
    pub mod responses {
        pub use crate::released::responses::{
            CheckList, CheckListView, ConnectionTest, ConnectionTestView, Explanation, ExplanationView, Flow, FlowList,
            FlowListView, FlowView, NewInvitation, NewInvitationView, Peer, PeerList, PeerListView, PeerView, Perf,
            PerfView, Policy, PolicyRule, PolicyRuleView, PolicyView, Route, RouteList, RouteListView, RouteView,
            Service, ServiceList, ServiceListView, ServiceView, Site, SiteList, SiteListView, SiteView, Uplink,
            UplinkList, UplinkListView, UplinkView,
        };
        pub use arctic_agent::api::responses::{
            AddedRoutes, AddedRoutesView, Admission, AdmissionView, Applied, AppliedView, AuditEntry, AuditEntryView,
            AuditList, AuditListView, Bootstrapped, BootstrappedView, Candidate, CandidateView, Check, CheckView,
            ClearedLock, ClearedLockView, ClusterInit, ClusterInitView, ClusterLock, ClusterLockView, ClusterStatus,
            ClusterStatusView, Condition, ConditionView, Confirmed, ConfirmedView, Credential, CredentialList,
            CredentialListView, CredentialView, ErrorBody, ErrorView, Event, EventView, Field, Finding, FindingView,
            FromJson, Identity, IdentityView, LicenseState, LicenseStateView, Liveness, LivenessView, LockState,
            LockStateView, Malformed, Measurement, MeasurementView, NewCredential, NewCredentialView, NewPendingChange,
            NewPendingChangeView, Notices, NoticesView, Offer, OfferView, PeerHistory, PeerHistoryView, PeerInterval,
            PeerIntervalView, PeerSummary, PeerSummaryView, PendingChange, PendingChangeView, PendingList,
            PendingListView, Ping, PingView, Plane, PlaneView, Readiness, ReadinessCheck, ReadinessCheckView,
            ReadinessView, Registry, RegistryView, Response, RotatedCredential, RotatedCredentialView, ServiceTraffic,
            ServiceTrafficView, SharedCredential, SharedCredentialView, Synced, SyncedView, Token, TokenView, Traffic,
            TrafficList, TrafficListView, TrafficView, Unapplied, UnappliedView, Usage, UsageView, WaitingHost,
            WaitingHostList, WaitingHostListView, WaitingHostView, json_key, key,
        };
    }
    pub mod tls {
        pub use crate::released::config::{api_certificate, supplied_certificate};
        pub use arctic_agent::api::tls::{CLI_PROTOCOL, CertificateError, identity_key_in};
    }
}

/// The operator's commands.
pub mod cli {
    pub use crate::released::cli::{AgentCommand, Cli, Command, parse, run};
    pub use arctic_cli::cli::command;
}

/// Compose files, and the plans that are made from them.
pub mod compose {
    pub use crate::released::compose::{
        Change, ClusterFile, Lane, Live, LivePeer, LiveRoute, LiveService, Peer, Plan, Route, RouteChange, SavedPlan,
        Service, Step, Work, dot, export, mermaid, plan, read, stages, steps,
    };
    pub use arctic_cli::compose::{
        Contact, Counts, Diagnostic, Document, Export, FALLBACKS, Field, FieldChange, Interface, Need, Rules,
        SCHEMA_LINE, Severity, Site, Symbol, Table, TextSpan, Uplink, View, format, left_alone, parse, peer_ids,
        schema, text_scalar,
    };
}

/// The engines that carry traffic.
pub mod dataplane {
    pub use arctic_dataplane::{
        Called, Counters, Engine, EngineError, LinuxEngines, Refusal, ServiceCounters, TunnelRefusal, examine_answers,
    };
    pub mod iptun {
        #[cfg(feature = "compat")]
        pub use arctic_compat::iptun::{Outbox, Received, Sessions};
        pub use arctic_transport::iptun::{Gate, INNER_MTU, Passed, Stop, TunnelRefusal};
    }
}

/// The DHCP client of service interfaces.
pub mod dhcp {
    pub use arctic_core::dhcp::{Answering, Asking, Client, Lease, Malformed, Question, Reject, ServerMessage, To};
}

/// The traits for everything outside the process.
pub mod env {
    pub use crate::released::kernel::Env;
    pub use arctic_host::env::{
        BoxFuture, BoxListener, BoxStream, Carried, Choice, Clock, CutOff, Delivered, Detours, Dialled, Echo,
        EchoError, EngineSetup, Engines, Flow, FlowEnds, FlowFilter, Flows, InterceptPorts, Listener, MeasuredStream,
        Net, NotOpened, Questions, Randomness, ReachRetired, RunningEngines, ServiceTraffic, Stream, SystemClock,
        Throttle, Traffic, TunnelLoss, TunnelMtu, TunnelState, UsageMeter, UsageSource, system_seed,
    };
}

/// The replication of records.
pub mod gossip {
    pub use arctic_cluster::gossip::{
        Drops, EVENTS_MAX, Event, Facts, Gossip, HEARTBEAT_ALL_PEERS, HEARTBEAT_FANOUT_PEERS, HEARTBEAT_INTERVAL,
        Local, PUSH_ALL_PEERS, PUSH_FANOUT_PEERS, PUSH_QUIET, PeerView, Refusal, RegistryState, Reject,
        RequestFailed as CallFailed, RevocationStatus, Revocations, SILENCE_LIMIT, Transmit,
    };
}

/// The handshake with which hosts become peers.
pub mod handshake {
    pub use arctic_cluster::handshake::{
        ANSWER_TIMEOUT, ATTEMPT_OFFSETS, Accepted, Asking, CONNECT_TIMEOUT, Direction, Event, Failure, Ground,
        HandshakeRequest as HandshakeCall, Here, INVITATION_LIFETIME, INVITATIONS_MAX, Initiator, Invitations, Inviter,
        KnownPeers, LicenseCheck, Local, PeerLicense, PendingReverse, Purpose, RESERVED_SESSIONS, REVERSE_BUDGET,
        Reason, Refusal, Reply, Request, Responder, ReverseAnswer, SESSION_LIFETIME, SESSIONS_MAX,
        SESSIONS_PER_SOURCE_MAX, SPENT_CHALLENGES_MAX, SourcePrefix, Target, Tried, VOUCHER_LIFETIME, WaitingHost,
        WaitingHosts, accept_voucher, is_let_in, issue_voucher, judge_again,
    };
}

/// The state machines of the IP tunnel.
pub mod iptun {
    #[cfg(feature = "compat")]
    pub use arctic_compat::iptun::{Outbox, Received, Sessions};
    pub use arctic_transport::Way;
    pub use arctic_transport::iptun::{Denied, Gate, INNER_MTU, Passed, Stop, TunnelRefusal};
    pub mod flows {
        pub use arctic_transport::iptun::flows::FlowKey;
    }
    pub mod gate {
        pub use arctic_transport::iptun::gate::{Denied, Forbids, Gate, Passed, Stop, TunnelRefusal};
    }
    #[cfg(feature = "compat")]
    pub mod outbox {
        pub use arctic_compat::iptun::outbox::{Envelope, Outbox};
    }
    pub mod packet {
        pub use arctic_transport::iptun::packet::{Ecn, End, Header, Part, Role, too_big};
    }
    #[cfg(feature = "compat")]
    pub mod paths {
        pub use arctic_compat::iptun::paths::{Path, Port};
    }
    #[cfg(feature = "compat")]
    pub mod sessions {
        pub use arctic_compat::iptun::sessions::{Answer, PathState, Received, Sessions};
    }
    pub mod train {
        pub use arctic_transport::iptun::offload::{FRAME_MAX_BYTES, GroBatch as Trains, GsoSegments as Pieces};
    }
}

/// The kernel state that Arctic owns, as data.
pub mod kernel {
    pub use crate::released::kernel::Kernel;
    pub use crate::released::ruleset::{PolicyRouting, Ruleset};
    pub use crate::released::tables::{Action, Base, Chain, Elements, Hook, Match, Rule, Set, Table};
    pub use arctic_host::kernel::{
        ANSWERS_GROUP, Barrier, BarrierHook, BoxFuture, Capture, ChainKind, Covers, DHCP_PORTS, DefaultRoute,
        Expression, Family, Fingerprint, FlowFilter, ForeignRule, FramePort, Hints, HostFacts, HostSetting, HostView,
        Intercept, Interface, InterfaceChange, IpForwarding, Jump, KernelError, Key, LIVENESS_REFRESH,
        LIVENESS_TIMEOUT, LOOPBACK, Link, MACVLAN, Mac, MarkMask, NEIGHBOUR_DISCOVERY, Neighbours, Owned,
        POLICY_PLACES, POLICY_PROTOCOL, POLICY_TABLES, PeerSocket, PolicyChange, PolicyItem, PolicyRule, SamplePacket,
        SettingsChange, Shape, TABLE_CAPTURE, TABLE_TCP, TABLE_TUNNEL, TABLE_TUNNEL_DEVICE, Taken, TrackedFlow, Tunnel,
        UplinkFacts, VOUCHED_FOR, VOUCHING_PRIORITY, alias_network, onward_network, place_before,
    };
    pub mod sets {
        pub use arctic_host::kernel::sets::{
            DHCP, LIVENESS, MARKS, NOT_FORWARDED, PEERS_V4, PEERS_V6, VOUCHED_V4, VOUCHED_V6, vouched,
        };
    }
}

/// The cluster lock.
pub mod lock {
    pub use arctic_cluster::lock::{ASKED_LIFETIME, ActiveLease, CLEARING_MEMORY, Lock, Unsound};
}

/// The rules of membership.
pub mod membership {
    pub use arctic_cluster::membership::{
        APPROVAL_LIFETIME, Acceptance, AddressHistory, Attempts, Author, AutomaticPlan, Birth, BootstrapNames,
        BootstrapRecords, By, ClusterFacts, Credential, Departure, Detour, FirstWords, FollowUp, HandshakeContext,
        HostAddresses, IDENTITY_CONFLICT_HINT, IdentityConflict, JOINS_AT_ONCE_MAX, Kept, KeptService, Ledger,
        LedgerView, Member, ModeChange, NewCredential, OfferState, Origin, Own, OwnSettings, PeerRow, PendingConfirm,
        Places, Put, RENEWAL_PAUSE, RENEWAL_PAUSE_MAX, ROTATION_OVERLAP, Reached, Restored, Then,
        VOUCHER_CHECK_INTERVAL, Whereabouts, accept, admission_mode, approve_key, approve_restricted_key, begin_anew,
        creator_of, delete_service_of_departed, discovered, end_approval, facts, follow_host, forget, forget_unvouched,
        grounds, handshake_context, has_restricted_members, issue_credential, keep_services, learn_own_endpoints,
        leave, merge_records, mode_change, peer_was_revoked, plan_automatic_services, publish_settings,
        published_policy, read_service, remove_peer, renew_vouchers, restore_services, resume_writing,
        retire_revoked_credentials, revoke_credential, revoked_clients, rewrite_record, rotate_credential,
        set_admission_mode, shared_credential, sites, start_new_cluster, take_grounds, trim_tombstones, withdraw_trust,
        write_anew,
    };
}

/// The values that all parts share.
pub mod model {
    pub use crate::released::model::{RouteSettings, ServiceSettings};
    pub use arctic_core::model::{
        ApiAccess, BANDWIDTH_MAX_MBPS, Check, CidrError, ClientId, ClusterId, Code, Contradiction, CustomerId,
        DEFAULT_API_PORT, DataPorts, Denial, Destination, ENDPOINTS_MAX, EncodingError, Endpoint, EndpointError,
        EndsError, Family, FindPeer, Finding, Findings, FlowCarrier, FlowState, HAS_STUB_SIGNATURES, IdError,
        Invitation, InvitationError, KeyError, LicenseId, LossTotals, Mono, NAME_MAX_CHARS, NameError, NamedUplink,
        OF_AGENT, OF_HOST, OFFERS_MAX, POLICY_RULES_MAX, PORTS_MAX, PeerId, PeerSettings, PeerStatus, Policy,
        PolicyError, PolicyPeer, PolicyRule, Ports, PortsError, PublicKey, ROUTES_PER_SERVICE_MAX, Refused, RequestId,
        Rng, Route, RouteError, RouteId, SIGNATURE_BYTES, Scope, ScopeSet, Secret, Service, ServiceBody, ServiceId,
        ServiceState, Signature, SigningKey, SiteSettings, TARGETS_PER_SERVICE_MAX, Tally, TimeError, Transport,
        UPLINKS_MAX, UnixTime, UnknownScope, UnknownTransport, Uplink, UplinkPaths, UplinkRole, Usage, UsageByPeer,
        VERSION, Verdict, Way, X25519Public, alias_network, allowance_text, as_text, build, check_ends,
        check_peer_name, check_route, check_service_name, clip, decode, default_priority, examined, fixed_base64, hex,
        interface_name, ip_header_bytes, json_as_text, json_words, lock, looks_like_id, name_key, nearest,
        never_captured, onward_network, parse_allowance, parse_host_cidr, parse_offer, parse_route_cidr, parse_whole,
        same_name, set_build, shell_word, special_networks, whole_number, with_causes, without_quotes, words,
    };
}

/// The control plane of an agent: its lifecycle, and the tasks that do I/O for its state machines.
pub mod node {
    pub use crate::released::config::{Config, SETTINGS};
    pub use crate::released::events::{EventLog, NewEvent, News};
    pub use crate::released::kernel::clear_kernel_state;
    pub use crate::released::node::{EVENT_TYPES, Node, event_types};
    pub use arctic_agent::node::{
        AddPeer, Added, AuditEntry, BootstrapRequest, Bootstrapped, CONFIRM_MAX, CONFIRM_MIN, ClusterInit, ClusterView,
        ConfigError, DataDirError, Event, Examined, History, Identity, IdentityError, Invited, LockOptions, LockView,
        LogFormat, MAYBE_DONE_HINT, Measured, Numbered, OfferStatus, OnStop, PathPerf, PeerAnswer, PeerHealth,
        PeerRequest as PeerCall, PerfOptions, Plane, RecoveryToken, RequestError as CallError, RunError,
        SWITCHED_PROTOCOL, SeenOffer, StartError, Switched, SyncOutcome, check_data_dir, is_public_address,
        lock_data_dir, made_in, notify_stopping, stored_membership,
    };
    /// Backups of one host.
    pub mod backup {
        pub use arctic_agent::node::backup::{
            BackupSummary, HostBackup, HostBackupError, RestoreOutcome, inspect, open, restore_from, save, save_with,
        };

        use crate::license::TrustRoots;
        use std::path::{Path, PathBuf};

        /// [`restore_from`] with the license keys of this build. It also returns the directory that holds the replaced
        /// files, if there were any.
        pub fn restore(file: &Path, data_dir: &Path) -> Result<(BackupSummary, Option<PathBuf>), HostBackupError> {
            let backup = open(file)?;
            let outcome = restore_from(&backup, data_dir, &TrustRoots::embedded(), false)?;
            Ok((backup.summary, outcome.kept))
        }
    }
    /// `arctic agent run`: the agent on a real host.
    pub mod daemon {
        pub use crate::released::daemon::{DaemonError, claim, clear_kernel, clear_kernel_of, run};
        pub mod ports {
            pub use crate::released::daemon::Port;
            pub use arctic_cli::daemon::ports::Available;
        }
        pub mod preflight {
            pub use crate::released::daemon::{Obstacle, check};
            pub use arctic_cli::daemon::preflight::stored_membership;
        }
        pub mod settings_file {
            pub use arctic_cli::daemon::settings_file::{PATH, PATH_SETTINGS, Problem, SettingsFile, is_setting};
        }
    }
    pub mod handover {
        pub use arctic_agent::node::handover::{
            Abandoned, Handover, NewProcess, Other, Running, State, agent_processes,
        };
    }
}

/// Access to Linux (netlink, sockets and the TUN device), and process-wide helpers such as logging.
pub mod os {
    pub use arctic_host::system::{free_bytes, may_write, own_user};
    pub use arctic_linux::{
        Duplicator, HostClaim, LinuxKernel, Repeater, open_files_max, raise_open_files, since_boot,
    };
    pub mod answers {
        pub use arctic_linux::synack::{Received, SynAck, SynAckQueue as Answers, other_listener};
    }
    pub mod capability {
        pub use arctic_linux::capability::{NET_ADMIN, NET_RAW, has};
    }
    pub mod datagram {
        pub use arctic_linux::datagram::{Buffers, Datagrams, Way, path_mtu};
    }
    pub mod egress {
        pub use arctic_linux::egress::applies_to;
    }
    pub mod log {
        pub use arctic_host::log::{JsonLines, Lines, Output, flush};
    }
    pub mod names {
        pub use arctic_linux::names::{bypass_routes, look_up, look_up_anew, look_up_uncached};
    }
    pub mod net {
        pub use arctic_linux::net::{EngineStream, TokioNet, tcp_of, tcp_of_any};
    }
    pub mod ports {
        pub use arctic_linux::ports::{are_exhausted, connect, connect_like};
    }
    pub mod race {
        pub use arctic_host::race::{connect, connect_by, first, plain_socket};
    }
    pub mod recent {
        pub use arctic_host::recent::{LEVELS, LevelGuard, Line, OneLine, Recent, layer, recent};
    }
    pub mod sockets {
        pub use crate::released::sockets::connect_edge;
        pub use arctic_linux::sockets::{
            Bbr, BbrPhase, DataSegments, KEEPALIVE, Sending, SendingTime, WAN_BUFFER_BYTES, WAN_SEGMENT_BYTES,
            WAN_UNSENT_BYTES, abandon, acknowledged_bytes, allow_fragments, bound_arrivals, carried_bytes, congestion,
            congestion_window_bytes, connect_wan, entered_by, find_rate_anew, finish_sending, has_peer_ended,
            has_route, last_acknowledged, local_addresses, loopback_datagrams, memory_bytes, offers_bbr,
            out_of_order_memory, path_mtu, probe_soon, restart_congestion_control, round_trip, segments, send_plainly,
            set_keepalive_time, set_priority, set_rate_max, set_receive_buffer, set_reset_on_drop, set_unsent_max,
            set_user_timeout, set_wan_keepalive, set_window, shortest_round_trip, transparent_edge_socket,
            transparent_listener, try_read_wan, tune_edge, unacknowledged_bytes, unanswered, undelivered_bytes,
            unread_bytes, usage_collector, wan_datagrams, wan_datagrams_after, wan_datagrams_beside_tunnel,
            wan_listener, yield_to_loss,
        };
    }
    pub mod tun {
        pub use arctic_linux::tun::{NAME_START, Tun, open_clone_device};
    }
}

/// The reconcilers, which apply the records to the kernel and the engines.
pub mod reconcile {
    pub use crate::released::firewall::{Compiled, FirewallStep, Settings, Status, explain, plan};
    pub use crate::released::kernel::remove_interfaces;
    pub use crate::released::reconcile::{Desired, Reconcile, Source, StoreSource, compile, interface_specs};
    pub use arctic_agent::explain::{Candidate, CaptureVerdict, Explanation, FirstPacket, Plane, Reason};
    pub use arctic_agent::reconcile::{
        Change, Condition, ConditionStatus, EngineState, InterfaceFacts, InterfacePlan, InterfaceSpec, InterfaceStep,
        Marks, PEER_UNREACHABLE, Pace, Publisher, Reconciler, ReconcilerStatus, TARGET_UNREACHABLE, bound_to_tunnel,
        lacking, plan_interfaces,
    };
}

/// The choice of a route for a packet.
pub mod routing {
    #[cfg(feature = "compat")]
    pub use arctic_agent::node::PathMonitor;
    pub use arctic_core::routing::{
        Bypass, CompiledRoute, Criterion, Declined, Egress, EgressLink, ForwardedService, Forwarding, Mismatch, Offer,
        Onward, PathState, Paths, PeerPath, bypasses, choose, covers_among_others, judge_offers, network_of,
        sort_routes,
    };
}

/// The database.
pub mod store {
    pub use arctic_agent::store::{
        Author, BEHIND_HINT, Backup, BackupError, ClusterFacts, HostFiles, PeerRow, Put, Revision, Store, StoreError,
        Tx, View, drop_foreign_log, remove_database, stored_license,
    };
}

/// The files of the dashboard.
pub mod ui {
    pub use arctic_agent::ui::{File, INDEX, file};
}

/// The messages between agents.
pub mod wire {
    pub mod applied {
        pub use arctic_core::wire::applied::{AppliedReply, AppliedRequest, PATH, Unapplied, WAIT_MAX_S};
    }
    pub mod canonical {
        pub use arctic_core::wire::canonical::{CanonicalError, digest, to_canonical};
    }
    pub mod channel {
        pub use arctic_core::wire::channel::{
            ALPN, Frame, HEAD_BYTES, HEADER_TICKET, HEADER_UNCHANGED, Hello, MalformedFrame, PAYLOAD_MAX_BYTES, Probe,
            TICKET_MARK, Ticket,
        };
    }
    pub mod detour {
        pub use arctic_core::wire::detour::{
            DATAGRAMS_PATH, DatagramPort, Datagrams, HANDSHAKE_REVERSE_PATH, HEADER_CALL_BACK, HEADER_FOR_CALL,
            HandshakeReverse, READY, RELAY_PATH, REVERSE_PATH, Relay,
        };
    }
    pub mod gossip {
        pub use arctic_core::wire::gossip::{
            ANSWER_MAX_PARTS, ASKED_MAX_BRANCHES, ASKED_MAX_PARTS, Content, Digest, Digests, ENDPOINTS_MAX,
            ENVELOPE_MAX_BYTES, Exchange, Facts, GossipError, Heartbeat, MESSAGE_MAX_BYTES, Malformed, Op,
            PUSH_HOPS_MAX, PushReply, PushRequest, RECORDS_MAX_BYTES, RECORDS_MAX_COUNT, ReconcileReply,
            ReconcileRequest, Records, Registry, Reply, Request, VERSION_MAX,
        };
        pub mod life {
            pub use arctic_core::wire::gossip::liveness::{
                AGE_MAX, HOPS_MAX, LIVENESS_UPDATES_MAX as LIVES_MAX, LivenessUpdate as Life, LivenessUpdates as Lives,
                Tail,
            };
        }
        pub mod range {
            pub use arctic_core::wire::gossip::range::{
                FANOUT, LEAF_MAX_RECORDS, PATH_DIGITS, Part, Prefix, Salt, Short, ShortHead, TriePath,
            };
        }
    }
    pub mod handshake {
        pub use arctic_core::wire::handshake::{
            BODY_MAX_BYTES, Challenge, ENDPOINTS_MAX, ENDPOINTS_TEXT_MAX_BYTES, ErrorBody, FINISH_PATH, Finish,
            FinishResponse, IDENTITY_PATH, INIT_MAX_BYTES, INIT_PATH, Identity, Init, InitResponse, InitiatorPart,
            InvitationId, MEMBERS_MAX, Message, MessageError, PROTOCOL, REFUSAL_SIGNATURE, ResponderPart,
            SEALED_MAX_BYTES, Sealed, SessionId, bounded_endpoints, conflict_transcript, decode, default_api_port,
            exchange_digest, heartbeat_answer_transcript, initiator_transcript, refusal_transcript,
            responder_transcript,
        };
    }
    pub mod invitation {
        pub use arctic_core::wire::invitation::{
            LicensePart, REDEEM_PATH, Redeem, Redeemed, request_transcript, transcript,
        };
    }
    pub mod ip {
        pub use arctic_core::wire::ip::{ICMP, ICMP_V6, TCP, UDP, address, checksum, fold, octets, sum_of};
    }
    pub mod lock {
        pub use arctic_core::wire::lock::{
            CLEARING_ID, LEASE_ID, Lease, LockBody, LockReply, LockRequest, PATH, PURPOSE_MAX_CHARS, TTL_DEFAULT_S,
            TTL_MAX_S, TTL_MIN_S, is_purpose,
        };
    }
    pub mod nonces {
        pub use arctic_core::wire::nonces::{NONCE_BYTES, NONCES_PER_PEER_MAX, NonceMemory, NonceRefusal, mint_nonce};
    }
    pub mod perf {
        pub use arctic_core::wire::perf::{Arrived, BLOCK_BYTES, MBPS_MAX, PERF_PATH, Perf, SECONDS_MAX, Sent};
    }
    pub mod record {
        pub use arctic_core::wire::record::{
            AdmissionBody, AdmissionMode, AnsweredRevocation, ApprovalBody, ClusterBody, CredentialBody, Deactivation,
            DepartureBody, FloorBody, ID_MAX_BYTES, KIND_MAX_BYTES, LiftedRecord, PeerBody, RECORD_MAX_BYTES,
            ReadmissionBody, Record, RecordError, RecordHead, RecordKey, RevocationBody, RevocationReason,
            SecretDigest, SiteBody, Voucher,
        };
        pub mod kind {
            pub use arctic_core::wire::record::kind::{
                ADMISSION, APPROVAL, CLUSTER, CREDENTIAL, FLOOR, LOCK, PEER, POLICY, READMISSION, REVOCATION, SERVICE,
                SITE, STATUS, VOUCHER,
            };
        }
    }
    pub mod request {
        pub use arctic_core::wire::request::{
            CLOCK_WINDOW, ClocksApart, HEADER_NONCE, HEADER_ON_BEHALF, HEADER_PEER, HEADER_SIGNATURE, HEADER_TIMESTAMP,
            HEADER_WRITTEN, NONCE_MEMORY, OnBehalf, REVOCATIONS, SignedRequest, Written, check_clock, parse_nonce,
        };
    }
    pub mod sign {
        pub use arctic_core::wire::sign::{Domain, Transcript};
    }
    pub mod stream {
        pub use arctic_core::wire::stream::{
            HEADER_MAX_BYTES, LAST_WORDS_PROTOCOL, REPLY_BYTES, STREAM_VERSION, STREAMS_PROTOCOL, StreamError,
            StreamHeader, StreamRefusal, StreamReply, TICKETS_PROTOCOL, decode_reply, encode_reply,
        };
    }
}
