//! `/v1/cluster/pending-confirm` (api.md §8): changes to services that are reverted unless they are confirmed in time.

use crate::{
    answer::{ApiAnswer, ApiResult, invalid, text, texts},
    request::Request,
    transaction,
};
use arctic_api_types::{
    json, queries,
    requests::{self, BeginConfirm, PENDING_ID_MAX_BYTES, PENDING_SERVICES_EXPECTED},
    responses::{Confirmed, NewPendingChange, PendingChange, PendingList},
};
use arctic_cluster::membership::{self, PendingConfirm};
use arctic_core::{
    model::{Code, PeerId, Refused},
    wire::request::OnBehalf,
};
use arctic_node::PeerRequest;
use hyper::Method;
use serde::de::DeserializeOwned;
use std::time::Duration;
use tokio::task::JoinSet;

const PATH: &str = "/v1/cluster/pending-confirm";

fn shown(owner: PeerId, pending: &PendingConfirm) -> PendingChange {
    PendingChange {
        id: pending.id.clone(),
        peer_id: owner.to_string(),
        client_id: text(pending.client_id),
        services: pending.kept.iter().map(|kept| kept.named.clone()).collect(),
        created_at: pending.created_at.to_string(),
        deadline: pending.deadline.to_string(),
    }
}

pub(crate) async fn get(r: Request) -> ApiResult {
    let (pending, unreached) = everywhere(&r).await?;
    ApiAnswer::ok(&PendingList { pending, unreached: texts(unreached) })
}

/// Returns the pending service changes, which are reverted unless an operator confirms them, and the peers that did not
/// respond to the query. All trusted peers are queried unless the request is for this agent only.
async fn everywhere(r: &Request) -> Result<(Vec<PendingChange>, Vec<PeerId>), Refused> {
    let own_id = r.identity()?.peer_id;
    let here = r.node().store().read(|v| v.pending_confirm())?;
    let mut pending: Vec<PendingChange> = here.iter().map(|here| shown(own_id, here)).collect();
    let (answers, unreached) = ask_other_peers::<PendingList>(r, Method::GET, "").await?;
    pending.extend(answers.into_iter().flat_map(|answer| answer.pending));
    Ok((pending, unreached))
}

/// Sends a request for `/v1/cluster/pending-confirm` to every other trusted peer, and returns the responses and the
/// peers that gave no valid response. The request has `local=true`, so that the peers do not pass it on. If the caller
/// used the recovery token, which other peers do not accept, nothing is sent and all peers count as not responding.
async fn ask_other_peers<T: DeserializeOwned>(
    r: &Request,
    method: Method,
    more: &str,
) -> Result<(Vec<T>, Vec<PeerId>), Refused> {
    // A request that has `local=true`, or that another peer has forwarded, concerns only this agent.
    if r.caller.forwarding_peer().is_some() || r.query.read::<queries::PendingChanges>()?.local == Some(true) {
        return Ok((Vec::new(), Vec::new()));
    }
    let own_id = r.identity()?.peer_id;
    let peers = r.node().store().read(|v| v.trusted_peers())?;
    let others = peers.into_iter().map(|p| p.peer_id).filter(|id| *id != own_id);
    let Some(client_id) = r.caller.client_id() else { return Ok((Vec::new(), others.collect())) };
    let client = OnBehalf { client_id, scopes: r.caller.scopes(), proxied: false };
    let mut requests = JoinSet::new();
    for peer in others {
        let request = PeerRequest { method: method.clone(), ..PeerRequest::get(format!("{PATH}?local=true{more}")) };
        let (node, client) = (r.node().clone(), client.clone());
        requests.spawn(async move { (peer, node.reachability().send_request(peer, &request, Some(&client)).await) });
    }
    let (mut answers, mut silent) = (Vec::new(), Vec::new());
    for (peer, answer) in requests.join_all().await {
        let good = answer.ok().filter(|answer| answer.status == 200);
        match good.and_then(|answer| json::read(&serde_json::from_slice(&answer.body).ok()?).ok()) {
            Some(body) => answers.push(body),
            None => silent.push(peer),
        }
    }
    silent.sort();
    Ok((answers, silent))
}

