//! Access to the data plane. After a reload the engines outlive the `Node`, so nothing here refers to the `Node`.

use crate::process::handover::{Draining, Listing};
use arctic_core::model::{PeerId, ServiceId, SessionReport, TrafficClass, Transport, lock};
use arctic_host::{
    env::{Choice, CutOff, Dialled, FlowFilter, Flows, ObservedFlow, Questions, RunningEngines, Traffic},
    inline::{Gated, InlineStatus},
};
use arctic_reconcile::Publisher;
use arctic_waits::WaitTimes;
use std::{
    collections::{BTreeMap, BTreeSet},
    net::SocketAddr,
    sync::{Arc, Mutex},
    time::Duration,
};
use tokio::sync::watch;
use tokio_util::task::TaskTracker;

#[derive(Default)]
pub struct EngineHandle {
    /// The forwarding table that the engines read. While this process drains after a reload, it removes peers and
    /// services from the table when the new process reports that they were deleted.
    pub forwarding: Publisher,
    /// The flows that this host relays for other members. After a reload they drain like those of the engines.
    pub relayed_flows: TaskTracker,
    /// In the old process of a reload, the peers that are known to respond to the newest one.
    pub reached_by_successor: watch::Sender<BTreeSet<PeerId>>,
    /// What the engines do as an inline server. It can be watched before they have started.
    pub inline_status: watch::Sender<InlineStatus>,
    /// The old processes that still carry connections after a reload.
    pub draining: Draining,
    questions: Mutex<Option<Arc<dyn Questions>>>,
    /// The engines that are draining after a reload. They have released their ports but still carry open connections.
    retired: Mutex<Option<Box<dyn RunningEngines>>>,
}

impl EngineHandle {
    pub(crate) fn set_started(&self, engines: &dyn RunningEngines) {
        *lock(&self.questions) = engines.questions();
    }

    pub(crate) fn keep_retired(&self, engines: Box<dyn RunningEngines>) {
        *lock(&self.retired) = Some(engines);
    }

    pub(crate) fn take_retired(&self) -> Option<Box<dyn RunningEngines>> {
        lock(&self.retired).take()
    }

    /// Returns the query interface of the engines. It is absent until the engines have started.
    pub fn questions(&self) -> Option<Arc<dyn Questions>> {
        lock(&self.questions).clone()
    }

    /// Returns the flows through this process, including those that were rejected.
    pub fn flows(&self, filter: &FlowFilter) -> Flows {
        self.questions().map(|engines| engines.flows(filter)).unwrap_or_default()
    }

    /// Returns the flows of this process that pass `filter`, with what they wait for.
    pub(crate) fn listing(&self, start_id: &str, filter: &FlowFilter) -> Listing {
        let found = self.flows(filter);
        let numbers = BTreeSet::from_iter(found.flows.iter().map(|flow| flow.number));
        let mut observed = self.observed_flows(&found.flows.iter().map(|flow| flow.ends.client).collect());
        observed.retain(|flow| numbers.contains(&flow.number));
        Listing { start_id: start_id.to_owned(), found, observed }
    }

    /// Returns what this process has observed of the TCP flows of these clients.
    pub(crate) fn observed_flows(&self, clients: &BTreeSet<SocketAddr>) -> Vec<ObservedFlow> {
        let Some(engines) = self.questions() else { return vec![] };
        engines.observed_flows(&|ends| clients.contains(&ends.client))
    }

    /// Returns, for each transport that has reached `peer`, the peer's address and port at which it did so.
    pub fn arrivals_of(&self, peer: PeerId) -> Vec<(Transport, SocketAddr)> {
        self.questions().map(|engines| engines.arrivals(peer)).unwrap_or_default()
    }

    /// Returns whether this host carries the TCP of a service as packets.
    pub fn carries_tcp_as_packets(&self, service: ServiceId) -> bool {
        self.forwarding.borrow().tcp_as_packets.contains(&service)
    }

    pub fn choice_for_class(&self, target: PeerId, class: TrafficClass) -> Option<Choice> {
        self.questions()?.choice(target, class)
    }

    pub fn gated(&self, flow: arctic_core::wire::inline::Flow) -> Gated {
        self.questions().map_or(Gated::Unseen, |engines| engines.gated(flow))
    }

    pub fn policy_refusals(&self) -> BTreeMap<String, u64> {
        self.questions().map(|engines| engines.policy_refusals()).unwrap_or_default()
    }

    pub fn session(&self, peer: PeerId) -> Option<SessionReport> {
        self.questions()?.session(peer)
    }

    /// Returns what this host has carried for each service since this process started. Draining processes count too.
    pub fn traffic(&self) -> Traffic {
        let mut traffic = self.questions().map(|engines| engines.traffic()).unwrap_or_default();
        self.draining.add_traffic(&mut traffic);
        traffic
    }

    /// Like [`Self::traffic`], for the time that the TCP flows of each service have waited.
    pub fn waits_by_service(&self) -> BTreeMap<ServiceId, WaitTimes> {
        let mut waits = self.questions().map(|engines| engines.waits_by_service()).unwrap_or_default();
        self.draining.add_waits(&mut waits);
        waits
    }

    /// Returns the transport that `auto` selects for new flows to the target peer, and the reason.
    pub(crate) fn choice_for(&self, target: PeerId) -> Option<Choice> {
        self.questions()?.choice(target, TrafficClass::Normal)
    }

    /// Returns how long a target peer has left this agent's UDP packets without a response.
    pub(crate) fn udp_silence(&self, target: PeerId) -> Duration {
        match self.questions().and_then(|engines| engines.session(target)) {
            Some(session) => session.udp_silent_for.unwrap_or_default(),
            None => self.choice_for(target).map_or(Duration::ZERO, |choice| choice.unanswered),
        }
    }

    pub fn cut_off(&self) -> CutOff {
        self.questions().map(|engines| engines.cut_off()).unwrap_or_default()
    }

    /// Tests a route by opening and closing a connection to `dest` through the matching service, as if a client at the
    /// address `client` had opened it. Returns `None` if no route matches the connection or the engines are not
    /// running.
    pub async fn dial_as_client(&self, client: SocketAddr, dest: SocketAddr) -> Option<Dialled> {
        self.questions()?.dial(client, dest).await
    }
}
