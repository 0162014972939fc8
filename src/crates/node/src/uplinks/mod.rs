//! Watches the uplinks that the operator has named, and tells the sockets and the engines which ones to use
//! (docs/internals/uplinks.md). A host without named uplinks only removes a direct line that an earlier process has left.

mod direct_line;
mod interfaces;
mod preference;
mod reserve;
mod saving;
mod status;
mod trial;

pub use interfaces::Interfaces;
pub use status::UplinkStatus;

use super::{
    events::{
        Events,
        kinds::{NewEvent, UplinkChange, UplinkSwitch},
    },
    reachability::Reachability,
    state::{EngineHandle, Shared, SharedMember},
    usage::UsageRecord,
};
use arctic_api_types::responses::UplinkState;
use arctic_core::{
    model::{
        CollectMap, Degradation, Findings, HostUplinks, InterfaceId, Mono, OrderBy, PeerId, Tally, lock, period_start,
    },
    routing::{Egress, EgressLink},
};
use arctic_host::{
    env::{Env, Questions},
    kernel::{Exceptions, KernelError},
};
use arctic_reconcile::Status;
use arctic_store::{Store, StoreError, allowed_to_block};
use ipnet::IpNet;
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, Mutex, Weak},
    time::Duration,
};
use tokio::{
    sync::{Notify, watch},
    time::{Instant, sleep_until},
};
use tokio_util::sync::CancellationToken;

/// How often routes and counters are read. The kernel announces a change of a link or an address by itself.
const READ_INTERVAL: Duration = Duration::from_secs(1);
/// How long a response is given to leave through an uplink that its request has exhausted.
const RESPONSE_TIME: Duration = Duration::from_secs(2);

pub struct Uplinks {
    env: Env,
    store: Store,
    findings: Findings,
    events: Arc<Events>,
    engines: Arc<EngineHandle>,
    member: Arc<SharedMember>,
    reachability: Arc<Reachability>,
    exceptions: watch::Receiver<Exceptions>,
    reconciled: watch::Receiver<Status>,
    /// Is cancelled when a new process takes over the kernel state.
    retiring: CancellationToken,
    has_uplinks: watch::Sender<bool>,
    record: Arc<UsageRecord>,
    state: Mutex<State>,
    /// Lets one reading of the store and the kernel run at a time, so that an older one never replaces a newer one.
    reading: tokio::sync::Mutex<()>,
    changed: Notify,
}

#[derive(Default)]
struct State {
    uplinks: Vec<UplinkStatus>,
    interfaces: Interfaces,
    elsewhere: Vec<IpNet>,
    /// Until when the store is not read.
    postponed_until: Option<Instant>,
    silent_peers: BTreeSet<PeerId>,
    /// Whether the only session's peer responds over neither UDP nor TCP. Silent uplinks are then not reported as faulty.
    only_peer_is_silent: bool,
    ration: reserve::Ration,
    /// While channels may use the exhausted uplinks: the start of the current rationing period, and those uplinks.
    reserve: Option<(Mono, Vec<InterfaceId>)>,
    /// What the sockets and the engines were last told.
    egress: Egress,
    told: Option<(Weak<dyn Questions>, HostUplinks)>,
    /// The state of each uplink and the name of the preferred one, as the events last reported them.
    reported: BTreeMap<String, (UplinkState, Option<Degradation>)>,
    preferred: Option<String>,
    /// The largest clients of each uplink at the time when its allowance began to run out.
    largest_clients: BTreeMap<String, Vec<String>>,
}

impl Uplinks {
    pub fn new(shared: &Shared, reachability: &Arc<Reachability>) -> Arc<Self> {
        Arc::new(Self {
            env: shared.env.clone(),
            store: shared.store.clone(),
            findings: shared.findings.clone(),
            events: shared.events.clone(),
            engines: shared.engines.clone(),
            member: shared.member.clone(),
            reachability: reachability.clone(),
            exceptions: shared.exceptions.subscribe(),
            reconciled: shared.status.subscribe(),
            retiring: shared.lifecycle.retiring_token(),
            has_uplinks: watch::Sender::new(false),
            record: shared.record.clone(),
            state: Mutex::default(),
            reading: tokio::sync::Mutex::default(),
            changed: Notify::new(),
        })
    }

