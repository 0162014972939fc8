//! Executes the steps of a plan (compose.md §4). Steps on different services run concurrently. If a step fails, the
//! steps that depend on it are skipped and the others continue.

mod guard;
mod revert;
mod services;

use super::{
    id_of,
    interrupts::Interrupts,
    lease::Lease,
    survey::{self, API_ACCESS_INTERNAL, ControlPeer, Survey, view_of},
    uplinks,
};
use crate::cli::{
    args::{Globals, ReachArgs},
    client::{ApiRequest, Auth, ResponseBody, trust::is_member},
    commands::{
        bootstrap::{self, BootstrapRequest, entry_of},
        peers::{ADD_TIMEOUT, fold_newcomer},
    },
    config::{ClusterEntry, Config, PeerEntry, peer_entry},
    errors::{CliError, Exit},
    output::{self, or_empty},
    session::CliSession,
};
use arctic_api_types::responses::{self};
use arctic_compose::{ClusterFile, Contact, FALLBACKS, Live, Need, Peer, Plan, PolicyEdit, Scope, Step, Work};
use arctic_core::model::{CollectMap, PeerId, PeerSettings, ServiceId, same_name, shell_word};
use arctic_host::env::{Clock, SystemClock};
use serde_json::{Map, Value, json, value::RawValue};
use std::{
    cell::{Cell, RefCell},
    collections::{BTreeMap, BTreeSet},
    path::PathBuf,
    time::Duration,
};

/// The longest time to wait for every peer to learn about a new peer.
const INTRODUCED_WITHIN: Duration = Duration::from_secs(60);
/// The longest time before an automatic revert in which no step may remove a route.
const REVERT_MARGIN_MAX: Duration = Duration::from_secs(10);
/// The most peers that a sync names as optional, which bounds the size of its header.
const OPTIONAL_PEERS_MAX: usize = 64;
const POLL_INTERVAL: Duration = Duration::from_millis(300);

/// A compose plan that is ready to be executed, with the options of the command.
pub(crate) struct Job {
    pub purpose: String,
    /// The backup that a rollback restores.
    pub restores: Option<PathBuf>,
    /// The edits of the cluster's policy that a rollback takes back, newest first.
    pub reverts: Vec<PolicyEdit>,
    /// The backup that this run has saved.
    pub backup: Option<PathBuf>,
    /// Whether a compose plan that was recomputed because the cluster changed may be executed without the operator
    /// reviewing it.
    pub may_replan: bool,
    /// Whether this compose run is a rollback. If so, peers stay unchanged and need not
    /// respond.
    pub is_rollback: bool,
    pub file: ClusterFile,
    pub plan: Plan,
    pub reach: ReachArgs,
    pub license: Option<Box<RawValue>>,
    pub save_config: bool,
    pub confirm_within: Option<Duration>,
}

impl Job {
    /// Says how to finish an incomplete run. A rollback names its file, because it has saved a newer backup by then.
    pub(crate) fn retry_advice(&self) -> String {
        match &self.restores {
            Some(path) => format!("run `arctic compose rollback {}`", shell_word(&path.to_string_lossy())),
            None => "apply the file again".to_owned(),
        }
    }

    /// Returns the members that this run can do without, because they are unlisted or unreachable. Target peers come first.
    /// A change of the cluster's policy concerns every member.
    pub(crate) fn optional_peers(&self, live: &Live, contacts: &[Contact]) -> Vec<PeerId> {
        if self.plan.changes.iter().any(|change| change.kind == "policy") {
            return vec![];
        }

        let members = live.peers.iter().map(|peer| peer.id);
        let mut optional = Vec::from_iter(members.filter(|id| !contacts.contains(&Contact::Bootstrapped(*id))));
        optional.sort_by_cached_key(|id| live.services.iter().all(|service| service.target != *id));
        optional.truncate(OPTIONAL_PEERS_MAX);
        optional
    }

    pub(crate) fn plan(&mut self, live: &Live, contacts: &[Contact]) -> Plan {
        if self.is_rollback {
            self.file.policy = arctic_compose::reverted_policy(live, &self.reverts);
        }
        let plan = arctic_compose::plan(&self.file, live, contacts, self.reach.prune);
        if self.is_rollback { without_peers(plan) } else { plan }
    }
}

