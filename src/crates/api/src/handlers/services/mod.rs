//! The service API endpoints (api.md §5). Read requests use this agent's copy of a service, and write requests are
//! forwarded to the owner, which is the source peer.

mod options;
mod request;
mod view;

use crate::{
    answer::{ApiAnswer, ApiResult, clip, invalid, not_found},
    applied::{WrittenService, wait_until_applied},
    forward,
    request::Request,
    transaction,
};
use arctic_api_types::{
    queries,
    responses::{self, ServiceList},
};
use arctic_cluster::membership;
use arctic_core::{
    model::{
        Code, PeerId, Refused, Rng, Scope, Service, ServiceBody, ServiceId, ServiceOptions, ServiceRecord, UnixTime,
        check_ends,
    },
    wire::{record::kind, request::Written},
};
use arctic_host::kernel::MarkMask;
use arctic_store::{PeerRow, Tx, View, default_service_name, mint_service_id};
use hyper::{
    Method,
    header::{ETAG, HeaderValue, IF_MATCH},
};
pub(super) use options::{check_options, check_tcp_as_packets, effect_notice, with_notices};
pub(crate) use request::ServiceRequest;
use request::{changed, newly_requested, read_change};
pub(super) use view::{ViewContext, in_order, show_route};

pub(crate) async fn list(r: Request) -> ApiResult {
    let queries::Services { source_peer_id: source, target_peer_id: target, requires_interface: interface } =
        r.query.read()?;
    let services = r.node().store().read(|v| v.service_records())?;
    let wanted = |s: &&ServiceRecord| {
        source.is_none_or(|p| p == s.body.source_peer_id)
            && target.is_none_or(|p| p == s.body.target_peer_id)
            && interface.is_none_or(|i| i == s.body.requires_interface)
    };
    let whole = r.prefers("return=representation");
    ViewContext::with(&r, |context| {
        let show = |s| if whole { context.show_whole(s) } else { context.show_in_list(s) };
        let shown = Vec::from_iter(services.iter().map(|s| &**s).filter(wanted).map(show));
        ApiAnswer::ok(&ServiceList { services: shown })
    })
}

pub(crate) async fn get(r: Request) -> ApiResult {
    let service = find(&r)?;
    tagged(ApiAnswer::ok(&whole(&r, &service)?)?, &service)
}

/// Adds the service's version as the `ETag`, which a client can send back in `If-Match`.
fn tagged(answer: ApiAnswer, service: &Service) -> ApiResult {
    let tag = HeaderValue::try_from(format!("\"{}\"", service.version)).map_err(Refused::internal)?;
    Ok(answer.with(ETAG, tag))
}

/// Returns the response for a service, including its routes.
pub(super) fn whole(r: &Request, service: &ServiceRecord) -> Result<responses::Service, Refused> {
    ViewContext::with(r, |context| Ok(context.show_whole(service)))
}

pub(crate) async fn create(r: Request) -> ApiResult {
    let request = ServiceRequest::read(&r.body)?;
    let author = r.identity()?;
    if let Some(text) = &request.source {
        let source = r.node().store().read(|v| trusted(v, text, "source"))?.peer_id;
        if source != author.peer_id {
            let target = r.node().store().read(|v| trusted(v, &request.target, "target"))?.peer_id;
            let (answer, written) = forward::to_owner_of(&r, source).await?;
            let answer = match &written {
                Some(made) => answer.about(&made.id),
                None => answer,
            };
            return forwarded(&r, answer, (source, target), written).await;
        }
    }
    let (entitlement, now, mut rng) = (r.entitlement()?, r.now(), r.api.fork_rng());
    let notices = r.node().apply().progress.forwarding_notices(Vec::from_iter(request.targets())).await;
    let mask = r.node().config().fwmark_mask;
    let made = transaction::configure(&r, move |tx| {
        let new = draft(tx, &request, author.peer_id, now, &mut rng)?;
        let services = tx.services()?;
        entitlement.document.check_features_of(&new.body)?;
        entitlement.document.check_services(services.len() + 1)?;
        check_mark_is_left(&services, author.peer_id, mask)?;
        check_options(&new)?;
        check_tcp_as_packets(&entitlement.document, None, &new)?;
        Ok(tx.put_service_record(&author, new)?)
    });
    let made = made.await?;
    let answer = ApiAnswer::created(&whole(&r, &made)?)?.about(made.id);
    let answer = with_notices(answer, notices.into_iter().chain(effect_notice(&r, &made)?));
    finish(&r, answer, &made).await
}

/// Returns the new service that `request` describes, if its name is free and its targets are members.
pub(super) fn draft(
    tx: &Tx<'_>,
    request: &ServiceRequest,
    source: PeerId,
    now: UnixTime,
    rng: &mut Rng,
) -> Result<ServiceRecord, Refused> {
    let (target, services) = (trusted(tx, &request.target, "target")?, tx.services()?);
    let (mut body, mut options) = (ServiceBody::plain("", source, target.peer_id, now), ServiceOptions::default());
    request.settings.apply(&mut body, &mut options);
    if request.settings.name.is_none() {
        body.name = default_service_name(&body, &tx.trusted_peers()?, &services);
    }
    check_targets(tx, &body)?;
    check_name_is_free(services.iter(), &body.name)?;
    Ok(ServiceRecord::new(mint_service_id(&services, source, now, rng)?, body, options))
}

