//! The agent's side of `arctic doctor`, which reports known problems with the host, the peers and the services
//! (operations.md §4).

pub(crate) mod background;
mod beside;
mod bypass;
pub(crate) mod certificate;
mod endpoints;
mod firewall;
mod paths;
mod silence;
mod uncarried;

pub(crate) use firewall::gaps;
pub(crate) use firewall::{Occasion, REPORTED_FOR, RuleChange};

use crate::{
    cluster::view::HealthView,
    events::Events,
    process::{config::Config, identity, recovery::is_private},
    state::{EngineHandle, LocalPeer, Shared, SharedMember, peers},
};
use arctic_cluster::{
    gossip::{HEARTBEAT_INTERVAL, SILENCE_LIMIT},
    license::{RENEWAL_COMMAND, State},
    membership::{IDENTITY_CONFLICT_HINT, PeerRow},
};
use arctic_core::{
    model::{
        Check, Finding, Findings, OLDEST_SUPPORTED, PeerId, PeerStatus, Refused, Service, Transport, VERSION, Verdict,
        is_older, shell_word,
    },
    routing::{CompiledRoute, sort_routes},
};
use arctic_host::{
    env::{Carried, Clock, Net, Traffic},
    kernel::Kernel,
    system::{disk_bytes, free_bytes},
};
use arctic_reconcile::{
    CaptureSetting, Condition, ConditionStatus, PEER_UNREACHABLE, Reconciler, Status, TARGET_UNREACHABLE,
};
use arctic_store::Store;
use std::{
    collections::{BTreeMap, BTreeSet},
    path::Path,
    sync::Arc,
    time::Duration,
};
use tokio::{
    sync::{Mutex, watch},
    task::JoinSet,
    time::{sleep, timeout},
};

/// The clock skew between this host and a peer above which `doctor` warns.
const CLOCK_SKEW_WARN: Duration = Duration::from_secs(5);
/// The clock skew between this host and a peer above which the `doctor` check fails. It is half of the skew at which
/// peers reject each other's requests.
const CLOCK_SKEW_FAIL: Duration = Duration::from_secs(30);
/// The free disk space below which `doctor` warns. The database's write-ahead log alone can use half of this amount.
const FREE_MIN_BYTES: u64 = 128 << 20;
/// The fraction of its bandwidth limit at which `doctor` reports a service as saturated. The fraction is below 1
/// because headers and idle gaps use part of the limit.
const LIMIT_REACHED: f64 = 0.9;
/// How long a peer must fail to respond over UDP before `doctor` reports it. Occasional packet loss is not a fault.
const UDP_SILENT: Duration = Duration::from_secs(10);
const RESOLVE_TIMEOUT: Duration = Duration::from_secs(2);
/// The time that a change is expected to need to reach all peers by gossip, including distant ones.
const PROPAGATION_TIME: Duration = Duration::from_secs(3);
/// How long the `doctor` check that all peers are in sync waits for a peer's change that is still in transit to this
/// agent.
const CONVERGENCE_TIMEOUT: Duration = Duration::from_secs(1);
const CONVERGENCE_POLL: Duration = Duration::from_millis(50);
const DUPLICATE_ADVICE: &str =
    "Check which hosts use this identity, such as a cloned VM or a restored backup, and stop the agent on the copy.";

/// Examines this host, its peers and its services, without changing anything.
pub struct Doctor {
    clock: Arc<dyn Clock>,
    net: Arc<dyn Net>,
    kernel: Arc<dyn Kernel>,
    config: Arc<Config>,
    store: Store,
    capture: Arc<CaptureSetting>,
    findings: Findings,
    local: Arc<LocalPeer>,
    member: Arc<SharedMember>,
    engines: Arc<EngineHandle>,
    status: Arc<watch::Sender<Status>>,
    events: Arc<Events>,
    health: Arc<HealthView>,
    drops: Mutex<firewall::DropLedger>,
}

impl Doctor {
    pub fn new(shared: &Shared, health: &Arc<HealthView>) -> Arc<Self> {
        shared
            .findings
            .set("certificate", Vec::from_iter(certificate::finding(&shared.config, shared.env.clock.unix())));
        Arc::new(Self {
            clock: shared.env.clock.clone(),
            net: shared.env.net.clone(),
            kernel: shared.env.kernel.clone(),
            config: shared.config.clone(),
            store: shared.store.clone(),
            capture: shared.capture.clone(),
            findings: shared.findings.clone(),
            local: shared.local.clone(),
            member: shared.member.clone(),
            engines: shared.engines.clone(),
            status: shared.status.clone(),
            events: shared.events.clone(),
            health: health.clone(),
            drops: Mutex::default(),
        })
    }

