//! The reconciler loop: the events that wake it, and its reaction to each.

mod leaks;
mod liveness;
mod observe;
mod pass;
mod reporting;
mod targets;

use super::{
    bindings,
    capture::CaptureSetting,
    desired::Marks,
    firewall::{Drift, Firewall},
    guests::Guests,
    iptun::IpTunnel,
    lease::{Leased, Leases},
    network::{self, Network},
    pace::{Changes, LinkChecks, Pace, Rewrite},
    plain_flows::PlainFlows,
    planning::{Observed, compile_services},
    probe::{ProbeResults, Probes},
    report::Report,
    source::{Change, Source, change_of},
    status::{Reconciler, Status},
    tproxy::{EngineState, Publisher, publish},
};
use arctic_core::{
    model::{Finding, Findings, Rng, ServiceId},
    routing::Forwarding,
};
use arctic_host::{
    env::{Clock, TunnelState},
    kernel::{Arriving, Exceptions, FlowFilter, Hints, HostSetting, Kernel, MarkMask, Ruleset, TcpEntry},
};
use arctic_store::Store;
use ipnet::IpNet;
use leaks::{FailedSearch, Gap};
use liveness::Liveness;
use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    sync::{Arc, atomic::AtomicU64},
    time::Duration,
};
use tokio::{
    sync::watch,
    task::JoinSet,
    time::{Instant, sleep_until},
};
use tokio_util::sync::CancellationToken;

/// How long the kernel's notification of a foreign change may take to reach the reconciler loop.
const NOTIFIED_WITHIN: Duration = Duration::from_secs(1);

#[derive(Debug, Clone)]
pub struct Settings {
    pub mask: MarkMask,
    /// The `PARENT_INTERFACE` setting, which names the parent of the services' MACVLAN interfaces.
    pub parent_interface: Option<String>,
    /// The random number generator for the DHCP clients.
    pub lease_rng: Rng,
    /// Whether a clean shutdown removes Arctic's nftables tables, policy rules and kernel routes (`ON_STOP=clear`).
    pub clear_on_stop: bool,
    /// Whether the first reconciler pass must wait until the engines have started or failed. Until then, the rules that
    /// the previous agent process left in the kernel stay untouched, because open connections still depend on them.
    pub awaits_engines: bool,
    /// Whether a reload has started this process, so that an earlier one may still have connections.
    pub follows_reload: bool,
    /// A token that is cancelled before a reload. The reconciler loop then stops without changing the kernel state,
    /// which the new process takes over.
    pub hands_over: CancellationToken,
    /// The collection of findings to which the reconcilers add problems for `doctor`.
    pub findings: Findings,
    /// The watch channel on which the reconcilers publish their status.
    pub status: Arc<watch::Sender<Status>>,
    /// The watch channel on which the reconcilers publish the engines' configuration.
    pub forwarding: Publisher,
    pub tunnel: watch::Receiver<TunnelState>,
    /// Whether the firewall rules should hold back the SYN-ACK of a captured connection until Arctic's TCP proxy
    /// releases it to the client (`Ruleset::engine_answers`). Each reconciler pass reads the value, but a change of the
    /// value does not trigger a pass.
    pub engine_answers: watch::Receiver<bool>,
    pub pace: Pace,
}

impl Default for Settings {
    fn default() -> Self {
        Self {
            mask: MarkMask::default(),
            parent_interface: None,
            lease_rng: Rng::from_seed([0; 32]),
            clear_on_stop: true,
            awaits_engines: false,
            follows_reload: false,
            hands_over: CancellationToken::new(),
            findings: Findings::default(),
            status: Arc::default(),
            forwarding: Publisher::default(),
            tunnel: watch::Sender::default().subscribe(),
            engine_answers: watch::Sender::default().subscribe(),
            pace: Pace::default(),
        }
    }
}

