//! Sends this host's problems to the administrators, and stores the reports of other hosts (operations.md §4).
//!
//! A report is a request and not a gossiped record. A host with a full disk could not write a record, and
//! restricted members would learn the weaknesses of all others.

mod common_end;
pub(crate) mod courier;
mod endpoints;
pub(crate) mod journal;
pub(crate) mod report;
pub(crate) mod saved;

use super::{
    cluster::{Cluster, sites::Sites, view::HealthView},
    diagnostics::{
        Diagnostics,
        doctor::{Doctor, Occasion, background::PathVerdicts},
        figures::Figures,
        probe::ProbeRunner,
    },
    events::{
        Events,
        kinds::{HostProblem, NewEvent},
    },
    reachability::Reachability,
    state::{LocalPeer, Shared, SharedMember},
    uplinks::Uplinks,
};
use arctic_api_types::responses::Severity;
use arctic_cluster::gossip::SILENCE_LIMIT;
use arctic_core::model::{
    Check, Code, Endpoint, Finding, Mono, OrderBy, PeerId, PeerStatus, Refused, UnixTime, Verdict, lock, shell_word,
};
use arctic_host::{env::Clock, kernel::Kernel};
use arctic_store::{PeerRow, Revision, Store};
use courier::Courier;
use journal::{Journal, Notice, Sightings};
use report::{Problem, Report};
use saved::Saved;
use serde::{Deserialize, Serialize};
use serde_json::json;
use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex},
    time::Duration,
};
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

pub(crate) const CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// How often the costly checks run while neither the database nor the firewall changes.
const CONFIGURATION_INTERVAL: Duration = Duration::from_secs(60);
const BATCHES_PER_CHECK: u32 = 10;
/// How often a report is renewed if only its figures have changed.
const FIGURES_INTERVAL: Duration = Duration::from_secs(10 * 60);
/// How long the other hosts may take to notice that a host is back.
const SETTLING_TIME: Duration = Duration::from_secs(30);
/// The checks that have the same result on every host. Their problems are listed only for the first reachable host.
const CLUSTER_WIDE: [&str; 4] = ["license.state", "license.limits", "identity.duplicate", "service.state"];

/// A member of the cluster, with all that is known to be wrong with it.
pub struct Host {
    pub id: PeerId,
    pub name: String,
    pub is_reachable: bool,
    /// When the host's report was last known to hold, or `None` if it has sent none.
    pub as_of: Option<UnixTime>,
    pub report: Report,
    /// The endpoints of this agent that the host is not known to have stored.
    pub missing_endpoints: Vec<Endpoint>,
}

#[derive(Clone, Serialize, Deserialize)]
struct Message {
    instance: String,
    /// Orders the reports of one instance.
    version: u64,
    report: Report,
}

#[derive(Default, Serialize, Deserialize)]
struct Known {
    reports: BTreeMap<PeerId, (Message, UnixTime)>,
    /// What the event log has been told.
    journal: Journal,
    /// The endpoints of this agent that each member had when it was last in sync.
    #[serde(default)]
    endpoints: BTreeMap<PeerId, Vec<Endpoint>>,
}

/// What the driver keeps from one round of checks to the next.
#[derive(Default)]
struct Rounds {
    configuration: Vec<Check>,
    configuration_at: Option<(Revision, Mono)>,
    /// The versions of the host's firewall in the last two rounds. A change is checked twice, because the counters of
    /// dropped packets move only after it.
    firewall_versions: [Option<u64>; 2],
    paths: PathVerdicts,
    last: Option<(Mono, Report)>,
    version: u64,
}

pub struct Reports {
    clock: Arc<dyn Clock>,
    kernel: Arc<dyn Kernel>,
    store: Store,
    local: Arc<LocalPeer>,
    member: Arc<SharedMember>,
    events: Arc<Events>,
    reachability: Arc<Reachability>,
    health: Arc<HealthView>,
    sites: Arc<Sites>,
    doctor: Arc<Doctor>,
    probes: Arc<ProbeRunner>,
    figures: Arc<Figures>,
    uplinks: Arc<Uplinks>,
    started_at: Mono,
    known: Saved<Known>,
    /// When each host was last unreachable. An entry is kept for `SETTLING_TIME`.
    unsettled: Mutex<BTreeMap<PeerId, Mono>>,
    sightings: Mutex<Sightings>,
}

