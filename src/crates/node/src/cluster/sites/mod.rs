//! Keeps this host's automatic services in line with the networks that other peers offer, and publishes its policy
//! (sites.md).

mod consent;
mod duplicates;
mod guard_checks;
mod inline;
mod notes;
mod plan;
mod policy;
mod report;
mod routing;

pub use consent::{consent_warnings, first_policy_warning, refused_routes};
pub use inline::{InlinePacket, InlineReport, InlineTraffic};
pub use notes::hiding_warnings;
pub use plan::inline_addresses_for;
pub use policy::RuleContext;
pub(crate) use report::{OfferStatus, SeenOffer};

use crate::{
    cluster::router_claims::RouterClaims,
    events::{Events, audit::AuditLog},
    reachability::Reachability,
    state::{Ids, LocalPeer, Shared, SharedMember},
};
use arctic_cluster::membership::{self, published_policy};
use arctic_core::{
    model::{Findings, PeerId, Refused},
    wire::record::{Record, kind},
};
use arctic_host::kernel::HostFacts;
use arctic_host::{env::Env, inline::InlineStatus};
use arctic_store::{Author, GuardFile, Store, StoreError, Tx, allowed_to_block};
use plan::{Host, Planned, needs_routing, plan};
use routing::RoutingWatch;
use std::{
    collections::BTreeSet,
    sync::{Arc, Mutex},
    time::Duration,
};
use tokio::{
    sync::watch,
    time::{Instant, sleep, sleep_until},
};
use tokio_util::sync::CancellationToken;

/// How long further changes are awaited, so that a burst of them is handled in one pass.
const COALESCE: Duration = Duration::from_millis(100);
/// After updating its automatic services, a host pauses for this multiple of the time that the update took, so that under load
/// each update covers more changes. Policies and guards are still updated during the pause.
const REST_FACTOR: u32 = 3;
const REST_MAX: Duration = Duration::from_secs(2);
/// The pause before a failed pass is repeated.
const RETRY: Duration = Duration::from_secs(5);
/// How often a host with policy edits from removed administrators checks whether it has caught up and may discard them. It must
/// poll, because heartbeats do not change the store.
const ORPHAN_CHECK_INTERVAL: Duration = Duration::from_secs(2);

pub struct Sites {
    env: Env,
    store: Store,
    guards: Arc<GuardFile>,
    local: Arc<LocalPeer>,
    member: Arc<SharedMember>,
    ids: Arc<Ids>,
    findings: Findings,
    events: Arc<Events>,
    audit: Arc<AuditLog>,
    inline_status: watch::Sender<InlineStatus>,
    last_inline: Mutex<Arc<InlineReport>>,
    routing: RoutingWatch,
    pub router_claims: RouterClaims,
}

impl Sites {
    pub fn new(shared: &Shared, reachability: &Reachability) -> Arc<Self> {
        let Shared { env, store, local, ids, findings, .. } = shared;
        Arc::new(Self {
            env: env.clone(),
            store: store.clone(),
            guards: shared.guards.clone(),
            local: local.clone(),
            member: shared.member.clone(),
            ids: ids.clone(),
            findings: findings.clone(),
            events: shared.events.clone(),
            audit: shared.audit.clone(),
            inline_status: shared.engines.inline_status.clone(),
            last_inline: Mutex::default(),
            routing: RoutingWatch::new(env.kernel.clone(), reachability.proven_addresses()),
            router_claims: RouterClaims::new(shared),
        })
    }

    pub(crate) async fn drive_sites(self: Arc<Self>, stop: CancellationToken) {
        tokio::select! {
            biased;
            () = self.follow_changes(stop) => {}
            never = self.report_inline() => match never {},
        }
    }

    async fn follow_changes(&self, stop: CancellationToken) {
        let (mut revision, mut license) = (self.store.revision(), self.local.entitlement_watch());
        let mut host = self.env.kernel.changes();
        let (mut routes, mut proven) = (self.env.kernel.route_changes(), self.routing.proven.clone());
        let mut rested_at = Instant::now();
        let mut inline = self.inline_status.subscribe();
        loop {
            let pairings = inline.borrow().pairings.clone();
            let kept = self.keep_policy().await.and(self.keep_cluster_policy().await);
            let kept = kept.inspect_err(|e| tracing::warn!("cannot update the policy: {e}"));
            let (began, mut followed) = (Instant::now(), Ok(()));
            let is_resting = began < rested_at;
            if !is_resting {
                followed = self
                    .follow_offers()
                    .await
                    .inspect_err(|e| tracing::warn!("cannot update the automatic services: {e}"));
                rested_at = Instant::now() + (REST_FACTOR * began.elapsed()).min(REST_MAX);
            }
            self.save_guards();
            tokio::select! {
                biased;
                () = stop.cancelled() => return,
                Ok(()) = revision.changed() => {}
                Ok(()) = license.changed() => {}
                Ok(()) = host.changed() => {}
                Ok(()) = routes.changed() => {}
                Ok(()) = proven.changed() => {}
                true = async { inline.wait_for(|status| status.pairings != pairings).await.is_ok() } => {}
                () = self.router_claims.changed() => {}
                () = sleep_until(rested_at), if is_resting => {}
                () = sleep(ORPHAN_CHECK_INTERVAL), if matches!(kept, Ok(true)) => {}
                () = sleep(RETRY), if kept.is_err() || followed.is_err() => {}
            }
            sleep(COALESCE).await;
            revision.mark_unchanged();
        }
    }

