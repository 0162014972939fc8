//! The route API endpoints (api.md §6). Routes are part of their service's record, so only the service's owner writes them.

use super::{
    bypass::bypass_warnings,
    inline_tunnels::check_inline_servers,
    services::{
        check_options, check_version, effect_notice, find, finish, if_match, in_order, show_route, to_source,
        with_notices,
    },
};
use crate::{
    answer::{ApiAnswer, ApiResult, clip, invalid, not_found},
    request::Request,
    transaction,
};
use arctic_api_types::{
    requests::{self, AddRoutes, RouteFields},
    responses::{AddedRoutes, RouteList},
};
use arctic_core::{
    model::{
        Code, Ports, ROUTES_PER_SERVICE_MAX, Refused, Route, RouteError, RouteId, RouteKind, ServiceBody,
        ServiceOptions, ServiceRecord, TrafficClass, UnixTime, check_route, default_priority,
    },
    routing::{covers_among_others, is_default_route},
};
use arctic_store::{PeerRow, Tx};
use ipnet::IpNet;
use std::collections::BTreeSet;

/// A route from an API request whose CIDRs and priority are valid. It has not yet been compared with the service's
/// existing routes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct RouteRequest {
    source: Option<IpNet>,
    dest: Option<IpNet>,
    ports: Ports,
    priority: u16,
    class: Option<TrafficClass>,
    is_direct: bool,
    /// What the request says about yielding, if anything.
    yields: Option<bool>,
}

impl RouteRequest {
    pub(crate) fn read_all(body: &[u8]) -> Result<Vec<Self>, Refused> {
        Self::all_of(requests::parse::<AddRoutes>(body)?.routes)
    }

    pub(super) fn all_of(routes: Vec<RouteFields>) -> Result<Vec<Self>, Refused> {
        let read = |settings| {
            let priority = default_priority();
            Self { source: None, dest: None, ports: Ports::ANY, priority, class: None, is_direct: false, yields: None }
                .with(settings)
        };
        routes.into_iter().map(read).collect()
    }

    /// Sets the route fields that `settings` contains, keeps the others, and validates the result.
    fn with(self, settings: RouteFields) -> Result<Self, Refused> {
        let RouteFields { source_cidr, dest_cidr, ports, priority, class, direct, yields } = settings;
        let source = source_cidr.unwrap_or(self.source);
        let dest = dest_cidr.unwrap_or(self.dest);
        check_route(source, dest).map_err(|e| {
            let code = if e == RouteError::Everything { Code::MissingField } else { Code::InvalidCidr };
            Refused::new(code, e.to_string())
        })?;
        let is_direct = direct.unwrap_or(self.is_direct);
        if yields.is_some() && (is_direct || !dest.is_some_and(is_default_route)) {
            return Err(invalid("field `yields` applies only to a route for everything that is not direct"));
        }
        Ok(Self {
            source,
            dest,
            ports: ports.unwrap_or(self.ports),
            priority: priority.unwrap_or(self.priority),
            class: class.unwrap_or(self.class),
            is_direct,
            yields,
        })
    }

    /// Returns an existing route as it is after an update with `settings`.
    fn changing(route: &Route, options: &ServiceOptions, settings: RouteFields) -> Result<Self, Refused> {
        Self {
            source: route.source_cidr,
            dest: route.dest_cidr,
            ports: route.ports.clone(),
            priority: route.priority,
            class: options.of_route(route.id),
            is_direct: options.is(route.id, RouteKind::Direct),
            yields: None,
        }
        .with(settings)
        .map(|changed| {
            let is_plain = route.dest_cidr.is_some_and(is_default_route)
                && ![RouteKind::Default, RouteKind::Direct].into_iter().any(|kind| options.is(route.id, kind));
            Self { yields: changed.yields.or(is_plain.then_some(false)), ..changed }
        })
    }