    /// Returns the result of every `doctor` check, worst first, including the findings that the API server passes in
    /// `seen`. The checks contact only DNS servers and the peers of this host's services.
    pub async fn examine(&self, seen: Vec<Finding>) -> Result<Vec<Check>, Refused> {
        let (peers, services) = self.store.read::<_, Refused>(|v| Ok((v.peers()?, v.capturing_services()?)))?;
        let own = self.local.identity().map(|identity| identity.peer_id);
        let status = self.status.borrow().clone();
        let ours = services.iter().filter(|s| Some(s.body.source_peer_id) == own).collect::<Vec<_>>();
        let mut found = self.state_checks(&status, &peers, services.len(), &ours);
        found.extend(seen.into_iter().chain(self.member_findings(&peers)?).map(Check::from));
        found.extend(self.peer_checks(&peers));
        let (convergence, resolution, paths) = tokio::join!(
            self.convergence_check(&peers),
            resolution_checks(&self.net, &peers, own),
            self.path_checks(&services, own)
        );
        found.extend(convergence.into_iter().chain(resolution).chain(paths));
        let status = self.status.borrow().clone();
        found.extend(limit_checks(&ours, &self.engines.traffic()));
        found.extend(self.kcp_checks(&status, &ours, &peers));
        let conditions = Conditions { doctor: self, status: &status, services: &services, peers: &peers, own };
        found.extend(conditions.checks(&found));
        found.extend(reconciler_checks(&status, &found));
        found.extend(self.plain_connections_check().await);
        found.extend(self.configuration_checks(Occasion::Command).await?);
        Ok(found)
    }

    /// Returns whether the proxy has recently refused a connection because it could not take the way of its probe.
    pub(crate) fn has_seen_steering(&self) -> bool {
        self.findings.all().iter().any(|finding| finding.id == "fw.steering")
    }

    /// Runs the checks of this host that cost next to nothing.
    fn state_checks(&self, status: &Status, peers: &[PeerRow], services: usize, ours: &[&Service]) -> Vec<Check> {
        let now = self.clock.unix();
        self.findings.set("certificate", Vec::from_iter(certificate::finding(&self.config, now)));
        let graded = |finding: Finding| certificate::graded(finding.into(), &self.config, now);
        let mut found: Vec<Check> =
            arctic_store::with_names(self.findings.all(), peers).into_iter().map(graded).collect();
        found.extend(self.license_checks(peers, services));
        found.extend(self.disk_check());
        found.extend(self.throttle_checks(status, ours));
        found.extend(self.delivery_checks(ours));
        found
    }

    /// Runs the checks that read all routes or the kernel's configuration. They send nothing.
    pub(crate) async fn configuration_checks(&self, occasion: Occasion) -> Result<Vec<Check>, Refused> {
        let (peers, services) = self.store.read::<_, Refused>(|v| Ok((v.peers()?, v.capturing_services()?)))?;
        let own = self.local.identity().map(|identity| identity.peer_id);
        let status = self.status.borrow().clone();
        let ours = services.iter().filter(|s| Some(s.body.source_peer_id) == own).collect::<Vec<_>>();
        let mut found =
            permission_checks([&self.config.data_dir.join(identity::FILE_NAME), &self.config.recovery_token_path]);
        found.extend(self.single_address_check(&peers));
        found.extend(self.route_checks(&ours)?);
        found.extend(pause_checks(&self.store.read(|v| v.pause())?, &ours));
        found.extend(self.overlap_checks(&ours).await);
        if let Some(own) = own.filter(|_| !ours.is_empty()) {
            let offers = self.store.read(|v| arctic_cluster::membership::site_record(v, own))?.site.advertise;
            match self.beside_router(&offers).await {
                Ok(advice) => found.extend(advice.map(Check::from)),
                Err(e) => found.push(Check::skipped(beside::ID, e.to_string())),
            }
        }
        found.extend(self.bypass_checks(&services).await);
        let revocations = self.store.read(|v| v.revocations())?;
        let ends = services.iter().flat_map(|s| s.body.targets().chain([s.body.source_peer_id]));
        let departed = ends.filter(|peer| revocations.left_at(*peer).is_some()).collect();
        found.extend(orphan_checks(&services, &peers, &departed));
        let incoming: Vec<_> = services.iter().filter(|s| s.body.targets().any(|t| Some(t) == own)).collect();
        found.extend(self.firewall_checks(&status, &ours, &incoming, occasion).await?);
        Ok(found)
    }