/// Drops the changes of peers from a compose plan.
fn without_peers(plan: Plan) -> Plan {
    let changes = plan.changes.into_iter().filter(|c| c.kind != "peer").collect();
    Plan { changes, warnings: Vec::new() }
}

fn deleted_services(plan: &Plan) -> BTreeSet<ServiceId> {
    let deleted = |step: &Step| match step.work {
        Work::Delete { id, route: None, .. } => Some(id),
        _ => None,
    };
    plan.changes.iter().flat_map(|change| &change.steps).filter_map(deleted).collect()
}

/// The outcome of executing a compose plan.
#[derive(Default)]
pub(crate) struct RunSummary {
    pub done: Vec<String>,
    pub failed: Vec<(String, CliError)>,
    /// The title of each skipped step of a compose plan, with the reason.
    pub skipped: Vec<(String, String)>,
    pub interrupted: Option<Exit>,
    /// The first `--wait` timeout of this compose run. The error says that a change was saved but has not taken effect
    /// yet.
    pub not_applied: Option<CliError>,
}

/// Why a step of a compose plan was not completed.
enum NotDone {
    Skipped(String),
    Failed(CliError),
}

pub(crate) struct Run<'a> {
    globals: &'a Globals,
    session: &'a mut CliSession,
    job: &'a Job,
    policy: guard::PolicyGuard,
    /// The ids of the peers in the compose file, keyed by their names in that file.
    peers: BTreeMap<String, PeerId>,
    /// The ids of the services that this compose run created, keyed by name.
    services: RefCell<BTreeMap<String, ServiceId>>,
    /// The source peer of each existing service, which owns its record.
    owners: BTreeMap<ServiceId, PeerId>,
    /// The services that this compose run has changed, whose planned versions are therefore outdated.
    written: RefCell<BTreeSet<ServiceId>>,
    /// The services that this compose run deletes. `--wait` does not wait for their updates.
    outgoing: BTreeSet<ServiceId>,
    optional_peers: Vec<PeerId>,
    /// Whether this compose run has deleted or renamed a service. If so, a later "name taken" or "limit exceeded" error
    /// is retried, because the change may not have reached every peer yet.
    freed_any: Cell<bool>,
    /// The peers that accept offers, unless the compose file says otherwise.
    accepting: BTreeSet<PeerId>,
    /// The scopes in which a step was not completed, each with the title of the first such step.
    incomplete: BTreeMap<Scope, String>,
    /// The last moment at which a step may remove a route under `--confirm-within`. The revert takes the new routes away
    /// again, so a later removal would leave the traffic without any. This is wall-clock time, which goes on while the
    /// workstation is suspended.
    removes_until: Option<arctic_core::model::UnixTime>,
    clock: SystemClock,
    control_peer: Option<PeerId>,
    lease: Option<Lease>,
    interrupts: Interrupts,
    interrupted: Cell<Option<Exit>>,
    lock_lost: RefCell<Option<CliError>>,
    /// The total number of steps in the compose plan, for the progress lines.
    total: usize,
    /// The number of steps in the compose plan that have been started or skipped so far.
    reached: Cell<usize>,
    unmet: BTreeSet<Need>,
    not_applied: RefCell<Option<CliError>>,
    outcome: RunSummary,
}

impl<'a> Run<'a> {
    pub(crate) fn new(
        globals: &'a Globals,
        survey: &'a mut Survey,
        job: &'a Job,
        lease: Option<Lease>,
        interrupts: Interrupts,
    ) -> Self {
        let Survey { session, live, contacts, control_peer, .. } = survey;
        let optional_peers = job.optional_peers(live, contacts);
        let mut peers = BTreeMap::new();
        let mut unmet = BTreeSet::new();
        for (peer, contact) in job.file.peers.iter().zip(contacts) {
            let by_name = || live.peers.iter().find(|l| same_name(&l.name, &peer.name)).map(|l| l.id);
            let id = match contact {
                Contact::Bootstrapped(id) => Some(*id),
                Contact::Unreachable => by_name(),
                Contact::Unbootstrapped => None,
            };
            if *contact == Contact::Unreachable {
                unmet.insert(Need::Peer(peer.name.clone()));
            }
            peers.extend(id.map(|id| (peer.name.clone(), id)));
        }
        let owners = live.services.iter().map(|s| (s.id, s.source)).collect_map();
        Run {
            policy: guard::PolicyGuard::new(job, live, &peers),
            globals,
            session,
            job,
            peers,
            services: RefCell::default(),
            owners,
            written: RefCell::default(),
            outgoing: deleted_services(&job.plan),
            optional_peers,
            freed_any: Cell::new(false),
            accepting: live.peers.iter().filter(|p| p.site.accept_routes == Some(true)).map(|p| p.id).collect(),
            incomplete: BTreeMap::new(),
            removes_until: None,
            clock: SystemClock::new(),
            control_peer: *control_peer,
            lease,
            interrupts,
            interrupted: Cell::new(None),
            lock_lost: RefCell::default(),
            total: 0,
            reached: Cell::new(0),
            unmet,
            not_applied: RefCell::default(),
            outcome: RunSummary::default(),
        }
    }

