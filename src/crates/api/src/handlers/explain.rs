//! `POST /v1/routes/explain` (api.md §6).

use super::bypass::bypass_warnings;
use crate::{
    answer::{ApiAnswer, ApiResult, invalid, text},
    request::Request,
};
use arctic_api_types::{
    requests::{self, Packet},
    responses,
};
use arctic_core::{
    model::{CollectMap, InlineState, PeerId, Refused, Service, ServiceBody, ServiceId},
    routing::{CompiledRoute, Fallback},
    wire::ip::TCP,
};
use arctic_host::kernel::{Arriving, Cause, HostFacts};
use arctic_node::{
    InlinePacket,
    decisions::{Crossing, Policies},
};
use arctic_reconcile::{
    Status,
    explain::{Candidate, CaptureVerdict, Explanation, FirstPacket, Plane, Reason, explain},
    is_between_servers,
};
use std::collections::BTreeMap;

/// The maximum number of candidate routes in a `routes explain` response. Matching routes are listed first.
const CANDIDATES_MAX: usize = 1000;
const EXCLUDED: &str = "EXCLUDED";

pub(crate) async fn explain_route(r: Request) -> ApiResult {
    let flow = read(&r.body)?;
    let Explained { mut response, winner, .. } = explanation(&r, &flow).await?;
    let policies = Policies::read(r.node())?;
    let host = r.node().env().kernel.read_host().await.map_err(Refused::internal)?;
    let crossing = crossing(&r, &policies, &flow, winner.map(|route| route.target), &host)?;
    if crossing.is_some_and(|crossing| r.identity().is_ok_and(|own| own.peer_id != crossing.from)) {
        response
            .message
            .push_str("; the source is at another site, so that site's routes apply instead of this host's");
    }
    response.policy_decisions = crossing.map(|crossing| policies.decisions(crossing)).unwrap_or_default();
    ApiAnswer::ok(&response)
}

/// Returns the peers between which a packet would travel. Normally that is from this host to `routed_to`, the target of its
/// route. If the source address belongs to another site, the packet starts at that site's peer instead.
fn crossing(
    r: &Request,
    policies: &Policies,
    flow: &FirstPacket,
    routed_to: Option<PeerId>,
    host: &HostFacts,
) -> Result<Option<Crossing>, Refused> {
    let (own, mut local) = (r.identity()?.peer_id, r.node().store().read(|v| v.own_site())?.left_out);
    local.extend(host.networks());
    let site_of = |ip| match policies.offerers.longest_match(ip) {
        Some(offered) if !local.iter().any(|net| net.contains(&ip) && offered.contains(net)) => {
            policies.offerers.of(ip).min_by_key(|peer| *peer != own).unwrap_or(own)
        }
        _ => own,
    };
    let from = site_of(flow.source);
    let target = if from == own { routed_to } else { Some(site_of(flow.dest)).filter(|target| *target != from) };
    Ok(target.map(|target| Crossing { from, target, client: flow.source, to: flow.destination() }))
}

/// Makes a response describe a packet between inline servers, which needs no route.
fn describe_inline(r: &Request, packet: &InlinePacket, response: &mut responses::Explanation) -> Result<(), Refused> {
    let own = r.identity()?.peer_id;
    let target = if packet.is_leaving { packet.peer } else { own };
    let store = r.node().store();
    response.inline = Some(packet.traffic.to_response());

    if let Some(cause) = &packet.traffic.cause {
        let is_intended = packet.traffic.state() == InlineState::Bypassed;
        response.result = if is_intended { "excluded" } else { "not_captured" }.to_owned();
        response.message = format!("the traffic takes the wire in clear, because {}", cause.reason);
        return Ok(());
    }

    response.result = "captured".to_owned();
    response.message = match packet.local {
        Some(_) => "both ends are inline servers, so the traffic needs no route",
        None => {
            "the destination is an inline server, so the traffic is carried if NAT gives it an address of this host"
        }
    }
    .to_owned();
    response.fallback = Some("the traffic takes the wire in clear".to_owned());
    response.target_peer_id = Some(target.to_string());
    response.target_peer_name = store.read(|v| v.peer(target))?.map(|row| row.display_name());

    let Some(id) = packet.service else { return Ok(()) };
    response.service_id = Some(id.to_string());
    response.service_name = store.read(|v| v.service(id))?.map(|service| service.body.name);
    Ok(())
}

