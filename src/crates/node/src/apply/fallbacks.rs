//! Finds out whether the default route reaches the private networks of this host's routes (dataplane.md §10).
//!
//! A target peer publishes its addresses in those networks. If it proves its key at one of them by plain routing, the
//! traffic for that network may fall back to the default route.

use crate::{
    reachability::Reachability,
    state::{LocalPeer, Shared, SharedMember},
};
use arctic_cluster::membership::site_record;
use arctic_core::{
    model::{Endpoint, PeerId, Refused, Route, RouteKind, ServiceId, ServiceRecord, is_older},
    routing::{Fallback, FallbackFacts, Inherited, PlainRoutes, Proofs, is_default_route},
    wire::record::PeerBody,
};
use arctic_host::env::Env;
use arctic_reconcile::read_plain_routes;
use arctic_store::{Store, StoreError, View};
use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    sync::Arc,
    time::Duration,
};
use tokio::{
    sync::{Mutex, watch},
    task::JoinSet,
    time::{Instant, sleep, sleep_until, timeout},
};
use tokio_util::sync::CancellationToken;

const PROOF_INTERVAL: Duration = Duration::from_secs(55);
/// A new route is often still being edited, so nothing for its network goes to the provider at once.
const FIRST_PROOF_AFTER: Duration = Duration::from_secs(3);
/// This ends an attempt before the kernel repeats its SYN, so the provider sees one packet of it.
const CONNECT_WITHIN: Duration = Duration::from_millis(950);
const HANDSHAKE_WITHIN: Duration = Duration::from_secs(5);
/// Traffic that falls back now is held only after this many failures in a row.
const FAILURES_MAX: u32 = 3;
const RETRY_PAUSE: Duration = Duration::from_secs(2);
const PUBLISHES_SINCE: &str = "0.8.0";
const ADDRESSES_MAX: usize = 32;
/// How long an upgraded target may take to publish its addresses.
const PUBLISHED_WITHIN: Duration = Duration::from_secs(10);
/// How long a burst of changes is awaited.
const COALESCE: Duration = Duration::from_millis(100);

/// A peer, and one of its private addresses.
type Candidate = (PeerId, IpAddr);

#[derive(Clone, Copy)]
struct Attempts {
    failures: u32,
    next_at: Instant,
}

#[derive(Default)]
struct Tried {
    attempts: BTreeMap<Candidate, Attempts>,
    /// Since when each service from before the upgrade has lacked an address for a proof.
    unprovable: BTreeMap<ServiceId, Instant>,
}

pub struct Fallbacks {
    env: Env,
    store: Store,
    local: Arc<LocalPeer>,
    member: Arc<SharedMember>,
    reachability: Arc<Reachability>,
    tried: Mutex<Tried>,
    /// The kernel's routes as they were last read, and a watch that shows whether they have changed since.
    routes: Mutex<Option<(Arc<PlainRoutes>, watch::Receiver<()>)>>,
}

/// What the store says about this host's routes.
struct Stored {
    services: Vec<Arc<ServiceRecord>>,
    proofs: Proofs,
    inherited: Inherited,
    /// The addresses that the services' targets have published.
    endpoints: BTreeMap<Candidate, Endpoint>,
    /// The targets that publish none, because they run the previous release.
    earlier: BTreeSet<PeerId>,
}

impl Stored {
    fn read(view: &View<'_>, own: PeerId) -> Result<Self, StoreError> {
        let services = Vec::from_iter(view.service_records()?.iter().filter(|s| s.body.source_peer_id == own).cloned());
        let (mut endpoints, mut earlier) = (BTreeMap::new(), BTreeSet::new());
        for target in BTreeSet::from_iter(services.iter().flat_map(|service| service.body.targets())) {
            let addresses = site_record(view, target)?.routed_addresses.into_iter().take(ADDRESSES_MAX);
            endpoints.extend(
                addresses
                    .filter_map(|at| Some(((target, at.ip()), Endpoint::new(&at.ip().to_string(), at.port()).ok()?))),
            );
            let is_earlier = |body: &PeerBody| is_older(&body.version, PUBLISHES_SINCE);
            earlier.extend(
                view.peer(target)?.and_then(|row| row.body).is_none_or(|body| is_earlier(&body)).then_some(target),
            );
        }
        Ok(Self { services, proofs: view.proofs()?, inherited: view.inherited(own)?, endpoints, earlier })
    }

    fn facts<'a>(&'a self, routes: &'a PlainRoutes) -> FallbackFacts<'a> {
        let direct = self.services.iter().flat_map(|service| {
            let routes = service.body.routes.iter().filter(|route| service.options.is(route.id, RouteKind::Direct));
            routes
                .filter(|route| route.source_cidr.is_none() && route.ports.is_any())
                .filter_map(|route| route.dest_cidr)
        });
        FallbackFacts { routes, proofs: &self.proofs, inherited: &self.inherited, direct: direct.collect() }
    }