/// The reconcilers of one host. Call `run` to start them.
pub struct Reconcile<S> {
    kernel: Arc<dyn Kernel>,
    clock: Arc<dyn Clock>,
    source: S,
    capture: Option<Arc<CaptureSetting>>,
    settings: Settings,
    marks: Marks,
    /// The assignment of fwmarks to services as it was last saved in the store, so that an unchanged assignment is not
    /// written again.
    kept_marks: BTreeMap<u32, ServiceId>,
    network: Network,
    leases: Leases,
    leased: watch::Receiver<Leased>,
    probes: Probes,
    probe_results: watch::Receiver<ProbeResults>,
    own_networks: BTreeSet<IpNet>,
    /// The addresses of the host's interfaces.
    addresses: BTreeSet<IpNet>,
    engines: watch::Receiver<EngineState>,
    /// What the last pass has read.
    observed: Observed,
    /// Shows whether the kernel's routes have changed since `Observed::plain_routes` was read.
    route_changes: Option<watch::Receiver<()>>,
    /// A change of the desired state for which no pass has been scheduled yet.
    unnoted: Option<Change>,
    guests: Guests,
    liveness: Liveness,
    gaps: VecDeque<Gap>,
    failed_search: Option<FailedSearch>,
    /// Publishes the exceptions that the kernel has.
    exceptions: watch::Sender<Exceptions>,
    firewall: Firewall,
    plain_flows: PlainFlows,
    /// Counts the TCP connections that were ended because they had escaped the rules.
    escaped: Arc<AtomicU64>,
    tunnel: IpTunnel,
    /// Whether a pass has found the IP tunnel ready since the engines started.
    was_tunnel_ready: bool,
    reports: Reports,
    failures_in_a_row: u32,
    /// When a pass last rewrote the tables while no drift was known. That may have repaired another program's change before its
    /// notification arrived, in which case escaped connections must still be ended.
    overwrote_at: Option<Instant>,
    /// Whether the service routes have changed since the kernel's NAT bindings (conntrack entries) were last checked
    /// against them.
    has_stale_bindings: bool,
    /// Whether the IP tunnel must stay closed, because this process has started without its rules. Conntrack would take a
    /// server's datagram for the start of a plain flow, and the client's datagrams would then leave in clear as its replies.
    awaits_tunnel_rules: bool,
    /// Whether the last pass has applied all of the desired state.
    has_succeeded: bool,
}

struct Reports {
    network: Report,
    firewall: Report,
    tproxy: Report,
    iptun: Report,
}

impl Reports {
    fn all(&mut self) -> [&mut Report; 4] {
        [&mut self.network, &mut self.firewall, &mut self.tproxy, &mut self.iptun]
    }
}

enum Wake {
    Stop,
    /// The liveness element has been renewed after it had expired.
    Lapse,
    /// The second search for the connections that escaped before a repair is due.
    Gap,
    /// A search for those connections has failed, and is due again.
    Search,
    /// The facts about which the kernel sends no notification are due to be read.
    Poll,
    Pass,
    /// The firewall has admitted a guest network to the tunnel.
    GuestJoined,
    Links,
    Engines,
    Changed(Change),
    /// The reconcilers are due to apply the pending changes to the desired state.
    Act,
    Hint,
    /// The kernel's notifications since this time are due to be handled.
    HintsSince(Instant),
}

/// The deadlines of the reconciler loop's timers.
struct Due {
    pass: Instant,
    poll: Instant,
    links: LinkChecks,
    changes: Changes,
    /// When the first of the unhandled notifications arrived.
    hinted_at: Option<Instant>,
}

/// Waits until `deadline`, or for ever if there is none.
async fn until(deadline: Option<Instant>) {
    match deadline {
        Some(deadline) => sleep_until(deadline).await,
        None => std::future::pending().await,
    }
}