pub(super) struct Explained {
    pub response: responses::Explanation,
    /// The route that matches the packet first.
    pub winner: Option<CompiledRoute>,
    /// What becomes of a packet between inline servers that no route takes.
    pub inline: Option<InlinePacket>,
}

/// Explains what this agent would do with a packet, and why. It leaves `policy_decisions` empty.
pub(super) async fn explanation(r: &Request, flow: &FirstPacket) -> Result<Explained, Refused> {
    let own_id = r.identity()?.peer_id;
    let (services, peers) =
        r.node().store().read::<_, Refused>(|v| Ok((v.capturing_services()?, v.trusted_peers()?)))?;
    let mut services: Vec<Service> = services.iter().filter(|s| s.body.source_peer_id == own_id).cloned().collect();
    let forwarding = r.node().engines().forwarding.borrow().clone();
    for service in &mut services {
        let body = service.body.clone();
        service.body.routes.retain(|route| !is_between_servers(&forwarding.inline, own_id, &body, route));
    }
    let status = r.node().reconcile_status();
    for service in services.iter_mut().filter(|s| !s.body.fallback_peer_ids.is_empty()) {
        let used = service.body.targets().find(|target| status.targets.get(&service.id) == Some(target));
        used.into_iter().for_each(|target| service.body.lead_to(target));
    }
    let host = r.node().env().kernel.read_host().await.map_err(Refused::internal)?;
    let as_packets = explain_as_packets(r, &services, &status, &host, flow);
    let how = if as_packets.is_some() { " and carries it as packets, without the proxy" } else { "" };
    let mut explanation = as_packets.unwrap_or_else(|| explain(&services, &status, &host, flow));
    let names = services.iter().map(|s| (s.id, s)).collect_map();
    let lan = host
        .links
        .values()
        .find(|link| link.addresses.iter().any(|net| net.contains(&flow.source) && net.addr() != flow.source));
    let packet = Arriving {
        source: flow.source,
        to: flow.destination(),
        interface: flow.interface.as_deref().or(lan.map(|link| link.name.as_str())),
        is_own: host.addresses().any(|own| own == flow.source),
    };
    let lines = r.node().env().kernel.read_outer_packets().await.map_err(Refused::internal)?;
    explanation.exempt_outer_packet(&lines, flow, packet.is_own);
    if let Some(best) = explanation.candidates.iter_mut().find(|candidate| candidate.reason == Reason::Wins)
        && best.route.source.is_none()
        && let Some(uplink) = status.ruleset.public_uplinks.iter().find(|uplink| uplink.excludes(&packet))
    {
        best.reason = Reason::Excluded;
        let why =
            format!("the traffic arrives on the public uplink {}, and the route does not name its source", uplink.name);
        explanation.outcome = CaptureVerdict::Excluded(why);
    }
    let matching = explanation
        .candidates
        .iter()
        .find(|c| matches!(c.reason, Reason::Wins | Reason::Inactive(_) | Reason::NotCarried));
    let fallback = match matching {
        Some(candidate) => super::fallbacks::of_packet(r, &candidate.route, flow.dest).await?,
        None => None,
    };
    let is_held =
        matches!((&explanation.outcome, &fallback), (CaptureVerdict::NotCaptured(_), Some(Fallback::Held(_))));
    if is_held {
        let why = "the traffic is held, because its route cannot carry it at the moment";
        explanation.outcome = CaptureVerdict::NotCaptured(why.to_owned());
    }
    let mut exception = None;
    if let Some(best) = explanation.candidates.iter_mut().find(|candidate| candidate.reason == Reason::Wins)
        && let Some(cause) = r.node().exceptions().cause_for(&status.ruleset.captures, &packet)
    {
        let why = names
            .iter()
            .fold(cause.to_string(), |text, (id, service)| text.replace(&id.to_string(), &service.body.name));
        best.reason = Reason::Excluded;
        explanation.outcome = CaptureVerdict::Excluded(format!("the traffic goes direct, because {why}"));
        exception = Some((cause, why));
    }
    let mut candidates = Vec::from_iter(chosen(&explanation.candidates).map(|c| shown(c, &names)));
    let mut candidates_total = explanation.candidates.len();
    if let Some((cause, why)) = exception {
        if let Some(best) = candidates.iter_mut().find(|candidate| candidate.reason == EXCLUDED) {
            best.message = format!("the route matches, but {why}");
        }
        if let Some(route) = direct_route(r, cause)? {
            let message = "this direct route leaves the traffic to plain routing".to_owned();
            candidates.insert(
                0,
                responses::Candidate { message, ..shown(&Candidate { route, reason: Reason::Wins }, &names) },
            );
            candidates.truncate(CANDIDATES_MAX);
            candidates_total += 1;
        }
    }
    let winner = explanation.winner().and_then(|route| Some((route, *names.get(&route.service)?)));
    let target = winner.and_then(|(route, _)| peers.iter().find(|p| p.peer_id == route.target));
    let bypassed = match winner {
        Some((route, service)) => {
            let routes = service.body.routes.iter().filter(|own| Some(own.id) == route.route).cloned().collect();
            let used = ServiceBody { routes, fallback_peer_ids: vec![], ..service.body.clone() };
            bypass_warnings(r, &used, Some(flow.dest))?.into_iter().next()
        }
        None => None,
    };
    let policies = Policies::read(r.node())?;
    let crossing = crossing(r, &policies, flow, winner.map(|(route, _)| route.target), &host)?;
    let policy_refusal = crossing.and_then(|crossing| policies.refusal(crossing));
    let (result, message, plane, mark) = match &explanation.outcome {
        CaptureVerdict::Captured { plane, mark } => {
            let trouble = explanation
                .trouble
                .iter()
                .chain(&policy_refusal)
                .chain(&bypassed)
                .map(|trouble| format!(", but {trouble}"));
            let message = format!("a route captures this traffic{how}{}", trouble.collect::<String>());
            ("captured", message, Some(plane_name(*plane)), Some(*mark))
        }
        CaptureVerdict::Excluded(why) => ("excluded", why.clone(), None, None),
        CaptureVerdict::NotCaptured(why) => ("not_captured", why.clone(), None, None),
    };
    let limit = winner.map(|(_, s)| s.body.limit_towards(target.is_none_or(|t| t.qos_enabled)));
    let mut response = responses::Explanation {
        result: result.to_string(),
        message,
        fallback: text(fallback),
        plane: text(plane),
        service_id: text(winner.map(|(_, s)| s.id)),
        service_name: winner.map(|(_, s)| s.body.name.clone()),
        route_id: winner.and_then(|(route, _)| route.route),
        target_peer_id: text(winner.map(|(route, _)| route.target)),
        target_peer_name: target.map(|t| t.display_name()),
        transport: text(winner.map(|(_, s)| s.body.transport_type)),
        mark,
        limit_mbps: limit,
        candidates,
        policy_refusal,
        candidates_total,
        policy_decisions: vec![],
        inline: None,
    };

    // A route that holds its traffic keeps it from the wire, and so from an inline server.
    let mut inline = None;
    if winner.is_none() && !is_held {
        inline = r.node().cluster().sites.inline_packet(&forwarding.inline, flow)?;
    }
    if let Some(packet) = &inline {
        describe_inline(r, packet, &mut response)?;
    }
    Ok(Explained { response, winner: winner.map(|(route, _)| route.clone()), inline })
}

