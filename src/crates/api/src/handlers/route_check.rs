//! Warns when a new route cannot work (operations.md §4), and handles the request with which its target peer takes part.

use crate::{
    answer::{ApiAnswer, ApiResult, invalid},
    request::Request,
};
use arctic_core::{
    model::{Code, Endpoint, PeerStatus, Refused, Service, ServiceId, shell_word},
    routing::{is_private, is_routable_host, is_single_address},
    wire::applied::AppliedRequest,
};
use arctic_host::kernel::KernelError;
use arctic_node::{Gaps, PeerRequest, probe::new_route::NewRoute};
use arctic_reconcile::samples::Traffic;
use arctic_store::PeerRow;
use ipnet::IpNet;
use serde::{Deserialize, Serialize};
use std::{collections::BTreeSet, net::IpAddr, time::Duration};
use tokio::time::timeout;

pub(crate) const PATH: &str = "/v1/gossip/route-check";
/// The most routes of one service that are checked.
const ROUTES_MAX: usize = 4;
/// How long a host with a firewall waits for the route's rules, which its probes need.
const APPLIED_WITHIN_MS: u64 = 3000;
const TARGET_WITHIN: Duration = Duration::from_secs(6);
const CHECK_WITHIN: Duration = Duration::from_secs(10);

#[derive(Serialize, Deserialize)]
struct Question {
    service: ServiceId,
    version: u64,
    routes: Vec<NewRoute>,
}

#[derive(Default, Serialize, Deserialize)]
struct Answer {
    gaps: Gaps,
    #[serde(default)]
    has_unread_rules: bool,
    /// For a route to an address of the target itself, the addresses of the other family on the same interface.
    other_family: BTreeSet<IpAddr>,
}

/// Checks the routes of this host's `services`. They are stored already, so a failure is only another warning.
pub(super) async fn warnings(r: &Request, services: &[Service]) -> Vec<String> {
    let mut warnings = vec![];
    let checking = async {
        for service in
            services.iter().filter(|service| !service.body.requires_interface && !service.body.routes.is_empty())
        {
            check(r, service, &mut warnings).await?;
        }
        Ok::<_, Refused>(())
    };
    let failure = match timeout(CHECK_WITHIN, checking).await {
        Ok(checked) => checked.err().map(|refused| refused.text),
        Err(_) => Some("that takes too long".to_owned()),
    };
    warnings
        .extend(failure.map(|why| format!("cannot check all firewalls for the new route: {why}; try `arctic test`")));
    warnings
}

async fn check(r: &Request, service: &Service, warnings: &mut Vec<String>) -> Result<(), Refused> {
    let probes = &r.node().diagnostics().probes;
    let mut question = Question { service: service.id, version: service.version, routes: vec![] };
    for traffic in Traffic::of([service]).iter().take(ROUTES_MAX) {
        question.routes.push(probes.describe_route(traffic).await.map_err(failed)?);
    }

    if probes.has_firewall().await.map_err(failed)? {
        wait_until_applied(r, &question).await;
        let name = super::test_connection::own_name(r)?;
        warnings.extend(probes.check_as_source(&name, service.id, &question.routes).await.map_err(failed)?);
        // `Doctor::missing_rules_for` has already warned of the tables for which there is any evidence.
        if r.node().env().kernel.check_firewall_is_readable().await.is_ok()
            && probes.has_unread_rules().await.map_err(failed)?
        {
            warnings.push(unread_rules(&name));
        }
    }

    question.routes.iter_mut().for_each(|route| *route = probes.as_delivered(route));
    for target in Vec::from_iter(service.body.targets()) {
        let Some(target) = r.node().store().read(|v| v.peer(target))? else { continue };
        let name = target.display_name();
        let answer = ask(r, &target, &question).await.unwrap_or_else(|why| {
            warnings.push(format!("cannot check {name}'s firewall: {why}; try the route with `arctic test`"));
            let endpoints = Vec::from_iter(target.all_endpoints().iter().filter_map(Endpoint::ip));
            let other_family = question.routes.iter().flat_map(|route| other_family(route.dest, &endpoints)).collect();
            Answer { other_family, ..Answer::default() }
        });
        warnings.extend(answer.gaps.warnings(&name));
        warnings.extend(answer.has_unread_rules.then(|| unread_rules(&name)));
        warnings.extend(left_out(r, service, &name, answer.other_family)?);
    }
    Ok(())
}

