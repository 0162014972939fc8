//! Describes the flows that this agent carried or refused, with what each waits for and what would help (api.md §5).
//!
//! To say what a flow waits for, `reports` fetches the other peer's observations, [`triage`] combines them with this
//! agent's, and `advice` puts the verdict into words, with what `paths` knows. From the `measurements` of both agents,
//! `limits` tells a throttled flow from a full line, and `hubs` finds a better way through another member.

mod advice;
mod hubs;
mod limits;
mod measurements;
mod paths;
pub mod reports;

use super::decisions::{Crossing, Policies};
use crate::{Node, process::handover::Listing};
use advice::Wording;
use arctic_api_types::{
    requests::PROTOCOLS,
    responses::{self, FlowList, WaitShare},
};
use arctic_core::{
    model::{
        CollectMap, Destination, ExchangeId, FlowCarrier, FlowState, OrderBy, PeerId, Refused, Route, ServiceBody,
        ServiceId, is_inline_service,
    },
    wire::{ip::TCP, stream::StreamRefusal},
};
use arctic_host::env::{Carried, Flow, FlowFilter, ObservedFlow};
use arctic_store::StoreError;
use arctic_waits::{Observation, Verdict, triage};
use hubs::{HubWay, Suggestions};
use paths::{PathFacts, Paths};
use reports::{Key, Missing, PeerReports};
use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
    iter::once,
    sync::Arc,
    time::Duration,
};

/// The verdict on a TCP flow.
struct Judged {
    verdict: Verdict,
    source: PeerId,
    path: PathFacts,
    hub_ways: Vec<HubWay>,
    /// The other peer, if it has not contributed, and why not.
    missing: Option<(PeerId, Missing)>,
}

/// The flows of this process and of those that are draining after a reload.
#[derive(Default)]
struct Found {
    /// Each flow with its ID.
    flows: Vec<(String, Flow)>,
    observed: Vec<ObservedFlow>,
    open: usize,
}

async fn find(node: &Node, filter: &FlowFilter) -> Found {
    let draining = node.engines().draining.flows(filter).await;
    let is_merged = !draining.is_empty();
    let mut all = Found::default();
    for Listing { start_id, found, observed } in once(node.engines().listing(node.start_id(), filter)).chain(draining) {
        all.flows.extend(found.flows.into_iter().map(|flow| (format!("{start_id}-{}", flow.number), flow)));
        all.observed.extend(observed);
        all.open += found.open;
    }
    if !is_merged {
        return all;
    }

    if filter.busiest {
        all.flows.order_by_key(|(_, flow)| Reverse(flow.carried.bps_to_target + flow.carried.bps_to_source));
    } else {
        all.flows.order_by_key(|(_, flow)| Reverse(flow.ended_at.unwrap_or(flow.started_at)));
    }
    all.flows.truncate(filter.limit);
    let kept = BTreeSet::from_iter(all.flows.iter().map(|(_, flow)| (flow.number, flow.ends.client)));
    all.observed.retain(|flow| kept.contains(&(flow.number, flow.ends.client)));
    all
}

async fn judge(
    node: &Node,
    own_id: PeerId,
    peer_reports: &Arc<PeerReports>,
    observed: &[ObservedFlow],
) -> Result<BTreeMap<Key, Judged>, StoreError> {
    let paths = Paths::read(node, own_id, observed)?;
    let reports = peer_reports.fetch(node, observed).await;

    let judged = observed.iter().zip(reports).filter_map(|(flow, report)| {
        let verdict = triage(&flow.record, report.times.ok(), !flow.is_open)?;
        let source = if flow.ends.target == own_id { flow.peer } else { own_id };
        let path = paths.facts(flow, verdict.main_sender == flow.record.local, &report.paths);
        let hub_ways = paths.hub_ways(flow, &verdict, &report.paths);
        let missing = report.times.err().map(|why| (flow.peer, why));
        Some(((flow.number, flow.ends.client), Judged { verdict, source, path, hub_ways, missing }))
    });
    Ok(judged.collect_map())
}

fn milliseconds(time: Duration) -> f64 {
    (time.as_secs_f64() * 100_000.0).round() / 100.0
}