    fn kind(&self, target: Option<&PeerRow>) -> Option<RouteKind> {
        let is_endpoint = |dest| {
            target.is_some_and(|peer| peer.all_endpoints().iter().any(|at| at.ip().map(IpNet::from) == Some(dest)))
        };
        match self.dest {
            _ if self.is_direct => Some(RouteKind::Direct),
            Some(dest) if is_default_route(dest) => self.yields.unwrap_or(true).then_some(RouteKind::Default),
            dest => dest.is_some_and(is_endpoint).then_some(RouteKind::Peer),
        }
    }

    fn is_of(&self, route: &Route) -> bool {
        (route.source_cidr, route.dest_cidr, &route.ports) == (self.source, self.dest, &self.ports)
    }
}

pub(crate) async fn list(r: Request) -> ApiResult {
    ApiAnswer::ok(&RouteList { routes: in_order(&find(&r)?) })
}

pub(crate) async fn add(r: Request) -> ApiResult {
    let requests = RouteRequest::read_all(&r.body)?;
    let (service, author, now) = (find(&r)?, r.identity()?, r.now());
    let own = author.peer_id;
    if service.body.source_peer_id != own {
        return to_source(&r, &service).await;
    }
    r.node().cluster().upkeep.check_editable(|id| id == service.id.to_string()).await?;
    let host = r.node().env().kernel.read_host().await.map_err(Refused::internal)?;
    let asked = requests.clone();
    let added = transaction::configure(&r, move |tx| {
        let mut service = tx.service_record(service.id)?.ok_or_else(just_deleted)?;
        let ids = append_with_options(tx, &mut service, &requests, now)?;
        Ok((tx.put_service_record(&author, service)?, ids))
    });
    let (service, ids) = added.await?;
    let captured = Vec::from_iter(ids.iter().copied().filter(|id| !service.options.is(*id, RouteKind::Direct)));
    let mut new = service.clone();
    new.body.routes.retain(|route| captured.contains(&route.id));
    let effect_notice = effect_notice(&r, &new)?;
    let inline = r.node().store().read(|v| v.inline_table(own, &[]))?;
    new.body.routes.retain(|route| !arctic_reconcile::is_between_servers(&inline, own, &service.body, route));
    let captured = Vec::from_iter(new.body.routes.iter().map(|route| route.id));

    let tunnelled = ids.iter().zip(asked).filter(|(id, _)| captured.contains(id)).map(|(_, request)| request);
    let mut warnings = warnings(&Vec::from_iter(tunnelled), &host.networks());
    warnings.extend(bypass_warnings(&r, &new.body, None)?);
    warnings.extend(r.node().store().read(|v| arctic_node::hiding_warnings(v, &service, &captured))?);
    warnings.extend(r.node().store().read(|v| arctic_node::consent_warnings(v, &new))?);
    warnings.extend(r.node().diagnostics().doctor.kernel_warnings(&new)?);
    warnings.extend(r.node().diagnostics().doctor.missing_rules_for(&new).await?);
    if r.prefers("probe") && !r.dry_run {
        warnings.extend(super::route_check::warnings(&r, std::slice::from_ref(&new.service)).await);
    }
    let warnings = (!warnings.is_empty()).then_some(warnings);
    let notes = Some(super::fallbacks::notes(&r, &new).await?).filter(|notes| !notes.is_empty());
    let added = AddedRoutes { count: ids.len(), route_ids: ids, warnings, notes };
    finish(&r, with_notices(ApiAnswer::created(&added)?, effect_notice), &service).await
}

/// Calls [`append`] on a service that is about to be written, and records the classes and kinds of the new routes in its options.
pub(super) fn append_with_options(
    tx: &Tx<'_>,
    service: &mut ServiceRecord,
    requests: &[RouteRequest],
    now: UnixTime,
) -> Result<Vec<RouteId>, Refused> {
    let ids = append(&mut service.body, requests, tx.own_version()? + 1, now)?;
    let target = tx.peer(service.body.target_peer_id)?;
    for (id, request) in ids.iter().zip(requests) {
        service.options.set_route(*id, request.class);
        service.options.set_kind(*id, request.kind(target.as_ref()));
    }
    check_options(service)?;
    check_inline_servers(tx, service, &ids)?;
    Ok(ids)
}

