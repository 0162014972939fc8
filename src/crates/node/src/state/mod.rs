//! The state that several of the agent's components share. Nothing here runs a task or contacts a peer.

mod engines;
mod local;
mod member;
pub(crate) mod peers;

pub(crate) use engines::EngineHandle;
pub(crate) use local::{Ids, not_bootstrapped};
pub(crate) use local::{LocalPeer, Participant};
pub(crate) use member::SharedMember;

use super::{
    events::{Events, audit::AuditLog},
    process::{config::Config, lifecycle::Lifecycle},
    usage::{Recorder, UsageRecord},
};
use arctic_cluster::license::TrustRoots;
use arctic_core::model::Findings;
use arctic_host::{
    env::{Env, UsageMeter},
    kernel::Exceptions,
};
use arctic_reconcile::{CaptureSetting, Status};
use arctic_store::{GuardFile, Store};
use std::{sync::Arc, time::Duration};
use tokio::sync::watch;

/// How long a background task of the agent waits before it retries a failed read or write of the store.
pub(crate) const STORE_RETRY: Duration = Duration::from_secs(1);

/// The shared state from which the agent's components are built. Each constructor clones only the fields that its type
/// uses.
pub struct Shared {
    pub env: Env,
    pub config: Arc<Config>,
    pub store: Store,
    pub guards: Arc<GuardFile>,
    pub capture: Arc<CaptureSetting>,
    /// The exceptions to wide routes that the reconcilers have applied.
    pub exceptions: watch::Sender<Exceptions>,
    /// Counts the TCP connections that the reconcilers have ended, because they opened while the rules were damaged.
    pub escaped: Arc<std::sync::atomic::AtomicU64>,
    pub findings: Findings,
    pub lifecycle: Arc<Lifecycle>,
    pub local: Arc<LocalPeer>,
    pub member: Arc<SharedMember>,
    pub ids: Arc<Ids>,
    pub engines: Arc<EngineHandle>,
    pub usage: Arc<UsageMeter>,
    pub record: Arc<UsageRecord>,
    pub recorder: Arc<Recorder>,
    /// The status that the reconcilers report. It has the default value until they run.
    pub status: Arc<watch::Sender<Status>>,
    pub events: Arc<Events>,
    pub audit: Arc<AuditLog>,
}

impl Shared {
    pub fn new(env: Env, config: Config, store: Store, findings: Findings, trust_roots: TrustRoots) -> Self {
        let config = Arc::new(config);
        let local = Arc::new(LocalPeer::new(&env, config.clone(), trust_roots));
        let (engines, usage) = (Arc::<EngineHandle>::default(), Arc::<UsageMeter>::default());
        let record = Arc::new(UsageRecord::open(&config.data_dir));
        Self {
            lifecycle: Arc::default(),
            member: Arc::new(SharedMember::new(env.clock.clone(), local.clone())),
            ids: Arc::new(Ids::new(&env)),
            capture: Arc::new(CaptureSetting::new(store.clone())),
            guards: Arc::new(GuardFile::new(&config.data_dir, findings.clone())),
            exceptions: watch::Sender::default(),
            escaped: Arc::default(),
            recorder: Arc::new(Recorder::new(env.clock.clone(), usage.clone(), engines.clone(), record.clone())),
            engines,
            usage,
            record,
            status: Arc::default(),
            events: Arc::new(Events::open(&config.data_dir, local.start_id(), env.clock.clone())),
            audit: Arc::new(AuditLog::new(&config.data_dir)),
            env,
            config,
            store,
            findings,
            local,
        }
    }
}