pub(crate) async fn begin(r: Request) -> ApiResult {
    let BeginConfirm { within_s, services, site, cluster_policy, id } = requests::parse(&r.body)?;
    let (site, policy) = (site == Some(true), cluster_policy == Some(true));
    if policy && r.identity()?.peer_id.is_restricted() {
        return Err(Refused::new(Code::Forbidden, "a restricted member cannot change the policy of the cluster"));
    }
    if services.is_empty() && !site && !policy {
        return Err(invalid(format!("field `services` must be {PENDING_SERVICES_EXPECTED}")));
    }

    if id.is_none()
        && let Some(other) = everywhere(&r).await?.0.first()
    {
        return Err(already_pending(other));
    }
    let (author, client_id) = (r.identity()?, r.caller.client_id());
    let own_id = author.peer_id;
    let named = r.node().store().read(|v| membership::keep_services(v, &author, &services))?;
    let ids = named.iter().filter_map(|kept| Some(kept.was.as_ref()?.id.to_string()));
    let ids = Vec::from_iter(ids.chain(site.then(|| own_id.to_string())));
    r.node().cluster().upkeep.check_editable(|id| ids.iter().any(|named| named == id)).await?;
    let (now, requester) = (r.now(), transaction::requester(&r));
    let id = id.unwrap_or_else(|| format!("cfm_{:032x}", r.api.fork_rng().u128()));
    let deadline = now.plus(Duration::from_secs(within_s));
    let pending = transaction::write(&r, move |tx| {
        // The request is refused while the agent is catching up after a restore, because a revert would overwrite newer state
        // from peers with the state in the backup.
        tx.check_caught_up()?;
        let kept = membership::keep_services(tx, &author, &services)?;
        let mut pending = match tx.pending_confirm()? {
            Some(other) if other.id != id => return Err(already_pending(&shown(own_id, &other))),
            Some(same) => same,
            None => PendingConfirm { id, client_id, created_at: now, deadline, kept: Vec::new() },
        };
        pending.deadline = deadline;
        pending.add(kept);
        tx.keep_for_revert(&pending.id, requester, site.then_some(own_id), policy)?;
        tx.set_pending_confirm(Some(&pending))?;
        Ok(pending)
    });
    let pending = pending.await?;
    Ok(ApiAnswer::created(&NewPendingChange { pending: shown(own_id, &pending) })?.about(&pending.id))
}

fn already_pending(other: &PendingChange) -> Refused {
    let text = format!("another change is waiting for confirmation: {} on {}", other.id, other.peer_id);
    Refused::new(Code::Conflict, text)
        .with_details(serde_json::json!(other))
        .with_hint("confirm that change with `arctic compose confirm`, or wait until it is reverted")
}

/// Confirms pending changes to services (`DELETE`), so that they are not reverted.
pub(crate) async fn confirm(r: Request) -> ApiResult {
    let wanted = r.query.read::<queries::Confirm>()?.id;
    let plain = |id: &String| id.bytes().all(|b| b.is_ascii_alphanumeric() || b == b'_');
    if wanted.as_ref().is_some_and(|id| id.len() > PENDING_ID_MAX_BYTES || !plain(id)) {
        return Err(invalid("parameter `id` must be the id of a pending change"));
    }
    let more = wanted.as_ref().map_or(String::new(), |id| format!("&id={id}"));
    let own_id = r.identity()?.peer_id;
    let here = transaction::write(&r, move |tx| {
        let pending = tx.pending_confirm()?.filter(|p| wanted.as_ref().is_none_or(|id| *id == p.id));
        if pending.is_some() {
            tx.set_pending_confirm(None)?;
        }
        Ok(pending)
    });
    let mut confirmed: Vec<PendingChange> = here.await?.iter().map(|pending| shown(own_id, pending)).collect();
    let dry = if r.dry_run { "&dry_run=true" } else { "" };
    let (answers, unreached) = ask_other_peers::<Confirmed>(&r, Method::DELETE, &format!("{more}{dry}")).await?;
    confirmed.extend(answers.into_iter().flat_map(|answer| answer.confirmed));
    ApiAnswer::ok(&Confirmed { confirmed, unreached: texts(unreached) })
}
