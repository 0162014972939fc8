//! The flow table behind `arctic flows`: every open flow, and the most recent flows that ended or were refused.

use super::{load::Load, meter::Meter, service::ServiceCounters};
use crate::{platform::Platform, stream::RoundTrip};
use arctic_core::model::{Account, Accounts, FlowCarrier, FlowState, Mono, PeerId, UnixTime, lock};
use arctic_host::env::{Carried, Flow, FlowEnds, FlowFilter, Flows, ObservedFlow};
use arctic_waits::{Check, End, Progress, WaitRecorder, WaitTimes};
use std::{
    borrow::Cow,
    cmp::Reverse,
    collections::{BTreeMap, VecDeque},
    panic::AssertUnwindSafe,
    sync::{Arc, Mutex, MutexGuard, atomic::Ordering::Relaxed},
};
use tokio::time::Instant;

/// The number of ended flows, and separately the number of refused flows, that the flow table keeps for `arctic flows`.
const PAST_MAX: usize = 1000;
/// The end reason of a flow whose task was cancelled because its service or peer was removed, or the peer is no longer trusted.
const CUT: &str = "reset because the service or peer was removed";

const REFUSED_BY_FIREWALL: &str = "reset because the firewall of the target peer no longer accepts it";

/// The table of flows. It does not limit the number of open flows, so its callers must.
#[derive(Default)]
pub(crate) struct FlowTable {
    /// The platform, which is used only for its clock. The wrapper keeps the exported `Counters` unwind safe.
    platform: AssertUnwindSafe<Platform>,
    listed: Mutex<Listed>,
    accounts: Mutex<Accounts>,
    load: Mutex<Load>,
}

#[derive(Default)]
struct Listed {
    /// The number of times that a flow has started, ended or been refused. Each such event takes the next number, by
    /// which `arctic flows` sorts the newest flows first.
    changes: u64,
    open: BTreeMap<u64, Arc<Entry>>,
    ended: VecDeque<Past>,
    refused: VecDeque<Past>,
    /// What the ended TCP flows have waited for, with the time at which each was opened.
    observed: VecDeque<(Instant, ObservedFlow)>,
}

struct Entry {
    /// The flow's description at the time it was opened.
    flow: Flow,
    /// What carries the flow now, which changes if it moves.
    carrier: Mutex<FlowCarrier>,
    meter: Meter,
    /// The other peer of a TCP flow, and the bytes in each direction that the usage records already include. The IP tunnel
    /// records the usage of datagrams itself.
    accounted: Mutex<Option<(PeerId, [u64; 2])>>,
    round_trip: RoundTrip,
    opened_at: Instant,
    /// What a TCP flow waits for.
    waits: Mutex<Option<Box<WaitRecorder>>>,
    /// Why a connection between inline servers travels as packets. It is listed as the flow's reason.
    explanation: Mutex<Option<&'static str>>,
    reason: Mutex<&'static str>,
}

/// A flow, with the sequence number of its last state change.
#[derive(Clone)]
struct Past(u64, Flow);

impl Entry {
    fn age(&self, now: Instant) -> Mono {
        Mono::from_duration(now - self.opened_at)
    }

    fn ends(&self) -> FlowEnds {
        FlowEnds { carrier: *lock(&self.carrier), ..self.flow.ends }
    }

    fn show(&self, now: Instant) -> Flow {
        let reason = lock(&self.explanation).map(Cow::Borrowed);
        Flow {
            ends: self.ends(),
            carried: self.meter.read(now),
            round_trip: (self.round_trip)(),
            reason,
            ..self.flow.clone()
        }
    }

    fn observe(&self, now: Instant) -> Option<ObservedFlow> {
        let (peer, _) = (*lock(&self.accounted))?;
        let record = lock(&self.waits).as_ref()?.read(self.age(now));
        Some(ObservedFlow {
            number: self.flow.number,
            ends: self.ends(),
            peer,
            age: now - self.opened_at,
            is_open: true,
            record,
        })
    }

