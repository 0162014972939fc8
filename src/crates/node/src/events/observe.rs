//! Generates events by comparing snapshots of the agent's state whenever the state may have changed. It therefore does
//! not matter whether a change came from the API, gossip, a handshake or a timer.

use super::{
    Events,
    kinds::{
        ChangedRoutes, ClusterMerge, DriftRepair, ForwardingSettings, HealthChange, LicenseChange, LockChange,
        LockHolder, NamedCredential, NamedPeer, NamedService, NewEvent, ServiceOutcome, TargetSwitch, TransportSwitch,
    },
    policy,
};
use crate::{
    cluster::{
        lock::ClusterLock,
        view::{HealthView, PeerHealth},
    },
    state::{EngineHandle, LocalPeer, STORE_RETRY, Shared},
};
use arctic_cluster::{gossip::SILENCE_LIMIT, license::State, policy::PolicyState};
use arctic_core::{
    model::{
        ClientId, ClusterId, CollectMap, Mono, PeerId, PeerStatus, Service, ServiceId, ServiceRecord, Transport,
        UnixTime,
    },
    wire::gossip::Digest,
};
use arctic_host::{
    env::{Choice, Clock},
    kernel::{HostSetting, IpForwarding},
};
use arctic_reconcile::{Condition, ConditionStatus, Reconciler, Status, describe_escaped};
use arctic_store::{Store, StoreError};
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};
use tokio::{
    sync::watch,
    time::{Instant, sleep},
};
use tokio_util::sync::CancellationToken;

/// The hold-down time after the first event about a change in a peer's health. No further health event for that peer is
/// recorded during this time, so that a flapping peer cannot flood the event log.
const HOLD_FIRST: Duration = Duration::from_secs(30);
/// The upper limit of the hold-down time, during which the health events of a flapping peer are suppressed. The
/// hold-down time triples with each health event, and starts again at [`HOLD_FIRST`] once the peer has had no such
/// event for as long as this limit.
const HOLD_LONGEST: Duration = Duration::from_secs(600);
/// How long the health status of a flapping peer must stay unchanged before an event reports it.
const STEADY: Duration = Duration::from_secs(60);
/// The length of the event detection task's pause after a snapshot, as a multiple of the time that it took. The
/// pause is at most `PAUSE_LONGEST`. It keeps a burst of changes from monopolizing the CPU, while a single change is
/// still reported immediately.
const PAUSE_FACTOR: u32 = 3;
const PAUSE_LONGEST: Duration = Duration::from_millis(500);
/// How long the task that detects events sleeps when no event about a flapping peer's health is being held back.
const IDLE_WAIT: Duration = Duration::from_secs(3600);

/// The contents of the store that events are generated from.
#[derive(Debug, Clone, PartialEq, Default)]
struct StoreSnapshot {
    services: BTreeMap<ServiceId, Arc<ServiceRecord>>,
    credentials: BTreeMap<ClientId, CredentialSnapshot>,
    /// The names of the trusted peers, excluding this agent.
    peers: BTreeMap<PeerId, String>,
    own: Option<(PeerId, String)>,
    cluster: Option<ClusterId>,
    aliases: BTreeSet<ClusterId>,
    policy: PolicyState,
}

#[derive(Debug, Clone, PartialEq)]
struct CredentialSnapshot {
    issuer: PeerId,
    rotated_at: Option<UnixTime>,
    description: String,
}

/// A snapshot of all state that events are generated from, except the health of peers.
#[derive(Debug, Clone, PartialEq, Default)]
struct Snapshot {
    held: Arc<StoreSnapshot>,
    lock: Option<(Digest, LockHolder)>,
    license: Option<(State, UnixTime)>,
    conditions: BTreeMap<ServiceId, Vec<Condition>>,
    /// The current target peer of each outgoing service.
    targets: BTreeMap<ServiceId, PeerId>,
    /// The transport that each outgoing `auto` service currently uses for new flows, and the reason for that choice.
    choices: BTreeMap<ServiceId, Choice>,
    /// How often each reconciler has repaired drift.
    drift_repairs: BTreeMap<Reconciler, u64>,
    /// How many TCP connections those repairs have ended, because they were opened while the rules were damaged.
    escaped: u64,
    ip_forwarding: IpForwarding,
}

