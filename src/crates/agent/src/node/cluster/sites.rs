//! Keeps this host's automatic services in line with the networks that other peers offer, and publishes its policy
//! (sites.md).

mod policy;
mod report;
mod routing;

pub use report::{OfferStatus, SeenOffer};

use crate::{
    node::{
        reachability::Reachability,
        state::{Ids, LocalPeer, Participant, Shared},
    },
    store::{Author, Store, StoreError, Tx, View, default_service_name, mint_service_id},
};
use arctic_cluster::{
    license::EndpointGroup,
    membership::{self, AutomaticPlan, Barred, Grants, HostRouting, PlanOptions, published_policy},
};
use arctic_core::{
    model::{Findings, PeerId, Refused, Rng, ServiceBody, UnixTime},
    routing::Offer,
    wire::record::kind,
};
use arctic_host::env::Env;
use ipnet::IpNet;
use routing::RoutingWatch;
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};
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
    routing: RoutingWatch,
}

impl Sites {
    pub fn new(shared: &Shared, reachability: &Reachability) -> Arc<Self> {
        let Shared { env, store, local, ids, findings, .. } = shared;
        Arc::new(Self {
            env: env.clone(),
            store: store.clone(),
            local: local.clone(),
            ids: ids.clone(),
            findings: findings.clone(),
            routing: RoutingWatch::new(env.kernel.clone(), reachability.proven_addresses()),
        })
    }

    pub async fn drive_sites(self: Arc<Self>, stop: CancellationToken) {
        let (mut revision, mut license) = (self.store.revision(), self.local.entitlement_watch());
        let mut host = self.env.kernel.changes();
        let (mut routes, mut proven) = (self.env.kernel.route_changes(), self.routing.proven.clone());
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
                Ok(()) = routes.changed() => {}
                Ok(()) = proven.changed() => {}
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
        if may_write && !self.store.read(|v| membership::grants_to_copy(v, own))?.is_empty() {
            let author = participant.identity.clone();
            self.store.write_as_member(move |tx| copy_grants(tx, &author)).await?;
        }
        if !may_write || !has_site {
            return Ok(());
        }
        let (host, now) = (self.read_host(own).await?, self.env.clock.unix());
        let (planned, peers) =
            self.store.read::<_, StoreError>(|v| Ok((plan(v, &participant, &host, now)?, v.trusted_peers()?)))?;
        self.findings.set("sites", report::findings(&planned, &peers));
        if planned.services.changes_nothing() {
            return Ok(());
        }
        let mut rng = self.ids.fork_rng();
        let write = self.store.write_as_member(move |tx| {
            // The plan is made again, because the records may have changed since they were read.
            apply(tx, &participant.identity, plan(tx, &participant, &host, now)?.services, now, &mut rng)
        });
        write.await
    }

    async fn read_host(&self, own: PeerId) -> Result<Host, Refused> {
        let (sites, grants) =
            self.store.read::<_, StoreError>(|v| Ok((membership::sites(v)?, membership::grants(v)?)))?;
        let accepts = sites.get(&own).is_some_and(|site| site.accept_routes);
        let judged = sites.into_keys().filter(|peer| accepts && needs_routing(*peer, own, &grants));
        let judged: BTreeSet<PeerId> = judged.collect();
        let attached = self.env.kernel.read_host().await.map_err(Refused::internal)?.networks();
        let routing = self.routing.read(&judged, &attached).await.map_err(Refused::internal)?;
        Ok(Host { attached, routing, judged })
    }
}

/// What the kernel contributes to a plan.
struct Host {
    attached: BTreeSet<IpNet>,
    routing: HostRouting,
    /// The members for which `routing` was read.
    judged: BTreeSet<PeerId>,
}

struct Planned {
    services: AutomaticPlan,
    barred: BTreeMap<Offer, Barred>,
}

fn plan(view: &View<'_>, participant: &Participant, host: &Host, now: UnixTime) -> Result<Planned, StoreError> {
    let (services, license, own) = (view.services()?, &participant.entitlement, participant.identity.peer_id);
    let allowed = license.check(EndpointGroup::CreateOrUpdate, false).map_or(0, |()| license.document.max_services());
    let spare = (allowed as usize).saturating_sub(services.len());
    let (mut sites, grants, record) =
        (membership::sites(view)?, membership::grants(view)?, membership::site_record(view, own)?);
    let accepts = record.site.accept_routes;
    let is_outdated =
        accepts && sites.keys().any(|peer| needs_routing(*peer, own, &grants) && !host.judged.contains(peer));
    view.trusted_peers()?.iter().for_each(|member| _ = sites.entry(member.peer_id).or_default());
    let barred = if accepts {
        membership::barred_offers(own, &sites, &grants, &services, &host.routing)
    } else {
        BTreeMap::new()
    };
    for (&peer, site) in &mut sites {
        site.advertise.retain(|&network| !barred.contains_key(&Offer { network, peer }));
    }
    let options = PlanOptions { fail_closed: accepts && record.fail_closed, granted: grants.into_keys().collect() };
    let mut services = options.plan(own, &sites, &services, &host.attached, spare, now);
    if is_outdated {
        // A record has arrived since the kernel was read. It causes another pass.
        services = AutomaticPlan { offers: services.offers, ..AutomaticPlan::default() };
    }
    Ok(Planned { services, barred })
}

/// Returns whether the host `own` compares the offers of `peer` with its kernel's routes.
fn needs_routing(peer: PeerId, own: PeerId, grants: &Grants) -> bool {
    peer.is_restricted() && peer != own && !grants.contains_key(&peer)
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

fn copy_grants(tx: &Tx<'_>, author: &Author) -> Result<(), StoreError> {
    let missing = membership::grants_to_copy(&**tx, author.peer_id)?;
    missing.iter().try_for_each(|(id, grant)| tx.put_own(author, kind::GRANT, id, grant).map(drop))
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