    /// Between inline servers, a service with only direct routes does its job. One whose target has left needs no further route.
    fn route_checks(&self, ours: &[&Service]) -> Result<Vec<Check>, arctic_store::StoreError> {
        let Some(own) = ours.first().map(|service| service.body.source_peer_id) else { return Ok(vec![]) };
        let (stored, inline, members) = self.store.read::<_, arctic_store::StoreError>(|v| {
            Ok((v.services()?, v.inline_table(own, &[])?, v.trusted_peers()?))
        })?;

        let has_routes = |service: &Service| stored.iter().any(|s| s.id == service.id && !s.body.routes.is_empty());
        let is_inline = |service: &Service| arctic_reconcile::inline_peer_of(&inline, own, &service.body).is_some();
        let has_target = |service: &Service| members.iter().any(|member| member.peer_id == service.body.target_peer_id);
        let is_only_direct = |service: &Service| {
            service.body.routes.is_empty() && has_routes(service) && (is_inline(service) || !has_target(service))
        };
        Ok(route_checks(&Vec::from_iter(ours.iter().copied().filter(|service| !is_only_direct(service))), &stored))
    }

    /// Returns the problems with this agent's membership and with its peers, such as an unreachable peer or a duplicate
    /// identity. Both `doctor` and `cluster status` show these findings.
    pub fn member_findings(&self, peers: &[PeerRow]) -> Result<Vec<Finding>, Refused> {
        let mut found = vec![];
        let Some(own) = self.local.identity() else { return Ok(found) };
        if self.store.read(|v| v.revoked_identities())?.contains(&(own.peer_id, own.key.public())) {
            let cause = "another peer has removed this host from the cluster";
            let flag = if own.peer_id.is_restricted() { " --restricted" } else { "" };
            let fix =
                format!("To return, run `arctic peers invite{flag}` on a member, and run the printed command here.");
            found.push(Finding::new("identity.removed", cause, fix));
        }
        if peers::is_contested(&self.store) {
            let cause = format!(
                "another running agent uses this agent's identity, so peers reject this agent: \
                     {IDENTITY_CONFLICT_HINT}"
            );
            found.push(Finding::new("identity.duplicate", cause, DUPLICATE_ADVICE));
        }
        // Do not report a peer that has never been heard until this agent has run long enough to hear from it.
        let has_listened = self.clock.mono().since_start() >= SILENCE_LIMIT;
        for peer in peers {
            let (health, name) = (self.health.brief_health(peer.peer_id), peer.display_name());
            let is_silent = matches!(health.status, PeerStatus::Unhealthy | PeerStatus::Unreachable);
            if let Some(finding) = refused_release(peer) {
                found.push(finding);
            } else if let Some(finding) = self.former_identity(peer, peers) {
                found.push(finding);
            } else if is_silent && (has_listened || health.last_seen.is_some()) {
                let reason = health.reason.iter().map(|reason| format!(": {reason}")).collect::<String>();
                let cause = format!("peer {name} is {}{reason}", health.status.text());
                found.push(Finding::new("path.api", cause, self.silent_peer_advice(peer, peers)));
            }
            if health.has_two_copies {
                let cause = format!("two running agents use the identity of peer {name}: {IDENTITY_CONFLICT_HINT}");
                found.push(Finding::new("identity.duplicate", cause, DUPLICATE_ADVICE));
            }
        }
        Ok(found)
    }

    fn license_checks(&self, peers: &[PeerRow], services: usize) -> Vec<Check> {
        let Some(entitlement) = self.local.entitlement() else { return vec![] };
        let is_grave = entitlement.state >= State::ReadOnly;
        let grave =
            |check: Check| if is_grave && check.id == "license.state" { check.as_bad_as(Verdict::Fail) } else { check };
        let mut found: Vec<Check> = entitlement.findings().into_iter().map(Check::from).map(grave).collect();
        let members = peers.iter().filter(|peer| peer.trusted).count();
        let limits = [
            ("peers", members, entitlement.document.max_nodes()),
            ("services", services, entitlement.document.max_services()),
        ];
        for (noun, used, max) in limits.into_iter().filter(|(_, used, max)| *used >= *max as usize) {
            let cause = format!("no more {noun} can be added: the cluster has {used}, and the license allows {max}");
            let flag = if noun == "peers" { "--max-nodes" } else { "--max-services" };
            found.push(Finding::new("license.limits", cause, entitlement.command_to_raise(flag)).into());
        }
        found
    }

