//! Watches the uplinks that the operator has named, and tells the sockets and the engines which ones to use
//! (docs/internals/uplinks.md). Nothing here runs on a host without named uplinks.

mod preference;
mod status;

pub use status::{UplinkState, UplinkStatus};

use super::{
    events::{Events, log::NewEvent},
    reachability::Reachability,
    state::{EngineHandle, Shared},
};
use crate::store::{Store, StoreError};
use arctic_core::{
    model::{Findings, Mono, Tally, lock},
    routing::{Egress, EgressLink},
};
use arctic_host::{
    env::{Env, ServiceTraffic},
    kernel::UplinkFacts,
};
use preference::Preference;
use serde_json::json;
use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex},
    time::Duration,
};
use tokio::{sync::Notify, time::sleep};
use tokio_util::sync::CancellationToken;

/// How often the paths are looked at, and probed while a service has traffic.
const TICK: Duration = Duration::from_millis(250);
/// How often routes and counters are read. The kernel announces a change of a link or an address by itself.
const READ_INTERVAL: Duration = Duration::from_secs(1);
/// The counts are saved after this time, or after this many bytes. A power failure loses no more than that.
const SAVE_INTERVAL: Duration = Duration::from_secs(600);
const SAVE_BYTES: u64 = 100_000_000;
const SAVE_PAUSE: Duration = Duration::from_secs(10);
/// How long a channel stays on another uplink than the preferred one before it is dialled again.
const REDIAL_AFTER: Duration = Duration::from_secs(60);

pub struct Uplinks {
    env: Env,
    store: Store,
    findings: Findings,
    events: Arc<Events>,
    engines: Arc<EngineHandle>,
    reachability: Arc<Reachability>,
    state: Mutex<State>,
    /// Lets one reading of the store and the kernel run at a time, so that an older one never replaces a newer one.
    reading: tokio::sync::Mutex<()>,
    changed: Notify,
}

#[derive(Default)]
struct State {
    uplinks: Vec<UplinkStatus>,
    interfaces: Vec<UplinkFacts>,
    preference: Preference,
    egress: Egress,
    /// The state of each uplink and the name of the preferred one, as the events last reported them.
    reported: BTreeMap<String, UplinkState>,
    preferred: Option<String>,
    redial_at: Option<Mono>,
    /// A number that changes whenever a service carries traffic or tries to.
    activity: u64,
}

impl Uplinks {
    pub fn new(shared: &Shared, reachability: &Arc<Reachability>) -> Arc<Self> {
        Arc::new(Self {
            env: shared.env.clone(),
            store: shared.store.clone(),
            findings: shared.findings.clone(),
            events: shared.events.clone(),
            engines: shared.engines.clone(),
            reachability: reachability.clone(),
            state: Mutex::default(),
            reading: tokio::sync::Mutex::default(),
            changed: Notify::new(),
        })
    }

    pub fn statuses(&self) -> Vec<UplinkStatus> {
        lock(&self.state).uplinks.clone()
    }

    /// Applies the uplinks that the store lists. Call this before the first packet to a peer, and after each change.
    pub async fn reload(&self) {
        if self.refresh().await {
            self.changed.notify_one();
        }
    }

    /// Watches the uplinks until the agent stops, and then saves their counts.
    pub async fn drive_uplinks(self: Arc<Self>, stop: CancellationToken) {
        let watch = async {
            self.changed.notified().await;
            let mut hints = self.env.kernel.changes();
            let (mut read_at, mut saved) = (Mono::default(), (Mono::default(), BTreeMap::new()));
            loop {
                let is_idle = lock(&self.state).uplinks.is_empty();
                let has_changed = tokio::select! {
                    biased;
                    () = self.changed.notified() => false,
                    () = sleep(TICK), if !is_idle => false,
                    Ok(()) = hints.changed(), if !is_idle => true,
                };
                let now = self.env.clock.mono();
                if has_changed || now - read_at >= READ_INTERVAL {
                    read_at = now;
                    self.refresh().await;
                } else {
                    self.apply(&mut lock(&self.state));
                }
                let tallies = self.tallies();
                if is_save_due(now - saved.0, &saved.1, &tallies) {
                    saved = (now, tallies.clone());
                    self.save(tallies).await;
                }
            }
        };
        stop.run_until_cancelled(watch).await;
        if !self.tallies().is_empty() {
            self.refresh().await;
            self.save(self.tallies()).await;
        }
    }

    /// Reads the store and the kernel, and returns whether there are or were uplinks.
    async fn refresh(&self) -> bool {
        let _reading = self.reading.lock().await;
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
        let interfaces = self.env.kernel.read_uplinks().await;
        let mut state = lock(&self.state);
        match interfaces {
            Ok(interfaces) => state.interfaces = interfaces,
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
            state.uplinks.push(status);
        }
        self.apply(&mut state);
        true
    }