/// Checks that the source host has a free fwmark, because each of its services needs its own (dataplane.md §7).
pub(super) fn check_mark_is_left(services: &[Service], source: PeerId, mask: MarkMask) -> Result<(), Refused> {
    let marks = *mask.services().end() as usize;
    if services.iter().filter(|s| s.body.source_peer_id == source).count() < marks {
        return Ok(());
    }
    let text = format!(
        "the source peer has no free fwmark for another service: its FWMARK_MASK {mask} allows {marks} services"
    );
    Err(Refused::new(Code::ServiceLimitExceeded, text)
        .with_hint("combine the routes into fewer services, or give FWMARK_MASK more bits on that host"))
}

fn check_name_is_free<'a>(others: impl IntoIterator<Item = &'a Service>, name: &str) -> Result<(), Refused> {
    if others.into_iter().any(|s| s.body.name.eq_ignore_ascii_case(name)) {
        return Err(Refused::new(Code::AlreadyExists, format!("a service named `{name}` already exists")));
    }
    Ok(())
}

pub(crate) async fn update(r: Request) -> ApiResult {
    let if_match = if_match(&r)?;
    let settings = read_change(&r.body)?;
    let (service, author, entitlement, now) = (find(&r)?, r.identity()?, r.entitlement()?, r.now());
    if service.body.source_peer_id != author.peer_id {
        return to_source(&r, &service).await;
    }
    let editable = r.node().cluster().upkeep.check_editable(|id| id == service.id.to_string()).await;
    let updated = transaction::configure(&r, move |tx| {
        let current = tx.service_record(service.id)?.ok_or_else(|| unknown(&service.id.to_string()))?;
        check_version(if_match, current.version)?;
        let mut new = changed(&current, &settings)?;
        if new == current {
            return Ok(current);
        }
        editable?;
        check_options(&new)?;
        if new.body.fallback_peer_ids != current.body.fallback_peer_ids {
            check_targets(tx, &new.body)?;
        }
        super::inline_tunnels::check_new_tunnels(tx, &current.body, &new)?;
        if new.body.name != current.body.name {
            check_name_is_free(tx.services()?.iter().filter(|s| s.id != current.id), &new.body.name)?;
        }
        entitlement.document.check_features_of(&newly_requested(&current.body, &new.body))?;
        check_tcp_as_packets(&entitlement.document, Some(&current), &new)?;
        new.body.updated_at = now;
        Ok(tx.put_service_record(&author, new)?)
    });
    let updated = updated.await?;
    let answer = tagged(ApiAnswer::ok(&whole(&r, &updated)?)?, &updated)?;
    let notices = effect_notice(&r, &updated)?;
    finish(&r, with_notices(answer, notices), &updated).await
}

/// Returns the source peer and the active target peer of a service. Only the source peer knows whether a fallback
/// target is in use, so any other agent returns the primary target.
fn ends(r: &Request, service: &Service) -> (PeerId, PeerId) {
    let used = r.node().find_in_reconcile_status(|status| status.targets.get(&service.id).copied());
    let used = service.body.targets().find(|target| Some(*target) == used);
    (service.body.source_peer_id, used.unwrap_or(service.body.target_peer_id))
}

/// Completes the response after this agent has changed one of its own services. With `?wait=applied`, the response is
/// delayed until the change is applied. If another peer forwarded the request, a response header tells that peer which
/// record version to wait for.
pub(super) async fn finish(r: &Request, answer: ApiAnswer, service: &Service) -> ApiResult {
    let (source, target) = ends(r, service);
    let written_service = WrittenService { service: service.id, version: Some(service.version), source, target };
    let answer = wait_until_applied(r, answer, written_service).await?;
    forward::name_written(r, answer, kind::SERVICE, &service.id.to_string())
}

/// Forwards an API request that changes a service or its routes to the source peer, and returns that peer's response.
pub(super) async fn to_source(r: &Request, service: &Service) -> ApiResult {
    let (source, target) = ends(r, service);
    if !r.node().store().read(|v| v.peer(source))?.is_some_and(|p| p.trusted) {
        let text = format!("service {} can only be deleted, because its source peer has left the cluster", service.id);
        return Err(Refused::new(Code::Conflict, text));
    }
    let (answer, written) = forward::to_owner_of(r, source).await?;
    forwarded(r, answer, (source, target), written).await
}

pub(super) async fn forwarded(
    r: &Request,
    answer: ApiAnswer,
    (source, target): (PeerId, PeerId),
    written: Option<Written>,
) -> ApiResult {
    let id = written.as_ref().and_then(|w| w.id.parse().ok());
    let (Some(written), Some(service)) = (written, id) else { return Ok(answer) };
    let deletes = r.method == Method::DELETE && r.param("rid").is_empty();
    let written_service = WrittenService { service, version: (!deletes).then_some(written.version), source, target };
    wait_until_applied(r, answer, written_service).await
}