impl Reports {
    pub const PATH: &str = "/v1/gossip/report";

    pub(super) fn new(
        shared: &Shared,
        reachability: &Arc<Reachability>,
        cluster: &Cluster,
        diagnostics: &Diagnostics,
        uplinks: &Arc<Uplinks>,
    ) -> Arc<Self> {
        Arc::new(Self {
            clock: shared.env.clock.clone(),
            kernel: shared.env.kernel.clone(),
            store: shared.store.clone(),
            local: shared.local.clone(),
            member: shared.member.clone(),
            events: shared.events.clone(),
            reachability: reachability.clone(),
            health: cluster.health.clone(),
            sites: cluster.sites.clone(),
            doctor: diagnostics.doctor.clone(),
            probes: diagnostics.probes.clone(),
            figures: diagnostics.figures.clone(),
            uplinks: uplinks.clone(),
            started_at: shared.env.clock.mono(),
            known: Saved::open(shared.config.data_dir.join("reports.json")),
            unsettled: Mutex::default(),
            sightings: Mutex::default(),
        })
    }

    /// Stores a peer's report under the sender's ID, so that a peer cannot report on another host.
    pub fn receive(&self, from: PeerId, body: &[u8]) -> Result<(), Refused> {
        let malformed = |_| Refused::new(Code::InvalidRequest, "the report is malformed");
        let message: Message = serde_json::from_slice(body).map_err(malformed)?;
        self.keep(from, Message { report: message.report.bounded(), ..message });
        Ok(())
    }

    /// Keeps a host's latest report. If only its figures have changed, the file is not rewritten, to limit flash wear.
    fn keep(&self, host: PeerId, message: Message) {
        let mut known = self.known.lock();
        let last = known.reports.get(&host).map(|(last, _)| last);
        if last.is_some_and(|last| last.instance == message.instance && last.version >= message.version) {
            return;
        }
        if !last.is_some_and(|last| last.report.is_like(&message.report)) {
            self.known.mark_edited();
        }
        known.reports.insert(host, (message, self.clock.unix()));
    }

    /// Returns every member, beginning with the administrators.
    pub fn hosts(&self) -> Result<Vec<Host>, Refused> {
        let (own, peers) = (self.local.participant()?.identity.peer_id, self.store.read(|v| v.trusted_peers())?);
        let mut clocks = self.doctor.clock_checks(own, &peers);
        let mut missing = self.missing_endpoints(own, &peers);
        let host = |peer: &PeerRow| Host {
            missing_endpoints: missing.remove(&peer.peer_id).unwrap_or_default(),
            ..self.host(own, peer, clocks.remove(&peer.peer_id))
        };
        let mut hosts: Vec<Host> = peers.iter().map(host).collect();
        // A host that is unreachable, or has only an uplink whose allowance is used up, counts as one problem. The problems
        // between it and other peers are hidden until it has been back for `SETTLING_TIME`.
        let mut unsettled = lock(&self.unsettled);
        let now = self.clock.mono();
        unsettled.retain(|_, at| now - *at < SETTLING_TIME);
        unsettled.extend(
            hosts.iter().filter(|host| !host.is_reachable || host.report.on_reserve).map(|host| (host.id, now)),
        );
        let mut listed = std::collections::BTreeSet::new();
        hosts.order_by_key(|host| host.id.is_restricted());
        for Host { id, report, is_reachable, .. } in &mut hosts {
            report.problems.retain(|problem| match problem.peer {
                Some(peer) => !unsettled.contains_key(&peer) && !unsettled.contains_key(id),
                None if !CLUSTER_WIDE.contains(&problem.id.as_str()) => true,
                None => *is_reachable && listed.insert(problem.cause.clone()),
            });
        }
        common_end::summarize(&mut hosts);
        Ok(hosts)
    }

