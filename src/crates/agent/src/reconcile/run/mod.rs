//! The reconciler loop: the events that wake it, and its reaction to each.

mod firewall_changes;
mod leaks;
mod pass;

use super::{
    adaptation::{Surroundings, SurroundingsQuery},
    bindings,
    capture::CaptureSetting,
    desired::{Desired, Marks, compile},
    firewall::{Firewall, TABLES_CHANGED},
    iptun::IpTunnel,
    lease::{Leased, Leases},
    network::{self, Network},
    pace::{Changes, LinkChecks, Pace, Rewrite},
    plain_flows::PlainFlows,
    probe::{ProbeResults, Probes},
    report::Report,
    source::{Change, Source, change_of},
    status::{Reconciler, Status},
    tcp_packets,
    tproxy::{EngineState, Publisher, publish},
};
use crate::store::StoreError;
use arctic_core::{
    model::{DeliveryMode, Finding, Findings, Rng, ServiceId, TcpCapture},
    routing::{Forwarding, SiteMap},
};
use arctic_host::{
    env::{Clock, TunnelState},
    kernel::{Arriving, Exceptions, FlowFilter, Hints, HostSetting, Kernel, KernelError, MarkMask, TcpEntry},
};
use firewall_changes::FirewallChanges;
use ipnet::IpNet;
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, atomic::AtomicU64},
    time::Duration,
};
use tokio::{
    sync::watch,
    time::{Instant, sleep, sleep_until, timeout},
};
use tokio_util::sync::CancellationToken;

/// How long the kernel's notification of a foreign change may take to reach the reconciler loop.
const NOTIFIED_WITHIN: Duration = Duration::from_secs(1);
const MARKS_KEPT_WITHIN: Duration = Duration::from_secs(1);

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
    /// The site map of the last pass.
    sites: SiteMap,
    /// The capture mode that the last pass used.
    tcp_capture: Option<TcpCapture>,
    /// Whether the delivery mode was `forward` in the last pass.
    asks_firewall: bool,
    query: SurroundingsQuery,
    surroundings: Surroundings,
    firewall_changes: FirewallChanges,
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
    /// The desired state that the last reconciler pass applied, if that pass succeeded.
    settled: Option<Desired>,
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
    Liveness,
    Pass,
    Links,
    Engines,
    Changed(Change),
    /// The reconcilers are due to apply the pending changes to the desired state.
    Act,
    Hint,
}