    /// Executes all steps of a compose plan: first those that change peers, one at a time, and then those that change
    /// services, in stages of concurrent steps.
    pub(crate) async fn all(&mut self, steps: Vec<Step>) -> Result<RunSummary, CliError> {
        self.total = steps.len();
        let (on_peers, on_services): (Vec<Step>, Vec<Step>) = steps.into_iter().partition(Step::is_on_peers);
        let (on_peers, on_sites) = self.policy.arrange(on_peers);
        self.one_by_one(&on_peers).await;
        let mut revert = None;
        let armed_at = self.clock.unix();
        if self.job.confirm_within.is_some() && self.total > on_peers.len() && self.may_go_on().await.is_ok() {
            // Removals stop a little before the revert is due, so that the last request still arrives before it.
            let usable = |within: Duration| within - (within / 4).min(REVERT_MARGIN_MAX);
            self.removes_until = self.job.confirm_within.map(|within| armed_at.plus(usable(within)));
            // Every peer must have stored its revert before any site or service changes.
            revert = self.arm(on_sites.iter().chain(&on_services)).await?;
        }
        let before = (self.outcome.done.len(), self.outcome.failed.len());
        self.one_by_one(&on_sites).await;
        let is_site = |step: &Step| matches!(step.work, Work::Site { .. });
        self.change_services(on_services, on_sites.iter().any(is_site)).await;
        // A request that got no response may still have been executed.
        let failed = &self.outcome.failed[before.1..];
        let may_have_changed =
            self.outcome.done.len() > before.0 || failed.iter().any(|(_, e)| e.exit == Exit::Unreachable);
        if let (Some(revert), false) = (&revert, may_have_changed) {
            self.disarm(revert).await;
        }
        let lost = self.lock_lost.take().map(|e| ("keep the cluster lock".to_owned(), e));
        self.outcome.failed.extend(lost);
        self.sync().await;
        if self.job.save_config {
            self.save_config().await;
        }
        if let (Some(within), true, true) = (self.job.confirm_within, revert.is_some(), may_have_changed) {
            self.session.log.hint(&match armed_at.plus(within).saturating_since(self.clock.unix()).as_secs() {
                0 => "The time to confirm has run out. To see what the revert has left, apply the file with --dry-run."
                    .into(),
                left => format!("The changes will be reverted in {left} s unless you run: arctic compose confirm"),
            });
        }
        let (interrupted, not_applied) = (self.interrupted.get(), self.not_applied.take());
        Ok(RunSummary { interrupted, not_applied, ..std::mem::take(&mut self.outcome) })
    }

    /// Prints the progress line for a step of a compose plan, or returns the reason why the step must be skipped.
    async fn begin(&self, step: &Step, unmet: &BTreeSet<Need>) -> Result<(), String> {
        let position = self.reached.get() + 1;
        self.reached.set(position);
        self.may_go_on().await?;
        self.policy.check()?;
        if let Some(need) = step.needs.iter().find(|need| unmet.contains(*need)) {
            return Err(skip_reason(need));
        }
        let is_related = |scope: &Scope| {
            *scope == Scope::Cluster || step.scope.as_ref().is_some_and(|own| own == scope || *own == Scope::Cluster)
        };
        if let Some((_, title)) = self.incomplete.iter().find(|(scope, _)| step.releases_traffic && is_related(scope)) {
            return Err(format!("traffic could leave unencrypted, because `{title}` was not completed"));
        }
        if step.releases_traffic && self.removes_until.is_some_and(|last| self.clock.unix() > last) {
            return Err("the automatic revert is about to run; give --confirm-within more time".to_owned());
        }
        self.session.log.hint(&format!("[{position}/{}] {}", self.total, step.title));
        Ok(())
    }

