//! `POST /v1/gossip/flows` (api.md §2), with which an agent asks the peer at the other end of its flows what they wait
//! for there, and what it has measured of its paths. It asks only while somebody lists flows, so unwatched flows cause no
//! traffic.

use super::measurements::{Measurements, possible_hubs};
use crate::{Node, PeerRequest};
use arctic_core::model::{Code, Mono, PeerId, PeerStatus, Refused, lock};
use arctic_host::env::ObservedFlow;
use arctic_waits::WaitTimes;
use serde::{Deserialize, Serialize};
use std::{
    collections::{BTreeMap, BTreeSet},
    net::SocketAddr,
    sync::{Arc, Mutex},
    time::Duration,
};
use tokio::{task::JoinSet, time::timeout};

pub const PATH: &str = "/v1/gossip/flows";
/// The most flows in one request, whose body must fit the limit for gossip messages.
const ASKED_MAX: usize = 400;
/// The most reports that are kept from one listing to the next.
const KEPT_MAX: usize = 4096;
/// How long a listing waits for the peers.
const WAIT_MAX: Duration = Duration::from_secs(3);
/// How long a report on an open flow is used without asking again.
const FRESH_FOR: Duration = Duration::from_secs(2);
/// How long a request may take, and how long a report on an open flow is used if no newer one arrives. On a congested
/// path, a response that is too late for one listing thus serves the next.
const USABLE_FOR: Duration = Duration::from_secs(10);
/// The most by which the two agents' ages of one flow may differ, which includes the time for the request.
const AGE_DIFFERENCE_MAX: Duration = Duration::from_secs(15);

/// A flow's client, its destination, its age in milliseconds, and whether it is open at the agent that asks.
#[derive(Serialize, Deserialize)]
struct Asked(SocketAddr, SocketAddr, u64, bool);

#[derive(Serialize, Deserialize)]
struct Message<T> {
    flows: Vec<T>,
    /// Only a response has these.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    paths: Option<Measurements>,
}

/// What the other peer has contributed to the verdict on one flow.
pub(super) struct Contribution {
    pub times: Result<WaitTimes, Missing>,
    /// These are empty if the peer has not reported any.
    pub paths: Arc<Measurements>,
}

/// A peer's response, with a report on each flow that it was asked about.
struct Response {
    reports: Vec<Result<Report, Missing>>,
    paths: Arc<Measurements>,
}

#[derive(Clone, Copy, Serialize, Deserialize)]
struct Report {
    /// The recent times if the agent that asks has the flow open, and otherwise the total times.
    times: WaitTimes,
    is_open: bool,
    /// Always true, and never read. Release 0.7.0 distrusts a report without it.
    #[serde(default)]
    knows_overlap: bool,
}

/// Why the other peer has not contributed to a verdict.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Missing {
    NoResponse,
    Forgotten,
}

struct Kept {
    at: Mono,
    /// Whether the flow was open at this agent when it asked.
    was_open: bool,
    report: Result<Report, Missing>,
    paths: Arc<Measurements>,
}

impl Kept {
    fn is_younger_than(&self, limit: Duration, now: Mono) -> bool {
        let is_final = !self.was_open && !self.report.is_ok_and(|report| report.is_open);
        is_final || now.saturating_since(self.at) < limit
    }
}

/// A flow's number and client. The number alone repeats if the data plane restarts, and among the processes of a reload.
pub(super) type Key = (u64, SocketAddr);

fn key(flow: &ObservedFlow) -> Key {
    (flow.number, flow.ends.client)
}

/// What other peers have recently reported about this agent's flows.
#[derive(Default)]
pub struct PeerReports(Mutex<BTreeMap<Key, Kept>>);

impl PeerReports {
    /// Returns the other peer's contribution for each of the flows, in their order.
    pub(super) async fn fetch(self: &Arc<Self>, node: &Node, flows: &[ObservedFlow]) -> Vec<Contribution> {
        let mut requests = JoinSet::new();
        for (peer, flows) in self.outdated(flows, node.env().clock.mono()) {
            if node.cluster().health.peer_health(peer).status == PeerStatus::Healthy {
                for flows in flows.chunks(ASKED_MAX) {
                    requests.spawn(self.clone().refresh(node.clone(), peer, flows.to_vec()));
                }
            }
        }
        let _ = timeout(WAIT_MAX, async { while requests.join_next().await.is_some() {} }).await;
        requests.detach_all();
        let all = lock(&self.0);
        let contribution = |flow: &ObservedFlow| {
            let kept = all.get(&key(flow)).filter(|kept| kept.was_open == flow.is_open);
            let report = kept.map_or(Err(Missing::NoResponse), |kept| kept.report);
            Contribution {
                times: report.map(|report| report.times),
                paths: kept.map(|kept| kept.paths.clone()).unwrap_or_default(),
            }
        };
        flows.iter().map(contribution).collect()
    }