    pub fn statuses(&self) -> Vec<UplinkStatus> {
        lock(&self.state).uplinks.clone()
    }

    pub async fn read_interfaces(&self) -> Result<Interfaces, KernelError> {
        let before = lock(&self.state).interfaces.logical().to_vec();
        Interfaces::read(&self.env, before).await
    }

    /// Applies the uplinks that the store lists. Call this before the first packet to a peer, and after each change.
    pub async fn reload(&self) {
        if self.refresh().await {
            self.changed.notify_one();
        }
    }

    /// Delays the effect of the next change, so that the response to its request can still leave.
    pub fn postpone(&self) {
        lock(&self.state).postponed_until = Some(Instant::now() + RESPONSE_TIME);
    }

    /// Watches the uplinks until the agent stops, and then saves their counts.
    pub(crate) async fn drive_uplinks(self: Arc<Self>, stop: CancellationToken) {
        let watch = async {
            loop {
                self.changed.notified().await;
                tokio::select! {
                    biased;
                    () = self.follow_changes() => {}
                    () = self.run_trials() => {}
                }
            }
        };
        tokio::join!(stop.run_until_cancelled(watch), self.drive_direct_line(&stop));
        if !self.tallies().is_empty() {
            self.refresh().await;
            self.save(self.tallies()).await;
        }
    }

    /// Follows the kernel and the sessions until the last uplink is deleted.
    async fn follow_changes(&self) {
        let (mut hints, mut paths) = (self.env.kernel.changes(), self.reachability.path_changes.subscribe());
        let (mut read_at, mut saved) = (Instant::now(), (Mono::default(), BTreeMap::new()));
        loop {
            tokio::select! {
                biased;
                () = sleep_until(read_at) => {}
                () = self.changed.notified() => {}
                Ok(()) = hints.changed() => {}
                Ok(()) = paths.changed() => {
                    self.apply(&mut lock(&self.state), None);
                    continue;
                }
            }
            self.refresh().await;
            read_at = Instant::now() + READ_INTERVAL;
            let (now, tallies) = (self.env.clock.mono(), self.tallies());
            if saving::is_due(now - saved.0, &saved.1, &lock(&self.state).uplinks) {
                saved = (now, tallies.clone());
                self.save(tallies).await;
            }
            if saved.1.is_empty() {
                return;
            }
        }
    }

    /// Updates the uplinks from the store and the kernel, and applies the result. Returns whether there are or were any.
    async fn refresh(&self) -> bool {
        let _reading = self.reading.lock().await;
        let postponed_until = lock(&self.state).postponed_until.take();
        if let Some(until) = postponed_until {
            sleep_until(until).await;
        }
        let (named, saved) = match self.store.read::<_, StoreError>(|v| Ok((v.uplinks()?, v.uplink_tallies()?))) {
            Ok(found) => found,
            Err(e) => {
                tracing::warn!("cannot read this host's uplinks from the database: {e}");
                return false;
            }
        };
        if named.is_empty() && lock(&self.state).uplinks.is_empty() {
            return false;
        }
        let interfaces = self.read_interfaces().await;
        let mut state = lock(&self.state);
        match interfaces {
            Ok(mut interfaces) => {
                let used =
                    Vec::from_iter(named.iter().filter_map(|uplink| Some(interfaces.device(&uplink.name)?.index)));
                let others = interfaces.devices.iter_mut().filter(|facts| !used.contains(&facts.index));
                state.elsewhere =
                    IpNet::aggregate(&others.flat_map(|facts| std::mem::take(&mut facts.networks)).collect());
                interfaces.devices.iter_mut().for_each(|facts| facts.networks = vec![]);
                state.interfaces = interfaces;
            }
            Err(e) => tracing::debug!("cannot read the state of this host's uplinks: {e}"),
        }
        let before = std::mem::take(&mut state.uplinks);
        for named in named {
            let mut status = before.iter().find(|known| known.named.name == named.name).cloned().unwrap_or_else(|| {
                let mut status = UplinkStatus::new(named.clone());
                status.tally = saved.get(&named.name).copied().unwrap_or_default();
                status
            });
            status.named = named;
            status.read_facts((self.env.clock.mono(), self.env.clock.unix()), &state.interfaces);
            status.chosen_sources = self.env.net.source_addresses(status.index());
            state.uplinks.push(status);
        }
        let has_uplinks = !state.uplinks.is_empty();
        self.has_uplinks.send_if_modified(|known| std::mem::replace(known, has_uplinks) != has_uplinks);
        self.apply(&mut state, None);
        true
    }