    pub fn save_guards(&self) {
        if let Some(own) = self.local.identity() {
            self.guards.save(&self.store, own.peer_id);
        }
    }

    pub async fn follow_offers(&self) -> Result<(), Refused> {
        let Ok(participant) = self.local.participant() else { return Ok(()) };
        let own = participant.identity.peer_id;
        self.report_carriers(own).await?;
        if !self.router_claims.has_seen_host() {
            self.note_addresses(&self.env.kernel.read_host().await.map_err(Refused::internal)?);
        }
        let (has_site, may_write) = self.store.read::<_, StoreError>(|v| {
            let has_site = !v.records_about(kind::SITE, &own.to_string())?.is_empty();
            Ok((has_site, !v.is_contested()? && v.restored_from()?.is_none()))
        })?;
        if may_write && !self.store.read(|v| membership::grants_to_copy(v, own))?.is_empty() {
            let author = participant.identity.clone();
            self.store.write_as_member(move |tx| copy_grants(tx, &author)).await?;
        }
        if !may_write || !has_site && self.store.read(|v| plan::routed_networks(v, own))?.is_empty() {
            return Ok(());
        }
        let (host, now) = (self.read_host(own).await?, self.env.clock.unix());
        let (planned, peers) = allowed_to_block(|| {
            self.store.read::<_, StoreError>(|v| Ok((plan(v, &participant, &host, now)?, v.trusted_peers()?)))
        })?;
        self.findings.set("sites", report::findings(&planned, &peers));
        if !planned.should_apply {
            return Ok(());
        }
        let mut rng = self.ids.fork_rng();
        let write = self.store.write_as_member(move |tx| {
            // The plan is made again, because the records may have changed since they were read.
            plan(tx, &participant, &host, now)?.apply(tx, &participant.identity, now, &mut rng)
        });
        write.await
    }

    fn note_addresses(&self, facts: &HostFacts) {
        self.router_claims
            .note_addresses(facts.links.values().flat_map(|link| link.addresses.iter().copied()).collect());
    }

    async fn read_host(&self, own: PeerId) -> Result<Host, Refused> {
        let (sites, grants) =
            self.store.read::<_, StoreError>(|v| Ok((membership::sites(v)?, membership::grants(v)?)))?;
        let accepts = sites.get(&own).is_some_and(|site| site.accept_routes);
        let judged = sites.keys().copied().filter(|peer| accepts && needs_routing(*peer, own, &grants));
        let judged: BTreeSet<PeerId> = judged.collect();
        let facts = self.env.kernel.read_host().await.map_err(Refused::internal)?;
        self.note_addresses(&facts);
        let up = facts.links.iter().filter(|(_, link)| link.up);
        let addresses: Vec<_> =
            up.flat_map(|(index, link)| link.addresses.iter().map(|address| (*index, *address))).collect();
        let (attached, proven) = (facts.networks(), self.routing.proven.borrow().clone());
        let routing = self.routing.read(&judged, &attached).await.map_err(Refused::internal)?;
        let tunnels = facts.links.iter().filter(|(_, link)| link.mac.is_none()).map(|(index, _)| *index).collect();
        let mut links = None;
        let settings = self.store.read(|v| v.inline_settings(own))?;
        if settings.is_some() {
            links = Some(self.env.kernel.read_uplinks().await.map_err(Refused::internal)?);
        }
        let left_out = settings.zip(links.as_ref()).map_or(0, |(settings, links)| plan::left_out(&settings, links));
        self.findings.set("inline addresses", Vec::from_iter(inline::too_many_addresses(left_out)));
        let pairings = self.inline_status.borrow().pairings.clone();

        let published = self.store.read(|v| membership::site_record(v, own))?.addresses;
        let mut shared = plan::addresses_in_shared_offers(own, &sites, &addresses);
        let mut of_others = vec![];
        for peer in sites.keys().filter(|peer| **peer != own && !shared.is_empty()) {
            of_others.extend(self.store.read(|v| membership::site_record(v, *peer))?.addresses);
        }
        let unconfirmed = self.router_claims.review(shared.clone(), &published, &of_others);
        shared.retain(|address| !unconfirmed.contains(address));

        let port = self.local.own(&self.local.participant()?).api_port.get();
        let routed = plan::addresses_in(&self.store.read(|v| plan::routed_networks(v, own))?, &addresses, port);
        Ok(Host { attached, addresses, routed, shared, tunnels, routing, judged, proven, links, pairings })
    }
}

fn copy_grants(tx: &Tx<'_>, author: &Author) -> Result<(), StoreError> {
    let missing = membership::grants_to_copy(&**tx, author.peer_id)?;
    missing.iter().try_for_each(|(id, grant)| tx.put_own(author, kind::GRANT, id, grant).map(drop))
}

/// Makes this host's `policy` record equal to its policy.
pub fn publish_policy(tx: &Tx<'_>, author: &Author) -> Result<(), StoreError> {
    let (own, id) = (author.peer_id, author.peer_id.to_string());
    match tx.policy(own)? {
        policy if policy == published_policy(&**tx, own)? || tx.is_contested()? => Ok(()),
        // After a restore, publishing could replace a newer record on the peers. Sign the record only to check its size.
        policy if tx.is_behind()? => {
            Ok(Record::sign(&author.key, own, kind::POLICY, &id, 0, serde_json::json!(policy.unwrap_or_default()))
                .map(drop)?)
        }
        Some(policy) => tx.put_own(author, kind::POLICY, &id, &policy).map(drop),
        None => tx.delete_own(author, kind::POLICY, &id).map(drop),
    }
}