impl<S: Source> Reconcile<S> {
    pub fn new(kernel: Arc<dyn Kernel>, clock: Arc<dyn Clock>, source: S, settings: Settings) -> Self {
        let leases = Leases::new(kernel.clone(), clock.clone(), settings.lease_rng.clone());
        let probes = Probes::new(kernel.clone());
        let kept_marks = source.marks();
        Self {
            leased: leases.watch(),
            leases,
            probe_results: probes.watch(),
            probes,
            own_networks: BTreeSet::new(),
            addresses: BTreeSet::new(),
            engines: watch::Sender::default().subscribe(),
            observed: Observed { mask: settings.mask, follows_reload: settings.follows_reload, ..Observed::default() },
            route_changes: None,
            unnoted: None,
            guests: Guests::new(None),
            liveness: Liveness::new(),
            gaps: VecDeque::new(),
            failed_search: None,
            kernel,
            clock,
            source,
            capture: None,
            settings,
            marks: Marks::given(kept_marks.clone()),
            kept_marks,
            network: Network::default(),
            exceptions: watch::Sender::default(),
            firewall: Firewall::default(),
            plain_flows: PlainFlows::default(),
            escaped: Arc::default(),
            tunnel: IpTunnel::default(),
            was_tunnel_ready: false,
            reports: Reports {
                network: Report::new(Reconciler::Network),
                firewall: Report::new(Reconciler::Firewall),
                tproxy: Report::new(Reconciler::Tproxy),
                iptun: Report::new(Reconciler::Iptun),
            },
            failures_in_a_row: 0,
            overwrote_at: None,
            has_stale_bindings: false,
            awaits_tunnel_rules: false,
            has_succeeded: false,
        }
    }

    /// Lets the reconcilers decide the capture mode if the store has none.
    pub fn with_capture(self, capture: Arc<CaptureSetting>) -> Self {
        Self { capture: Some(capture), ..self }
    }

    /// Keeps the decisions about guest networks in `store`.
    pub fn with_guests(self, store: Store) -> Self {
        Self { guests: Guests::new(Some(store)), ..self }
    }

    pub fn with_exceptions(self, exceptions: watch::Sender<Exceptions>) -> Self {
        Self { exceptions, ..self }
    }

    /// Lets the replies of the API pass the routing lock, whichever port it has.
    pub fn with_api_port(self, port: u16) -> Self {
        Self { firewall: Firewall::with_api_port(port), ..self }
    }

    pub fn with_escaped(self, escaped: Arc<AtomicU64>) -> Self {
        Self { escaped, ..self }
    }

    /// Returns the watch from which the engines read their configuration. The caller starts the engines with this
    /// watch, and passes their listening addresses to `run`.
    pub fn forwarding(&self) -> watch::Receiver<Arc<Forwarding>> {
        self.settings.forwarding.subscribe()
    }

    /// Runs the reconciler loop until `stop` is cancelled, and then removes or keeps the kernel state according to the
    /// settings. Do not stop the loop by dropping the future, which could interrupt a kernel update and would skip the
    /// cleanup.
    pub async fn run(mut self, engines: watch::Receiver<EngineState>, stop: CancellationToken) {
        self.reports.network.info("started");
        self.reports.tproxy.info("started");
        self.reports.iptun.info("started");
        self.reports.firewall.info(&format!("started with fwmark mask {}", self.settings.mask));
        self.engines = engines;

        let mut tasks = JoinSet::new();
        tasks.spawn(self.liveness.task(self.kernel.clone(), self.settings.pace.liveness));
        tasks.spawn(self.guests.task(self.kernel.clone(), self.settings.findings.clone()));
        if let Ok(host) = self.kernel.read_host().await {
            self.addresses = network::addresses(&host);
        }
        if self.settings.awaits_engines {
            self.prepare_engines().await;
            stop.run_until_cancelled(self.engines.wait_for(|state| *state != EngineState::Off)).await;
        }

        self.serve(&stop).await;
        self.stop().await;
    }