/// Lists the flows that pass `filter` at the agent `own_id`, each with its verdict and the advice on it.
pub async fn list(
    node: &Node,
    own_id: PeerId,
    peer_reports: &Arc<PeerReports>,
    filter: &FlowFilter,
) -> Result<FlowList, Refused> {
    let names =
        node.store().read(|v| v.trusted_peers())?.into_iter().map(|p| (p.peer_id, p.display_name())).collect_map();
    let found = find(node, filter).await;
    let listed = || found.flows.iter().map(|(_, flow)| flow);
    // Load only the services that these flows use, because there may be a thousand others.
    let used: BTreeSet<ServiceId> = listed().map(|flow| flow.ends.service).collect();
    let services: BTreeMap<ServiceId, ServiceBody> = node.store().read::<_, StoreError>(|v| {
        let found = used.into_iter().filter_map(|id| v.service(id).transpose());
        found.map(|service| service.map(|service| (service.id, service.body))).collect()
    })?;
    let inline = node.store().read(|v| v.inline_table(own_id, &[]))?;
    let is_inline = |service: &ServiceBody, flow: &Flow| {
        let is_tunnel_route = |route: &&Route| !arctic_reconcile::is_between_servers(&inline, own_id, service, route);
        let covers = |route: &Route| route.dest_cidr.is_none_or(|dest| dest.contains(&flow.ends.destination.ip()));
        let is_between_servers = arctic_reconcile::inline_peer_of(&inline, own_id, service).is_some();
        is_inline_service(service) || (is_between_servers && !service.routes.iter().filter(is_tunnel_route).any(covers))
    };
    // This is all that is known about a flow whose service has been deleted.
    let leads_to_server = |flow: &Flow| {
        let dest = flow.ends.destination.ip();
        inline.own.as_ref().is_some_and(|own| own.with_offered(dest).is_some())
            || inline.peers.get(&flow.ends.target).is_some_and(|peer| peer.addresses.contains(&dest))
    };
    let is_denied = |flow: &Flow| flow.reason.as_deref() == Some(StreamRefusal::Policy.text());
    let policies = listed().any(is_denied).then(|| Policies::read(node)).transpose()?;
    let is_tunnelled = |flow: &Flow| (flow.state, flow.ends.carrier) == (FlowState::Open, FlowCarrier::Tunnel);
    let targets = BTreeSet::from_iter(listed().filter(|flow| is_tunnelled(flow)).map(|flow| flow.ends.target));
    let sessions = targets.into_iter().filter_map(|id| Some((id, node.engines().session(id)?))).collect_map();
    let verdicts = judge(node, own_id, peer_reports, &found.observed).await?;
    let has_hub_ways = verdicts.values().any(|judged| !judged.hub_ways.is_empty());
    let suggestions = has_hub_ways.then(|| Suggestions::read(node, &names)).transpose()?;
    // Backticks mark the commands in the advice, so a peer's name must not contain any.
    let plain_names = names.iter().map(|(id, name)| (*id, name.replace('`', "'"))).collect_map();
    let name_of = |peer| plain_names.get(&peer).map_or("a removed peer", String::as_str);
    let show = |(id, mut flow): (String, Flow)| {
        let service = services.get(&flow.ends.service);
        let has_way = service.map_or_else(|| leads_to_server(&flow), |service| is_inline(service, &flow));
        let way = if has_way { take_way(&mut flow) } else { None };
        let judged = verdicts.get(&(flow.number, flow.ends.client));
        let hub = judged.and_then(|judged| suggestions.as_ref()?.hub_for(&flow.ends, &judged.hub_ways));
        let explained = judged.map(|judged| {
            let wording = Wording {
                source: name_of(judged.source),
                target: name_of(flow.ends.target),
                service: services.get(&flow.ends.service),
                carrier: flow.ends.carrier,
                relay: judged.path.relay.map(name_of),
                hub: hub.as_ref().map(|(peer, _)| name_of(*peer)),
                path: judged.path,
            };
            (shares(&judged.verdict, &wording), wording.advice(&judged.verdict))
        });
        let (waits, advice) = explained.unzip();
        let waits = waits.unwrap_or_default();
        let observation = judged.and_then(|judged| judged.verdict.observation);
        let (in_flight_bytes, silence) = match observation {
            Some(Observation::InFlight(bytes)) => (Some(bytes), None),
            Some(Observation::Silence(silence)) => (None, Some(silence)),
            None => (None, None),
        };
        let exchange = ExchangeId::new(flow.ends.protocol, [flow.ends.client, flow.ends.destination]);
        let session = sessions.get(&flow.ends.target).filter(|_| is_tunnelled(&flow));
        let treatment = session.and_then(|session| session.treatments.get(&exchange));
        let (target, client, to) = (flow.ends.target, flow.ends.client.ip(), Destination::tcp(flow.ends.destination));
        let rule = is_denied(&flow).then(|| policies.as_ref()?.refusal(Crossing { from: own_id, target, client, to }));
        let Carried { bytes_to_target, bytes_to_source, bps_to_target, bps_to_source } = flow.carried;
        responses::Flow {
            id,
            service_id: flow.ends.service.to_string(),
            service_name: services.get(&flow.ends.service).map(|service| service.name.clone()),
            client: flow.ends.client.to_string(),
            destination: flow.ends.destination.to_string(),
            protocol: protocol(flow.ends.protocol),
            carrier: flow.ends.carrier.to_string(),
            target_peer_id: flow.ends.target.to_string(),
            target_peer_name: names.get(&flow.ends.target).cloned(),
            state: flow.state.to_string(),
            bytes_to_target,
            bytes_to_source,
            bps_to_target,
            bps_to_source,
            rtt_ms: flow.round_trip.map(milliseconds),
            started_at: flow.started_at.to_string(),
            ended_at: flow.ended_at.map(|time| time.to_string()),
            treatment: treatment.map(|treatment| treatment.text().into()),
            reason: rule.flatten().or(flow.reason.map(Into::into)),
            waits_for: waits.first().map(|main| main.cause.clone()),
            waits,
            server_response_ms: judged.and_then(|judged| judged.verdict.server_response).map(milliseconds),
            observation: observation.map(|seen| advice::describe(seen, flow.state == FlowState::Open)),
            in_flight_bytes,
            last_sender: silence.map(|silence| silence.last_sender.text().to_owned()),
            silent_ms: silence.map(|silence| silence.length.as_millis() as u64),
            advice,
            caveat: judged.and_then(|judged| judged.missing).map(|(peer, why)| advice::caveat(why, name_of(peer))),
            way,
            hub: hub.map(|(_, hub)| hub),
        }
    };
    let flows: Vec<responses::Flow> = found.flows.into_iter().map(show).collect();
    Ok(FlowList { flows, open: found.open })
}