    /// Drops the reports that are too old, and returns the flows about which each peer must be asked.
    fn outdated(&self, flows: &[ObservedFlow], now: Mono) -> BTreeMap<PeerId, Vec<ObservedFlow>> {
        let mut all = lock(&self.0);
        all.retain(|_, kept| kept.is_younger_than(USABLE_FOR, now));
        while all.len() > KEPT_MAX {
            all.pop_first();
        }
        let mut by_peer = BTreeMap::<_, Vec<_>>::new();
        for flow in flows {
            let is_fresh = |kept: &Kept| kept.was_open == flow.is_open && kept.is_younger_than(FRESH_FOR, now);
            if !all.get(&key(flow)).is_some_and(is_fresh) {
                by_peer.entry(flow.peer).or_default().push(*flow);
            }
        }
        by_peer
    }

    async fn refresh(self: Arc<Self>, node: Node, peer: PeerId, flows: Vec<ObservedFlow>) {
        let Some(Response { reports, paths }) = ask(&node, peer, &flows).await else {
            return tracing::debug!(%peer, "the peer has not reported what its flows wait for");
        };
        let at = node.env().clock.mono();
        let kept = |(flow, report): (&ObservedFlow, _)| {
            (key(flow), Kept { at, was_open: flow.is_open, report, paths: paths.clone() })
        };
        lock(&self.0).extend(flows.iter().zip(reports).map(kept));
    }
}

async fn ask(node: &Node, peer: PeerId, flows: &[ObservedFlow]) -> Option<Response> {
    let asked =
        |flow: &ObservedFlow| Asked(flow.ends.client, flow.ends.destination, flow.age.as_millis() as u64, flow.is_open);
    let body = serde_json::to_vec(&Message { flows: flows.iter().map(asked).collect(), paths: None }).ok()?;
    let request = PeerRequest { answer_timeout: USABLE_FOR, ..PeerRequest::post(PATH, body) };
    let response = timeout(USABLE_FOR, node.reachability().send_request(peer, &request, None)).await.ok()?.ok()?;
    let message: Message<Option<Report>> = serde_json::from_slice(&response.body).ok()?;
    Some(Response {
        reports: message.flows.into_iter().map(|report| report.ok_or(Missing::Forgotten)).collect(),
        paths: Arc::new(message.paths.unwrap_or_default()),
    })
}

/// Returns the response to `POST /v1/gossip/flows`. A peer learns only about the flows of which it is the other end.
pub async fn respond(node: &Node, peer: PeerId, request: &[u8]) -> Result<Vec<u8>, Refused> {
    let asked: Message<Asked> = serde_json::from_slice(request)
        .map_err(|e| Refused::new(Code::InvalidRequest, format!("malformed request: {e}")))?;
    let clients = BTreeSet::from_iter(asked.flows.iter().map(|flow| flow.0));
    let mut observed = node.engines().observed_flows(&clients);
    observed.extend(node.engines().draining.observed_flows(clients).await);

    let mut found = BTreeMap::<_, Vec<_>>::new();
    for flow in observed.into_iter().filter(|flow| flow.peer == peer) {
        found.entry((flow.ends.client, flow.ends.destination)).or_default().push(flow);
    }
    let report = |&Asked(client, destination, age_ms, is_open): &Asked| {
        let difference = |flow: &ObservedFlow| flow.age.abs_diff(Duration::from_millis(age_ms));
        let flow = found.get(&(client, destination))?.iter().min_by_key(|flow| difference(flow))?;
        let times = if is_open { flow.record.recent.times } else { flow.record.total.times };
        (difference(flow) <= AGE_DIFFERENCE_MAX).then_some(Report { times, is_open: flow.is_open, knows_overlap: true })
    };
    let flows = Vec::from_iter(asked.flows.iter().map(report));

    let hubs = flows.iter().any(Option::is_some).then(|| possible_hubs(node)).transpose()?;
    serde_json::to_vec(&Message { flows, paths: hubs.map(|hubs| Measurements::read(node, peer, &hubs)) })
        .map_err(Refused::internal)
}