impl Snapshot {
    /// Returns the event log entries that describe how the agent's state has changed since the snapshot `before`.
    fn events_since(&self, before: &Snapshot) -> Vec<NewEvent> {
        let mut news = Vec::new();
        if !Arc::ptr_eq(&self.held, &before.held) {
            news.extend(self.held.events_since(&before.held));
        }
        if self.lock.as_ref().map(|(token, _)| token) != before.lock.as_ref().map(|(token, _)| token) {
            let change = |(_, holder): &(Digest, LockHolder)| LockChange { lock: holder.clone() };
            news.extend(before.lock.as_ref().map(change).map(NewEvent::ClusterUnlocked));
            news.extend(self.lock.as_ref().map(change).map(NewEvent::ClusterLocked));
        }
        if let Some((state, since)) = self.license
            && before.license.map(|(state, _)| state) != Some(state)
        {
            news.push(NewEvent::LicenseState(LicenseChange { state, since }));
        }

        for (id, conditions) in &self.conditions {
            let old = before.conditions.get(id).map_or(&[][..], Vec::as_slice);
            news.extend(self.condition_events(*id, old, conditions));
        }
        for (id, target) in &self.targets {
            if let (Some(service), Some(old)) = (self.held.services.get(id), before.targets.get(id))
                && old != target
            {
                news.push(NewEvent::ServiceSwitched(TargetSwitch {
                    service: self.held.subject(service),
                    current_target_peer_id: *target,
                    current_target_peer_name: self.held.name_of(*target).map(str::to_owned),
                }));
            }
        }
        for (id, choice) in &self.choices {
            if let (Some(service), Some(old)) = (self.held.services.get(id), before.choices.get(id))
                && old.transport != choice.transport
            {
                news.push(NewEvent::ServiceTransport(TransportSwitch {
                    service: self.held.subject(service),
                    effective_transport: choice.transport,
                    reason: choice.reason.clone(),
                }));
            }
        }

        let mut ended = self.escaped.saturating_sub(before.escaped);
        for (reconciler, repairs) in &self.drift_repairs {
            for _ in before.drift_repairs.get(reconciler).copied().unwrap_or(0)..*repairs {
                let ended_connections = (*reconciler == Reconciler::Firewall).then(|| std::mem::take(&mut ended));
                let message = ended_connections.map(describe_escaped);
                news.push(NewEvent::DriftRepaired(DriftRepair { reconciler: *reconciler, ended_connections, message }));
            }
        }
        news
    }

    /// Returns a `forwarding.enabled` event if this agent process has enabled IP forwarding on the host since the last
    /// such event. The agent counts its changes to IP forwarding, and `reported` is the count at the previous snapshot.
    fn forwarding_event(&self, reported: u64) -> Option<NewEvent> {
        let IpForwarding { turned_on, changes, .. } = &self.ip_forwarding;
        (*changes > reported).then(|| {
            let settings: Vec<_> =
                turned_on.iter().map(|family| HostSetting::forwarding(*family).assignment()).collect();
            NewEvent::ForwardingEnabled(ForwardingSettings { settings: settings.join(" ") })
        })
    }

    fn condition_events(&self, id: ServiceId, old: &[Condition], new: &[Condition]) -> Vec<NewEvent> {
        if old == new {
            return Vec::new();
        }
        let Some(service) = self.held.services.get(&id) else { return Vec::new() };

        let mut news = Vec::new();
        let has_failed = |c: &Condition| c.status == ConditionStatus::Failed && !left_out_by_license(c);
        for failed in new.iter().filter(|c| has_failed(c)) {
            let same = |c: &&Condition| c.reconciler == failed.reconciler;
            let known = old.iter().find(same).is_some_and(|c| (c.status, &c.reason) == (failed.status, &failed.reason));
            if !known {
                news.push(NewEvent::ServiceFailed(ServiceOutcome {
                    service: self.held.subject(service),
                    reconciler: Some(failed.reconciler),
                    reason: failed.reason.clone(),
                    message: failed.message.clone(),
                }));
            }
        }

        // A service with a silent peer fails without a change of its applied version, so detect its recovery separately.
        let has_recovered = old.iter().any(has_failed) && !new.iter().any(has_failed);
        if let Some(version) = applied_version(new)
            && (has_recovered || applied_version(old) != Some(version))
        {
            news.push(NewEvent::ServiceApplied(ServiceOutcome {
                service: NamedService { version, ..self.held.subject(service) },
                reconciler: None,
                reason: "APPLIED".to_owned(),
                message: "every reconciler on this host has applied the service".to_owned(),
            }));
        }
        news
    }
}

