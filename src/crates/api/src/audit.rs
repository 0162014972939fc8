//! The audit log of who changed what (api.md §8). The API lists the latest entries, and the agent's log has all of
//! them.

use super::{
    Api,
    answer::{ApiAnswer, ApiResult},
    audit_summary::{pause_action, summary},
    caller::Caller,
    endpoint::Endpoint,
    request::Request,
};
use arctic_api_types::{
    queries,
    requests::{self, SetPause},
    responses::{self, AuditList},
};
use arctic_core::model::{PeerId, Refused, RequestId};
use arctic_node::{AuditEntry, Node};
use arctic_store::StoreError;
use std::net::IpAddr;

const SHOWN_DEFAULT: usize = 1000;

/// The facts for an audit entry that are collected before the API request is served.
pub(super) struct AuditContext {
    pub(super) source: IpAddr,
    pub(super) request_id: RequestId,
    /// The request path without the query string.
    pub(super) path: String,
    /// The name of the object that an API request changes, as it was before the request, because a deleted object has
    /// no name afterwards.
    pub(super) object_name: Option<String>,
    /// What the request does, if its endpoint alone does not say that.
    pub(super) action: Option<&'static str>,
    /// The peer to which the request is proxied.
    pub(super) target: Option<PeerId>,
    pub(super) is_dry_run: bool,
}

impl AuditContext {
    /// Notes what a write request is about to change.
    pub(super) fn read_request(&mut self, r: &Request) {
        self.object_name = name_in(r.node(), &self.path);
        if r.endpoint.id == "setPause"
            && let Ok(SetPause { paused, service_id }) = requests::parse(&r.body)
        {
            self.action = Some(pause_action(paused, service_id.is_some()));
            self.object_name = service_id.and_then(|id| name_of(r.node(), &id));
        }
    }
}

/// Returns the name of the service, peer or credential whose id appears in the URL path `path`, for the audit log. If
/// the URL path names a route, the route id is appended.
fn name_in(node: &Node, path: &str) -> Option<String> {
    let name = path.split('/').find_map(|word| name_of(node, word))?;
    let route = path.split_once("/routes/").map(|(_, route)| format!(" route {route}"));
    Some(name + &route.unwrap_or_default())
}

/// Looks up the name of the object that an id in a request path refers to. An id without its prefix may be a service, a
/// peer or a credential, so all three are tried.
fn name_of(node: &Node, id: &str) -> Option<String> {
    let found = node.store().read::<_, StoreError>(|v| {
        let service = id.parse().map_or(Ok(None), |id| v.service(id))?.map(|service| service.body.name);
        let peer = id.parse().map_or(Ok(None), |id| v.peer(id))?.map(|peer| peer.display_name());
        let credential = id.parse().map_or(Ok(None), |id| v.credential(id))?.map(|(_, body)| body.description);
        Ok(service.or(peer).or(credential))
    });
    found.ok().flatten().filter(|name| !name.is_empty())
}

pub(super) fn name_of_caller(node: &Node, caller: &Caller) -> Option<String> {
    let name = |id: &dyn ToString| name_of(node, &id.to_string());
    match caller {
        Caller::Client { client_id, .. } => name(client_id),
        Caller::Peer(id) => name(id),
        Caller::Forwarded { by, client } => {
            let client = name(&client.client_id).unwrap_or_else(|| client.client_id.to_string());
            Some(format!("{client} via {}", name(by)?))
        }
        Caller::Anonymous | Caller::Recovery => None,
    }
}

/// Writes an audit entry for an authenticated API write request or a successful bootstrap. Dry runs are not recorded.
pub(super) fn note(api: &Api, endpoint: &Endpoint, audit_context: AuditContext, caller: &Caller, outcome: &ApiResult) {
    let first = endpoint.is_bootstrap() && outcome.is_ok();
    if audit_context.is_dry_run || !(first || (endpoint.is_write() && caller.is_authenticated())) {
        return;
    }
    let made = outcome.as_ref().ok().and_then(ApiAnswer::object);
    let path = clip_path(&audit_context.path);
    let result = match outcome {
        Ok(answer) => answer.refused_code().unwrap_or_else(|| "ok".to_owned()),
        Err(Refused { code, .. }) => code.text().to_owned(),
    };
    let object = made.map_or_else(|| path.clone(), |id| format!("{path}/{id}"));
    let source = match caller {
        Caller::Forwarded { by: peer, .. } | Caller::Peer(peer) if audit_context.source.is_unspecified() => {
            api.node.address_of(*peer)
        }
        _ => None,
    };
    let served_by = audit_context.target.or(api.node.peer_id());
    api.node.audit().record(AuditEntry {
        time: api.node.env().clock.unix(),
        actor: caller.to_string(),
        actor_name: name_of_caller(&api.node, caller),
        source: source.unwrap_or(audit_context.source).to_string(),
        verb: endpoint.id.to_owned(),
        action: audit_context.action.map(str::to_owned),
        peer_name: served_by.map(|peer| peer_name(&api.node, peer)),
        object_name: name_in(&api.node, &object).or(audit_context.object_name),
        object,
        result,
        request_id: audit_context.request_id,
    });
}

fn peer_name(node: &Node, peer: PeerId) -> String {
    let id = peer.to_string();
    name_of(node, &id).unwrap_or(id)
}

/// Shortens a request path and removes its control characters before it is stored in the audit log.
fn clip_path(path: &str) -> String {
    const PATH_MAX_CHARS: usize = 256;
    path.chars().filter(|c| !c.is_control()).take(PATH_MAX_CHARS).collect()
}

pub(super) async fn list(r: Request) -> ApiResult {
    let limit = r.query.read::<queries::Audit>()?.limit.unwrap_or(SHOWN_DEFAULT);
    let kept = r.node().audit().history().after(0);
    let own = peer_name(r.node(), r.identity()?.peer_id);
    let entries = kept.iter().rev().take(limit).map(|kept| shown(&kept.entry, &own)).collect();
    ApiAnswer::ok(&AuditList { entries })
}

fn shown(entry: &AuditEntry, own: &str) -> responses::AuditEntry {
    responses::AuditEntry {
        time: entry.time.to_string(),
        actor: entry.actor.clone(),
        actor_name: entry.actor_name.clone(),
        source: entry.source.clone(),
        verb: entry.verb.clone(),
        object: entry.object.clone(),
        object_name: entry.object_name.clone(),
        result: entry.result.clone(),
        request_id: entry.request_id.to_string(),
        summary: summary(entry, own),
    }
}