    /// Returns the routes whose fallback may depend on a proof.
    fn judged_routes(&self) -> impl Iterator<Item = (&ServiceRecord, &Route)> {
        let judged = self.services.iter().filter(|service| !service.body.fail_closed && !service.options.fail_open);
        judged.flat_map(|service| capturing(service).map(move |route| (&**service, route)))
    }

    fn candidates(&self, facts: &FallbackFacts<'_>, service: &ServiceRecord, route: &Route) -> Vec<Candidate> {
        let parts = facts.doubtful_parts(route);
        let of_targets = self.endpoints.keys().filter(|(peer, _)| service.body.targets().any(|target| target == *peer));
        of_targets.filter(|(_, address)| parts.iter().any(|part| part.contains(address))).copied().collect()
    }
}

fn capturing(service: &ServiceRecord) -> impl Iterator<Item = &Route> {
    service.body.routes.iter().filter(|route| !service.options.is(route.id, RouteKind::Direct))
}

impl Fallbacks {
    pub(super) fn new(shared: &Shared, reachability: &Arc<Reachability>) -> Arc<Self> {
        Arc::new(Self {
            env: shared.env.clone(),
            store: shared.store.clone(),
            local: shared.local.clone(),
            member: shared.member.clone(),
            reachability: reachability.clone(),
            tried: Mutex::default(),
            routes: Mutex::default(),
        })
    }

    /// Returns what becomes of the traffic of each route of these services while Arctic does not carry it.
    pub async fn judge(&self, services: &[&ServiceRecord]) -> Result<Vec<(Route, Fallback)>, Refused> {
        let own = self.local.participant()?.identity.peer_id;
        let stored = self.store.read(|view| Stored::read(view, own))?;
        let routes = match services.iter().any(|service| !service.body.routes.is_empty()) {
            true => self.routes().await?,
            false => return Ok(vec![]),
        };

        let facts = stored.facts(&routes);
        let mut judged = vec![];
        for service in services {
            let judge = |route: &Route| (route.clone(), facts.judge(service, service.options.fail_open, route));
            judged.extend(capturing(service).map(judge));
        }
        Ok(judged)
    }

    pub(crate) async fn drive_proofs(self: Arc<Self>, stop: CancellationToken) {
        let (mut revision, mut routes) = (self.store.revision(), self.env.kernel.route_changes());
        let proving = async {
            loop {
                let next_at = self.prove().await.unwrap_or_else(|e| {
                    tracing::debug!("cannot test plain routing towards the target peers yet: {e}");
                    Some(Instant::now() + PROOF_INTERVAL)
                });
                tokio::select! {
                    biased;
                    Ok(()) = revision.changed() => {}
                    Ok(()) = routes.changed() => {}
                    () = sleep_until(next_at.unwrap_or_else(Instant::now)), if next_at.is_some() => {}
                }
                sleep(COALESCE).await;
                revision.mark_unchanged();
            }
        };
        stop.run_until_cancelled(proving).await;
    }

    /// Makes the attempts that are due, stores what they show, and returns when the next one is due.
    async fn prove(self: &Arc<Self>) -> Result<Option<Instant>, Refused> {
        let tried = &mut *self.tried.lock().await;
        let own = self.local.participant()?.identity.peer_id;
        let stored = self.store.read(|view| Stored::read(view, own))?;
        if stored.judged_routes().next().is_none() && stored.proofs.addresses.is_empty() {
            return Ok(None);
        }

        let routes = self.routes().await?;
        let facts = stored.facts(&routes);
        let mut urgent = BTreeSet::from_iter(stored.proofs.addresses.iter().copied());
        let mut wanted = BTreeSet::new();
        for (service, route) in stored.judged_routes() {
            let candidates = stored.candidates(&facts, service, route);
            urgent.extend(candidates.iter().filter(|_| facts.is_unexamined(service.id, route)));
            wanted.extend(candidates);
        }

        let mut proofs = Proofs { addresses: &stored.proofs.addresses & &wanted, ..stored.proofs.clone() };
        tried.attempts.retain(|candidate, _| wanted.contains(candidate));
        for candidate in wanted.difference(&urgent) {
            let first = Attempts { failures: 0, next_at: Instant::now() + FIRST_PROOF_AFTER };
            tried.attempts.entry(*candidate).or_insert(first);
        }
        for (candidate, is_proven) in self.attempt(tried, &stored, wanted).await {
            let failures = if is_proven { 0 } else { tried.attempts[&candidate].failures + 1 };
            let is_open = urgent.contains(&candidate) && (1..FAILURES_MAX).contains(&failures);
            let next_at = Instant::now() + if is_open { RETRY_PAUSE } else { PROOF_INTERVAL };
            tried.attempts.insert(candidate, Attempts { failures, next_at });

            if is_proven {
                proofs.addresses.insert(candidate);
            } else if failures >= FAILURES_MAX {
                proofs.addresses.remove(&candidate);
            }
        }

        self.conclude(tried, &stored, &facts, proofs).await?;
        let awaited =
            tried.unprovable.values().map(|since| (*since + PUBLISHED_WITHIN).max(Instant::now() + RETRY_PAUSE));
        Ok(tried.attempts.values().map(|attempts| attempts.next_at).chain(awaited).min())
    }