    /// Keeps the previous process's rules alive, and tells the engines which peers to trust as soon as they listen.
    async fn prepare_engines(&mut self) {
        let owned = self.kernel.read_owned().await;
        self.awaits_tunnel_rules = owned.is_ok_and(|owned| owned.policy.is_empty() || owned.tables.is_none());
        self.liveness.set_needed(!self.awaits_tunnel_rules);
        self.liveness.renew_now(&*self.kernel).await;

        // The first pass reads all this again, and reports any error.
        let Ok((desired, sites)) = self.read_source() else { return };
        _ = self.observe_host(desired, sites).await;
        self.observed.asks_firewall = self.must_ask_firewall();
        _ = self.observe_features().await;
        self.configure_engines(compile_services(&self.observed, &mut self.marks.clone()).forwarding);
    }

    async fn serve(&mut self, stop: &CancellationToken) {
        let pace = self.settings.pace;
        let mut hints = self.kernel.changes();
        let mut seen = *hints.borrow_and_update();
        let mut due = Due {
            pass: Instant::now(),
            poll: Instant::now() + pace.liveness,
            links: LinkChecks::default(),
            changes: Changes::default(),
            hinted_at: None,
        };

        loop {
            if let Some(change) = self.unnoted.take() {
                due.changes.note(change, pace.coalesce, Instant::now());
            }
            match self.wake(stop, &mut hints, &due).await {
                Wake::Stop => return,
                Wake::Lapse => {
                    // The flows that have opened meanwhile are treated as after a start.
                    self.plain_flows = PlainFlows::default();
                    self.has_stale_bindings = true;
                    let drift = self.firewall.drift(&*self.kernel).await;
                    due.pass = self.repairing_pass(drift, Rewrite::Always).await;
                }
                Wake::Gap => self.finish_gap().await,
                Wake::Search => self.repeat_search().await,
                Wake::Poll => {
                    if !self.fits().await {
                        due.pass = Instant::now();
                    }
                    self.hold_settings().await;
                    self.delete_stale_bindings().await;
                    due.poll = Instant::now() + pace.liveness;
                }
                Wake::Pass | Wake::GuestJoined => {
                    let drift = self.firewall.drift(&*self.kernel).await;
                    due.pass = self.repairing_pass(drift, Rewrite::IfChanged).await;
                }
                Wake::Links => self.handle_links(&mut due).await,
                Wake::Engines => due.pass = self.repairing_pass(Ok(None), Rewrite::Always).await,
                Wake::Changed(change) => self.note_change(change),
                Wake::Act => self.handle_changes(&mut due).await,
                Wake::Hint => due.hinted_at = Some(Instant::now()),
                Wake::HintsSince(first) => {
                    due.hinted_at = None;
                    let now = *hints.borrow_and_update();
                    self.handle_hints(std::mem::replace(&mut seen, now), now, first, &mut due).await;
                }
            }
        }
    }

    async fn wake(&mut self, stop: &CancellationToken, hints: &mut watch::Receiver<Hints>, due: &Due) -> Wake {
        let hinted_at = due.hinted_at.unwrap_or(due.pass);
        tokio::select! {
            biased;
            () = stop.cancelled() => Wake::Stop,
            () = until(self.gaps.front().map(|gap| gap.due)) => Wake::Gap,
            () = until(self.failed_search.as_ref().map(|search| search.due)) => Wake::Search,
            () = until(due.hinted_at.map(|at| at + self.settings.pace.coalesce)) => Wake::HintsSince(hinted_at),
            () = self.liveness.lapse() => Wake::Lapse,
            () = sleep_until(due.poll) => Wake::Poll,
            () = sleep_until(due.pass) => Wake::Pass,
            () = until(due.links.due) => Wake::Links,
            () = until(due.changes.due_at()) => Wake::Act,
            () = change_of(&mut self.leased) => Wake::Links,
            () = change_of(&mut self.probe_results) => Wake::Links,
            () = change_of(&mut self.engines) => Wake::Engines,
            () = change_of(&mut self.settings.tunnel) => Wake::Engines,
            () = self.guests.joined() => Wake::GuestJoined,
            change = self.source.changed() => Wake::Changed(change),
            () = change_of(hints), if due.hinted_at.is_none() => Wake::Hint,
        }
    }