impl StoreSnapshot {
    fn events_since(&self, before: &StoreSnapshot) -> Vec<NewEvent> {
        let mut news = Vec::new();
        for id in self.aliases.difference(&before.aliases) {
            news.push(NewEvent::ClusterMerged(ClusterMerge { cluster_id: self.cluster, alias: *id }));
        }

        let peer = |(id, name): (&PeerId, &String)| NamedPeer { peer_id: *id, name: name.clone() };
        let added = self.peers.iter().filter(|(id, _)| !before.peers.contains_key(id));
        news.extend(added.map(peer).map(NewEvent::PeerAdded));
        let removed = before.peers.iter().filter(|(id, _)| !self.peers.contains_key(id));
        news.extend(removed.map(peer).map(NewEvent::PeerRemoved));

        for (id, service) in &self.services {
            match before.services.get(id) {
                None => news.push(NewEvent::ServiceCreated(self.subject(service))),
                Some(old) if old.version != service.version => news.extend(self.change_of_service(old, service)),
                Some(_) => {}
            }
        }
        let deleted = before.services.iter().filter(|(id, _)| !self.services.contains_key(id));
        news.extend(deleted.map(|(_, service)| NewEvent::ServiceDeleted(before.subject(service))));

        let credential = |id: &ClientId, held: &CredentialSnapshot| NamedCredential {
            client_id: *id,
            description: held.description.clone(),
            issuer_peer_id: held.issuer,
            issuer_peer_name: self.name_of(held.issuer).or_else(|| before.name_of(held.issuer)).map(str::to_owned),
        };
        for (id, held) in &self.credentials {
            match before.credentials.get(id) {
                None => news.push(NewEvent::CredentialCreated(credential(id, held))),
                Some(old) if old.rotated_at != held.rotated_at => {
                    news.push(NewEvent::CredentialRotated(credential(id, held)));
                }
                Some(_) => {}
            }
        }
        let revoked = before.credentials.iter().filter(|(id, _)| !self.credentials.contains_key(id));
        news.extend(revoked.map(|(id, held)| NewEvent::CredentialRevoked(credential(id, held))));

        news.extend(policy::events(&before.policy, &self.policy, |peer| self.name_of(peer)));
        news
    }

    /// Returns the events for a new version of a service, whose fields, routes or both have changed.
    fn change_of_service(&self, old: &Service, new: &Service) -> Vec<NewEvent> {
        let mut news = Vec::new();
        let mut without_routes = new.body.clone();
        without_routes.routes.clone_from(&old.body.routes);
        (without_routes.next_route_id, without_routes.updated_at) = (old.body.next_route_id, old.body.updated_at);
        if without_routes != old.body {
            news.push(NewEvent::ServiceUpdated(self.subject(new)));
        }
        if old.body.routes != new.body.routes {
            news.push(NewEvent::RouteChanged(ChangedRoutes {
                service_id: new.id,
                name: new.body.name.clone(),
                version: new.version,
                routes: new.body.routes.len(),
            }));
        }
        news
    }

    fn subject(&self, service: &Service) -> NamedService {
        let body = &service.body;
        NamedService {
            service_id: service.id,
            name: body.name.clone(),
            source_peer_id: body.source_peer_id,
            source_peer_name: self.name_of(body.source_peer_id).map(str::to_owned),
            target_peer_id: body.target_peer_id,
            target_peer_name: self.name_of(body.target_peer_id).map(str::to_owned),
            version: service.version,
        }
    }

    fn name_of(&self, peer: PeerId) -> Option<&str> {
        let own = self.own.as_ref().filter(|(own, _)| *own == peer).map(|(_, name)| name);
        own.or_else(|| self.peers.get(&peer)).map(String::as_str)
    }
}