/// Returns warnings about new routes that overlap a local network of the source peer. A route whose CIDR is wider than
/// the local network does not capture traffic to that network. A route for the network itself, or for a part of it,
/// does capture that traffic (dataplane.md §8).
fn warnings(requests: &[RouteRequest], networks: &BTreeSet<IpNet>) -> Vec<String> {
    let some = |is: &dyn Fn(&RouteRequest, &IpNet) -> bool| {
        let found = networks.iter().filter(|net| requests.iter().any(|request| !request.is_direct && is(request, net)));
        found.map(IpNet::to_string).collect::<Vec<_>>().join(", ")
    };
    // A default route gets no warning, because nobody expects it to capture the traffic to a local network.
    let left = some(&|request, net| {
        !request.dest.is_some_and(is_default_route) && covers_among_others(request.source, request.dest, *net)
    });
    let taken = some(&|request, net| request.dest.is_some_and(|dest| net.contains(&dest)));
    let left = Some(left).filter(|nets| !nets.is_empty()).map(|nets| {
        format!(
            "traffic to the source peer's local networks is not captured: {nets}; to capture one of them, add a \
             route that names it"
        )
    });
    let taken = Some(taken).filter(|nets| !nets.is_empty()).map(|nets| {
        format!(
            "the source peer has the local networks {nets}; traffic to them that matches the new routes now \
             goes through the service instead of directly"
        )
    });
    left.into_iter().chain(taken).collect()
}

fn just_deleted() -> Refused {
    not_found("the service was just deleted")
}

fn already_there(service: &str, same: &Route) -> Refused {
    let any = |net: Option<IpNet>| net.map_or("any".to_owned(), |n| n.to_string());
    let (source, dest) = (any(same.source_cidr), any(same.dest_cidr));
    let text = format!("route {} from {source} to {dest} already exists in this service", same.id);
    let hint = format!("change that route with `arctic routes update --service {service} --route {}`", same.id);
    Refused::new(Code::AlreadyExists, text).with_hint(hint)
}

/// Appends the requested routes to the service `body`. After an error, the caller must discard `body`, so that either
/// all routes are added or none. `version` is the version that the service record will have.
fn append(
    body: &mut ServiceBody,
    requests: &[RouteRequest],
    version: u64,
    now: UnixTime,
) -> Result<Vec<RouteId>, Refused> {
    let mut ids = Vec::with_capacity(requests.len());
    for request in requests {
        if let Some(same) = body.routes.iter().find(|r| request.is_of(r)) {
            return Err(already_there(&body.name, same));
        }
        if body.routes.len() >= ROUTES_PER_SERVICE_MAX {
            return Err(invalid(format!(
                "cannot add the routes, because a service can have at most {ROUTES_PER_SERVICE_MAX} routes"
            )));
        }
        let id = body.next_route_id;
        let next =
            id.checked_add(1).ok_or_else(|| invalid("this service has used up its route ids; create a new service"))?;
        body.next_route_id = next;
        body.routes.push(Route {
            id,
            source_cidr: request.source,
            dest_cidr: request.dest,
            ports: request.ports.clone(),
            priority: request.priority,
            version,
            created_at: now,
        });
        ids.push(id);
    }
    body.updated_at = now;
    Ok(ids)
}