    /// Builds a member's entry from its report, and adds what it cannot report itself: being unreachable, and clock skew.
    fn host(&self, own: PeerId, peer: &PeerRow, clock: Option<Check>) -> Host {
        let (id, name, health) = (peer.peer_id, peer.display_name(), self.health.brief_health(peer.peer_id));
        let is_reachable = health.status == PeerStatus::Healthy;
        let (message, heard_at) = self.known.lock().reports.get(&id).cloned().unzip();
        let mut report = message.map(|message| message.report).unwrap_or_default();
        if id != own && id.is_restricted() {
            // Replace the fixes that a restricted member suggests, because an administrator might run a malicious command.
            let fix = format!("arctic doctor --peer {}", shell_word(&name));
            report.problems.iter_mut().for_each(|problem| problem.fix.clone_from(&fix));
        }
        let has_listened = health.last_seen.is_some() || self.clock.mono() - self.started_at >= SILENCE_LIMIT;
        let is_suspended = self.health.is_suspended(id);
        let is_rejected = !is_suspended && health.reason.is_some_and(|reason| reason != "stopped");
        let is_stalled =
            report.problems.iter().any(|problem| matches!(&*problem.id, "database.disk" | "database.locked"));
        let cause = match is_stalled {
            _ if is_suspended => "its license is suspended, so it carries no traffic",
            true => "it sends no heartbeats, probably because its database cannot be written",
            false => "its agent does not respond",
        };
        let silence = (!is_reachable && (has_listened || is_suspended) && !is_rejected)
            .then(|| Check { cause: Some(cause.to_owned()), ..self.doctor.silence_of(peer).into() });
        report.problems.splice(..0, silence.into_iter().chain(clock).filter_map(|check| Problem::of(check, None)));
        report.problems.order_by_key(|problem| problem.severity);
        Host {
            id,
            name,
            is_reachable,
            as_of: heard_at.map(|at| health.last_seen.unwrap_or(at)),
            report,
            missing_endpoints: vec![],
        }
    }

    /// Returns the members that are healthy and send reports, including this host.
    pub(super) fn reporting(&self) -> Vec<PeerId> {
        let known: Vec<_> = self.known.lock().reports.keys().copied().collect();
        known.into_iter().filter(|peer| self.member.is_healthy(*peer)).collect()
    }

    pub(super) fn due(&self, journal: &Journal) -> Vec<Notice> {
        lock(&self.sightings).due(journal, self.clock.mono(), self.clock.unix())
    }

    pub(super) async fn drive_reports(self: Arc<Self>, stop: CancellationToken) {
        let (mut rounds, mut courier) = (Rounds::default(), Courier::new(Self::PATH, &self.member, &self.reachability));
        let checking = async {
            loop {
                sleep(CHECK_INTERVAL).await;
                if let Err(e) = self.report(&mut rounds, &mut courier).await.and(self.announce()) {
                    tracing::warn!("cannot check this host for problems: {e}");
                }
                self.known.flush();
            }
        };
        stop.run_until_cancelled(checking).await;
    }

    async fn report(&self, rounds: &mut Rounds, courier: &mut Courier) -> Result<(), Refused> {
        let (own, mut others) = (self.local.participant()?.identity.peer_id, self.store.read(|v| v.trusted_peers())?);
        // Drop the reports of removed peers, and of refused ones, which cannot withdraw theirs.
        let reports = |id: &PeerId| others.iter().any(|peer| peer.peer_id == *id && !peer.is_too_old());
        self.known.lock().reports.retain(|id, _| *id == own || reports(id));
        others.retain(|peer| peer.peer_id != own);
        let (report, now) = (self.examine(rounds, &others).await?, self.clock.mono());
        let holds =
            |(at, last): &(Mono, Report)| *last == report || (last.is_like(&report) && now - *at < FIGURES_INTERVAL);
        let has_changed = !rounds.last.as_ref().is_some_and(holds);
        rounds.version += u64::from(has_changed);
        let message = Message { instance: self.local.instance().to_owned(), version: rounds.version, report };
        courier.deliver(now, &others, rounds.version, || json!(message));
        if has_changed {
            rounds.last = Some((now, message.report.clone()));
            self.keep(own, message);
        }
        Ok(())
    }