    fn peer_checks(&self, peers: &[PeerRow]) -> Vec<Check> {
        let mut found = vec![];
        for peer in peers {
            let name = peer.display_name();
            let clocks = self
                .health
                .clocks(peer.peer_id)
                .map(|(theirs, ours)| (theirs, ours, theirs.saturating_since(ours).max(ours.saturating_since(theirs))));
            if let Some((theirs, ours, apart)) = clocks.filter(|(.., apart)| *apart > CLOCK_SKEW_WARN) {
                let cause = format!("the clock of {name} reads {theirs}, but this host's clock reads {ours}");
                let fix = clock_advice(&name);
                let status = if apart > CLOCK_SKEW_FAIL { Verdict::Fail } else { Verdict::Warn };
                found.push(Check::from(Finding::new("clock.skew", cause, fix)).as_bad_as(status));
            }
            if self.health.has_only_session(peer.peer_id) {
                let cause = format!("{name} responds in its session, but no TCP connection reaches its API port");
                let fix = format!(
                    "Check that this host or {name} accepts TCP connections on its API port, or that a member that \
                     both can reach is running. Until then, flows by `tcp` may fail."
                );
                found.push(Check::from(Finding::new("path.api", cause, fix)).as_bad_as(Verdict::Warn));
            }
            let version = self.health.peer_health(peer.peer_id).version;
            if let Some(version) = version.filter(|version| version != VERSION && !peer.is_too_old()) {
                let cause = format!("{name} runs version {version}, but this host runs {VERSION}");
                let (host, newer) =
                    if is_older(&version, VERSION) { (&*name, VERSION) } else { ("this host", &*version) };
                let fix = format!("Upgrade the agent on {host} to {newer}.");
                found.push(Finding::new("version.skew", cause, fix).into());
            }
        }
        found
    }

    /// Reports healthy peers whose records differ from this agent's, according to the digests in each peer's last
    /// heartbeat. A heartbeat is ignored if it is too old to reflect this agent's latest change. Once a newer heartbeat
    /// is overdue, the old one is used anyway.
    async fn convergence_check(&self, peers: &[PeerRow]) -> Option<Check> {
        let out_of_sync = || {
            let ours = self.health.cluster_view().registries;
            let settled_at = self.events.log().last_change_at().map(|at| at.plus(PROPAGATION_TIME));
            let is_overdue = settled_at.is_none_or(|at| self.clock.unix() > at.plus(HEARTBEAT_INTERVAL));
            let differs = |peer: &&PeerRow| {
                let health = self.health.peer_health(peer.peer_id);
                let differs =
                    |(name, (_, digest)): (&String, &(usize, String))| health.registries.get(name) != Some(digest);
                let is_current = health.status == PeerStatus::Healthy && (is_overdue || health.last_seen > settled_at);
                is_current
                    && self.health.gets_heartbeats(peer.peer_id)
                    && !health.registries.is_empty()
                    && ours.iter().any(differs)
            };
            peers.iter().filter(differs).map(PeerRow::display_name).collect::<Vec<_>>()
        };
        let catches_up = async {
            while !out_of_sync().is_empty() {
                sleep(CONVERGENCE_POLL).await;
            }
        };
        timeout(CONVERGENCE_TIMEOUT, catches_up).await.err()?;
        let names = Some(out_of_sync().join(", ")).filter(|names| !names.is_empty())?;
        let fix = match peers.iter().find_map(|peer| self.former_identity(peer, peers)) {
            // A host takes no records from a peer that it has never met, such as its own former identity.
            Some(former) => former.fix,
            None => format!(
                "Run `arctic cluster sync` and check again. If the hosts are still not in sync, run `arctic \
                 doctor` on {names} and look for a database that cannot be written."
            ),
        };
        Some(Finding::new("gossip.convergence", format!("{names} and this host are not in sync"), fix).into())
    }

