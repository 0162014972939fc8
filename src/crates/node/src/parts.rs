//! Access to the parts of a [`Node`]. A caller uses a part directly, as in `node.cluster().sites.offers()`.

use crate::{
    Apply, Cluster, Config, Diagnostics, EventLog, Identity, Node, Notifier, Reachability, Reports, Uplinks,
    events::audit::AuditLog,
    state::{EngineHandle, peers},
    usage::UsageRecord,
};
use arctic_cluster::license::{Entitlement, TrustRoots};
use arctic_core::model::{Findings, PeerId, Rng};
use arctic_host::{env::Env, kernel::Exceptions};
use arctic_reconcile::Status;
use arctic_store::Store;
use std::sync::Arc;
use tokio::sync::watch;

/// The components, each of which has one job.
impl Node {
    pub fn cluster(&self) -> &Cluster {
        &self.inner.cluster
    }

    pub fn reachability(&self) -> &Arc<Reachability> {
        &self.inner.reachability
    }

    pub fn apply(&self) -> &Apply {
        &self.inner.apply
    }

    pub fn uplinks(&self) -> &Uplinks {
        &self.inner.uplinks
    }

    pub fn diagnostics(&self) -> &Diagnostics {
        &self.inner.diagnostics
    }

    pub fn reports(&self) -> &Reports {
        &self.inner.reports
    }

    pub fn notifier(&self) -> &Notifier {
        &self.inner.notifier
    }
}

/// The state that all components share.
impl Node {
    pub fn env(&self) -> &Env {
        &self.inner.shared.env
    }

    pub fn config(&self) -> &Config {
        &self.inner.shared.config
    }

    pub fn store(&self) -> &Store {
        &self.inner.shared.store
    }

    pub fn engines(&self) -> &EngineHandle {
        &self.inner.shared.engines
    }

    pub fn findings(&self) -> &Findings {
        &self.inner.shared.findings
    }

    pub fn events(&self) -> &Arc<EventLog> {
        self.inner.shared.events.log()
    }

    pub fn audit(&self) -> &AuditLog {
        &self.inner.shared.audit
    }

    pub fn usage_record(&self) -> &UsageRecord {
        &self.inner.shared.record
    }

    pub fn exceptions(&self) -> Exceptions {
        self.inner.shared.exceptions.borrow().clone()
    }

    pub fn reconcile_status(&self) -> Status {
        self.find_in_reconcile_status(Status::clone)
    }

    pub fn find_in_reconcile_status<T>(&self, f: impl FnOnce(&Status) -> T) -> T {
        f(&self.inner.shared.status.borrow())
    }

    pub fn fork_rng(&self) -> Rng {
        self.inner.shared.ids.fork_rng()
    }

    pub fn trust_roots(&self) -> &TrustRoots {
        self.inner.shared.local.trust_roots()
    }

    pub fn start_id(&self) -> &str {
        self.inner.shared.local.start_id()
    }

    pub fn identity(&self) -> Option<Arc<Identity>> {
        self.inner.shared.local.identity()
    }

    pub fn peer_id(&self) -> Option<PeerId> {
        self.identity().map(|identity| identity.peer_id)
    }

    pub fn is_contested(&self) -> bool {
        peers::is_contested(self.store())
    }

    pub fn entitlement(&self) -> Option<Arc<Entitlement>> {
        self.inner.shared.local.entitlement()
    }

    pub fn entitlement_watch(&self) -> watch::Receiver<Option<Arc<Entitlement>>> {
        self.inner.shared.local.entitlement_watch()
    }
}