    /// Checks whether the next step of a compose plan may start, and renews the cluster lock. Fails with the reason if
    /// the operator has interrupted the run or the lock was lost.
    async fn may_go_on(&self) -> Result<(), String> {
        if let Some(exit) = self.interrupts.seen() {
            self.interrupted.set(Some(exit));
            return Err("interrupted".to_owned());
        }
        let is_lost = self.lock_lost.borrow().is_some();
        if let (Some(lease), false) = (&self.lease, is_lost) {
            let renewed = lease.renew(self.session).await;
            renewed.unwrap_or_else(|e| drop(self.lock_lost.replace(Some(e))));
        }
        let lost = self.lock_lost.borrow();
        lost.as_ref().map_or(Ok(()), |e| Err(format!("the cluster lock was lost: {}", e.text)))
    }

    fn note(&mut self, step: &Step, result: Result<(), NotDone>) {
        let title = step.title.clone();
        if result.is_err() {
            self.unmet.extend(step.makes.clone());
            if let Some(scope) = &step.scope {
                self.incomplete.entry(scope.clone()).or_insert_with(|| title.clone());
            }
        }
        match result {
            Ok(()) => self.outcome.done.push(title),
            Err(NotDone::Skipped(reason)) => self.outcome.skipped.push((title, reason)),
            Err(NotDone::Failed(e)) => self.outcome.failed.push((title, e)),
        }
    }

    /// Releases the cluster lock and syncs, so that every peer accepts writes again immediately.
    pub(crate) async fn finish(mut self) -> Result<(), CliError> {
        let Some(lease) = self.lease.take() else { return Ok(()) };
        let released = lease.release_lock(self.session).await;
        self.sync().await;
        released
    }

    async fn one_by_one(&mut self, steps: &[Step]) {
        for step in steps {
            let result = match self.begin(step, &self.unmet).await {
                Ok(()) => self.change_peers(step).await.map_err(NotDone::Failed),
                Err(reason) => Err(NotDone::Skipped(reason)),
            };
            self.note(step, result);
        }
    }

    async fn change_peers(&mut self, step: &Step) -> Result<(), CliError> {
        match &step.work {
            Work::Bootstrap { peer } => self.bootstrap(peer).await,
            Work::Join { peer } => self.join(peer).await,
            Work::Views { viewer } => self.views(viewer).await,
            Work::Policy(rules) => self.set_policy(rules).await,
            Work::Uplink { peer, name, body } => {
                uplinks::write(self.session, self.peer_id(peer)?, name, body.as_ref()).await
            }
            on_service => self.write_service(on_service).await,
        }
    }

    async fn write<T: ResponseBody>(&self, request: ApiRequest) -> Result<T, CliError> {
        let response: Value = self.session.send(self.session.writing.apply_to(request.applied())).await?;
        self.session.show_notices(&response)?;
        if let Err(e) = self.session.writing.check(&response) {
            self.not_applied.borrow_mut().get_or_insert(e);
        }
        crate::cli::client::read("the write", &response)
    }