    /// Reports routes whose destination is a local network of this host. The usual cause is two sites that use the same
    /// addresses.
    async fn overlap_checks(&self, ours: &[&Service]) -> Vec<Check> {
        let networks = match self.kernel.read_host().await {
            Ok(host) => host.networks(),
            Err(e) => return vec![Check::skipped("route.overlap", e.to_string())],
        };
        let routes =
            ours.iter().flat_map(|service| service.body.routes.iter().map(|route| (&service.body.name, route)));
        let taken = routes.filter_map(|(name, route)| Some((name, route.id, route.dest_cidr?)));
        let taken = taken.filter(|(_, _, dest)| networks.contains(dest));
        let finding = |(name, id, dest): (&String, _, _)| {
            let cause = format!("route {id} of service {name} captures {dest}, which is a local network of this host");
            let fix = format!(
                "Check whether two sites use the same addresses, or whether the route is a mistake: `arctic routes \
                 list --service {name}`."
            );
            Finding::new("route.overlap", cause, fix).into()
        };
        taken.map(finding).collect()
    }

    /// Reports this agent's outgoing `kcp` and `auto` services whose current target peer is healthy but does not
    /// respond over UDP.
    fn kcp_checks(&self, status: &Status, ours: &[&Service], peers: &[PeerRow]) -> Vec<Check> {
        let mut found = vec![];
        // Inline traffic takes the wire instead, which `inline.clear` reports.
        let forwarding = self.engines.forwarding.borrow().clone();
        let routed = ours.iter().filter(|service| !forwarding.inline.services.contains(&service.id));
        for service in routed.filter(|service| service.body.transport_type != Transport::Tcp) {
            let target = status.targets.get(&service.id).copied().unwrap_or(service.body.target_peer_id);
            let is_silent = self.engines.udp_silence(target) > UDP_SILENT && !self.health.has_only_reserve(target);
            let Some(peer) = peers.iter().find(|peer| peer.peer_id == target).filter(|_| is_silent) else { continue };
            if !self.member.is_healthy(target) || forwarding.unreachable.contains(&target) {
                continue;
            }
            let port = peer.body.as_ref().map(|body| body.data_ports).unwrap_or_default().iptun;
            let falls_back = service.body.transport_type == Transport::Auto;
            let so = if falls_back { "falls back to TCP" } else { "can at best send its datagrams over TCP" };
            let name = (&service.body.name, peer.display_name());
            let cause = format!("{} does not respond over UDP, so service {} {so}", name.1, name.0);
            let fix = udp_advice(&name.1, port);
            let status = if falls_back { Verdict::Warn } else { Verdict::Fail };
            found.push(Check::from(Finding::new("path.kcp", cause, fix)).as_bad_as(status));
        }
        found
    }

    /// Reports this agent's outgoing `auto` services that use `tcp` because UDP is throttled.
    fn throttle_checks(&self, status: &Status, ours: &[&Service]) -> Vec<Check> {
        let forwarding = self.engines.forwarding.borrow().clone();
        let inline = &forwarding.inline;
        let check = |service: &&Service| {
            let target = *status.targets.get(&service.id)?;
            let throttle = self.engines.choice_for(target)?.throttle?;
            let peer = peers::name_of(&self.store, target);
            let effect = match inline.services.contains(&service.id) {
                false => "falls back to TCP",
                true if inline.carries_near(target) => "is slower than the wire",
                // The traffic has moved to the wire, which is no fault.
                true => return None,
            };
            let cause = format!("{}, so service {} {effect}", throttle.describe(&peer), service.body.name);
            let fix = format!(
                "Check whether a firewall or a provider between this host and {peer} limits the rate of UDP or of each \
                 flow, which also slows the IP tunnel. `arctic perf {} --compare{}` measures both transports.",
                shell_word(&peer),
                if throttle.to_target { " --reverse" } else { "" }
            );
            Some(Check::from(Finding::new("path.kcp", cause, fix)).as_bad_as(Verdict::Warn))
        };
        ours.iter().filter(|service| service.body.transport_type == Transport::Auto).filter_map(check).collect()
    }