    async fn routes(&self) -> Result<Arc<PlainRoutes>, Refused> {
        let mut known = self.routes.lock().await;
        if let Some((routes, _)) = known.as_ref().filter(|(_, changes)| !changes.has_changed().unwrap_or(false)) {
            return Ok(routes.clone());
        }
        let changes = self.env.kernel.route_changes();
        let routes = Arc::new(read_plain_routes(&*self.env.kernel).await.map_err(Refused::internal)?);
        Ok(known.insert((routes, changes)).0.clone())
    }

    /// Tries the candidates that are due. A peer that is down proves nothing either way.
    async fn attempt(
        self: &Arc<Self>,
        tried: &mut Tried,
        stored: &Stored,
        wanted: BTreeSet<Candidate>,
    ) -> Vec<(Candidate, bool)> {
        let (now, mut attempts) = (Instant::now(), JoinSet::new());
        for candidate in wanted {
            let known = tried.attempts.entry(candidate).or_insert(Attempts { failures: 0, next_at: now });
            if known.next_at > now {
                continue;
            }
            known.next_at = now + RETRY_PAUSE;
            if self.member.is_healthy(candidate.0) {
                let (fallbacks, endpoint) = (self.clone(), stored.endpoints[&candidate].clone());
                attempts.spawn(async move { (candidate, fallbacks.reaches(candidate.0, &endpoint).await) });
            }
        }
        attempts.join_all().await
    }

    async fn reaches(&self, peer: PeerId, endpoint: &Endpoint) -> bool {
        let Ok(Ok(stream)) = timeout(CONNECT_WITHIN, self.env.net.connect(endpoint)).await else { return false };
        timeout(HANDSHAKE_WITHIN, self.reachability.prove(peer, stream)).await.unwrap_or(false)
    }

    /// Stores the proofs, and settles the routes from before the upgrade.
    async fn conclude(
        &self,
        tried: &mut Tried,
        stored: &Stored,
        facts: &FallbackFacts<'_>,
        mut proofs: Proofs,
    ) -> Result<(), Refused> {
        let is_settled = |candidate: &Candidate| {
            proofs.addresses.contains(candidate)
                || tried.attempts.get(candidate).is_some_and(|known| known.failures >= FAILURES_MAX)
        };
        let (mut examined, mut unprovable) = (vec![], BTreeSet::new());
        for (service, route) in stored.judged_routes().filter(|(service, route)| facts.is_unexamined(service.id, route))
        {
            let candidates = stored.candidates(facts, service, route);
            if !facts.can_examine(route) {
                // The uplink may only be down, so the failures say nothing about where it leads.
                continue;
            }
            if candidates.is_empty() && !facts.doubtful_parts(route).is_empty() {
                unprovable.insert((service.id, route.id));
            } else if candidates.iter().all(is_settled) {
                examined.push((service.id, route.id));
            }
        }

        // The option stands for all routes of a service. Where it would open more, the route itself stays open instead.
        let changes_nothing_else = |service: &&Arc<ServiceRecord>| {
            let is_open = |route: &Route| unprovable.contains(&(service.id, route.id));
            let is_harmless = |route: &Route| {
                route.dest_cidr.is_some_and(|dest| !is_default_route(dest)) && facts.doubtful_parts(route).is_empty()
            };
            let is_heard =
                service.body.targets().all(|peer| self.member.is_healthy(peer) && !stored.earlier.contains(&peer));
            is_heard
                && !service.body.automatic
                && capturing(service).any(is_open)
                && capturing(service).all(|route| is_open(route) || is_harmless(route))
        };
        let mut opened = Vec::from_iter(stored.services.iter().filter(changes_nothing_else).cloned());
        tried.unprovable.retain(|id, _| opened.iter().any(|service| service.id == *id));
        opened.retain(|service| {
            tried.unprovable.entry(service.id).or_insert_with(Instant::now).elapsed() >= PUBLISHED_WITHIN
        });
        proofs.examined.extend(examined);
        if proofs == stored.proofs && opened.is_empty() {
            return Ok(());
        }

        let author = self.local.participant()?.identity.clone();
        let writing = self.store.write_as_member(move |tx| -> Result<(), Refused> {
            for service in opened {
                let Some(mut record) = tx.service_record(service.id)?.filter(|now| now.version == service.version)
                else {
                    continue;
                };
                record.options.fail_open = true;
                proofs.examined.extend(record.body.routes.iter().map(|route| (service.id, route.id)));
                tx.put_service_record(&author, record)?;
                tracing::info!(
                    "service {} now fails open, because its target has no address in its networks",
                    service.body.name
                );
            }
            Ok(tx.set_proofs(&proofs)?)
        });
        writing.await
    }
}