fn left_out_by_license(condition: &Condition) -> bool {
    condition.reconciler == Reconciler::Iptun && condition.reason == "LICENSE_FEATURE_DISABLED"
}

/// Returns the version of a service that every reconciler on this host has applied, or `None` if one has not applied
/// the service. The IP tunnel is ignored if the license does not include it.
fn applied_version(conditions: &[Condition]) -> Option<u64> {
    let counted: Vec<&Condition> = conditions.iter().filter(|c| !left_out_by_license(c)).collect();
    let all = counted.iter().all(|c| c.is_applied());
    counted.iter().map(|c| c.observed_version).min().filter(|_| all)
}

/// The health of one peer as it was last reported in an event.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct ReportedHealth {
    status: PeerStatus,
    at: Mono,
    /// The number of consecutive health events for the peer that were less than [`HOLD_LONGEST`] apart. The higher it
    /// is, the longer the next health event is held back.
    flaps: u32,
    /// The health status of the peer that was last observed, and when the peer entered that status.
    seen: (PeerStatus, Mono),
}

impl ReportedHealth {
    /// Returns the earliest time at which an event may report the next change in the peer's health.
    fn due(self) -> Mono {
        match self.flaps {
            0 => self.at,
            1 => self.at + HOLD_FIRST,
            flaps => {
                let hold = HOLD_FIRST.saturating_mul(3u32.saturating_pow(flaps - 1)).min(HOLD_LONGEST);
                (self.at + hold).max(self.seen.1 + STEADY)
            }
        }
    }
}

/// The current health of a peer, as an event would report it.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Health {
    name: String,
    status: PeerStatus,
    reason: Option<String>,
    /// Whether this process has heard from the peer.
    was_seen: bool,
}

/// The health of each peer as it was last reported.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
struct HealthReports(BTreeMap<PeerId, ReportedHealth>);

impl HealthReports {
    /// Returns the events about peer health that are due now, and when the next event that is held back because a peer
    /// is flapping becomes due.
    fn news(&mut self, now: Mono, current: &BTreeMap<PeerId, Health>) -> (Vec<NewEvent>, Option<Mono>) {
        self.0.retain(|peer, _| current.contains_key(peer));
        let (mut news, mut next) = (Vec::new(), None::<Mono>);
        for (peer, Health { name, status, reason, was_seen }) in current {
            let event = match status {
                PeerStatus::Healthy => NewEvent::PeerHealthy,
                PeerStatus::Unhealthy => NewEvent::PeerUnhealthy,
                PeerStatus::Unreachable => NewEvent::PeerUnreachable,
                PeerStatus::Discovered | PeerStatus::Handshaking => continue,
            };
            let reported = self.0.get_mut(peer).map(|reported| {
                if reported.seen.0 != *status {
                    reported.seen = (*status, now);
                }
                *reported
            });
            if reported.is_some_and(|reported| reported.status == *status) {
                continue;
            }
            // Delay the event for a peer that has never been heard, until this agent has run long enough to hear from it.
            let is_unknown = *status == PeerStatus::Unhealthy && !was_seen && reason.is_none();
            let known_at = is_unknown.then(|| Mono::from_duration(SILENCE_LIMIT));
            if let Some(due) = reported.map(ReportedHealth::due).max(known_at).filter(|due| *due > now) {
                next = Some(next.map_or(due, |next| next.min(due)));
                continue;
            }
            let flaps =
                reported.map_or(0, |reported| if now - reported.at >= HOLD_LONGEST { 1 } else { reported.flaps + 1 });
            self.0.insert(*peer, ReportedHealth { status: *status, at: now, flaps, seen: (*status, now) });
            news.push(event(HealthChange {
                peer_id: *peer,
                name: name.clone(),
                status: *status,
                reason: reason.clone(),
            }));
        }
        (news, next)
    }
}

/// Compares the state of the agent with its previous snapshot, and records the differences as events.
pub(crate) struct Observer {
    clock: Arc<dyn Clock>,
    store: Store,
    local: Arc<LocalPeer>,
    engines: Arc<EngineHandle>,
    status: Arc<watch::Sender<Status>>,
    escaped: Arc<std::sync::atomic::AtomicU64>,
    events: Arc<Events>,
    health: Arc<HealthView>,
    cluster_lock: Arc<ClusterLock>,
}