    fn disk_check(&self) -> Option<Check> {
        let directory = &self.config.data_dir;
        // Require less on a small disk, because a router's whole flash can be smaller than what a server should keep free.
        let needed = (disk_bytes(directory).unwrap_or(u64::MAX) / 8).clamp(FREE_MIN_BYTES / 8, FREE_MIN_BYTES);
        match free_bytes(directory) {
            Ok(free) if free >= needed => None,
            Ok(free) => {
                let state = match free / 1_000_000 {
                    0 => "is full".to_owned(),
                    megabytes => format!("has only {megabytes} MB free"),
                };
                let cause = format!("the disk that holds {} {state}", directory.display());
                let fix =
                    format!("Free some space on that disk. `df -h {}` shows which disk it is.", directory.display());
                Some(Finding::new("disk.free", cause, fix).into())
            }
            Err(e) => Some(Check::skipped("disk.free", format!("{}: {e}", directory.display()))),
        }
    }
}

/// Reports secret files that other users of the host can read.
fn permission_checks(files: [&Path; 2]) -> Vec<Check> {
    let is_loose = |file: &&Path| file.exists() && !is_private(file);
    let finding = |file: &Path| {
        let cause = format!("other users of this host have access to the secret file {}", file.display());
        Finding::new("config.permissions", cause, format!("chmod 600 {}", file.display())).into()
    };
    files.into_iter().filter(is_loose).map(finding).collect()
}

/// Reports peer endpoints whose host name does not resolve. The check bypasses the agent's cache, because the agent
/// keeps using a previously resolved address and would otherwise hide the problem until it restarts.
async fn resolution_checks(net: &Arc<dyn Net>, peers: &[PeerRow], own: Option<PeerId>) -> Vec<Check> {
    let others = peers.iter().filter(|peer| peer.trusted && Some(peer.peer_id) != own);
    let endpoints = others.flat_map(|peer| peer.all_endpoints().into_iter().map(move |at| (peer, at)));
    let mut asked = JoinSet::new();
    for (peer, endpoint) in endpoints.filter(|(_, endpoint)| endpoint.ip().is_none()) {
        let (name, host, net) = (peer.display_name(), endpoint.host().to_owned(), net.clone());
        asked.spawn(async move {
            let answer = timeout(RESOLVE_TIMEOUT, net.resolve_uncached(&host)).await;
            let why = match answer {
                Ok(Ok(_)) => return None,
                Ok(Err(e)) => e.to_string(),
                Err(_) => "the DNS query timed out".to_owned(),
            };
            let cause = format!("cannot resolve {host}, the host name of peer {name}: {why}");
            let fix = format!("Check the DNS record of {host}, and the name servers that this host uses.");
            Some(Finding::new("name.resolve", cause, fix))
        });
    }
    let mut found: Vec<Finding> = asked.join_all().await.into_iter().flatten().collect();
    found.sort();
    found.into_iter().map(Check::from).collect()
}

/// Reports a member that this agent refuses for its release.
fn refused_release(peer: &PeerRow) -> Option<Finding> {
    let refused = peer.check_version().err()?;
    let name = peer.display_name();
    let fix =
        format!("Upgrade Arctic on {name} to {OLDEST_SUPPORTED}, or delete that peer. Until then, it gets no traffic.");
    Some(Finding::new("version.refused", refused.text, fix))
}

/// Returns advice for clock skew. It names both hosts, because this host cannot tell which clock is wrong.
fn clock_advice(peer: &str) -> String {
    format!("Check the time and its synchronisation on this host and on {peer}, for example with `timedatectl`.")
}

/// Returns advice for blocked UDP. It names every firewall, because this host cannot tell where the packets are
/// dropped.
fn udp_advice(peer: &str, port: u16) -> String {
    format!("Check that the firewalls on this host, on {peer} and between them allow UDP port {port}.")
}

/// Reports services that are inactive because their source peer is not in the cluster, or because neither their primary
/// target peer nor any fallback target is.
fn orphan_checks(services: &[Service], peers: &[PeerRow], departed: &BTreeSet<PeerId>) -> Vec<Check> {
    let members: BTreeSet<PeerId> = peers.iter().filter(|peer| peer.trusted).map(|peer| peer.peer_id).collect();
    let orphaned = |service: &Service| {
        let (body, name) = (&service.body, &service.body.name);
        let (end, missing): (&str, Vec<PeerId>) = if !members.contains(&body.source_peer_id) {
            ("source", vec![body.source_peer_id])
        } else if !body.targets().any(|target| members.contains(&target)) {
            ("target", body.targets().collect())
        } else {
            return None;
        };
        let (why, fix) = if missing.iter().all(|peer| departed.contains(peer)) {
            ("has left the cluster", format!("arctic services delete {}", service.id))
        } else if body.automatic {
            // An automatic service can arrive before the handshake with a new member. Another check reports that member.
            return None;
        } else {
            ("is not trusted by this agent", format!("Check the state of {} in `arctic peers list`.", missing[0]))
        };
        Some(
            Finding::new("service.state", format!("service {name} is inactive because its {end} peer {why}"), fix)
                .into(),
        )
    };
    services.iter().filter_map(orphaned).collect()
}