    fn ended(&self, at: UnixTime, reason: &'static str) -> Flow {
        let carried = Carried { bps_to_target: 0, bps_to_source: 0, ..self.meter.read(Instant::now()) };
        let (ended_at, reason) = (Some(at), Some(Cow::Borrowed(lock(&self.explanation).unwrap_or(reason))));
        Flow { ends: self.ends(), state: FlowState::Ended, carried, ended_at, reason, ..self.flow.clone() }
    }
}

impl Listed {
    fn change(&mut self) -> u64 {
        self.changes += 1;
        self.changes
    }

    fn begin(&mut self, ends: FlowEnds, started_at: UnixTime) -> Flow {
        let (number, carried, state) = (self.change(), Carried::default(), FlowState::Open);
        Flow { number, ends, state, carried, round_trip: None, started_at, ended_at: None, reason: None }
    }
}

fn keep<T>(past: &mut VecDeque<T>, one: T) {
    if past.len() >= PAST_MAX {
        past.pop_front();
    }
    past.push_back(one);
}

/// Returns the `limit` flows with the highest current throughput, highest first.
fn busiest<'a>(open: impl Iterator<Item = &'a Arc<Entry>>, limit: usize, now: Instant) -> Vec<Arc<Entry>> {
    let rate = |entry: &Entry| {
        let carried = entry.meter.read(now);
        carried.bps_to_target + carried.bps_to_source
    };
    let mut all: Vec<_> = open.map(|entry| (Reverse((rate(entry), entry.flow.number)), entry)).collect();
    if limit < all.len() {
        all.select_nth_unstable_by_key(limit, |(order, _)| *order);
        all.truncate(limit);
    }
    all.sort_unstable_by_key(|(order, _)| *order);
    all.into_iter().map(|(_, entry)| entry.clone()).collect()
}

impl FlowTable {
    pub(crate) fn on(platform: Platform) -> Self {
        Self { platform: AssertUnwindSafe(platform), ..Self::default() }
    }

    /// Lists a flow as open until the returned guard is dropped. If `connection_of` is set, the flow also counts as a
    /// connection of that service.
    pub(crate) fn open(
        self: &Arc<Self>,
        ends: FlowEnds,
        connection_of: Option<Arc<ServiceCounters>>,
        round_trip: RoundTrip,
    ) -> OpenFlow {
        if let Some(service) = &connection_of {
            service.opened.fetch_add(1, Relaxed);
            service.active.fetch_add(1, Relaxed);
        }
        let started_at = self.platform.unix();
        let mut listed = self.lock();
        let flow = listed.begin(ends, started_at);
        let entry = Arc::new(Entry {
            flow,
            carrier: Mutex::new(ends.carrier),
            meter: Meter::default(),
            accounted: Mutex::default(),
            round_trip,
            opened_at: Instant::now(),
            waits: Mutex::default(),
            explanation: Mutex::default(),
            reason: Mutex::new(CUT),
        });
        listed.open.insert(entry.flow.number, entry.clone());
        OpenFlow { table: self.clone(), entry, connection_of, is_refused: false, shared_meter: None }
    }

    pub(crate) fn refuse(&self, ends: FlowEnds, reason: Cow<'static, str>) {
        let now = self.platform.unix();
        let mut listed = self.lock();
        let begun = listed.begin(ends, now);
        let flow = Flow { state: FlowState::Refused, ended_at: Some(now), reason: Some(reason), ..begun };
        keep(&mut listed.refused, Past(flow.number, flow));
    }

    pub(crate) fn account(&self, account: Account, bytes: [u64; 2]) {
        lock(&self.accounts).add(account, bytes);
    }

    fn settle(&self, entry: &Entry) {
        if let Some((peer, accounted)) = &mut *lock(&entry.accounted) {
            let before = std::mem::replace(accounted, entry.meter.totals());
            self.account(entry.flow.ends.account(*peer), [0, 1].map(|way| accounted[way] - before[way]));
        }
    }