    fn peer(&self, name: &str) -> Result<&'a Peer, CliError> {
        let unknown = || CliError::not_found(format!("peer {name} is not listed in the compose file"));
        self.job.file.peers.iter().find(|p| p.name == name).ok_or_else(unknown)
    }

    /// Replaces the peer names in a request body with the ids that the API expects.
    fn with_ids(&self, body: &Map<String, Value>) -> Result<Map<String, Value>, CliError> {
        let mut body = body.clone();
        if let Some(Value::Array(peers)) = body.get_mut(FALLBACKS) {
            for peer in peers {
                *peer = json!(self.peer_id(&output::plain(peer))?);
            }
        }
        Ok(body)
    }

    fn peer_id(&self, name: &str) -> Result<PeerId, CliError> {
        self.peers
            .get(name)
            .copied()
            .ok_or_else(|| CliError::not_found(format!("peer {name} has not joined the cluster")))
    }

    /// Bootstraps a peer and stores its credential immediately, because the agent returns the secret only once.
    async fn bootstrap(&mut self, name: &str) -> Result<(), CliError> {
        let peer = self.peer(name)?;
        let first = self.control_peer.is_none();
        if first && !self.job.save_config {
            let text = "cannot bootstrap the first peer with --save-config=false, because its credential would be lost";
            return Err(CliError::usage(text));
        }
        let license = self.job.license.as_deref().ok_or_else(|| CliError::missing("--license-file"))?;
        let endpoints = Some(peer.endpoints.as_slice());
        let request = BootstrapRequest { license: Some(license), name: Some(name), endpoints, ..Default::default() };
        let client = survey::public_client(self.session, peer.endpoints.clone(), true);
        let response = bootstrap::send(&client, || request.to_api_request(), None).await?;
        let id: PeerId = id_of(or_empty(&response.peer_id))?;
        self.peers.insert(name.to_owned(), id);
        let agent = client.agent().or(peer.endpoints.first());
        if let (true, Some(path), Some(agent)) = (self.job.save_config, &self.session.config_path, agent) {
            let entry = entry_of(&client, agent, name, license, &response);
            let key = entry.cluster_id.clone();
            Config::update(path, |config| config.add_bootstrapped(entry, first))?;
            if first {
                self.session.reload(key)?;
            } else if let Some(cluster) = self.session.cluster.clone() {
                self.session.reload(cluster)?;
            }
        }
        if first {
            self.control_peer = Some(id);
            let control_peer = ControlPeer { peer, id, cluster_id: response.body.cluster_id.unwrap_or_default() };
            survey::use_agent_of(self.globals, self.session, &control_peer)?;
            self.lease = Some(Lease::take(self.session, &control_peer.cluster_id, &self.job.purpose).await?);
        }
        Ok(())
    }

    async fn join(&mut self, name: &str) -> Result<(), CliError> {
        let peer = self.peer(name)?;
        if self.peers.get(name).is_some_and(|id| Some(*id) == self.control_peer) {
            return Ok(());
        }
        let body = json!({ "endpoints": peer.endpoints, "name": name });
        match self.session.send::<responses::Peer>(ApiRequest::post("/v1/peers", &body).min_timeout(ADD_TIMEOUT)).await
        {
            Ok(added) => {
                let id: PeerId = id_of(&added.id)?;
                self.peers.insert(name.to_owned(), id);
                self.session.log.warn_all(added.warnings.iter().flatten());
            }
            // The peer has joined through gossip since the plan was computed.
            Err(e) if e.code == "ALREADY_EXISTS" && self.peers.contains_key(name) => {}
            Err(e) => return Err(e),
        }
        if let (true, Some(id)) = (self.job.save_config, self.peers.get(name).copied())
            && let Some(surviving) = fold_newcomer(self.session, &id.to_string()).await?
        {
            self.session.reload(surviving)?;
        }
        Ok(())
    }

    /// Makes the peer `name` use the compose file's name and QoS setting for each listed peer. Every peer stores these
    /// settings locally. First waits until the peer `name` knows all the listed peers.
    async fn views(&mut self, name: &str) -> Result<(), CliError> {
        let viewer = self.peer_id(name)?;
        let wanted: Vec<(&Peer, PeerId)> =
            self.job.file.peers.iter().filter_map(|p| self.peers.get(&p.name).map(|id| (p, *id))).collect();
        let rows = match self.rows_once_known(viewer, &wanted).await {
            Err(e) if e.code == API_ACCESS_INTERNAL => {
                self.session.log.warn(&arctic_compose::left_alone(name));
                return Ok(());
            }
            rows => rows?,
        };
        for (peer, id) in wanted {
            let Some(row) = row_of(&rows, id) else { continue };
            let seen = view_of(row);
            let settings = PeerSettings {
                name: (seen.name != peer.name).then(|| peer.name.clone()),
                qos_enabled: (id != viewer && seen.qos_enabled != peer.qos_enabled).then_some(peer.qos_enabled),
            };
            if settings != PeerSettings::default() {
                let request = ApiRequest::put(format!("/v1/peers/{id}"), &json!(settings));
                self.session.send::<Value>(self.at(request, viewer)).await?;
            }
        }
        Ok(())
    }

    /// Addresses `request` to `peer`. The connected agent forwards the request, unless the connected agent
    /// is `peer`.
    fn at(&self, request: ApiRequest, peer: PeerId) -> ApiRequest {
        if Some(peer) == self.control_peer { request } else { request.at(peer) }
    }

    async fn rows_once_known(
        &self,
        viewer: PeerId,
        wanted: &[(&Peer, PeerId)],
    ) -> Result<Vec<responses::Peer>, CliError> {
        let clock = SystemClock::new();
        let started = clock.mono();
        loop {
            let rows = match Some(viewer) == self.control_peer {
                true => self.session.peers().await?,
                false => survey::peers_at(self.session, viewer).await?,
            };
            let missing = wanted.iter().find(|(peer, id)| {
                !self.unmet.contains(&Need::Peer(peer.name.clone())) && !row_of(&rows, *id).is_some_and(is_member)
            });
            let Some((peer, _)) = missing else { return Ok(rows) };
            if clock.mono() - started > INTRODUCED_WITHIN {
                let text = format!("peer {} is not yet known to all other peers", peer.name);
                return Err(CliError::not_found(text).with_hint("run `arctic cluster sync`, then apply the file again"));
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    async fn sync(&self) {
        if self.control_peer.is_some()
            && let Err(e) = self.session.send::<Value>(ApiRequest::sync_with_optional(&self.optional_peers)).await
        {
            self.session.log.debug(&format!("cluster sync failed: {}", e.text));
        }
    }

    /// Adds the compose file's peers to their cluster's entry in the config file. Creates the entry if the credential
    /// came from `--credentials-file`.
    async fn save_config(&self) {
        let (Some(path), None) = (&self.session.config_path, self.session.client.restricted_responder()) else {
            return;
        };
        let Some(fresh) = self.entry_to_save().await else { return };
        let known = self.session.config.clusters.get(&fresh.cluster_id).map(|c| c.peers.as_slice()).unwrap_or_default();
        let lists = |e: &PeerEntry| known.iter().any(|p| p.peer_id == e.peer_id && p.name == e.name);
        if fresh.peers.iter().all(lists) {
            return;
        }
        let members = self.session.peers().await.unwrap_or_default();
        let saved = Config::update(path, |config| {
            let key = fresh.cluster_id.clone();
            config.current_cluster.get_or_insert_with(|| key.clone());
            let entry = config.clusters.entry(key).or_insert_with(|| ClusterEntry { peers: vec![], ..fresh.clone() });
            members
                .iter()
                .filter(|peer| is_member(peer))
                .for_each(|peer| entry.pin_new_peer(&peer.id, &peer.public_key));
            for new in &fresh.peers {
                match entry.peers.iter_mut().find(|p| p.peer_id == new.peer_id) {
                    Some(old) => old.name.clone_from(&new.name),
                    None => entry.peers.push(new.clone()),
                }
            }
        });
        if let Err(e) = saved {
            self.session.log.warn(&format!("the config file was not updated: {}", e.text));
        }
    }

    /// Builds the config file's entry for the cluster that compose changed. The field `cluster_id` holds the key to
    /// store the entry under. Returns `None` if the cluster is not in the config file yet and the session has no
    /// credential to store.
    async fn entry_to_save(&self) -> Option<ClusterEntry> {
        let mut entry = match (&self.session.cluster, &self.session.client.auth) {
            (Some(key), _) => ClusterEntry { cluster_id: key.clone(), ..ClusterEntry::default() },
            (None, Auth::Credential { client_id, client_secret }) => {
                let cluster_id = self.session.identity().await.ok()?.cluster_id;
                let (client_id, client_secret) = (client_id.clone(), client_secret.reveal().to_owned());
                ClusterEntry { cluster_id, client_id, client_secret, ..ClusterEntry::default() }
            }
            _ => return None,
        };
        for peer in &self.job.file.peers {
            let Some(id) = self.peers.get(&peer.name).filter(|_| !peer.endpoints.is_empty()) else { continue };
            if !self.unmet.contains(&Need::Peer(peer.name.clone())) {
                entry.peers.push(peer_entry(&id.to_string(), &peer.name, &peer.endpoints));
            }
        }
        Some(entry)
    }
}

fn row_of(rows: &[responses::Peer], id: PeerId) -> Option<&responses::Peer> {
    let id = id.to_string();
    rows.iter().find(|row| row.id == id)
}

fn skip_reason(need: &Need) -> String {
    match need {
        Need::Peer(name) => format!("peer {name} is unreachable or has not joined the cluster"),
        Need::License(name) => format!("peer {name} was not bootstrapped"),
        Need::Service(name) => format!("service {name} was not created with its routes"),
        Need::Gone(name) => format!("the old service {name} still has that name"),
    }
}
