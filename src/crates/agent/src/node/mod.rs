//! The drivers: they read clocks, move bytes and feed the machines. [`Node::start`] and [`Node::run`] are the same for
//! the daemon and the simulator.

mod addresses;
mod applied;
mod ask;
mod audit;
pub mod backup;
mod bootstrap;
mod bypass;
mod config;
mod confirm;
#[doc(hidden)]
pub mod data_dir;
mod datagrams;
mod doctor;
mod events;
mod examine;
mod gossip;
pub mod handover;
mod history;
#[doc(hidden)]
pub mod identity;
mod init;
mod invite;
mod join;
#[doc(hidden)]
pub mod kernel;
mod licensing;
mod lock;
mod observe;
mod paths;
mod peer_client;
mod perf;
#[doc(hidden)]
pub mod recovery;
mod relay;
mod removal;
mod restored;
mod reverse;
mod run;
mod settle;
#[doc(hidden)]
pub mod supervisor;
#[cfg(test)]
mod tests;
mod view;

pub use audit::AuditEntry;
pub use bootstrap::{BootstrapRequest, Bootstrapped};
pub use config::{Config, ConfigError, LogFormat, OnStop, SETTINGS};
pub use confirm::{CONFIRM_MAX, CONFIRM_MIN};
pub use data_dir::{DataDirError, check_data_dir, made_in};
pub use events::{EVENT_TYPES, Event, EventLog, News};
pub use examine::Examined;
pub use gossip::{MAYBE_DONE_HINT, SyncOutcome};
pub use history::{History, Numbered};
#[cfg(test)]
pub(crate) use identity::mint as mint_identity;
pub use identity::{Identity, IdentityError};
pub use init::ClusterInit;
pub use invite::Invited;
pub use join::{AddPeer, Added};
pub use lock::{LockOptions, LockView};
pub use peer_client::{CallError, PeerAnswer, PeerCall, SWITCHED_PROTOCOL};
pub use perf::{Measured, PathPerf, PerfOptions};
pub use recovery::RecoveryToken;
pub use run::RunError;
pub use view::{ClusterView, PeerHealth};

use crate::store::{Store, StoreError};
use arctic_cluster::{
    handshake::Responder,
    license::{Entitlement, LicenseDocument, LicenseError, TrustRoots},
    lock::Lock,
    membership::OwnSettings,
};
use arctic_core::model::{Findings, PeerId, Rng, Transport, lock};
use arctic_host::env::{Choice, Env, FlowFilter, Flows, Traffic};
use peer_client::PeerClient;
use serde_json::Value;
use std::{
    net::SocketAddr,
    sync::{Arc, Mutex, MutexGuard, atomic::AtomicBool},
    time::Duration,
};
use tokio::sync::{Notify, watch};

/// Pause of a driver after the store refused what it wanted.
const STORE_RETRY: Duration = Duration::from_secs(1);
/// Characters of the instance id that tell one start from another.
const START_ID_CHARS: usize = 8;

/// A running node, as its API and its drivers share it. Clones are handles to one node.
#[derive(Clone)]
pub struct Node {
    inner: Arc<Inner>,
}

struct Inner {
    env: Env,
    config: Config,
    store: Store,
    trust_roots: TrustRoots,
    /// Random at each start; tells two live copies of one identity apart.
    instance: String,
    client: PeerClient,
    ids: Mutex<Rng>,
    /// Set while bootstrapped.
    identity: watch::Sender<Option<Arc<Identity>>>,
    /// One bootstrap, renewal, new beginning or departure at a time.
    membership_turn: tokio::sync::Mutex<()>,
    licensing: licensing::Licensing,
    handshakes: join::Handshakes,
    gossip: gossip::Gossiping,
    ways: relay::Ways,
    measuring: perf::Turn,
    lock: Mutex<Option<Lock>>,
    leaving: removal::Leaving,
    reconciling: kernel::Reconciling,
    handover: Arc<handover::Handover>,
    audit: std::sync::OnceLock<History<AuditEntry>>,
    events: EventLog,
    /// Something may have changed that events are about.
    event_wake: Notify,
    findings: Findings,
    /// The disk did not take what a start writes.
    is_start_owed: AtomicBool,
}