    /// Derives the states and the preferred uplink from the sessions, and passes the result on. `proven` is the slot that
    /// a trial has just found to work.
    fn apply(&self, state: &mut State, proven: Option<u8>) {
        let engines = self.engines.questions();
        let mut sessions = engines.as_ref().map(|engines| engines.sessions()).unwrap_or_default();
        state.silent_peers = sessions.iter().filter_map(|(peer, report)| report.silent_for.map(|_| *peer)).collect();
        // The silence of a peer that has announced its shutdown says nothing about the uplinks.
        let has_stopped = |peer| self.member.status_and_view(peer).1.is_some_and(|view| view.has_stopped);
        sessions.retain(|peer, report| report.silent_for.is_none() || !has_stopped(*peer));
        let is_gone = |peer: &PeerId| state.silent_peers.contains(peer) && self.reachability.is_overdue(*peer);
        state.only_peer_is_silent = sessions.len() == 1 && sessions.keys().all(is_gone);
        let mut is_disputed = false;
        for uplink in &mut state.uplinks {
            let silent_before = uplink.paths.silent;
            uplink.read_sessions(sessions.values());
            is_disputed |= uplink.preferred_by > 0 && uplink.paths.silent > silent_before;
        }
        if is_disputed {
            self.alert_sessions();
        }
        let current = state.uplinks.iter().find(|uplink| uplink.is_preferred).map(|uplink| uplink.named.slot);
        let preferred = preference::choose(&state.uplinks, proven.or(current));
        for uplink in &mut state.uplinks {
            uplink.is_preferred = preferred == Some(uplink.named.slot);
            uplink.judge();
        }
        let egress = egress_of(&state.uplinks, &state.elsewhere);
        if egress != state.egress {
            self.env.net.set_egress(egress.clone());
            let first = |egress: &Egress| egress.links.as_ref().map(|links| links.first().map(|link| link.index));
            if first(&egress) != first(&state.egress) {
                self.reachability.links.redial_all();
            }
            state.egress = egress;
        }
        if let Some(engines) = engines {
            let uplinks = state.uplinks.iter().map(|uplink| (uplink.index(), uplink.announced())).collect();
            let (to, host) =
                (Arc::downgrade(&engines), HostUplinks { uplinks, elsewhere: state.egress.elsewhere.clone() });
            if !state.told.as_ref().is_some_and(|told| told.0.ptr_eq(&to) && told.1 == host) {
                engines.set_host_uplinks(host.clone());
                state.told = Some((to, host));
            }
        }
        self.offer_reserve(state);
        self.report(state);
    }

    /// Lets channels use the exhausted uplinks while no other works. Each new rationing period tries the other uplinks again.
    fn offer_reserve(&self, state: &mut State) {
        let exhausted = || state.uplinks.iter().filter(|uplink| uplink.state == UplinkState::Exhausted);
        let period = if exhausted().next().is_none() {
            state.ration = reserve::Ration::default();
            None
        } else if state.uplinks.iter().any(|uplink| uplink.state.is_working()) {
            None
        } else {
            state.ration.poll(self.env.clock.mono(), exhausted().map(|uplink| uplink.tally.bytes).sum())
        };
        let reserve = period.map(|since| (since, exhausted().map(UplinkStatus::index).collect()));
        if reserve != state.reserve {
            self.reachability.set_reserve(reserve.clone().unwrap_or_default().1);
            state.reserve = reserve;
        }
    }

