//! The drivers of an agent, which read clocks, perform I/O and feed the state machines. The daemon and the simulator
//! both call [`Node::start`] and [`Node::run`].
//!
//! | Module | Job |
//! |---|---|
//! | `process` | Settings, files, the lifecycle, and the handover during a reload |
//! | `state` | Shared state: the identity, the gossip state machine and the handle to the engines |
//! | `reachability` | The link to each peer, with its direct, reverse and relayed connections |
//! | `cluster` | Membership, handshakes, gossip, the license and the cluster lock |
//! | `uplinks` | The state of the host's uplinks, and the choice of the preferred one |
//! | `apply` | The reconcilers and the engines |
//! | `throttling` | The detection of throttled UDP, which steers `auto` |
//! | `events` | The event log and the audit log |
//! | `diagnostics` | `ping`, `perf`, `test`, `flows`, `doctor`, and the figures of each peer |
//! | `usage` | The record of who used the links |
//! | `reports` | The problems and uplinks that each host reports to the administrators |
//! | `notifications` | The webhooks, and the messages that are posted to them |
//!
//! Each job has a type whose fields list all of its dependencies. None of these types depends on [`Node`], which builds
//! them here, runs their drivers in `run.rs`, and hands them to the API in `parts.rs`.

#![forbid(unsafe_code)]

mod apply;
mod cluster;
mod diagnostics;
mod events;
mod gateway;
mod notifications;
mod operations;
mod parts;
mod process;
mod reachability;
mod reports;
mod run;
mod state;
#[cfg(test)]
mod tests;
mod throttling;
mod uplinks;
pub mod usage;

pub use apply::{applied::overridden, confirm::confirming_peers};
pub use apply::{boot::install_stored_guards, kernel::clear_kernel_state};
pub(crate) use cluster::gossip::SyncOutcome;
pub use cluster::sites::{
    InlinePacket, InlineReport, InlineTraffic, RuleContext, consent_warnings, first_policy_warning, hiding_warnings,
    inline_addresses_for, publish_policy, refused_routes,
};
pub use cluster::{
    invite::Invited,
    join::{AddPeer, Added, examine::Examined},
    lock::{LockOptions, LockView},
    membership::{
        bootstrap::{BootstrapRequest, Bootstrapped},
        init::ClusterInit,
        progress::{JOIN_ABANDONED, JOIN_KEPT},
    },
    reinstalled::{HostMarks, reinstall_advice},
    view::PeerHealth,
};
pub use diagnostics::doctor::certificate::validity as certificate_validity;
pub use diagnostics::doctor::gaps::Gaps;
pub use diagnostics::figures::{PeerFigures, PeerInterval, Transfer, bits_per_s};
pub use diagnostics::perf::{Load, MeasuredCall};
pub use diagnostics::{decisions, flows, probe};
pub use diagnostics::{
    perf::{Measured, PerfOptions},
    ping::Plane,
};
pub(crate) use events::log::EventLog;
pub use events::{
    audit::AuditEntry,
    history::{History, Numbered},
    kinds::EVENT_TYPES,
    log::Event,
};
pub use notifications::{Notifier, Webhook};
#[cfg(any(test, feature = "test-support"))]
pub use process::identity::mint as mint_identity;
pub use process::{
    backup,
    config::{Config, ConfigError, LogFormat, SETTINGS, is_public_address},
    data_dir::{DataDirError, check_data_dir, lock_data_dir, made_in},
    handover,
    identity::Identity,
    recovery::RecoveryToken,
    startup::{OldMembers, StartError, check_upgrade, stored_membership},
    supervisor::notify_stopping,
};
#[cfg(any(test, feature = "test-support"))]
pub use reachability::link::Need;
pub use reachability::{links::Inbound, switched::Prefixed};
pub use reachability::{
    peer_client::{PeerAnswer, PeerRequest, SWITCHED_PROTOCOL},
    relay::Purpose as RelayPurpose,
    requests::MAYBE_DONE_HINT,
    switched::Switched,
};
pub use reports::report::is_advisory;
pub use reports::{Host, Reports};
pub use run::RunError;
pub use uplinks::{Interfaces, UplinkStatus};