/// Why a node does not start. The agent exits with status 1 after logging it.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    #[error(transparent)]
    DataDir(#[from] DataDirError),
    #[error(transparent)]
    Identity(#[from] IdentityError),
    #[error(transparent)]
    Store(#[from] StoreError),
    #[error("an interrupted restore cannot be completed: run `arctic backup restore` again")]
    Restore(#[source] backup::HostBackupError),
    #[error(
        "the database belongs to a cluster, but peer.key is missing: restore it from a backup, or remove the database"
    )]
    IdentityMissing,
    #[error(
        "peer.key is of {peer_id}, which is not the peer that the database belongs to: put the two of one backup together, or remove the database"
    )]
    IdentityOfAnother { peer_id: PeerId },
    #[error("the stored license {license_id} (key {key_id}) is refused: {reason}")]
    License { license_id: String, key_id: String, reason: String },
    #[error("the database belongs to a cluster, but holds no license")]
    LicenseMissing,
}

impl Node {
    /// Opens the data directory, reads the identity, and verifies the stored license before anything else happens.
    pub async fn start(env: Env, config: Config, trust_roots: impl Into<TrustRoots>) -> Result<Self, StartError> {
        let trust_roots = trust_roots.into();
        data_dir::create(&config.data_dir)?;
        backup::complete_restore(&config.data_dir).map_err(StartError::Restore)?;
        let identity = identity::load(&config.data_dir)?;
        let findings = Findings::default();
        let store = Store::open_telling(&config.data_dir.join("arctic.db"), findings.clone())?;
        let instance = format!("{:016x}", env.rng("instance").u64());
        let node = Self {
            inner: Arc::new(Inner {
                client: PeerClient::new(env.clone()),
                ids: Mutex::new(env.rng("ids")),
                events: EventLog::open(&config.data_dir, &instance[..START_ID_CHARS]),
                instance,
                env,
                config,
                store,
                trust_roots,
                identity: watch::Sender::default(),
                membership_turn: tokio::sync::Mutex::default(),
                licensing: Default::default(),
                handshakes: Default::default(),
                gossip: Default::default(),
                ways: Default::default(),
                measuring: Default::default(),
                lock: Mutex::default(),
                leaving: Default::default(),
                reconciling: Default::default(),
                handover: Arc::default(),
                audit: Default::default(),
                event_wake: Notify::new(),
                findings,
                is_start_owed: AtomicBool::new(false),
            }),
        };
        node.finish_leaving().await?;
        node.resume_membership(identity).await?;
        Ok(node)
    }

    /// A peer that was stopped while it left has left.
    async fn finish_leaving(&self) -> Result<(), StoreError> {
        if self.store().read(|v| v.is_leaving())? {
            tracing::warn!("this peer was leaving its cluster when it was stopped; it has left");
            self.store().write(|tx| tx.clear_membership()).await?;
        }
        Ok(())
    }

    async fn resume_membership(&self, identity: Option<Identity>) -> Result<(), StartError> {
        let (cluster, license, kept) =
            self.store().read::<_, StoreError>(|v| Ok((v.cluster()?, v.license()?, v.license_clock()?)))?;
        if cluster.is_none() {
            return Ok(());
        }
        let identity = Arc::new(identity.ok_or(StartError::IdentityMissing)?);
        let license = self.verified_license(&license.ok_or(StartError::LicenseMissing)?)?;
        if !self.store().read(|v| backup::belongs_to(v, &identity))? {
            return Err(StartError::IdentityOfAnother { peer_id: identity.peer_id });
        }
        self.write_start(&identity, license.license_id()).await?;
        self.report_behind()?;
        let licensed = self.resumed(license, kept);
        self.begin_membership(identity, licensed);
        Ok(())
    }