/// Says which way a flow between inline servers has taken. For packets, the data plane lists the cause as the reason.
fn take_way(flow: &mut Flow) -> Option<String> {
    match flow.ends.carrier {
        _ if flow.ends.protocol != TCP => flow.ends.carrier.eq(&FlowCarrier::Tunnel).then(|| "packets".to_owned()),
        FlowCarrier::Tunnel if flow.state == FlowState::Refused => Some("packets".to_owned()),
        FlowCarrier::Tunnel => Some(format!("packets, because {}", flow.reason.take()?)),
        FlowCarrier::Tcp | FlowCarrier::Kcp => Some("proxy, because it has sent in bulk and got early ACKs".to_owned()),
    }
}

fn shares(verdict: &Verdict, wording: &Wording) -> Vec<WaitShare> {
    let all = verdict.shares.iter().map(|&(cause, share)| WaitShare {
        cause: cause.text().to_owned(),
        text: wording.name(cause, verdict.observation),
        percent: (share * 100.0).round() as u32,
    });
    all.filter(|share| share.percent > 0).collect()
}

fn protocol(number: u8) -> String {
    let known = PROTOCOLS.iter().find(|(_, known)| *known == number);
    known.map_or_else(|| number.to_string(), |(name, _)| (*name).to_owned())
}