    async fn examine(&self, rounds: &mut Rounds, others: &[PeerRow]) -> Result<Report, Refused> {
        let (revision, now) = (*self.store.revision().borrow(), self.clock.mono());
        // The records of a growing cluster change all the time, so the configuration is checked again only after a pause.
        let pause = BATCHES_PER_CHECK * self.member.batch_time();
        let firewall = self.kernel.read_firewall_version().await.ok();
        let earlier = rounds.firewall_versions;
        rounds.firewall_versions = [earlier[1], firewall];
        if earlier != [firewall; 2]
            || rounds
                .configuration_at
                .is_none_or(|(of, at)| (of != revision && now - at >= pause) || now - at >= CONFIGURATION_INTERVAL)
        {
            self.probes.probe_stalls(Occasion::Background).await;
            rounds.configuration =
                [self.doctor.configuration_checks(Occasion::Background).await?, self.sites.checks().await?].concat();
            rounds.configuration_at = Some((revision, now));
        }
        let of_links = self.doctor.link_checks(others, &self.figures, &mut rounds.paths).await;
        let on_reserve = self.reachability.is_on_reserve();
        let cut_off = on_reserve.then(|| {
            let cause = "its allowance is used up and no other uplink works, so it carries no services";
            let fix = "Repair another uplink, or raise the allowance with `arctic uplinks update`.";
            Check::from(Finding::new("uplink.allowance", cause, fix)).as_bad_as(Verdict::Fail)
        });
        let of_host = self.doctor.host_checks()?.into_iter().chain(rounds.configuration.clone()).chain(cut_off);
        let problems = of_host
            .map(|check| Problem::of(check, None))
            .chain(of_links.into_iter().map(|(peer, check)| Problem::of(check, Some(peer))));
        let uplinks = self.uplinks.statuses().into_iter().map(Into::into).collect();
        Ok(Report { problems: problems.flatten().collect(), uplinks, on_reserve }.bounded())
    }

    /// Records an event for each problem that has begun or ended, and tells the links which peers have only exhausted uplinks.
    fn announce(&self) -> Result<(), Refused> {
        let mut current = vec![];
        let hosts = self.hosts()?;
        self.reachability
            .set_peers_on_reserve(hosts.iter().filter(|host| host.report.on_reserve).map(|host| host.id).collect());
        for Host { id, name, as_of, report, .. } in hosts {
            // Update the report's time in memory only. It is saved with the next event, such as when the host falls silent.
            if let Some(((_, at), as_of)) = self.known.lock().reports.get_mut(&id).zip(as_of) {
                *at = as_of;
            }
            let alerting = report.problems.into_iter().filter(|problem| problem.severity != Severity::Advice);
            current.extend(alerting.map(|problem| Notice::new(id, &name, problem)));
        }
        let unsettled = lock(&self.unsettled).keys().copied().collect();
        lock(&self.sightings).observe(self.clock.mono(), current, unsettled);
        let due = self.due(&self.known.lock().journal);
        if !due.is_empty() {
            self.events.record(&Vec::from_iter(due.iter().map(event_of)));
            self.known.edit().journal.record(due);
        }
        Ok(())
    }
}

fn event_of(notice: &Notice) -> NewEvent {
    let problem = HostProblem {
        peer_id: notice.host,
        name: notice.name.clone(),
        check: notice.problem.id.clone(),
        severity: notice.problem.severity.text(),
        reason: notice.problem.cause.clone(),
    };
    if notice.is_open { NewEvent::ProblemBegan(problem) } else { NewEvent::ProblemEnded(problem) }
}
