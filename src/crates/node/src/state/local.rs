//! This peer's identity, and what its license allows.

use crate::process::{config::Config, identity::Identity};
use arctic_cluster::{
    license::{Entitlement, TrustRoots},
    membership::{Own, OwnSettings},
};
use arctic_core::{
    model::{Code, Refused, Rng, lock},
    wire::handshake::default_api_port,
};
use arctic_host::env::Env;
use arctic_store::StoreError;
use std::sync::{
    Arc, Mutex,
    atomic::{AtomicBool, Ordering},
};
use tokio::sync::watch;

/// The length, in characters, of the run ID that event IDs contain. The run ID is a prefix of the agent's random
/// instance ID.
const START_ID_CHARS: usize = 8;

/// This peer's identity, and what its license currently allows. Both are absent while the agent belongs to no cluster.
pub struct LocalPeer {
    config: Arc<Config>,
    trust_roots: TrustRoots,
    /// A random ID that is chosen at each start, so that peers can distinguish two running agents with the same
    /// identity.
    instance: String,
    identity: watch::Sender<Option<Arc<Identity>>>,
    entitlement: watch::Sender<Option<Arc<Entitlement>>>,
    is_leaving: AtomicBool,
    membership_lock: tokio::sync::Mutex<()>,
}

/// A snapshot of the identity and the entitlement of a peer that takes part in a cluster.
pub struct Participant {
    pub identity: Arc<Identity>,
    pub entitlement: Arc<Entitlement>,
}

impl LocalPeer {
    pub fn new(env: &Env, config: Arc<Config>, trust_roots: TrustRoots) -> Self {
        Self {
            config,
            trust_roots,
            instance: format!("{:016x}", env.rng("instance").u64()),
            identity: watch::Sender::default(),
            entitlement: watch::Sender::default(),
            is_leaving: AtomicBool::new(false),
            membership_lock: tokio::sync::Mutex::default(),
        }
    }

    pub fn trust_roots(&self) -> &TrustRoots {
        &self.trust_roots
    }

    pub fn instance(&self) -> &str {
        &self.instance
    }

    /// Returns the ID that distinguishes this run of the agent from others, for example in event IDs.
    pub fn start_id(&self) -> &str {
        &self.instance[..START_ID_CHARS]
    }

    pub fn identity(&self) -> Option<Arc<Identity>> {
        self.identity.borrow().clone()
    }

    pub(crate) fn identity_watch(&self) -> watch::Receiver<Option<Arc<Identity>>> {
        self.identity.subscribe()
    }

    pub(crate) fn set_identity(&self, identity: Option<Arc<Identity>>) {
        self.identity.send_replace(identity);
    }

    pub fn entitlement(&self) -> Option<Arc<Entitlement>> {
        self.entitlement.borrow().clone()
    }

    /// Returns a watch on the entitlement, which changes when the license is renewed and as time passes.
    pub fn entitlement_watch(&self) -> watch::Receiver<Option<Arc<Entitlement>>> {
        self.entitlement.subscribe()
    }

    /// Publishes a new entitlement, and returns the previous one.
    pub(crate) fn set_entitlement(&self, entitlement: Option<Arc<Entitlement>>) -> Option<Arc<Entitlement>> {
        self.entitlement.send_replace(entitlement)
    }

    /// Marks this peer as leaving its cluster. While it is leaving, [`Self::participant`] fails, so neither a handshake
    /// nor gossip changes the store.
    pub fn set_leaving(&self, is_leaving: bool) {
        self.is_leaving.store(is_leaving, Ordering::SeqCst);
    }

    /// Takes the lock that lets only one membership change run at a time: a bootstrap, a license renewal, a new cluster
    /// or a departure.
    pub(crate) async fn membership_lock(&self) -> tokio::sync::MutexGuard<'_, ()> {
        self.membership_lock.lock().await
    }

    /// Returns this peer's identity and entitlement. Fails before the bootstrap, and once this peer has begun to leave
    /// its cluster.
    pub(crate) fn participant(&self) -> Result<Participant, StoreError> {
        let both = self.identity().zip(self.entitlement()).filter(|_| !self.is_leaving.load(Ordering::SeqCst));
        both.map(|(identity, entitlement)| Participant { identity, entitlement }).ok_or(StoreError::NotAMember)
    }

    /// Returns this peer's identity, entitlement and other data in the form that the membership rules in
    /// `arctic_cluster::membership` expect.
    pub fn own<'a>(&'a self, participant: &'a Participant) -> Own<'a> {
        Own {
            author: &participant.identity,
            entitlement: &participant.entitlement,
            licenses: &self.trust_roots,
            api_port: self.config.api_bind.port().try_into().unwrap_or(default_api_port()),
            endpoints_are_set: !self.config.advertise_endpoints.is_empty(),
        }
    }

    /// Returns the settings that this peer publishes in its own record.
    pub(crate) fn own_settings(&self) -> OwnSettings {
        OwnSettings {
            endpoints: self.config.advertise_endpoints.clone(),
            data_ports: self.config.data_ports,
            api_access: self.config.api_access,
        }
    }
}

/// The source of randomness for IDs and secrets.
pub struct Ids(Mutex<Rng>);

impl Ids {
    pub fn new(env: &Env) -> Self {
        Self(Mutex::new(env.rng("ids")))
    }

    /// Returns a new random number generator, independent of all others, for creating IDs and secrets.
    pub fn fork_rng(&self) -> Rng {
        lock(&self.0).fork()
    }
}

pub(crate) fn not_bootstrapped() -> Refused {
    Refused::new(Code::NotBootstrapped, "agent is not bootstrapped")
}
