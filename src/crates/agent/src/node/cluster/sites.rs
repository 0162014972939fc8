//! Keeps this host's automatic services in line with the networks that other peers offer, and publishes its policy
//! (sites.md).

mod policy;
mod report;

pub use report::{OfferStatus, SeenOffer};

use crate::{
    node::state::{Ids, LocalPeer, Participant, Shared},
    store::{Author, Store, StoreError, Tx, View, default_service_name, mint_service_id},
};
use arctic_cluster::{
    license::EndpointGroup,
    membership::{self, AutomaticPlan, plan_automatic_services, published_policy},
};
use arctic_core::{
    model::{Findings, Refused, Rng, ServiceBody, UnixTime},
    wire::record::kind,
};
use arctic_host::env::Env;
use ipnet::IpNet;
use std::{collections::BTreeSet, sync::Arc, time::Duration};
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

/// How long further changes are awaited, so that a burst of them is handled in one pass.
const COALESCE: Duration = Duration::from_millis(100);
/// The pause before a failed pass is repeated.
const RETRY: Duration = Duration::from_secs(5);

pub struct Sites {
    env: Env,
    store: Store,
    local: Arc<LocalPeer>,
    ids: Arc<Ids>,
    findings: Findings,
}

impl Sites {
    pub fn new(shared: &Shared) -> Arc<Self> {
        let Shared { env, store, local, ids, findings, .. } = shared;
        Arc::new(Self {
            env: env.clone(),
            store: store.clone(),
            local: local.clone(),
            ids: ids.clone(),
            findings: findings.clone(),
        })
    }

    pub async fn drive_sites(self: Arc<Self>, stop: CancellationToken) {
        let (mut revision, mut license) = (self.store.revision(), self.local.entitlement_watch());
        let mut host = self.env.kernel.changes();
        loop {
            let kept = self.keep_policy().await.inspect_err(|e| tracing::warn!("cannot update the policy: {e}"));
            let followed =
                self.follow_offers().await.inspect_err(|e| tracing::warn!("cannot update the automatic services: {e}"));
            tokio::select! {
                biased;
                () = stop.cancelled() => return,
                Ok(()) = revision.changed() => {}
                Ok(()) = license.changed() => {}
                Ok(()) = host.changed() => {}
                () = sleep(RETRY), if kept.is_err() || followed.is_err() => {}
            }
            sleep(COALESCE).await;
            revision.mark_unchanged();
        }
    }

    async fn follow_offers(&self) -> Result<(), Refused> {
        let Ok(participant) = self.local.participant() else { return Ok(()) };
        let own = participant.identity.peer_id;
        let (has_site, may_write) = self.store.read::<_, StoreError>(|v| {
            let has_site = !v.records_about(kind::SITE, &own.to_string())?.is_empty();
            Ok((has_site, !v.is_contested()? && v.restored_from()?.is_none()))
        })?;
        if !may_write || !has_site {
            return Ok(());
        }
        let (attached, now) = (self.attached().await?, self.env.clock.unix());
        let (planned, peers) =
            self.store.read::<_, StoreError>(|v| Ok((plan(v, &participant, &attached, now)?, v.trusted_peers()?)))?;
        self.findings.set("sites", report::findings(&planned, &peers));
        if planned.changes_nothing() {
            return Ok(());
        }
        let mut rng = self.ids.fork_rng();
        let write = self.store.write_as_member(move |tx| {
            // The plan is made again, because the records may have changed since they were read.
            apply(tx, &participant.identity, plan(tx, &participant, &attached, now)?, now, &mut rng)
        });
        write.await
    }

    async fn attached(&self) -> Result<BTreeSet<IpNet>, Refused> {
        Ok(self.env.kernel.read_host().await.map_err(Refused::internal)?.networks())
    }
}

fn plan(
    view: &View<'_>,
    participant: &Participant,
    attached: &BTreeSet<IpNet>,
    now: UnixTime,
) -> Result<AutomaticPlan, StoreError> {
    let (services, license) = (view.services()?, &participant.entitlement);
    let allowed = license.check(EndpointGroup::CreateOrUpdate, false).map_or(0, |()| license.document.max_services());
    let spare = (allowed as usize).saturating_sub(services.len());
    Ok(plan_automatic_services(
        participant.identity.peer_id,
        &membership::sites(view)?,
        &services,
        attached,
        spare,
        now,
    ))
}

fn apply(tx: &Tx<'_>, author: &Author, plan: AutomaticPlan, now: UnixTime, rng: &mut Rng) -> Result<(), Refused> {
    let put = |id, mut body: ServiceBody| {
        let version = tx.own_version()? + 1;
        body.routes.iter_mut().filter(|route| route.version == 0).for_each(|route| route.version = version);
        tx.put_service(author, id, &body)
    };
    plan.delete.iter().try_for_each(|id| tx.delete_service(author, *id))?;
    let (mut services, peers) = (tx.services()?.to_vec(), tx.trusted_peers()?);
    for (id, mut body) in plan.update {
        if services.iter().any(|old| old.id == id && old.body.target_peer_id != body.target_peer_id) {
            body.name = default_service_name(&body, &peers, &services);
        }
        services.push(put(id, body)?);
    }
    for body in plan.create {
        let name = default_service_name(&body, &peers, &services);
        let id = mint_service_id(&services, author.peer_id, now, rng)?;
        services.push(put(id, ServiceBody { name, ..body })?);
    }
    Ok(())
}

/// Makes this host's `policy` record equal to its policy.
pub(crate) fn publish_policy(tx: &Tx<'_>, author: &Author) -> Result<(), StoreError> {
    let (own, id) = (author.peer_id, author.peer_id.to_string());
    match tx.policy(own)? {
        policy if policy == published_policy(&**tx, own)? || tx.is_contested()? => Ok(()),
        Some(policy) => tx.put_own(author, kind::POLICY, &id, &policy).map(drop),
        None => tx.delete_own(author, kind::POLICY, &id).map(drop),
    }
}