    /// Returns the bytes for the usage records that flows have carried since the last call, including flows that are still open.
    pub(crate) fn take_accounts(&self) -> Accounts {
        self.lock().open.values().for_each(|entry| self.settle(entry));
        std::mem::take(&mut *lock(&self.accounts))
    }

    /// Samples the byte counters of all open flows, from which their rates are computed.
    pub(crate) fn sample(&self, now: Instant) {
        self.lock().open.values().for_each(|entry| entry.meter.sample(now));
    }

    /// Returns what the wanted TCP flows wait for, or have waited for.
    pub(crate) fn observe(&self, is_wanted: &dyn Fn(&FlowEnds) -> bool, now: Instant) -> Vec<ObservedFlow> {
        let listed = self.lock();
        let open = listed.open.values().filter(|entry| is_wanted(&entry.flow.ends));
        let ended = listed.observed.iter().filter(|(_, flow)| is_wanted(&flow.ends));
        let ended = ended.map(|(opened_at, flow)| ObservedFlow { age: now - *opened_at, is_open: false, ..*flow });
        open.filter_map(|entry| entry.observe(now)).chain(ended).collect()
    }

    pub(crate) fn read(&self, filter: &FlowFilter, now: Instant) -> Flows {
        let is_of = |ends: &FlowEnds| filter.service.is_none_or(|service| service == ends.service);
        let wants = |state| !filter.busiest && filter.state.is_none_or(|wanted| wanted == state);
        let listed = self.lock();
        let open = || listed.open.values().rev().filter(|entry| is_of(&entry.flow.ends));
        let count = if filter.service.is_some() { open().count() } else { listed.open.len() };
        let entries: Vec<Arc<Entry>> = if filter.busiest {
            busiest(open(), filter.limit, now)
        } else {
            let most = if wants(FlowState::Open) { filter.limit } else { 0 };
            open().take(most).cloned().collect()
        };
        let past = [(FlowState::Ended, &listed.ended), (FlowState::Refused, &listed.refused)];
        let past = past.into_iter().filter(|(state, _)| wants(*state));
        // Take up to `limit` flows from each list, because either list could hold all of the newest flows.
        let newest = past
            .flat_map(move |(_, past)| past.iter().rev().filter(move |past| is_of(&past.1.ends)).take(filter.limit));
        let past: Vec<Past> = newest.cloned().collect();
        drop(listed);
        let mut all: Vec<Past> = entries.iter().map(|entry| Past(entry.flow.number, entry.show(now))).collect();
        if !filter.busiest {
            all.extend(past);
            all.sort_by_key(|Past(change, _)| Reverse(*change));
        }
        Flows { flows: all.into_iter().take(filter.limit).map(|Past(_, flow)| flow).collect(), open: count }
    }

    fn lock(&self) -> MutexGuard<'_, Listed> {
        lock(&self.listed)
    }
}

/// A guard that keeps a flow listed as open until it is dropped.
pub(crate) struct OpenFlow {
    table: Arc<FlowTable>,
    entry: Arc<Entry>,
    connection_of: Option<Arc<ServiceCounters>>,
    is_refused: bool,
    /// A meter that this flow shares with others, in addition to that of its service.
    pub shared_meter: Option<Arc<Meter>>,
}

/// Lets the task that supervises a flow say why it cancels that flow.
pub(crate) struct Supervision(Arc<Entry>);

impl Supervision {
    /// Call this before the flow is dropped.
    pub(crate) fn blame_firewall(&self) {
        *lock(&self.0.reason) = REFUSED_BY_FIREWALL;
    }
}

impl OpenFlow {
    pub(crate) fn supervision(&self) -> Supervision {
        Supervision(self.entry.clone())
    }