fn unread_rules(host: &str) -> String {
    format!(
        "{host} may have rules in iptables-legacy, which cannot be read, so they may stop \
         other ports than the probed one; try yours with `arctic test`"
    )
}

async fn ask(r: &Request, target: &PeerRow, question: &Question) -> Result<Answer, String> {
    if matches!(
        r.node().cluster().health.peer_health(target.peer_id).status,
        PeerStatus::Unhealthy | PeerStatus::Unreachable
    ) {
        return Err("it does not respond".to_owned());
    }
    let request = PeerRequest {
        answer_timeout: TARGET_WITHIN,
        ..PeerRequest::post(PATH, serde_json::json!(question).to_string())
    };
    r.node().diagnostics().probes.request(target.peer_id, &request).await.map_err(|why| why.to_string())
}

/// Returns a warning for each of the target's `addresses` that no route of this host covers.
fn left_out(
    r: &Request,
    service: &Service,
    name: &str,
    mut addresses: BTreeSet<IpAddr>,
) -> Result<Vec<String>, Refused> {
    let services = r.node().store().read(|v| v.services())?;
    let own = services.iter().filter(|other| other.body.source_peer_id == service.body.source_peer_id);
    for dest in own.flat_map(|other| &other.body.routes).filter_map(|route| route.dest_cidr) {
        addresses.retain(|ip| !dest.contains(ip));
    }

    let warning = |ip: IpAddr| {
        format!(
            "{name} also has the address {ip}, and programs that use it bypass Arctic. To carry it too, run: arctic routes add {} \
             --via {}",
            IpNet::from(ip),
            shell_word(name)
        )
    };
    Ok(addresses.into_iter().take(ROUTES_MAX).map(warning).collect())
}

/// Returns those of a host's `addresses` that are not of the family of `dest`, if `dest` is one of them.
fn other_family(dest: IpNet, addresses: &[IpAddr]) -> Vec<IpAddr> {
    let is_host = is_single_address(dest) && addresses.contains(&dest.addr());
    addresses
        .iter()
        .copied()
        .filter(|ip| is_host && ip.is_ipv4() != dest.addr().is_ipv4() && is_routable_host(*ip))
        .collect()
}

/// Handles `POST /v1/gossip/route-check`.
pub(crate) async fn serve_peer(r: Request) -> ApiResult {
    let peer = r.peer()?;
    let question: Question = serde_json::from_slice(&r.body).map_err(|e| invalid(format!("malformed request: {e}")))?;
    if question.routes.len() > ROUTES_MAX || !question.routes.iter().all(NewRoute::is_valid) {
        return Err(invalid(format!("send at most {ROUTES_MAX} routes, each of one address family")));
    }

    let probes = &r.node().diagnostics().probes;
    let mut answer = Answer::default();
    let has_firewall = probes.has_firewall().await.map_err(failed)?;
    // Only the applied route shows whether a single address is this host's public one.
    if has_firewall || question.routes.iter().any(|route| is_single_address(route.dest)) {
        wait_until_applied(&r, &question).await;
        let own = r.identity()?.peer_id;
        let service = r.node().store().read(|v| v.service(question.service))?;
        if !service.is_some_and(|service| service.body.source_peer_id == peer && service.body.has_end(own)) {
            return Err(Refused::new(Code::Conflict, "it has not received the route yet"));
        }
    }
    if has_firewall {
        answer.gaps = probes.check_as_target(peer, &question.routes).await.map_err(failed)?;
        answer.has_unread_rules = probes.has_unread_rules().await.map_err(failed)?;
    }

    for link in r.node().env().kernel.read_host().await.map_err(failed)?.links.values() {
        let addresses = Vec::from_iter(link.set_addresses().map(|net| net.addr()));
        for route in &question.routes {
            // Whoever uses a public address cannot use the private one beside it.
            let is_usable = |ip: &IpAddr| !is_private(*ip) || is_private(route.dest.addr());
            answer
                .other_family
                .extend(other_family(probes.behind_nat(route.dest), &addresses).into_iter().filter(is_usable));
        }
    }
    ApiAnswer::ok(&answer)
}

async fn wait_until_applied(r: &Request, question: &Question) {
    let request =
        AppliedRequest { service: question.service, version: Some(question.version), wait_ms: APPLIED_WITHIN_MS };
    r.node().apply().progress.applied_here(&request).await;
}

fn failed(error: KernelError) -> Refused {
    Refused::new(Code::Conflict, error.to_string())
}
