//! The beginning and the end of this peer's membership in a cluster.

pub(crate) mod bootstrap;
pub(crate) mod init;
mod leave;
pub(crate) mod progress;

use super::{
    gossip::GossipDriver,
    join::Handshakes,
    licensing::{Licensed, Licensing},
    lock::ClusterLock,
    upkeep::StoreUpkeep,
};
use crate::{
    process::{
        backup,
        config::Config,
        identity::Identity,
        lifecycle::Lifecycle,
        startup::{StartError, verified_license},
    },
    reachability::Reachability,
    state::{Ids, LocalPeer, Shared, SharedMember},
};
use arctic_core::model::Endpoint;
use arctic_host::env::Env;
use arctic_store::{GuardFile, Store, StoreError};
use std::sync::{Arc, Mutex};
use tokio_util::sync::CancellationToken;

/// Bootstraps this peer, resumes its membership after a restart, starts a new cluster, and leaves one.
pub struct Membership {
    env: Env,
    config: Arc<Config>,
    store: Store,
    guards: Arc<GuardFile>,
    lifecycle: Arc<Lifecycle>,
    local: Arc<LocalPeer>,
    member: Arc<SharedMember>,
    ids: Arc<Ids>,
    reachability: Arc<Reachability>,
    licensing: Arc<Licensing>,
    upkeep: Arc<StoreUpkeep>,
    handshakes: Arc<Handshakes>,
    gossip: Arc<GossipDriver>,
    cluster_lock: Arc<ClusterLock>,
    join: Mutex<Option<progress::Join>>,
    /// The endpoints at which an unfinished join looks for the inviter.
    inviter: Mutex<Vec<Endpoint>>,
    /// Is cancelled if the agent must start again once it has stopped.
    pub restart: CancellationToken,
}

impl Membership {
    pub fn new(
        shared: &Shared,
        reachability: &Arc<Reachability>,
        licensing: &Arc<Licensing>,
        upkeep: &Arc<StoreUpkeep>,
        handshakes: &Arc<Handshakes>,
        gossip: &Arc<GossipDriver>,
        cluster_lock: &Arc<ClusterLock>,
    ) -> Arc<Self> {
        Arc::new(Self {
            env: shared.env.clone(),
            config: shared.config.clone(),
            store: shared.store.clone(),
            guards: shared.guards.clone(),
            lifecycle: shared.lifecycle.clone(),
            local: shared.local.clone(),
            member: shared.member.clone(),
            ids: shared.ids.clone(),
            reachability: reachability.clone(),
            licensing: licensing.clone(),
            upkeep: upkeep.clone(),
            handshakes: handshakes.clone(),
            gossip: gossip.clone(),
            cluster_lock: cluster_lock.clone(),
            join: Mutex::default(),
            inviter: Mutex::default(),
            restart: CancellationToken::new(),
        })
    }

    /// Completes a departure from the cluster that was interrupted when the agent stopped.
    async fn finish_leaving(&self) -> Result<(), StoreError> {
        if self.store.read(|v| v.is_leaving())? {
            tracing::warn!("this agent was stopped while it was leaving its cluster; completing the departure now");
            self.store.write(|tx| tx.clear_membership()).await?;
        }
        Ok(())
    }

    /// Resumes the cluster membership that is recorded in the store, if there is one.
    pub async fn resume(&self, identity: Option<Identity>) -> Result<(), StartError> {
        self.finish_leaving().await?;
        let (cluster, license, kept) =
            self.store.read::<_, StoreError>(|v| Ok((v.cluster()?, v.license()?, v.license_clock()?)))?;
        if cluster.is_none() {
            if let Some(saved) = self.guards.read() {
                // A host that has left its cluster keeps its version counter, so 0 means that the database was lost.
                if self.store.read(|v| v.own_version())? == 0
                    && identity.is_some_and(|own| own.peer_id == saved.peer_id)
                {
                    tracing::warn!(
                        "this host has lost its database, and keeps the policies and fail-closed routes in guards.json"
                    );
                } else {
                    self.guards.remove()?;
                }
            }
            return Ok(());
        }
        let identity = Arc::new(identity.ok_or(StartError::IdentityMissing)?);
        let license = verified_license(&license.ok_or(StartError::LicenseMissing)?, self.local.trust_roots());
        if let Err(StartError::License { license_id, key_id, reason }) = &license {
            tracing::error!(
                license = license_id,
                key = key_id,
                reason,
                "cannot start because the stored license was rejected"
            );
        }
        let license = Arc::new(license?);
        if !self.store.read(|v| backup::belongs_to(v, &identity))? {
            return Err(StartError::IdentityOfAnother { peer_id: identity.peer_id });
        }
        self.upkeep.write_start(&identity, license.license_id()).await?;
        self.upkeep.report_behind()?;
        let licensed = self.licensing.resumed(license, kept);
        self.resume_join(identity.peer_id);
        self.begin_membership(identity, licensed);
        Ok(())
    }

    /// Activates this agent's membership in a cluster. The identity is published last, because the background tasks of
    /// the cluster protocols start as soon as they see it.
    fn begin_membership(&self, identity: Arc<Identity>, licensed: Licensed) {
        self.licensing.begin_license(licensed);
        self.cluster_lock.begin_lock(identity.peer_id);
        self.local.set_identity(Some(identity));
    }

    /// Clears the cluster state that this agent holds in memory, after it has left its cluster and its database has
    /// been emptied.
    fn end_membership(&self) {
        self.end_join();
        self.handshakes.forget_context();
        self.cluster_lock.end_lock();
        self.licensing.end_license();
        self.local.set_identity(None);
    }
}