impl Observer {
    pub(crate) fn new(shared: &Shared, health: &Arc<HealthView>, cluster_lock: &Arc<ClusterLock>) -> Arc<Self> {
        Arc::new(Self {
            clock: shared.env.clock.clone(),
            store: shared.store.clone(),
            local: shared.local.clone(),
            engines: shared.engines.clone(),
            status: shared.status.clone(),
            escaped: shared.escaped.clone(),
            events: shared.events.clone(),
            health: health.clone(),
            cluster_lock: cluster_lock.clone(),
        })
    }

    /// Generates events while this agent is a member of a cluster. If the agent was just bootstrapped (`is_new`), all
    /// of its state produces events. After a restart, state that already existed produces none.
    pub(crate) async fn drive_events(self: Arc<Self>, is_new: bool, stop: CancellationToken) {
        let mut revision = self.store.revision();
        let mut entitlement = self.local.entitlement_watch();
        let mut status = self.status.subscribe();
        let mut seen = is_new.then(Snapshot::default);
        let mut healths = HealthReports::default();
        let mut is_stale = true;
        loop {
            let (began, mut rest) = (Instant::now(), Duration::ZERO);
            let wait = match self.record_changes(&mut seen, &mut healths, is_stale) {
                Ok(wait) => {
                    (is_stale, rest) = (false, (began.elapsed() * PAUSE_FACTOR).min(PAUSE_LONGEST));
                    wait
                }
                Err(e) => {
                    tracing::error!(error = %e, "cannot read the database to detect events; retrying");
                    STORE_RETRY
                }
            };
            tokio::select! {
                biased;
                () = stop.cancelled() => return,
                () = sleep(rest) => {}
            }
            tokio::select! {
                biased;
                () = stop.cancelled() => return,
                Ok(()) = revision.changed() => is_stale = true,
                _ = entitlement.changed() => {}
                _ = status.changed() => {}
                () = self.events.wake.notified() => {}
                () = tokio::time::sleep(wait) => {}
            }
        }
    }

    /// Compares the agent's state with the snapshot `seen`, records the differences as events, and replaces the
    /// snapshot. `is_stale` says whether the store has changed since the snapshot. Returns the time until the next
    /// held-back event about a peer's health is due, or [`IDLE_WAIT`] if there is none.
    fn record_changes(
        &self,
        seen: &mut Option<Snapshot>,
        healths: &mut HealthReports,
        is_stale: bool,
    ) -> Result<Duration, StoreError> {
        let known = seen.as_ref().map(|seen| seen.held.clone());
        let held = match known.clone().filter(|_| !is_stale) {
            Some(held) => held,
            None => {
                let held = self.read_store()?;
                known.filter(|known| **known == held).unwrap_or_else(|| Arc::new(held))
            }
        };
        let now = self.snapshot(held)?;
        let mut news = seen.as_ref().map(|before| now.events_since(before)).unwrap_or_default();
        news.extend(now.forwarding_event(seen.as_ref().map_or(0, |before| before.ip_forwarding.changes)));
        let mono = self.clock.mono();
        let (of_peers, next) = healths.news(mono, &self.healths(&now.held));
        news.extend(of_peers);
        if !news.is_empty() {
            self.events.record(&news);
        }
        *seen = Some(now);
        Ok(next.map_or(IDLE_WAIT, |due| due.saturating_since(mono)))
    }

    fn read_store(&self) -> Result<StoreSnapshot, StoreError> {
        let own = self.local.identity().map(|i| i.peer_id);
        self.store.read(|v| {
            let cluster = v.cluster()?;
            let trusted = v.trusted_peers()?.into_iter().map(|p| (p.peer_id, p.display_name()));
            let (own, others): (Vec<_>, Vec<_>) = trusted.partition(|(id, _)| Some(*id) == own);
            Ok(StoreSnapshot {
                services: v.service_records()?.iter().map(|s| (s.id, s.clone())).collect_map(),
                credentials: v
                    .credentials()?
                    .into_iter()
                    .map(|(issuer, body)| {
                        let (rotated_at, description) = (body.rotated_at, body.description);
                        (body.client_id, CredentialSnapshot { issuer, rotated_at, description })
                    })
                    .collect_map(),
                policy: v.policy_state()?,
                peers: others.into_iter().collect_map(),
                own: own.into_iter().next(),
                cluster: cluster.as_ref().map(|c| c.cluster_id),
                aliases: cluster.map(|c| c.aliases).into_iter().flatten().collect(),
            })
        })
    }