    /// Chooses the preferred uplink from the latest measurements, and passes the result on.
    fn apply(&self, state: &mut State) {
        let (now, engines) = (self.env.clock.mono(), self.engines.questions());
        let measured = engines.as_ref().map(|engines| engines.uplink_paths()).unwrap_or_default();
        for uplink in &mut state.uplinks {
            uplink.paths = measured.get(usize::from(uplink.named.slot)).copied().unwrap_or_default();
            uplink.judge();
        }
        let fallback = self.env.net.take_fallback_uplink().and_then(|index| {
            let is_meant = |uplink: &&UplinkStatus| uplink.facts.as_ref().is_some_and(|facts| facts.index == index);
            state.uplinks.iter().find(is_meant).map(|uplink| uplink.named.slot)
        });
        state.preference.update(now, &state.uplinks, fallback);
        for uplink in &mut state.uplinks {
            uplink.is_preferred = state.preference.slot == Some(uplink.named.slot);
            uplink.judge();
        }
        let egress = egress_of(&state.uplinks, &state.interfaces);
        let first = |egress: &Egress| egress.links.as_ref().map(|links| links.first().map(|link| link.index));
        // A channel that has fallen back to the uplink that is now preferred is already where it belongs.
        let has_moved =
            first(&egress) != first(&state.egress) && (fallback.is_none() || fallback != state.preference.slot);
        if egress != state.egress {
            self.env.net.set_egress(egress.clone());
            state.egress = egress;
        }
        if fallback.is_some() && fallback != state.preference.slot {
            state.redial_at.get_or_insert(now + REDIAL_AFTER);
        }
        if state.redial_at.take_if(|at| has_moved || *at <= now).is_some() || has_moved {
            self.reachability.links.redial_all();
        }
        if let Some(engines) = engines {
            engines.set_uplinks(state.uplinks.iter().map(UplinkStatus::announced).collect());
            let activity = engines.traffic().values().map(ServiceTraffic::activity).fold(0, u64::wrapping_add);
            if std::mem::replace(&mut state.activity, activity) != activity {
                engines.probe_uplinks();
            }
        }
        self.report(state);
    }

    fn report(&self, state: &mut State) {
        let mut news = vec![];
        for uplink in
            state.uplinks.iter().filter(|uplink| state.reported.get(&uplink.named.name) != Some(&uplink.state))
        {
            let (name, reason) = (&uplink.named.name, uplink.problem().map(|finding| finding.cause));
            news.push(NewEvent::new("uplink.state", json!({"name": name, "state": uplink.state, "reason": reason})));
        }
        state.reported = state.uplinks.iter().map(|uplink| (uplink.named.name.clone(), uplink.state)).collect();
        let preferred = state.uplinks.iter().find(|uplink| uplink.is_preferred).map(|uplink| uplink.named.name.clone());
        if preferred != state.preferred {
            tracing::info!(from = state.preferred, to = preferred, "the preferred uplink has changed");
            news.push(NewEvent::new("uplink.switched", json!({"from": state.preferred, "to": preferred})));
            state.preferred = preferred;
        }
        if !news.is_empty() {
            self.events.record(news);
        }
        let problems = state.uplinks.iter().flat_map(|uplink| [uplink.problem(), uplink.filter_problem()]);
        self.findings.set("uplinks", problems.flatten().collect());
    }

    fn tallies(&self) -> BTreeMap<String, Tally> {
        lock(&self.state).uplinks.iter().map(|uplink| (uplink.named.name.clone(), uplink.tally)).collect()
    }

    async fn save(&self, tallies: BTreeMap<String, Tally>) {
        if let Err(e) = self.store.write_as_member::<_, StoreError, _>(move |tx| tx.set_uplink_tallies(&tallies)).await
        {
            tracing::debug!("cannot save how much the uplinks have carried: {e}");
        }
    }
}

fn is_save_due(age: Duration, saved: &BTreeMap<String, Tally>, current: &BTreeMap<String, Tally>) -> bool {
    let has_grown =
        saved.values().zip(current.values()).any(|(saved, now)| now.bytes.abs_diff(saved.bytes) >= SAVE_BYTES);
    !saved.keys().eq(current.keys()) || (has_grown && age >= SAVE_PAUSE) || (saved != current && age >= SAVE_INTERVAL)
}

fn egress_of(uplinks: &[UplinkStatus], interfaces: &[UplinkFacts]) -> Egress {
    if uplinks.is_empty() {
        return Egress::default();
    }
    let mut usable: Vec<_> = uplinks.iter().filter(|uplink| uplink.state.is_usable()).collect();
    usable.sort_by_key(|uplink| (!uplink.is_preferred, uplink.state == UplinkState::Silent, uplink.named.role));
    let links = usable.into_iter().filter_map(|uplink| uplink.facts.as_ref());
    let others = interfaces.iter().filter(|facts| uplinks.iter().all(|uplink| uplink.named.name != facts.link.name));
    Egress {
        links: Some(
            links
                .map(|facts| EgressLink {
                    index: facts.index,
                    addresses: facts.sources(),
                    has_best_ipv6_route: facts.has_best_ipv6_route,
                })
                .collect(),
        ),
        elsewhere: others.flat_map(|facts| facts.networks.iter().copied()).collect(),
    }
}