pub(crate) async fn update(r: Request) -> ApiResult {
    let if_match = if_match(&r)?;
    let settings = requests::parse_change(&r.body)?;
    let (service, id) = find_route(&r)?;
    let (author, now) = (r.identity()?, r.now());
    if service.body.source_peer_id != author.peer_id {
        return to_source(&r, &service).await;
    }
    r.node().cluster().upkeep.check_editable(|id| id == service.id.to_string()).await?;
    let updated = transaction::configure(&r, move |tx| {
        let mut service = tx.service_record(service.id)?.ok_or_else(just_deleted)?;
        let at = position(&service.body, id)?;
        check_version(if_match, service.body.routes[at].version)?;
        let request = RouteRequest::changing(&service.body.routes[at], &service.options, settings)?;
        let version = tx.own_version()? + 1;
        let is_turned = request.is_direct != service.options.is(id, RouteKind::Direct)
            || request.yields.is_some_and(|yields| yields != service.options.is(id, RouteKind::Default));
        if is_turned || request.dest != service.body.routes[at].dest_cidr {
            let target = tx.peer(service.body.target_peer_id)?;
            service.options.set_kind(id, request.kind(target.as_ref()));
            check_options(&service)?;
        }
        let takes_other_traffic = is_turned || !request.is_of(&service.body.routes[at]);
        let is_changed = change(&mut service.body, at, &request, version, now)?;
        if takes_other_traffic {
            check_inline_servers(tx, &service, &[id])?;
        }
        if service.options.set_route(id, request.class) || is_turned {
            service.body.routes[at].version = version;
            service.body.updated_at = now;
        } else if !is_changed {
            return Ok(service);
        }
        Ok(tx.put_service_record(&author, service)?)
    });
    let service = updated.await?;
    let at = position(&service.body, id)?;
    let answer = ApiAnswer::ok(&show_route(&service.body.routes[at], &service))?;
    let hidden = r.node().store().read(|v| arctic_node::hiding_warnings(v, &service, &[id]))?;
    let hidden = hidden.filter(|_| !service.options.is(id, RouteKind::Direct));
    let answer = with_notices(answer, effect_notice(&r, &service)?.into_iter().chain(hidden));
    finish(&r, answer, &service).await
}

/// Updates the route at index `at` and returns whether it changed. `version` is the version that the service record
/// will have.
fn change(
    body: &mut ServiceBody,
    at: usize,
    request: &RouteRequest,
    version: u64,
    now: UnixTime,
) -> Result<bool, Refused> {
    let id = body.routes[at].id;
    if let Some(same) = body.routes.iter().find(|r| r.id != id && request.is_of(r)) {
        return Err(already_there(&body.name, same));
    }
    let route = &mut body.routes[at];
    if request.is_of(route) && request.priority == route.priority {
        return Ok(false);
    }
    (route.source_cidr, route.dest_cidr, route.ports) = (request.source, request.dest, request.ports.clone());
    (route.priority, route.version) = (request.priority, version);
    body.updated_at = now;
    Ok(true)
}

pub(crate) async fn delete(r: Request) -> ApiResult {
    let if_match = if_match(&r)?;
    let (service, id) = find_route(&r)?;
    let (author, now) = (r.identity()?, r.now());
    if service.body.source_peer_id != author.peer_id {
        return to_source(&r, &service).await;
    }
    r.node().cluster().upkeep.check_editable(|id| id == service.id.to_string()).await?;
    let left = transaction::configure(&r, move |tx| {
        let mut body = tx.service(service.id)?.ok_or_else(just_deleted)?.body;
        let at = position(&body, id)?;
        check_version(if_match, body.routes[at].version)?;
        body.routes.remove(at);
        body.updated_at = now;
        Ok(tx.put_service(&author, service.id, &body)?)
    });
    finish(&r, ApiAnswer::no_content(), &left.await?).await
}

/// Finds the service and the route whose ids are in the request's URL.
fn find_route(r: &Request) -> Result<(ServiceRecord, RouteId), Refused> {
    let service = find(r)?;
    let text = r.param("rid");
    let id = text.parse().map_err(|_| unknown(text))?;
    position(&service.body, id)?;
    Ok((service, id))
}

fn position(body: &ServiceBody, id: RouteId) -> Result<usize, Refused> {
    body.routes.iter().position(|route| route.id == id).ok_or_else(|| unknown(&id.to_string()))
}