    fn snapshot(&self, held: Arc<StoreSnapshot>) -> Result<Snapshot, StoreError> {
        let (status, escaped) = {
            let status = self.status.borrow();
            (status.clone(), self.escaped.load(std::sync::atomic::Ordering::Relaxed))
        };
        let lock = self.cluster_lock.lock_view().ok().flatten().map(|view| (view.lease.token, view.holder()));
        let left_open = status.targets.iter().filter(|(id, _)| {
            held.services.get(id).is_some_and(|service| service.body.transport_type == Transport::Auto)
        });
        let choices = left_open.filter_map(|(id, target)| Some((*id, self.engines.choice_for(*target)?)));
        let drift_repairs = status.reconcilers().map(|(reconciler, status)| (reconciler, status.drift_repairs));
        Ok(Snapshot {
            choices: choices.collect_map(),
            held,
            lock,
            license: self.local.entitlement().map(|e| (e.state, e.state_since)),
            conditions: status.conditions,
            targets: status.targets,
            drift_repairs: drift_repairs.into(),
            escaped,
            ip_forwarding: status.ip_forwarding,
        })
    }

    fn healths(&self, held: &StoreSnapshot) -> BTreeMap<PeerId, Health> {
        let own = self.local.identity().map(|i| i.peer_id);
        let others = self.store.read(|v| v.peers()).unwrap_or_default();
        let others = others.into_iter().filter(|p| Some(p.peer_id) != own);
        others
            .map(|p| {
                let name = held.peers.get(&p.peer_id).cloned().unwrap_or_else(|| p.display_name());
                let PeerHealth { status, reason, last_seen, .. } = self.health.brief_health(p.peer_id);
                (p.peer_id, Health { name, status, reason, was_seen: last_seen.is_some() })
            })
            .collect_map()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use arctic_core::model::{Rng, Route, ServiceBody};

    fn kinds(news: &[NewEvent]) -> Vec<&'static str> {
        news.iter().map(NewEvent::kind).collect()
    }

    fn service(version: u64, name: &str, routes: u32) -> Service {
        let (now, mut rng) = (UnixTime::from_secs(1), Rng::from_seed([1; 32]));
        let (a, b) = (PeerId::mint(now, &mut rng), PeerId::mint(now, &mut rng));
        let route = |id| Route {
            id,
            source_cidr: None,
            dest_cidr: "10.0.0.0/8".parse().ok(),
            priority: 100,
            version,
            created_at: now,
            ports: Default::default(),
        };
        let mut body = ServiceBody::plain(name, a, b, now);
        (body.routes, body.next_route_id) = ((1..=routes).map(route).collect(), routes + 1);
        Service { id: ServiceId::mint(now, &mut rng), version, body }
    }

    fn held(services: impl IntoIterator<Item = Service>) -> StoreSnapshot {
        StoreSnapshot {
            services: services
                .into_iter()
                .map(|s| (s.id, Arc::new(ServiceRecord { service: s, options: Default::default() })))
                .collect(),
            ..StoreSnapshot::default()
        }
    }

    #[test]
    fn the_event_type_depends_on_what_changed_in_a_service() {
        let reported = |old: &StoreSnapshot, new: &StoreSnapshot| kinds(&new.events_since(old));
        let (one, none) = (held([service(1, "a", 0)]), held([]));
        assert_eq!(reported(&none, &one), ["service.created"]);
        assert_eq!(reported(&one, &one), [""; 0]);
        assert_eq!(reported(&one, &held([service(2, "b", 0)])), ["service.updated"]);
        assert_eq!(reported(&one, &held([service(2, "a", 1)])), ["route.changed"]);
        assert_eq!(reported(&one, &held([service(2, "b", 1)])), ["service.updated", "route.changed"]);
        assert_eq!(reported(&one, &none), ["service.deleted"]);
    }