fn check_targets(view: &View<'_>, body: &ServiceBody) -> Result<(), Refused> {
    let targets: Vec<PeerId> = body.targets().collect();
    check_ends(Some(&body.source_peer_id), &targets).map_err(|e| invalid(e.to_string()))?;
    targets.iter().try_for_each(|target| trusted(view, &target.to_string(), "target").map(drop))
}

/// Finds the peer whose id is `text`, for use as a service's source peer or target peer. Fails unless the peer is
/// trusted rather than merely discovered. `end` is "source" or "target", for the error message.
pub(super) fn trusted(view: &View<'_>, text: &str, end: &str) -> Result<PeerRow, Refused> {
    let unknown = || not_found(format!("{end} peer not found: `{}`", clip(text)));
    let id: PeerId = text.parse().map_err(|_| unknown())?;
    let row = view.peer(id)?.ok_or_else(unknown)?;
    if row.trusted {
        return Ok(row);
    }
    let hint = format!("peer {id} is discovered but not trusted yet; add it with `arctic peers add`");
    Err(unknown().with_hint(hint))
}

pub(crate) async fn delete(r: Request) -> ApiResult {
    let if_match = if_match(&r)?;
    let service = find(&r)?;
    let author = r.identity()?;
    let (id, (source, target)) = (service.id, ends(&r, &service));
    if source == author.peer_id {
        transaction::configure(&r, move |tx| {
            let current = tx.service(service.id)?.ok_or_else(|| unknown(&service.id.to_string()))?;
            check_version(if_match, current.version)?;
            Ok(tx.delete_service(&author, service.id)?)
        })
        .await?;
    } else if r.node().store().read(|v| v.peer(source))?.is_some_and(|p| p.trusted) {
        return to_source(&r, &service).await;
    } else {
        delete_of_departed(&r, if_match, service.service).await?;
    }
    let written_service = WrittenService { service: id, version: None, source, target };
    let answer = wait_until_applied(&r, ApiAnswer::no_content(), written_service).await?;
    forward::name_written(&r, answer, kind::SERVICE, &id.to_string())
}

/// Deletes a service whose source peer has left the cluster. Normally only the source peer can delete its service, but
/// in this case any peer may do so if the caller has the admin scope (cluster.md §5).
async fn delete_of_departed(r: &Request, wanted: Option<u64>, service: Service) -> Result<(), Refused> {
    if !r.caller.scopes().grants(Scope::Admin) {
        let text = format!(
            "deleting service {} needs the admin scope, because its source peer has left the cluster",
            service.id
        );
        return Err(Refused::new(Code::Forbidden, text));
    }
    check_version(wanted, service.version)?;
    let author = r.identity()?;
    let tombstone = transaction::configure(r, move |tx| {
        let owner = service.body.source_peer_id;
        let tombstone = membership::delete_service_of_departed(tx, &author, owner, service.id)?;
        tombstone.ok_or_else(|| unknown(&service.id.to_string()))
    });
    let tombstone = tombstone.await?;
    if r.dry_run { Ok(()) } else { r.node().cluster().decisions.tell_of_tombstone(&tombstone) }
}

/// Parses the plain or quoted version in `If-Match`. Returns `None` if the header is absent or `*`.
pub(super) fn if_match(r: &Request) -> Result<Option<u64>, Refused> {
    let Some(value) = r.headers.get(IF_MATCH).filter(|value| *value != "*") else { return Ok(None) };
    let version = value.to_str().ok().and_then(|t| t.trim().trim_matches('"').parse().ok());
    version.map(Some).ok_or_else(|| invalid("the If-Match header must be a version number"))
}

pub(super) fn check_version(wanted: Option<u64>, current: u64) -> Result<(), Refused> {
    match wanted {
        Some(wanted) if wanted != current => {
            Err(Refused::new(Code::Conflict, format!("version {wanted} is stale; the current version is {current}")))
        }
        _ => Ok(()),
    }
}

pub(super) fn unknown(text: &str) -> Refused {
    not_found(format!("service `{}` not found", clip(text)))
}

/// Finds the service whose id is in the request's URL. Fails if the request would change an automatic service.
pub(super) fn find(r: &Request) -> Result<ServiceRecord, Refused> {
    let text = r.param("sid");
    let id: ServiceId = text.parse().map_err(|_| unknown(text))?;
    let service = r.node().store().read(|v| v.service_record(id))?.ok_or_else(|| unknown(text))?;
    if r.endpoint.is_write() {
        check_is_manual(&service)?;
    }
    Ok(service)
}

pub(super) fn check_is_manual(service: &Service) -> Result<(), Refused> {
    if service.body.automatic {
        let text = format!("service {} is automatic, so it follows the networks that peers offer", service.body.name);
        return Err(Refused::new(Code::Conflict, text)
            .with_hint("set the options of all automatic services on their source peer, as in `arctic sites update --bandwidth-limit RATE`, \
             or add a route of your own, which takes precedence"));
    }
    Ok(())
}