/// Reminds the operator of what is paused, because traffic then leaves unencrypted or is dropped.
fn pause_checks(pause: &arctic_store::Pause, ours: &[&Service]) -> Vec<Check> {
    let finding = |cause, fix| Check::from(Finding::new("route.paused", cause, fix));
    let host = pause.host.then(|| finding("the routes of this host are paused".to_owned(), "arctic up".to_owned()));
    let names = ours.iter().filter(|service| pause.services.contains(&service.id)).map(|service| &service.body.name);
    let services =
        names.map(|name| finding(format!("service {name} is paused"), format!("arctic services resume {name}")));
    host.into_iter().chain(services).collect()
}

/// Reports services that have neither a route nor an interface, and routes that never match because another route with
/// the same CIDRs takes precedence. `ours` are the services whose source peer is this agent, without their direct routes.
/// The services in `stored` still have them.
fn route_checks(ours: &[&Service], stored: &[Service]) -> Vec<Check> {
    let name = |route: &CompiledRoute| ours.iter().find(|s| s.id == route.service).map_or("", |s| s.body.name.as_str());
    let empty = ours.iter().filter(|s| s.body.routes.is_empty() && !s.body.requires_interface && !s.body.automatic);
    let mut found: Vec<Check> = empty
        .map(|service| {
            let name = &service.body.name;
            let fix = format!("arctic routes add --service {name} --dest-cidr NETWORK");
            let has_direct = stored.iter().any(|s| s.id == service.id && !s.body.routes.is_empty());
            let routes = if has_direct { "only direct routes" } else { "no routes" };
            Finding::new("service.routes", format!("service {name} has {routes}, so it carries no traffic"), fix).into()
        })
        .collect();
    let mut routes: Vec<CompiledRoute> =
        ours.iter().flat_map(|s| s.body.routes.iter().map(|route| CompiledRoute::new(s, route))).collect();
    sort_routes(&mut routes);
    let mut first = BTreeMap::new();
    for route in &routes {
        let before = *first.entry((route.source, route.dest, &route.ports)).or_insert(route);
        if let (Some(id), Some(winner)) = (route.route, before.route)
            && before != route
            && !route.automatic
        {
            let (name, winning) = (name(route), name(before));
            let cause = format!(
                "route {id} of service {name} never matches, because route {winner} of service {winning} has \
                     the same networks and takes precedence"
            );
            let fix = "Use `arctic routes list` to decide which of the two routes you want, and delete the other.";
            found.push(Finding::new("route.shadowed", cause, fix).into());
        }
    }
    found
}

/// Reports services that are at their bandwidth limit, so that their clients compete for bandwidth.
fn limit_checks(ours: &[&Service], traffic: &Traffic) -> Vec<Check> {
    let full = ours.iter().filter_map(|service| {
        let limit = service.body.bandwidth_limit_mbps;
        let Carried { bps_to_target, bps_to_source, .. } = traffic.get(&service.id)?.carried;
        let mbps = bps_to_target.max(bps_to_source) as f64 / 1e6;
        (limit > 0 && mbps >= f64::from(limit) * LIMIT_REACHED).then(|| {
            let name = &service.body.name;
            let cause = format!(
                "service {name} carries {mbps:.1} Mbit/s and is limited to {limit} Mbit/s, so its clients \
                     are slowed down"
            );
            let update =
                if service.body.automatic { "sites update".to_owned() } else { format!("services update {name}") };
            let fix = format!(
                "Check which clients use the service with `arctic top`. If the limit is too low, change it \
                     with `arctic {update} --bandwidth-limit RATE`."
            );
            Finding::new("service.limit", cause, fix)
        })
    });
    full.map(Check::from).collect()
}