    #[test]
    fn each_change_of_a_condition_is_reported_once() {
        let at = UnixTime::from_secs(1);
        let condition = |status, reason: &str, observed_version| Condition {
            reconciler: Reconciler::Tproxy,
            status,
            reason: reason.into(),
            message: String::new(),
            observed_version,
            at,
        };
        let one = service(3, "a", 0);
        let id = one.id;
        let held = Arc::new(held([one]));
        let seen = |condition: Condition| Snapshot {
            held: held.clone(),
            conditions: BTreeMap::from([(id, vec![condition])]),
            ..Snapshot::default()
        };
        let nothing = Snapshot { held: held.clone(), ..Snapshot::default() };
        let applied = seen(condition(ConditionStatus::Applied, "APPLIED", 3));
        let later = seen(condition(ConditionStatus::Applied, "APPLIED", 4));
        let failed = seen(condition(ConditionStatus::Failed, "X", 4));
        assert_eq!(kinds(&applied.events_since(&nothing)), ["service.applied"]);
        assert_eq!(kinds(&applied.events_since(&applied)), [""; 0]);
        assert_eq!(kinds(&later.events_since(&applied)), ["service.applied"]);
        assert_eq!(kinds(&failed.events_since(&later)), ["service.failed"]);
        assert_eq!(kinds(&seen(condition(ConditionStatus::Failed, "X", 5)).events_since(&failed)), [""; 0]);
        assert_eq!(kinds(&seen(condition(ConditionStatus::Pending, "Y", 5)).events_since(&failed)), [""; 0]);
        let silent = seen(condition(ConditionStatus::Failed, arctic_reconcile::PEER_UNREACHABLE, 4));
        assert_eq!(kinds(&silent.events_since(&later)), ["service.failed"]);
        assert_eq!(kinds(&later.events_since(&silent)), ["service.applied"]);
        let repaired = Snapshot { drift_repairs: BTreeMap::from([(Reconciler::Network, 1)]), ..nothing.clone() };
        assert_eq!(kinds(&repaired.events_since(&nothing)), ["drift.repaired"]);
    }

    #[test]
    fn a_new_process_listens_before_it_reports_a_peer_as_unhealthy() {
        let health = Health { name: "tokyo".to_owned(), status: PeerStatus::Unhealthy, reason: None, was_seen: false };
        let (mut healths, current) = (HealthReports::default(), [(PeerId::from_bytes([1; 16]), health)].into());
        let (news, due) = healths.news(Mono::from_ms(100), &current);
        assert!(news.is_empty());
        assert_eq!(kinds(&healths.news(due.unwrap(), &current).0), ["peer.unhealthy"]);
    }

    #[test]
    fn a_flapping_peer_causes_few_events_and_its_final_state_is_reported() {
        let peer = PeerId::mint(UnixTime::from_secs(1), &mut Rng::from_seed([1; 32]));
        let current = |status| {
            BTreeMap::from([(peer, Health { name: "tokyo".to_owned(), status, reason: None, was_seen: true })])
        };
        let (mut healths, mut now, mut reported) = (HealthReports::default(), Mono::from_ms(0), 0);
        assert_eq!(kinds(&healths.news(now, &current(PeerStatus::Healthy)).0), ["peer.healthy"]);
        // A peer becomes unhealthy only after 30 s without a heartbeat.
        for _ in 0..50 {
            for (status, seconds) in [(PeerStatus::Unhealthy, 10), (PeerStatus::Healthy, 30)] {
                now = now + Duration::from_secs(seconds);
                reported += healths.news(now, &current(status)).0.len();
            }
        }
        assert!(reported <= 5, "{reported} events for 50 flaps");
        for status in [PeerStatus::Unhealthy, PeerStatus::Healthy] {
            let (news, due) = healths.news(now, &current(status));
            if news.is_empty() && healths.0[&peer].status != status {
                now = due.expect("a held-back event has a due time");
                assert_eq!(healths.news(now, &current(status)).0.len(), 1);
            }
            assert_eq!(healths.0[&peer].status, status, "the final state is eventually reported");
        }
        now = now + HOLD_LONGEST;
        assert_eq!(
            kinds(&healths.news(now, &current(PeerStatus::Unhealthy)).0),
            [""; 0],
            "a state is reported only once it is steady"
        );
    }
}