    async fn handle_links(&mut self, due: &mut Due) {
        due.links.done();
        // `is_settled` reads the desired state and consumes its change notification, so apply a change here.
        if !self.is_settled() {
            due.pass = self.repairing_pass(Ok(None), Rewrite::Always).await;
        } else if !(self.check_links().await & self.hold_routing_lock().await) {
            due.pass = due.pass.min(Instant::now() + self.settings.pace.retry_first);
        } else if !self.is_settled() {
            due.pass = Instant::now();
        }
    }

    async fn handle_changes(&mut self, due: &mut Due) {
        let asked = due.changes.take() == Some(Change::Asked);
        if !asked && self.is_settled() {
            return;
        }

        let began = Instant::now();
        let again = self.repairing_pass(Ok(None), if asked { Rewrite::Always } else { Rewrite::IfChanged }).await;
        // A pass that has neither compared nor rewritten the tables must not postpone the resync.
        due.pass = if asked { again } else { due.pass.min(again) };
        due.changes.passed(began.elapsed(), self.settings.pace.rest_longest, Instant::now());
    }

    /// Handles the kernel's notifications between the counts `seen` and `now`, of which the earliest arrived at `first`.
    async fn handle_hints(&mut self, seen: Hints, now: Hints, first: Instant, due: &mut Due) {
        if now.put_back != seen.put_back {
            self.close_gap(Drift::TablesDeleted).await;
        }
        if now.links != seen.links {
            due.links.ask(self.settings.pace.links);
        }
        let has_new_policy = now.policy != seen.policy;
        if now.tables == seen.tables && !has_new_policy {
            return;
        }

        // Lost notifications raise every counter at once, so that pattern is no evidence that the tables were edited.
        let is_loss = has_new_policy && now.links != seen.links;
        let was_edited = now.tables != seen.tables && now.put_back == seen.put_back && !is_loss;
        let was_overwritten = self.overwrote_at.is_some_and(|at| first < at + NOTIFIED_WITHIN);
        let drift = self.firewall.drift(&*self.kernel).await;
        if was_edited && was_overwritten && drift == Ok(None) {
            self.close_gap(Drift::TablesChanged).await;
        }

        let is_intact = drift == Ok(None) && (!has_new_policy || self.hold_routing_lock().await);
        if !is_intact || !self.fits().await {
            due.pass = self.repairing_pass(drift, Rewrite::Always).await;
        }
    }

    fn publish(&self, change: impl FnOnce(&mut Status)) {
        let Reports { network, firewall, tproxy, iptun } = &self.reports;
        self.settings.status.send_modify(|status| {
            status.network.clone_from(&network.status);
            status.firewall.clone_from(&firewall.status);
            status.tproxy.clone_from(&tproxy.status);
            status.iptun.clone_from(&iptun.status);
            change(status);
        });
    }

    /// Restores the host's sysctl settings if they were changed. They must be polled, because the kernel sends no notification.
    async fn hold_settings(&mut self) {
        let change = match self.kernel.hold_host_settings().await {
            Ok(change) => change,
            Err(e) => return self.reports.network.debug(&e.to_string()),
        };
        self.settings.findings.set("settings", change.refused.iter().map(read_only).collect());
        if !change.set.is_empty() {
            let what =
                format!("another program changed the host's sysctl settings; restored {}", change.set.join(", "));
            self.reports.network.repaired(&what);
            self.publish(|_| {});
        }
    }

