//! Arctic: an agent that speeds up and encrypts traffic between sites, and its CLI.
//!
//! This crate holds the two programs and the license keys of the build. Everything else is in the crates under `src/crates`,
//! whose modules it re-exports. docs/internals/architecture.md explains how they work together, and docs/glossary.md
//! defines the terms.
//!
//! # Crates
//!
//! A crate depends only on crates above it in this table. The first three do no I/O and do not depend on tokio or SQLite:
//! time and randomness are arguments of their state machines.
//!
//! | Crate | Modules | Job |
//! |---|---|---|
//! | `arctic-core` | `model`, `wire`, `routing`, `dhcp` | Shared values, signed messages, route selection and the DHCP client. |
//! | `arctic-cluster` | `handshake`, `link`, `gossip`, `membership`, `lock`, `license` | The protocols that make hosts a cluster. |
//! | `arctic-transport` | `kcp`, `iptun`, `traversal` | The `kcp` transport, the IP tunnel, and NAT traversal for both. |
//! | `arctic-host` | `kernel`, `env`, `log`, `raw_keys` | Traits for everything outside the process, and the nftables rules as data. |
//! | `arctic-linux` | re-exported as `os` | Netlink, sockets and the TUN device. It has the product's only `unsafe` code. |
//! | `arctic-dataplane` | re-exported as `dataplane` | The TCP proxy, and the tasks that drive the transports and the tunnel. |
//! | `arctic-agent` | `store`, `reconcile`, `node`, `api`, `ui` | The control plane. It depends on neither of the two crates above. |
//! | `arctic-cli` | `cli`, `compose`, `daemon` | The commands, and the daemon that joins the agent, the data plane and Linux. |
//!
//! `arctic-testing`, `arctic-links` and `arctic-fuzz` serve only tests. Code that exists only for agents of an earlier release
//! is in modules named `compat`.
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
//!  client --> dataplane: proxy --> TLS connection of the pool, or kcp session --> exit --> server
//!                   |    what is not TCP: device --> iptun (WireGuard) --> device, masqueraded
//!  license (pure) --- Entitlement (watch): gates api and reconcile, never the packet path
//! ```
//!
//! Traffic to a peer that cannot be reached directly passes through `node`, which holds the reverse connections and relays.
//!
//! # Where to look
//!
//! | Question | Answer |
//! |---|---|
//! | Where is a route validated? | In `check_route` of `model/service.rs`, for both the API and compose. |
//! | Where is a route stored and ordered? | `store/services.rs` stores it with its service, and `routing::CompiledRoute` orders it. |
//! | Where does a route become an nftables rule? | `reconcile/desired.rs` turns it into a capture, and `kernel/captures.rs` into a rule. |
//! | How does an offer become a route? | `routing/offers.rs` judges it, and `node/cluster/sites.rs` writes the automatic service. |
//! | Where is a policy enforced? | In `Forwarding::check_policy`, which both the proxy's exit and the tunnel's gate call. |
//! | What happens when a gossip record arrives? | `gossip/admit.rs` validates it, and `Member::commit` in `membership/member.rs` stores it. |
//! | Which path leads to a peer? | `link` of `arctic-cluster` chooses it, and `node/reachability` opens it. |
//! | Which uplink does a packet take? | `node/uplinks` chooses the preferred one, and `kcp/session/scheduler.rs` spreads streams. |
//! | How is packet loss detected? | In `kcp/loss.rs` of `arctic-transport`. |
//! | Where does a service get its interface? | `reconcile/network.rs` plans it, and `interface.rs` of `arctic-linux` creates it. |
//!
//! # Instances in one process
//!
//! | Type | Instances |
//! |---|---|
//! | `node::Node`, `store::Store`, `env::Env` | One each, shared through cloned handles. |
//! | `membership::Member`, with its `gossip::Gossip`, `lock::Lock` and `handshake::Responder` | One each once the agent is in a cluster, behind a mutex. |
//! | `link::Link` | One for each peer that this agent has called or been called by. |
//! | `handshake::Initiator` | One for each handshake that this agent starts. |
//! | `reconcile::Reconcile`, `dataplane::Engine` | One each once the agent is in a cluster. |
//! | `kcp` endpoint and socket | One per engine. A pair of peers has one session per direction, plus those of draining processes. |
//! | `routing::Forwarding`, `license::Entitlement` | One current snapshot in a watch channel. Older ones live while a flow uses them. |
//!
//! # What is deliberately absent
//!
//! - Time and randomness come only from `env::Clock` and `Env::rng`, so a simulated node replays exactly. In a real agent,
//!   `Env::rng` reads from the operating system, so its memory holds no seed from which its secrets could be derived.
//! - No code calls a reconciler. Code that wants a change writes to the store.
//! - Arctic edits no other program's configuration, and touches no kernel object that it cannot recognise as its own.
//! - Only three commands start other programs: `agent install` (systemd's tools and useradd), `support bundle` (the tools
//!   whose output it collects) and `dashboard` (a browser).
//! - No lock is held across an await, no queue is unbounded, and no retry is unlimited.

#![forbid(unsafe_code)]

pub use arctic_agent::{api, reconcile, store, ui};
pub use arctic_cli::compose;
pub use arctic_cluster::{gossip, handshake, lock, membership};
pub use arctic_core::{dhcp, model, routing, wire};
pub use arctic_dataplane as dataplane;
pub use arctic_host::{env, kernel};

pub mod license;

/// The operator's commands.
pub mod cli {
    pub use arctic_cli::cli::*;

    /// Runs a command with the license keys of this build.
    pub fn run(cli: &Cli) -> std::process::ExitCode {
        arctic_cli::cli::run(cli, crate::license::TrustRoots::embedded().into())
    }
}

/// The state machines of the IP tunnel.
pub mod iptun {
    pub use arctic_transport::{Way, iptun::*};
}

/// The control plane of an agent: its lifecycle, and the tasks that do I/O for its state machines.
pub mod node {
    pub use arctic_agent::node::*;

    /// Backups of one host.
    pub mod backup {
        pub use arctic_agent::node::backup::*;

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
        pub use arctic_cli::daemon::*;

        /// Runs the agent with the license keys of this build. It takes over from the process `replaces`, if one is given.
        pub async fn run(replaces: Option<u32>) -> Result<(), DaemonError> {
            arctic_cli::daemon::run(replaces, crate::license::TrustRoots::embedded().into()).await
        }
    }
}

/// Access to Linux (netlink, sockets and the TUN device), and process-wide helpers such as logging.
pub mod os {
    pub use arctic_host::{log, race, recent, system::*};
    pub use arctic_linux::*;
}