    /// Makes a TCP flow's bytes count in the usage records, as traffic with `peer`.
    pub(crate) fn with_peer(self, peer: PeerId) -> Self {
        *lock(&self.entry.accounted) = Some((peer, [0; 2]));
        self
    }

    pub(crate) fn count(&self, to_target: bool, bytes: usize) {
        let bytes = bytes as u64;
        self.entry.meter.count(to_target, bytes);
        if let Some(service) = &self.connection_of {
            service.meter.count(to_target, bytes);
        }
        if let Some(meter) = &self.shared_meter {
            meter.count(to_target, bytes);
        }
    }

    /// Adds to a flow's byte counts the bytes that were sent before it entered the flow table. The service's counters
    /// already include those bytes.
    pub(crate) fn has_sent(&self, bytes: usize) {
        self.entry.meter.count(true, bytes as u64);
    }

    /// Returns the time since the flow was opened, by which its waits are recorded.
    pub(crate) fn age(&self, now: Instant) -> Mono {
        self.entry.age(now)
    }

    /// Begins to record what a TCP flow waits for.
    pub(crate) fn record_waits(&self, local: End, progress: Progress, check: Check) {
        let has_request = self.entry.meter.totals() != [0, 0];
        let recorder = WaitRecorder::new(local, has_request, progress, check);
        *lock(&self.entry.waits) = Some(Box::new(recorder));
    }

    /// See [`WaitRecorder::handle_poll`].
    pub(crate) fn handle_poll(&self, began: Instant, ended: Instant, progress: Progress) {
        if let Some(recorder) = &mut *lock(&self.entry.waits) {
            recorder.handle_poll(self.age(began), self.age(ended), progress);
        }
    }

    /// See [`WaitRecorder::handle_check`].
    pub(crate) fn handle_check(&self, now: Instant, check: Check) {
        let shortage = || lock(&self.table.load).shortage(now, self.entry.ends().carrier);
        self.count_waits(|recorder| recorder.handle_check(self.age(now), check, shortage));
    }

    /// Adds the times that `settle` takes from the flow's recorder to the counters of its service.
    fn count_waits(&self, settle: impl FnOnce(&mut WaitRecorder) -> WaitTimes) {
        let times = lock(&self.entry.waits).as_deref_mut().map(settle);
        if let Some((service, times)) = self.connection_of.as_ref().zip(times) {
            *lock(&service.waits) += times;
        }
    }

    pub(crate) fn set_carrier(&self, carrier: FlowCarrier) {
        *lock(&self.entry.carrier) = carrier;
    }

    pub(crate) fn explain(&self, explanation: Option<&'static str>) {
        *lock(&self.entry.explanation) = explanation;
    }

    /// Sets the reason for the flow's end, which the flow table records when the flow is dropped.
    pub(crate) fn ends(&mut self, reason: &'static str) {
        *lock(&self.entry.reason) = reason;
    }

    /// Ends a flow that was listed with its SYN, and has never opened.
    pub(crate) fn refuse(mut self, reason: &'static str) {
        self.explain(None);
        self.ends(reason);
        self.is_refused = true;
    }
}

impl Drop for OpenFlow {
    fn drop(&mut self) {
        if let Some(service) = &self.connection_of {
            service.active.fetch_sub(1, Relaxed);
        }
        self.table.settle(&self.entry);
        let flow = self.entry.ended(self.table.platform.unix(), *lock(&self.entry.reason));
        let now = Instant::now();
        self.count_waits(|recorder| recorder.finish(self.age(now)));
        let observed = self.entry.observe(now);
        let mut listed = self.table.lock();
        listed.open.remove(&flow.number);
        if let Some(observed) = observed {
            keep(&mut listed.observed, (self.entry.opened_at, observed));
        }
        let change = listed.change();
        match self.is_refused {
            true => keep(&mut listed.refused, Past(change, Flow { state: FlowState::Refused, ..flow })),
            false => keep(&mut listed.ended, Past(change, flow)),
        }
    }
}