/// The deadlines of the reconciler loop's timers.
struct Due {
    pass: Instant,
    liveness: Instant,
    links: Option<Instant>,
    changes: Option<Instant>,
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
            sites: SiteMap::default(),
            kernel,
            clock,
            source,
            capture: None,
            settings,
            marks: Marks::given(kept_marks.clone()),
            kept_marks,
            network: Network::default(),
            tcp_capture: None,
            asks_firewall: false,
            query: SurroundingsQuery::default(),
            surroundings: Surroundings::default(),
            firewall_changes: FirewallChanges::default(),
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
            settled: None,
        }
    }

    /// Lets the reconcilers decide the capture mode if the store has none.
    pub(crate) fn with_capture(self, capture: Arc<CaptureSetting>) -> Self {
        Self { capture: Some(capture), ..self }
    }

    pub(crate) fn with_exceptions(self, exceptions: watch::Sender<Exceptions>) -> Self {
        Self { exceptions, ..self }
    }

    /// Lets the replies of the API pass the routing lock, whichever port it has.
    pub(crate) fn with_api_port(self, port: u16) -> Self {
        Self { firewall: Firewall::with_api_port(port), ..self }
    }

    pub(crate) fn with_escaped(self, escaped: Arc<AtomicU64>) -> Self {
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
    pub async fn run(mut self, mut engines: watch::Receiver<EngineState>, stop: CancellationToken) {
        self.reports.network.info("started");
        self.reports.tproxy.info("started");
        self.reports.iptun.info("started");
        self.reports.firewall.info(&format!("started with fwmark mask {}", self.settings.mask));
        if let Ok(host) = self.kernel.read_host().await {
            self.addresses = network::addresses(&host);
        }
        if self.settings.awaits_engines {
            let owned = self.kernel.read_owned().await;
            self.awaits_tunnel_rules = owned.is_ok_and(|owned| owned.policy.is_empty() || owned.tables.is_none());
            self.renew_inherited_liveness().await;
            // Publish the configuration first, so that the engines trust the right peers as soon as they listen.
            if let Ok((desired, sites)) = self.read_source() {
                // Use a copy of the fwmark assignment, because no mark may be assigned permanently until the marks of
                // other programs' rules are known.
                let mut marks = self.marks.clone();
                let mut compiled = compile(&desired, self.settings.mask, EngineState::Off.intercept(), &mut marks);
                self.look_around(&desired).await;
                compiled.forwarding.set_sites(self.with_public_addresses(sites));
                compiled.forwarding.asks_firewall = self.must_ask_firewall();
                // The first pass reports an error.
                _ = tcp_packets::complete(&mut compiled, &desired, &*self.kernel).await;
                compiled.forwarding.ip_tunnel &= !self.awaits_tunnel_rules;
                publish(&self.settings.forwarding, &compiled.forwarding);
            }
            loop {
                tokio::select! {
                    biased;
                    () = stop.cancelled() => break,
                    _ = engines.wait_for(|state| *state != EngineState::Off) => break,
                    () = sleep(self.settings.pace.liveness) => {}
                }
                self.renew_inherited_liveness().await;
            }
        }
        let mut hints = self.kernel.changes();
        let mut seen = *hints.borrow_and_update();
        let mut next_pass = Instant::now();
        let mut next_liveness = Instant::now() + self.settings.pace.liveness;
        let mut links = LinkChecks::default();
        let mut changes = Changes::default();
        loop {
            let due = Due { pass: next_pass, liveness: next_liveness, links: links.due, changes: changes.due_at() };
            match self.wake(&stop, &mut engines, &mut hints, due).await {
                Wake::Stop => break,
                Wake::Liveness => {
                    let due_liveness =
                        std::mem::replace(&mut next_liveness, Instant::now() + self.settings.pace.liveness);
                    let is_fed = self.feed_liveness().await.is_ok();
                    if self.recover_from_stall(due_liveness) || !is_fed || !self.fits().await {
                        next_pass = Instant::now();
                    } else if self.query.has_default_routes
                        && self.firewall_changes.check(self.count_firewall_changes())
                    {
                        // The firewall decides which networks a route for everything captures.
                        next_pass = next_pass.min(self.repairing_pass(&engines, Ok(None), Rewrite::IfChanged).await);
                    }
                    self.hold_settings().await;
                    self.delete_stale_bindings().await;
                }
                Wake::Pass => {
                    let drift = self.firewall.drift(&*self.kernel).await;
                    next_pass = self.repairing_pass(&engines, drift, Rewrite::Always).await;
                }
                Wake::Links => {
                    links.done();
                    // `is_settled` reads the desired state and consumes its change notification, so apply a change here.
                    if !self.is_settled() {
                        next_pass = self.repairing_pass(&engines, Ok(None), Rewrite::Always).await;
                    } else if !(self.check_links().await & self.hold_routing_lock().await) {
                        next_pass = next_pass.min(Instant::now() + self.settings.pace.retry_first);
                    } else if !self.is_settled() {
                        next_pass = Instant::now();
                    }
                }
                Wake::Engines => next_pass = self.repairing_pass(&engines, Ok(None), Rewrite::Always).await,
                Wake::Changed(change) => changes.note(change, self.settings.pace.coalesce, Instant::now()),
                Wake::Act => {
                    let asked = changes.take() == Some(Change::Asked);
                    if asked || !self.is_settled() {
                        let rewrite = if asked { Rewrite::Always } else { Rewrite::IfChanged };
                        let began = Instant::now();
                        let again = self.repairing_pass(&engines, Ok(None), rewrite).await;
                        // A pass that may have skipped writing the tables must not postpone the next full pass.
                        next_pass = if asked { again } else { next_pass.min(again) };
                        changes.passed(began.elapsed(), self.settings.pace.rest_longest, Instant::now());
                    }
                }
                Wake::Hint => {
                    let follows_write = self.overwrote_at.is_some_and(|at| at.elapsed() < NOTIFIED_WITHIN);
                    sleep(self.settings.pace.coalesce).await;
                    let now = *hints.borrow_and_update();
                    if now.put_back != seen.put_back {
                        self.close_gap("the nftables tables were deleted").await;
                    }
                    let ours = (now.tables, now.policy) != (seen.tables, seen.policy);
                    if now.links != seen.links {
                        links.ask(self.settings.pace.links);
                    }
                    // Lost notifications raise every counter at once, so that pattern is no evidence that the tables were edited.
                    let is_loss = now.policy != seen.policy && now.links != seen.links;
                    let was_edited = now.tables != seen.tables && now.put_back == seen.put_back && !is_loss;
                    let has_new_policy = now.policy != seen.policy;
                    seen = now;
                    let drift = if ours { self.firewall.drift(&*self.kernel).await } else { Ok(None) };
                    if was_edited && follows_write && matches!(drift, Ok(None)) {
                        self.close_gap(TABLES_CHANGED).await;
                    }
                    let is_intact = matches!(drift, Ok(None)) && (!has_new_policy || self.hold_routing_lock().await);
                    if !is_intact || ours && !self.fits().await {
                        next_pass = self.repairing_pass(&engines, drift, Rewrite::Always).await;
                    }
                }
            }
        }
        self.stop(&engines).await;
    }

    async fn wake(
        &mut self,
        stop: &CancellationToken,
        engines: &mut watch::Receiver<EngineState>,
        hints: &mut watch::Receiver<Hints>,
        due: Due,
    ) -> Wake {
        tokio::select! {
            biased;
            () = stop.cancelled() => Wake::Stop,
            () = sleep_until(due.liveness) => Wake::Liveness,
            () = sleep_until(due.pass) => Wake::Pass,
            () = sleep_until(due.links.unwrap_or(due.pass)), if due.links.is_some() => Wake::Links,
            () = sleep_until(due.changes.unwrap_or(due.pass)), if due.changes.is_some() => Wake::Act,
            () = change_of(&mut self.leased) => Wake::Links,
            () = change_of(&mut self.probe_results) => Wake::Links,
            () = change_of(engines) => Wake::Engines,
            () = change_of(&mut self.settings.tunnel) => Wake::Engines,
            change = self.source.changed() => Wake::Changed(change),
            () = change_of(hints) => Wake::Hint,
        }
    }

    /// Reads the desired state and the site map. The map stays empty unless a policy, a restricted member, kept client addresses
    /// or the delivery mode needs it, so that hosts which do not use it run no pass when an address changes.
    fn read_source(&mut self) -> Result<(Desired, SiteMap), StoreError> {
        let desired = self.source.desired()?;
        let keeping = self.source.keeps_addresses_in()?;
        let idle = keeping.iter().filter(|networks| networks.is_empty()).map(|_| {
            let cause = "this host keeps no client addresses, because it must both offer a network and accept routes";
            let fix = "Check the offers and the settings of this host with `arctic sites get`.";
            arctic_core::model::Finding::new("route.return", cause, fix)
        });
        self.settings.findings.set("kept addresses", idle.collect());
        let needs_other_sites = desired.policy.is_some()
            || keeping.is_some()
            || desired.limits != Default::default()
            || desired.peers.keys().any(|peer| peer.is_restricted());
        if !needs_other_sites && !self.must_ask_firewall() {
            return Ok((desired, SiteMap::default()));
        }
        let mut sites = if needs_other_sites { self.source.sites()? } else { SiteMap::default() };
        sites.limits = desired.limits.clone();
        sites.keep_addresses_in(keeping.unwrap_or_default());
        self.addresses.iter().for_each(|address| sites.insert_address(*address));
        Ok((desired, sites))
    }

    /// Returns whether no reconciler pass is needed, because the last pass succeeded and the desired state has not
    /// changed since, apart from the store's revision. If so, also reports the new revision as applied. Most commits
    /// change only unrelated data, such as the status of peers.
    fn is_settled(&mut self) -> bool {
        let (Ok((now, sites)), Some(settled)) = (self.read_source(), &self.settled) else { return false };
        let revision = now.revision;
        let own_networks = &self.own_networks | &now.own_networks;
        let same = Desired { revision: settled.revision, own_networks, ..now } == *settled
            && sites == self.sites
            && self.source.tcp_capture() == self.tcp_capture
            && self.must_ask_firewall() == self.asks_firewall;
        if same {
            self.settings.status.send_modify(|s| s.applied_revision = revision);
        }
        same
    }

    /// Saves the services' fwmarks in the store before the firewall rules use them, so that each service has the same
    /// mark after a restart. If the write fails or times out, the reconciler pass continues anyway.
    async fn keep_marks(&mut self) {
        let marks = self.marks.by_mark();
        if marks == self.kept_marks {
            return;
        }
        match timeout(MARKS_KEPT_WITHIN, self.source.keep_marks(marks.clone())).await {
            Ok(Ok(())) => self.kept_marks = marks,
            Ok(Err(e)) => self.reports.firewall.debug(&format!("cannot save the fwmarks of services: {e}")),
            Err(_) => self
                .reports
                .firewall
                .debug("the fwmarks of services are not saved yet, because the disk write timed out"),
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

    /// Refreshes an nftables set element that expires unless the agent renews it. The firewall rules use the element to
    /// tell whether the agent is alive. Only capture rules depend on it, so nothing is refreshed if there are none.
    async fn feed_liveness(&mut self) -> Result<(), KernelError> {
        if self.firewall.applied().is_none_or(|ruleset| ruleset.captures.is_empty()) {
            return Ok(());
        }
        let fed = self.kernel.feed_liveness().await;
        if let Err(e) = &fed {
            self.reports.firewall.debug(&e.to_string());
        }
        fed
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

    /// Reads the host's routes, rules and addresses that `desired` depends on. After an error, the previous values stay in use.
    async fn look_around(&mut self, desired: &Desired) {
        self.query = SurroundingsQuery::of(desired);
        self.firewall_changes.judged = self.count_firewall_changes();
        match Surroundings::read(&*self.kernel, &self.query).await {
            Ok(found) => self.surroundings = found,
            Err(e) => self.reports.firewall.warn(&e.to_string()),
        }
    }

    fn count_firewall_changes(&self) -> u64 {
        self.kernel.observer().map_or(0, |observer| *observer.firewall_changes().borrow())
    }

    /// Returns whether the delivery mode is `forward`. If the store cannot be read, the last value holds.
    fn must_ask_firewall(&self) -> bool {
        let mode = self.capture.as_ref().map_or(Ok(None), |setting| setting.delivery());
        mode.map_or(self.asks_firewall, |mode| mode == Some(DeliveryMode::Forward))
    }

    fn with_public_addresses(&self, mut sites: SiteMap) -> SiteMap {
        self.surroundings.public_addresses.iter().for_each(|(public, own)| sites.insert_public_address(*public, *own));
        sites
    }

    async fn fits(&self) -> bool {
        if Surroundings::read(&*self.kernel, &self.query).await.is_ok_and(|found| found != self.surroundings) {
            return false;
        }
        let fits = self.firewall.fits(&*self.kernel).await;
        fits.inspect_err(|e| self.reports.firewall.debug(&e.to_string())).unwrap_or(true)
    }

    async fn stop(&mut self, engines: &watch::Receiver<EngineState>) {
        let may_have_guards = self.apply_last_guards(engines).await;
        self.exceptions.send_replace(Exceptions::default());
        if self.settings.hands_over.is_cancelled() {
            // The new process gets the whole lifetime of the liveness element for its start. A failure has been logged.
            if self.kernel.observer().is_some() {
                _ = self.feed_liveness().await;
            }
            return self.reports.firewall.info("stopped; the new agent process takes over the kernel state");
        }
        let is_guarded = self.firewall.applied().map_or(may_have_guards, |ruleset| !ruleset.guards.is_empty());
        let released = self.release_tunnel_flows().await;
        if !self.settings.clear_on_stop {
            self.reports.firewall.info("stopped; the kernel state was kept");
        } else if let Err(e) = self.firewall.clear(&*self.kernel, may_have_guards).await.and(released) {
            self.reports.firewall.failure(&e.to_string());
        } else if is_guarded {
            self.reports.firewall.info("stopped; fail-closed services drop their traffic until the agent runs again");
        } else {
            self.reports.firewall.info("stopped; the kernel state was removed");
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