    /// Deletes the conntrack entries whose source NAT no longer fits the service routes. This scans the whole conntrack
    /// table, so it runs on the `Pace::liveness` timer, and only after the routes have changed, instead of in every
    /// reconciler pass.
    async fn delete_stale_bindings(&mut self) {
        if std::mem::take(&mut self.has_stale_bindings) {
            let has_tunnel = self.settings.status.borrow().ruleset.tunnel.is_some();
            let tunnelled = if has_tunnel { self.settings.forwarding.borrow().clone() } else { Arc::default() };
            let (exceptions, ruleset) =
                (self.exceptions.borrow().clone(), self.settings.status.borrow().ruleset.clone());
            let own = BTreeSet::from_iter(self.addresses.iter().map(IpNet::addr));
            let is_direct = move |source, to| {
                exceptions
                    .cause_for(
                        &ruleset.captures,
                        &Arriving { source, to, interface: None, is_own: own.contains(&source) },
                    )
                    .is_some()
            };
            self.delete_flows(bindings::stale(self.settings.mask, tunnelled, is_direct)).await;
        }
    }

    async fn delete_flows(&mut self, is_stale: FlowFilter) {
        match self.kernel.delete_flows(is_stale).await {
            Ok(count) => self.reports.iptun.debug(&format!("deleted {count} stale NAT bindings")),
            Err(e) => self.reports.iptun.warn(&format!(
                "UDP flows that are already open keep their old NAT binding until they go idle ({e}); check \
                     that the kernel module nf_conntrack_netlink is available"
            )),
        }
    }

    async fn stop(&mut self) {
        while !self.gaps.is_empty() {
            self.finish_gap().await;
        }
        let may_have_guards = self.apply_last_guards().await;
        self.exceptions.send_replace(Exceptions::default());
        if self.settings.hands_over.is_cancelled() {
            // The new process gets the whole lifetime of the liveness element for its start.
            self.liveness.renew_now(&*self.kernel).await;
            return self.reports.firewall.info("stopped; the new agent process takes over the kernel state");
        }
        let is_guarded = self.firewall.applied().map_or(may_have_guards, Ruleset::has_lock);
        let released = self.release_tunnel_flows().await;
        self.liveness.set_needed(false);
        if !self.settings.clear_on_stop {
            self.reports.firewall.info("stopped; the kernel state was kept");
        } else if let Err(e) = self.firewall.clear(&*self.kernel, may_have_guards).await.and(released) {
            self.reports.firewall.failure(&e.to_string());
        } else if is_guarded {
            self.reports.firewall.info(
                "stopped; fail-closed services drop their traffic until the agent runs again, and so do held routes",
            );
        } else {
            self.reports.firewall.info("stopped; the kernel state was removed");
        }
        if self.settings.clear_on_stop {
            self.delete_flows(bindings::of_proxy(self.settings.mask)).await;
        }
        if self.settings.clear_on_stop
            && let Err(reason) = self.tunnel.apply(&*self.kernel, None, &TunnelState::Off, TcpEntry::Input).await
        {
            self.reports.iptun.failure(&reason);
        }
        self.reports.iptun.info("stopped");
        if self.settings.clear_on_stop {
            match self.network.clear(&*self.kernel, &mut self.leases, &mut self.probes).await {
                Ok(()) => self.reports.network.info("stopped; the service interfaces were removed"),
                Err(e) => self.reports.network.failure(&e.to_string()),
            }
        } else {
            self.reports.network.info("stopped; the service interfaces were kept");
        }
        publish(&self.settings.forwarding, &Forwarding::default());
        self.reports.tproxy.info("stopped");
    }
}

fn read_only(setting: &HostSetting) -> Finding {
    let cause = format!(
        "{} must be {}, but the agent is not allowed to change that setting",
        setting.key().replace('/', "."),
        setting.value()
    );
    Finding::new(
        "setting.read_only",
        cause,
        format!("Set it from outside the agent. For a container, start it with --sysctl {}", setting.assignment()),
    )
}