fn unknown(text: &str) -> Refused {
    not_found(format!("route `{}` not found", clip(text)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use arctic_core::model::{PeerId, Rng, ServiceId};

    fn code(route: &str) -> Code {
        RouteRequest::read_all(format!(r#"{{"routes":[{route}]}}"#).as_bytes()).unwrap_err().code
    }

    fn service() -> ServiceRecord {
        let (now, mut rng) = (UnixTime::from_secs(1), Rng::from_seed([1; 32]));
        let peer = PeerId::mint(now, &mut rng);
        let body = ServiceBody::plain("s", peer, peer, now);
        ServiceRecord::new(ServiceId::mint(now, &mut rng), body, ServiceOptions::default())
    }

    fn requests(body: &str) -> Vec<RouteRequest> {
        RouteRequest::read_all(body.as_bytes()).unwrap()
    }

    // accepts: 002-45, 002-46
    #[test]
    fn routes_need_canonical_cidrs_of_one_family() {
        assert_eq!(code(r#"{"dest_cidr":"10.0.0.0"}"#), Code::InvalidCidr);
        assert_eq!(code(r#"{"dest_cidr":"10.1.2.3/8"}"#), Code::InvalidCidr);
        assert_eq!(code(r#"{"source_cidr":"10.0.0.0/8","dest_cidr":"fd00::/8"}"#), Code::InvalidCidr);
        assert_eq!(code("{}"), Code::MissingField);
        assert_eq!(code(r#"{"dest_cidr":null}"#), Code::MissingField);
        assert_eq!(code(r#"{"dest_cidr":"10.0.0.0/8","priority":65536}"#), Code::InvalidRequest);
        assert_eq!(code(r#"{"dst_cidr":"10.0.0.0/8"}"#), Code::InvalidRequest);
        assert_eq!(RouteRequest::read_all(br#"{"routes":[]}"#).unwrap_err().code, Code::InvalidRequest);
        assert_eq!(RouteRequest::read_all(b"{}").unwrap_err().code, Code::MissingField);
    }

    #[test]
    fn only_a_capturing_route_for_everything_yields_and_it_does_so_by_default() {
        let kind = |route: &str| requests(&format!(r#"{{"routes":[{route}]}}"#))[0].kind(None);
        assert_eq!(kind(r#"{"dest_cidr":"0.0.0.0/0"}"#), Some(RouteKind::Default));
        assert_eq!(kind(r#"{"dest_cidr":"::/0","yields":false}"#), None);
        assert_eq!(code(r#"{"dest_cidr":"10.0.0.0/8","yields":true}"#), Code::InvalidRequest);
        assert_eq!(code(r#"{"dest_cidr":"::/0","direct":true,"yields":true}"#), Code::InvalidRequest);
    }

    #[test]
    fn routes_are_added_all_or_none_and_ids_are_never_reused() {
        let mut s = service();
        let now = UnixTime::from_secs(2);
        let two = requests(r#"{"routes":[{"dest_cidr":"10.0.0.0/8"},{"source_cidr":"0.0.0.0/0","priority":7}]}"#);
        assert_eq!(append(&mut s.body, &two, 5, now), Ok(vec![1, 2]));
        assert_eq!((s.body.routes[0].priority, s.body.routes[1].priority, s.body.routes[1].version), (100, 7, 5));
        let twice = requests(r#"{"routes":[{"dest_cidr":"10.9.0.0/16"},{"dest_cidr":"10.0.0.0/8","priority":1}]}"#);
        assert_eq!(append(&mut s.body.clone(), &twice, 6, now).unwrap_err().code, Code::AlreadyExists);
        s.body.routes.clear();
        assert_eq!(append(&mut s.body, &two, 7, now), Ok(vec![3, 4]));
    }

    #[test]
    fn warns_if_a_new_route_overlaps_a_local_network_of_the_source_peer() {
        let networks = ["10.71.1.0/24", "10.70.0.0/24", "fd71:1::/64"].map(|net| net.parse().unwrap()).into();
        let warnings_for = |route: &str| warnings(&requests(&format!(r#"{{"routes":[{route}]}}"#)), &networks);
        assert!(warnings_for(r#"{"dest_cidr":"0.0.0.0/0"},{"dest_cidr":"::/0"}"#).is_empty());
        let wide = warnings_for(r#"{"dest_cidr":"10.0.0.0/8"}"#);
        assert!(wide[0].contains("not captured: 10.70.0.0/24, 10.71.1.0/24;"), "{wide:?}");
        assert_eq!(warnings_for(r#"{"source_cidr":"10.9.0.0/16"}"#), wide);
        let named = warnings_for(r#"{"dest_cidr":"10.71.1.0/24"}"#);
        assert!(named.len() == 1 && named[0].contains("has the local networks 10.71.1.0/24"), "{named:?}");
        assert_eq!(warnings_for(r#"{"dest_cidr":"10.71.1.7/32"}"#), named);
        assert!(warnings_for(r#"{"dest_cidr":"10.71.2.0/24"}"#).is_empty());
    }

    #[test]
    fn a_service_can_have_at_most_a_thousand_routes() {
        let (mut s, now) = (service(), UnixTime::from_secs(2));
        let many: Vec<RouteRequest> = (0..1000u32)
            .map(|n| {
                let dest = format!("10.{}.{}.0/24", n / 256, n % 256).parse().unwrap();
                RouteRequest {
                    source: None,
                    dest: Some(dest),
                    priority: 100,
                    ports: Default::default(),
                    class: None,
                    is_direct: false,
                    yields: None,
                }
            })
            .collect();
        assert!(append(&mut s.body, &many, 1, now).is_ok());
        let one = requests(r#"{"routes":[{"dest_cidr":"11.0.0.0/8"}]}"#);
        assert_eq!(append(&mut s.body, &one, 2, now).unwrap_err().code, Code::InvalidRequest);
    }

    #[test]
    fn routes_are_listed_in_evaluation_order() {
        let (mut s, now) = (service(), UnixTime::from_secs(2));
        let given = requests(
            r#"{"routes":[{"dest_cidr":"10.0.0.0/8"},{"dest_cidr":"10.1.0.0/16","priority":1},
                {"source_cidr":"10.0.0.0/8","dest_cidr":"0.0.0.0/0"}]}"#,
        );
        append(&mut s.body, &given, 1, now).unwrap();
        assert_eq!(in_order(&s).iter().map(|r| r.id).collect::<Vec<_>>(), [3, 2, 1]);
    }

    #[test]
    fn an_update_changes_only_the_given_fields_and_is_validated() {
        let (mut s, now) = (service(), UnixTime::from_secs(2));
        let two = requests(
            r#"{"routes":[{"source_cidr":"10.0.0.0/8","dest_cidr":"10.1.0.0/16"},{"dest_cidr":"10.2.0.0/16"}]}"#,
        );
        append(&mut s.body, &two, 1, now).unwrap();
        let mut patched = |at: usize, body: &str| {
            let settings = requests::parse_change(body.as_bytes()).map_err(|e| e.code)?;
            let request = RouteRequest::changing(&s.body.routes[at], &s.options, settings).map_err(|e| e.code)?;
            change(&mut s.body, at, &request, 9, now).map_err(|e| e.code)
        };
        assert_eq!(patched(0, r#"{"priority":200}"#), Ok(true));
        assert_eq!(patched(0, r#"{"priority":200}"#), Ok(false));
        assert_eq!(patched(0, r#"{"source_cidr":null}"#), Ok(true));
        assert_eq!(patched(0, r#"{"dest_cidr":null}"#), Err(Code::MissingField));
        assert_eq!(patched(0, r#"{"dest_cidr":"10.2.0.0/16"}"#), Err(Code::AlreadyExists));
        assert_eq!(patched(0, r#"{"source_cidr":"fd00::/8"}"#), Err(Code::InvalidCidr));
        assert_eq!(patched(0, r#"{"source_cidr":"fd00::/8","dest_cidr":"fd01::/16"}"#), Ok(true));
        for bad in [r#"{"priority":null}"#, r#"{"id":1}"#, r#"{"priority":"200"}"#, r#"{"priority":65536}"#] {
            assert_eq!(patched(0, bad), Err(Code::InvalidRequest), "{bad}");
        }
        assert_eq!(patched(1, "{}"), Ok(false));
        let [first, second] = [&s.body.routes[0], &s.body.routes[1]];
        assert_eq!((first.version, first.priority, first.id), (9, 200, 1));
        assert_eq!((first.source_cidr, first.dest_cidr), ("fd00::/8".parse().ok(), "fd01::/16".parse().ok()));
        assert_eq!((second.version, second.priority), (1, 100));
    }
}