    fn verified_license(&self, document: &Value) -> Result<Arc<LicenseDocument>, StartError> {
        let field = |name: &str| document[name].as_str().unwrap_or("unknown").to_owned();
        let refused = |error: LicenseError| {
            let (license_id, key_id, reason) = (field("license_id"), field("key_id"), error.reason());
            tracing::error!(license = license_id, key = key_id, reason, "the stored license is refused: no start");
            StartError::License { license_id, key_id, reason }
        };
        let license = LicenseDocument::from_value(document).map_err(refused)?;
        license.verify(self.trust_roots()).map_err(refused)?;
        Ok(Arc::new(license))
    }

    pub fn env(&self) -> &Env {
        &self.inner.env
    }
    pub fn config(&self) -> &Config {
        &self.inner.config
    }
    pub fn store(&self) -> &Store {
        &self.inner.store
    }
    pub fn trust_roots(&self) -> &TrustRoots {
        &self.inner.trust_roots
    }
    /// What happened, also before this start.
    pub fn events(&self) -> &EventLog {
        &self.inner.events
    }
    /// What the data planes carried of each service since they started.
    pub fn traffic(&self) -> Traffic {
        self.inner.handover.questions().map(|engines| engines.traffic()).unwrap_or_default()
    }
    /// Who uses services by way of this agent, and who was refused.
    pub fn flows(&self, filter: &FlowFilter) -> Flows {
        self.inner.handover.questions().map(|engines| engines.flows(filter)).unwrap_or_default()
    }
    /// Where a peer has taken what services carry to it, by transport.
    pub fn arrivals_of(&self, peer: PeerId) -> Vec<(Transport, SocketAddr)> {
        self.inner.handover.questions().map(|engines| engines.arrivals(peer)).unwrap_or_default()
    }
    /// What carries new flows to a target where that is left to this agent, and why.
    pub fn choice_for(&self, target: PeerId) -> Option<Choice> {
        self.inner.handover.questions()?.choice(target)
    }
    pub fn handover(&self) -> Arc<handover::Handover> {
        self.inner.handover.clone()
    }
    /// What is wrong with this host now.
    pub fn findings(&self) -> &Findings {
        &self.inner.findings
    }
    /// Tells this start of the agent from others.
    pub fn start_id(&self) -> &str {
        &self.inner.instance[..START_ID_CHARS]
    }
    /// None before bootstrap.
    pub fn identity(&self) -> Option<Arc<Identity>> {
        self.inner.identity.borrow().clone()
    }
    /// None before bootstrap.
    pub fn entitlement(&self) -> Option<Arc<Entitlement>> {
        self.inner.licensing.entitlement.borrow().clone()
    }
    /// Changes with license, state and clock.
    pub fn entitlement_watch(&self) -> watch::Receiver<Option<Arc<Entitlement>>> {
        self.inner.licensing.entitlement.subscribe()
    }
    /// A random stream of its own, for ids and secrets.
    pub fn fork_rng(&self) -> Rng {
        lock(&self.inner.ids).fork()
    }

    /// What the configuration lets this peer say of itself.
    fn own_settings(&self) -> OwnSettings {
        OwnSettings {
            endpoints: self.config().advertise_endpoints.clone(),
            data_ports: self.config().data_ports,
            api_access: self.config().api_access,
        }
    }

    fn client(&self) -> &PeerClient {
        &self.inner.client
    }
    /// Handshakes that others began and did not finish yet.
    #[cfg(test)]
    pub fn open_handshakes(&self) -> usize {
        self.responder().open_sessions()
    }
    fn responder(&self) -> MutexGuard<'_, Responder> {
        lock(&self.inner.handshakes.responder)
    }
}