use apply::Apply;
use arctic_cluster::license::TrustRoots;
use arctic_core::model::Findings;
use arctic_host::env::Env;
use arctic_store::Store;
use cluster::Cluster;
use diagnostics::Diagnostics;
pub use events::kinds::{NewEvent, PolicyChange, RemovedRules};
use events::observe::Observer;
use process::{data_dir, handover::Predecessors, identity};
use reachability::Reachability;
use state::Shared;
use std::sync::Arc;
use throttling::ThrottleWatcher;
use uplinks::Uplinks;

/// The control plane of a running agent. A clone is another handle to the same agent.
#[derive(Clone)]
pub struct Node {
    inner: Arc<Inner>,
}

struct Inner {
    shared: Shared,
    predecessors: Arc<Predecessors>,
    reachability: Arc<Reachability>,
    cluster: Cluster,
    apply: Apply,
    observer: Arc<Observer>,
    diagnostics: Diagnostics,
    throttling: Arc<ThrottleWatcher>,
    uplinks: Arc<Uplinks>,
    reports: Arc<Reports>,
    notifier: Arc<Notifier>,
}

impl Node {
    /// Opens the data directory, reads the identity, and verifies the stored license before anything else happens.
    pub async fn start(env: Env, config: Config, trust_roots: TrustRoots) -> Result<Self, StartError> {
        data_dir::create(&config.data_dir)?;
        backup::complete_restore(&config.data_dir).map_err(StartError::Restore)?;
        let identity = identity::load(&config.data_dir)?;
        let findings = Findings::default();
        let store = Store::open_telling(&config.data_dir.join("arctic.db"), findings.clone())?;

        let shared = Shared::new(env, config, store, findings, trust_roots);
        if !shared.config.records_clients {
            shared.record.hide_clients();
        }
        let predecessors = Arc::default();
        let reachability = Reachability::new(&shared);
        let cluster = Cluster::new(&shared, &reachability);
        let observer = Observer::new(&shared, &cluster.health, &cluster.cluster_lock);
        let uplinks = Uplinks::new(&shared, &reachability);
        let diagnostics = Diagnostics::new(&shared, &reachability, &cluster.health, &uplinks);
        let throttling = ThrottleWatcher::new(&shared, &reachability, &diagnostics.perf);
        let apply = Apply::new(&shared, &reachability, &predecessors, &uplinks);

        let reports = Reports::new(&shared, &reachability, &cluster, &diagnostics, &uplinks);
        let notifier = Notifier::new(&shared, &reachability, &reports);
        cluster.membership.resume(identity).await?;
        let inner = Inner {
            shared,
            predecessors,
            reachability,
            cluster,
            apply,
            observer,
            diagnostics,
            throttling,
            uplinks,
            reports,
            notifier,
        };
        Ok(Self { inner: Arc::new(inner) })
    }

    /// Marks this agent as the joining side until the result is dropped. If neither side of a handshake has peers, the
    /// joining side takes the other's cluster policy.
    pub fn joining(&self) -> impl Send + use<> {
        self.inner.cluster.handshakes.joins.token()
    }

    /// Returns a token that is cancelled if the agent must start again once it has stopped.
    pub fn restart_request(&self) -> tokio_util::sync::CancellationToken {
        self.inner.cluster.membership.restart.clone()
    }

    /// Returns a future that keeps recording the usage of the old process of a reload until `drained` is cancelled.
    pub fn record_usage_until(&self, drained: tokio_util::sync::CancellationToken) -> impl Future<Output = ()> + use<> {
        self.inner.shared.recorder.clone().record_usage_until(drained)
    }

    /// Returns the name and the license that an agent had before it lost its database.
    pub fn lost_membership(&self) -> Option<(Option<String>, serde_json::Value)> {
        let saved = self.inner.shared.guards.read().filter(|_| self.identity().is_none())?;
        Some((saved.name, saved.license?))
    }
}