fn reconciler_checks(status: &Status, found: &[Check]) -> Vec<Check> {
    let failed =
        status.reconcilers().into_iter().filter_map(|(reconciler, state)| Some((reconciler, state.failure.as_ref()?)));
    let unreported = failed.filter(|(_, failure)| !is_reported(found, failure));
    let cause = |(reconciler, failure): (Reconciler, &String)| format!("{}: {failure}", reconciler.text());
    let fix = "Check the agent's log for details: `arctic logs --level warn`.";
    unreported.map(|told| Finding::new("reconcile.state", cause(told), fix).into()).collect()
}

fn is_reported(found: &[Check], message: &str) -> bool {
    found.iter().any(|check| check.cause.as_ref().is_some_and(|cause| cause.ends_with(message)))
}

/// Turns the failed conditions that the reconcilers report for services into failed `doctor` checks.
struct Conditions<'a> {
    doctor: &'a Doctor,
    status: &'a Status,
    services: &'a [Service],
    peers: &'a [PeerRow],
    own: Option<PeerId>,
}

impl Conditions<'_> {
    fn checks(&self, found: &[Check]) -> Vec<Check> {
        let mut told = BTreeSet::new();
        let mut checks = vec![];
        for service in self.services {
            let conditions = self.status.conditions.get(&service.id).into_iter().flatten();
            for condition in conditions.filter(|c| c.status == ConditionStatus::Failed) {
                let finding = self.finding(service, condition);
                let is_same = |check: &Check| check.id == finding.id && check.fix.as_ref() == Some(&finding.fix);
                let is_known = is_reported(found, &condition.message) || found.iter().any(is_same);
                if !is_known && told.insert(finding.clone()) {
                    checks.push(finding.into());
                }
            }
        }
        checks
    }

    fn finding(&self, service: &Service, condition: &Condition) -> Finding {
        let (name, message) = (&service.body.name, &condition.message);
        let target = self.status.targets.get(&service.id).copied().unwrap_or(service.body.target_peer_id);
        let other = if Some(target) == self.own { service.body.source_peer_id } else { target };
        let peer = self.peers.iter().find(|peer| peer.peer_id == other);
        let health = &self.doctor.health;
        match (condition.reason.as_str(), peer) {
            (reason @ (TARGET_UNREACHABLE | PEER_UNREACHABLE), Some(peer))
                if reason == TARGET_UNREACHABLE
                    || self.doctor.has_stopped(other)
                    || self.doctor.former_identity(peer, self.peers).is_some()
                    || health.is_suspended(other)
                    || health.missing_anchor(other).is_some() =>
            {
                let advice = self.doctor.silent_peer_advice(peer, self.peers);
                Finding::new("path.api", format!("service {name}: {message}"), advice)
            }
            (PEER_UNREACHABLE, Some(peer)) if health.has_only_reserve(other) => {
                let cause = format!("no traffic reaches {}, because an allowance is used up", peer.display_name());
                Finding::new("path.tunnel", cause, "Raise the allowance that `arctic doctor --all` names.")
            }
            (PEER_UNREACHABLE, Some(peer)) => {
                let port = peer.body.as_ref().map(|body| body.data_ports).unwrap_or_default().iptun;
                Finding::new("path.tunnel", message, udp_advice(&peer.display_name(), port))
            }
            ("LICENSE_FEATURE_DISABLED", _) => Finding::new("license.features", message, RENEWAL_COMMAND),
            _ => Finding::new(
                "service.state",
                format!("service {name}: {message}"),
                format!("Check the conditions that `arctic services get {name}` lists."),
            ),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::route_checks;
    use arctic_core::model::{PeerId, Ports, Rng, Route, Service, ServiceBody, ServiceId, UnixTime};

    #[test]
    fn a_service_with_only_direct_routes_is_not_said_to_have_none() {
        let (now, mut rng) = (UnixTime::from_secs(1), Rng::from_seed([1; 32]));
        let peer = PeerId::mint(now, &mut rng);
        let empty =
            Service { id: ServiceId::mint(now, &mut rng), version: 1, body: ServiceBody::plain("s", peer, peer, now) };
        let cause = |stored: Service| route_checks(&[&empty], &[stored]).remove(0).cause.unwrap();
        let mut stored = empty.clone();
        assert!(cause(stored.clone()).contains("has no routes"));
        stored.body.routes.push(Route {
            id: 1,
            source_cidr: None,
            dest_cidr: "192.0.2.0/24".parse().ok(),
            ports: Ports::ANY,
            priority: 100,
            version: 1,
            created_at: now,
        });
        assert!(cause(stored).contains("has only direct routes"));
    }
}
