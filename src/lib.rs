//! Arctic: an agent that carries chosen traffic between sites, and its CLI.
//!
//! This crate holds the two programs and the license keys of the build. Everything else is in the crates under `src/crates`,
//! whose modules it re-exports.
//!
//! # Crates
//!
//! A crate depends only on crates above it in this table. The first three do no I/O and do not depend on tokio or SQLite:
//! time and randomness are arguments of their state machines.
//!
//! | crate | modules | job |
//! |---|---|---|
//! | `arctic-core` | `model`, `wire`, `routing`, `dhcp` | Shared values, signed messages, route selection and the DHCP client. |
//! | `arctic-cluster` | `handshake`, `gossip`, `membership`, `lock`, `license` | The protocols that make hosts a cluster. |
//! | `arctic-transport` | `kcp`, `iptun` | The `kcp` transport and the IP tunnel. |
//! | `arctic-host` | `kernel`, `env`, `log` | Traits for everything outside the process, and the nftables rules as data. |
//! | `arctic-linux` | re-exported as `os` | Netlink, sockets and the TUN device. It has the product's only `unsafe` code. |
//! | `arctic-dataplane` | re-exported as `dataplane` | The TCP proxy, and the tasks that drive the transports and the tunnel. |
//! | `arctic-agent` | `store`, `reconcile`, `node`, `api`, `ui` | The control plane. It depends on neither of the two crates above. |
//! | `arctic-cli` | `cli`, `compose`, `daemon` | The commands, and the daemon that joins the agent, the data plane and Linux. |
//!
//! `arctic-testing` and `arctic-fuzz` serve only tests. Code that exists only for agents of an earlier release is in modules
//! named `compat`.
//!
//! # How a change reaches the traffic
//!
//! ```text
//!  operator                                     peer agent
//!     | arctic CLI / HTTP API                       | peer-signed HTTP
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
//! | question | answer |
//! |---|---|
//! | Where is a route validated? | `check_route` in `model/service.rs`, for the API and for compose |
//! | Where does it become an nft rule? | `reconcile/desired.rs` makes a capture of it, `kernel/captures.rs` the rule |
//! | What happens when a record arrives? | `gossip/admit.rs` judges it; `Member::commit` in `membership/member.rs` stores it |
//! | How is a lost packet found? | `kcp/loss.rs` in `arctic-transport` |
//! | Where is a route stored and compiled? | `store/services.rs` keeps it with its service; `routing::CompiledRoute` orders it |
//! | Where does a service get its interface? | `reconcile/network.rs` plans it, and `interface.rs` in `arctic-linux` creates it |
//!
//! # Glossary
//!
//! | word | means |
//! |---|---|
//! | service | traffic that one peer carries to another: its routes, transport and limit |
//! | route | which packets belong to a service: a source CIDR, a destination CIDR, or both |
//! | capture | a route as the kernel of its source applies it: what matches is marked and led to the agent |
//! | source, exit | the ends of a flow: the peer that captures it, and the service's target, which dials the destination |
//! | kcp | our transport over UDP for paths with loss; built like QUIC, not the KCP protocol |
//! | record | the unit of cluster state: versioned, signed by the peer that owns it; a tombstone once deleted |
//! | registry | one of five groups of records that gossip compares by a digest of its own |
//! | floor | the version up to which an owner has let its tombstones go; itself a record |
//! | voucher | a trusted peer's signed statement of a third one's key and endpoints: grounds for a handshake |
//! | ledger | what `membership` reads and writes in one transaction: the store, or memory in a simulation |
//! | revision | how many commits have changed the store since it was opened; reconcilers wake on it |
//! | entitlement | what the license allows right now |
//! | finding | something that stands in the agent's way, with its cause and a fix; `arctic doctor` shows it |
//!
//! # How many there are
//!
//! | type | a process has |
//! |---|---|
//! | `node::Node`, `store::Store`, `env::Env` | one, shared by clones of a handle |
//! | `membership::Member` with its `gossip::Gossip`, `lock::Lock`, `handshake::Responder` | one each, from membership on; behind a lock that is never held across an await |
//! | `handshake::Initiator` | one a handshake that this agent begins |
//! | `reconcile::Reconcile`, `dataplane::Engine` | one each, from membership on |
//! | `kcp` endpoint and socket | one an engine; sessions one a direction of a pair of peers, and those of retired processes |
//! | `routing::Forwarding`, `license::Entitlement` | one current snapshot in a watch; old ones live while a flow reads them |
//!
//! # What is absent
//!
//! - No clock and no randomness but `env::Clock` and `Env::rng`: a simulated node replays byte for byte. A real agent's
//!   `Env::rng` reads from the operating system, so no seed in its memory gives its secrets away.
//! - Nothing calls a reconciler; whoever wants a change writes to the store.
//! - No external command but those that `agent install` needs (systemd's, useradd) and `support bundle` quotes, no configuration file of another program, no kernel object that is not recognisably ours.
//! - No lock across an await, no unbounded queue, no retry without a limit.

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

/// The agent's drivers and its process.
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

/// Linux, and the services of the process.
pub mod os {
    pub use arctic_host::{log, race, recent, system::*};
    pub use arctic_linux::*;
}