    /// Makes the sessions test their paths, because an idle one would notice a failed uplink only at its next keepalive.
    fn alert_sessions(&self) {
        let Some(engines) = self.engines.questions() else { return };
        for (peer, report) in engines.sessions() {
            if report.preferred().is_some_and(|path| path.slot.is_some()) {
                engines.watch_paths(peer);
            }
        }
    }

    fn report(&self, state: &mut State) {
        let mut news = vec![];
        let shown = |uplink: &UplinkStatus| (uplink.state, uplink.degradation);
        for uplink in
            state.uplinks.iter().filter(|uplink| state.reported.get(&uplink.named.name) != Some(&shown(uplink)))
        {
            news.push(NewEvent::UplinkState(UplinkChange {
                name: uplink.named.name.clone(),
                state: uplink.state.text(),
                degradation: uplink.degradation,
                reason: uplink.problem().map(|finding| finding.cause),
            }));
        }
        state.reported = state.uplinks.iter().map(|uplink| (uplink.named.name.clone(), shown(uplink))).collect_map();
        let preferred = state.uplinks.iter().find(|uplink| uplink.is_preferred).map(|uplink| uplink.named.name.clone());
        if preferred != state.preferred {
            tracing::info!(from = state.preferred, to = preferred, "the preferred uplink has changed");
            let role = state.uplinks.iter().find(|uplink| uplink.is_preferred).map(|uplink| uplink.named.role);
            let from = std::mem::replace(&mut state.preferred, preferred.clone());
            news.push(NewEvent::UplinkSwitched(UplinkSwitch { from, to: preferred, role }));
        }
        if !news.is_empty() {
            self.events.record(&news);
        }
        let mut known = std::mem::take(&mut state.largest_clients);
        let problems = state.uplinks.iter().flat_map(|uplink| {
            let warning = uplink.allowance_warning(|| {
                let name = &uplink.named.name;
                let read = || {
                    allowed_to_block(|| {
                        self.record.largest_clients(name, period_start(&uplink.tally, uplink.named.renewal_day))
                    })
                };
                state.largest_clients.entry(name.clone()).or_insert(known.remove(name).unwrap_or_else(read)).clone()
            });
            let is_unproven = uplink.state == UplinkState::Silent && state.only_peer_is_silent;
            [uplink.problem().filter(|_| !is_unproven), uplink.filter_problem(), warning]
        });
        self.findings.set("uplinks", problems.flatten().collect());
    }

    fn tallies(&self) -> BTreeMap<String, Tally> {
        lock(&self.state).uplinks.iter().map(|uplink| (uplink.named.name.clone(), uplink.tally)).collect_map()
    }

    async fn save(&self, tallies: BTreeMap<String, Tally>) {
        if let Err(e) = self.store.write_as_member::<_, StoreError, _>(move |tx| tx.set_uplink_tallies(&tallies)).await
        {
            tracing::debug!("cannot save how much the uplinks have carried: {e}");
        }
    }
}

fn egress_of(uplinks: &[UplinkStatus], elsewhere: &[IpNet]) -> Egress {
    if uplinks.is_empty() {
        return Egress::default();
    }
    let mut usable: Vec<_> = uplinks.iter().filter(|uplink| uplink.state.is_usable()).collect();
    usable.order_by_key(|uplink| (!uplink.is_preferred, uplink.state == UplinkState::Silent, uplink.cost()));
    let link = |uplink: &UplinkStatus| {
        let facts = uplink.facts.as_ref()?;
        let mut addresses = facts.sources();
        // List the kernel's choice of IPv6 source first. With a delegated prefix, it can be an address of the LAN.
        for chosen in uplink.chosen_sources.iter().filter(|ip| ip.is_ipv6() && facts.has_best_ipv6_route) {
            addresses.retain(|ip| ip != chosen);
            addresses.insert(0, *chosen);
        }
        Some(EgressLink { index: facts.index, addresses, has_best_ipv6_route: facts.has_best_ipv6_route })
    };
    Egress { links: Some(usable.into_iter().filter_map(link).collect()), elsewhere: elsewhere.to_vec() }
}