/// Explains a TCP segment, if its route carries it as a packet.
fn explain_as_packets(
    r: &Request,
    services: &[Service],
    status: &Status,
    host: &HostFacts,
    flow: &FirstPacket,
) -> Option<Explanation> {
    if flow.protocol != TCP || !services.iter().any(|service| r.node().engines().carries_tcp_as_packets(service.id)) {
        return None;
    }
    let ruleset = status.ruleset.without_proxy();
    let mut explanation = explain(services, &Status { ruleset: ruleset.into(), ..status.clone() }, host, flow);
    explanation.winner().filter(|route| r.node().engines().carries_tcp_as_packets(route.service))?;
    if let CaptureVerdict::Captured { plane, mark } = &mut explanation.outcome {
        (*plane, *mark) = (Plane::Iptun, *mark | status.ruleset.mask.tunnel_bit());
    }
    Some(explanation)
}

/// Returns the direct route that `cause` names, unless it has just been deleted.
fn direct_route(r: &Request, cause: Cause) -> Result<Option<CompiledRoute>, Refused> {
    let Cause::DirectRoute(service, id) = cause else { return Ok(None) };
    let Some(service) = r.node().store().read(|v| v.service(service))? else { return Ok(None) };
    Ok(service.body.routes.iter().find(|route| route.id == id).map(|route| CompiledRoute::new(&service, route)))
}

fn plane_name(plane: Plane) -> &'static str {
    match plane {
        Plane::Tproxy => "tproxy",
        Plane::Iptun => "iptun",
    }
}

