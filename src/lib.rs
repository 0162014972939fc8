//! Arctic: an agent that speeds up and encrypts traffic between sites, and its CLI.
//!
//! This crate holds the two programs and the license keys of the build. Everything else is in the crates under `src/crates`.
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
//! | `arctic-linux` | `nft`, `routing`, `conntrack`, `sockets`, `tun`, `wire` | Netlink, sockets and the TUN device. It has the product's only `unsafe` code. |
//! | `arctic-dataplane` | `proxy`, `tcp`, `session`, `tunnel`, `inline` | The TCP proxy, and the tasks that drive the sessions and the TUN device. |
//! | `arctic-api-types` | `requests`, `queries`, `responses` | The types of the HTTP API, from which its JSON and its schemas are derived. |
//! | `arctic-store` | `services`, `peers`, `guards`, `undo`, `migrate` | The database, with the signed records and this host's own state. |
//! | `arctic-reconcile` | `desired`, `planning`, `run`, `explain` | The reconcilers, which apply the store's contents to the kernel. |
//! | `arctic-node` | `process`, `cluster`, `reachability`, `apply`, `diagnostics` | The drivers, which do the I/O of the protocols and run the reconcilers. |
//! | `arctic-api` | `endpoints`, `admission`, `handlers`, `ui` | The HTTP API and the dashboard. |
//! | `arctic-compose` | `read`, `plan`, `steps`, `export` | Compose files and their plans. It does no I/O. |
//! | `arctic-cli` | `cli`, `daemon` | The commands, and the daemon that joins the control plane, the data plane and Linux. |
//!
//! The crates from `arctic-store` to `arctic-api` are the control plane. They do not depend on `arctic-linux` or the data
//! plane, and reach them only through the traits of `arctic-host`, so the simulator runs them unchanged. `arctic-testing`,
//! `arctic-links` (in `sim/net`) and `arctic-fuzz` serve only tests.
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
//! | Where is a route stored and ordered? | `store/src/services.rs` stores it with its service, and `routing::CompiledRoute` orders it. |
//! | Where does a route become an nftables rule? | `reconcile/src/desired.rs` turns it into a capture, and `kernel/captures.rs` into a rule. |
//! | Where does `routes explain` predict what the rules do? | In `explain` of `arctic-reconcile`, from the status that the reconcilers publish. |
//! | How does the host's firewall judge captured TCP? | `kernel/ruleset/tcp_arriving.rs` forwards the SYN to the TUN device, and `proxy/synack` reinjects it. |
//! | How does a target peer's firewall judge TCP? | `firewall` of `arctic-dataplane` writes a probe to the TUN device, and `kernel/ruleset/delivery.rs` reports it. |
//! | How do `doctor` and `test` see a firewall's drops? | `kernel/observation.rs` explains it. `node/src/diagnostics/probe` sends the probe of `test`. |
//! | How does `routes add` check the firewalls? | `api/src/handlers/route_check.rs` asks both peers, and `node/src/diagnostics/probe/new_route` reads and probes. |
//! | How is TCP carried without the proxy? | `kernel/ruleset/tcp_packets.rs` labels the connection, and `iptun/gate/tcp.rs` keeps its segments from the proxy. |
//! | How does an inline server take packets from the wire? | `inline` of `arctic-dataplane` decides, and `wire` of `arctic-linux` redirects them. docs/internals/inline.md explains both. |
//! | Who says whether an inline server's traffic is carried? | `inline_report` in `node/src/cluster/sites/inline`, for every command, the events, the metrics and the dashboard. |
//! | When is a TCP segment acknowledged early? | `inline/early_acks` of `arctic-transport` decides, and `inline/bursts.rs` of `arctic-dataplane` drives it. |
//! | How does an offer become a route? | `membership/containment.rs` and `routing/offers.rs` judge it, and `node/src/cluster/sites` writes the automatic service. |
//! | Where is a policy enforced? | In `Forwarding::check_delivery`, which both the proxy's exit and the tunnel's gate call. |
//! | How are simultaneous edits of a policy combined? | In `policy/merge.rs` of `arctic-cluster`, which `store/src/cluster_policy.rs` calls. |
//! | What outlasts a lost database, and what undoes a change? | `store/src/guards.rs`, and `store/src/undo` with its driver `node/src/apply/confirm`. |
//! | Where is an agent of an earlier release refused? | `model/version.rs` decides, for the handshake, gossip, the API and the reconcilers. |
//! | What happens when a gossip record arrives? | `gossip/admit.rs` validates it, and `Member::commit` in `membership/member.rs` stores it. |
//! | Which peers stay connected without traffic? | `gossip/contacts.rs` decides, and `node/src/reachability/contacts.rs` tells the links and the sessions. |
//! | Which TCP path leads to a peer? | `link` of `arctic-cluster` chooses it, and `node/src/reachability` opens it. |
//! | Which path or uplink does a packet take? | `session/paths` of `arctic-transport` chooses the paths, and `multiplexer/scheduler.rs` spreads streams over them. |
//! | How does a line that is a tunnel escape a default route? | `lines` of `arctic-linux` finds its outer packets, and `kernel/ruleset/outer_packets.rs` marks them. |
//! | How is packet loss detected? | In `packet/loss.rs` of `arctic-transport`. |
//! | Where does a service get its interface? | `reconcile/src/network.rs` plans it, and `interface.rs` of `arctic-linux` creates it. |
//!
//! # Instances in one process
//!
//! | Type | Instances |
//! |---|---|
//! | `Node`, `Store`, `Env` | One each, shared through cloned handles. |
//! | `membership::Member`, with its `gossip::Gossip`, `lock::Lock` and `handshake::Responder` | One each once the agent is in a cluster, behind a mutex. |
//! | `link::Link` | One for each peer that this agent has exchanged requests with. |
//! | `handshake::Initiator` | One for each handshake that this agent starts. |
//! | `Reconcile`, `Engine` | One each once the agent is in a cluster. |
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

use arctic_cluster::license::TrustRoots;
use arctic_core::model::PublicKey;

// `const EMBEDDED: &[[u8; 32]]`, written by build.rs, which has checked each key.
include!(concat!(env!("OUT_DIR"), "/license_keys.rs"));

/// Returns the keys that may sign this build's licenses. An open build has none.
///
/// Only this crate knows them, so a new key does not recompile the other crates.
pub fn embedded_trust_roots() -> TrustRoots {
    TrustRoots::from_keys(EMBEDDED.iter().map(|key| PublicKey::from_bytes(*key).expect("build.rs checked this key")))
}