fn read(body: &[u8]) -> Result<FirstPacket, Refused> {
    let Packet { src: source, dst: dest, proto, dport, iface } = requests::parse(body)?;
    if source.is_ipv4() != dest.is_ipv4() {
        return Err(invalid(format!("src {source} and dst {dest} must both be IPv4 or both be IPv6")));
    }
    Ok(FirstPacket { source, dest, protocol: proto, dest_port: dport, interface: iface })
}

/// Returns at most [`CANDIDATES_MAX`] candidate routes for `routes explain`: first the routes that match the packet and
/// then the others, each group in evaluation order.
fn chosen(all: &[Candidate]) -> impl Iterator<Item = &Candidate> {
    let matches = |c: &&Candidate| !matches!(c.reason, Reason::Mismatch(_));
    let matching = all.iter().filter(matches);
    matching.chain(all.iter().filter(move |c| !matches(c))).take(CANDIDATES_MAX)
}

fn shown(candidate: &Candidate, services: &BTreeMap<ServiceId, &Service>) -> responses::Candidate {
    let Candidate { route, reason } = candidate;
    let (code, message) = reason_text(reason, services);
    responses::Candidate {
        service_id: route.service.to_string(),
        service_name: services.get(&route.service).map(|s| s.body.name.clone()),
        route_id: route.route,
        source_cidr: text(route.source),
        dest_cidr: text(route.dest),
        ports: (!route.ports.is_any()).then(|| route.ports.to_string()),
        automatic: route.automatic.then_some(true),
        priority: route.priority,
        interface: route.interface.clone(),
        outcome: if *reason == Reason::Wins { "wins" } else { "loses" }.to_owned(),
        reason: code.to_string(),
        message,
    }
}

fn reason_text(reason: &Reason, services: &BTreeMap<ServiceId, &Service>) -> (&'static str, String) {
    let fixed = |code, text: &str| (code, text.to_owned());
    match reason {
        Reason::Wins => fixed("WINS", "this is the first route that matches"),
        Reason::LessPreferred(first, criterion) => {
            let name = name_of(first, services);
            ("LESS_PREFERRED", format!("{name} takes precedence: {criterion}"))
        }
        Reason::Mismatch(mismatch) => fixed(mismatch.label(), mismatch.text()),
        Reason::Excluded => fixed(EXCLUDED, "the route matches, but this traffic is never captured"),
        Reason::NotCarried => {
            fixed("NOT_CARRIED", "the route matches, but no transport or tunnel carries this traffic")
        }
        Reason::Inactive(why) => ("INACTIVE", format!("the route's rules are not installed in the kernel: {why}")),
    }
}

fn name_of(route: &CompiledRoute, services: &BTreeMap<ServiceId, &Service>) -> String {
    let service = services.get(&route.service).map_or_else(|| route.service.to_string(), |s| s.body.name.clone());
    match route.route {
        Some(id) => format!("route {id} of {service}"),
        None => service,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use arctic_core::model::Code;
    use serde_json::json;

    #[test]
    fn parses_and_validates_the_addresses_and_protocol_of_a_packet() {
        let flow = |body: serde_json::Value| read(body.to_string().as_bytes()).map_err(|e| e.code);
        let tcp = flow(json!({"src": "10.0.0.1", "dst": "::ffff:10.1.0.1", "proto": "TCP", "dport": 443})).unwrap();
        assert_eq!((tcp.protocol, tcp.dest_port, tcp.dest), (6, Some(443), "10.1.0.1".parse().unwrap()));
        let numbered = json!({"src": "fd00::1", "dst": "fd00::2", "proto": 132, "iface": "eth0"});
        assert_eq!(flow(numbered).unwrap().protocol, 132);
        for (field, bad) in [
            ("src", json!("10.0.0.0/8")),
            ("src", json!("fd00::1")),
            ("dst", json!("x")),
            ("proto", json!("sctp4")),
            ("proto", json!(256)),
            ("proto", json!(-1)),
            ("dport", json!(65_536)),
            ("iface", json!("")),
            ("iface", json!("a/b")),
            ("iface", json!("x".repeat(16))),
            ("zone", json!(1)),
        ] {
            let mut body = json!({"src": "10.0.0.1", "dst": "10.1.0.1", "proto": "tcp"});
            body[field] = bad.clone();
            assert_eq!(flow(body), Err(Code::InvalidRequest), "{field} {bad}");
        }
        assert_eq!(flow(json!({"src": "10.0.0.1", "dst": "10.0.0.2"})), Err(Code::MissingField));
    }
}
