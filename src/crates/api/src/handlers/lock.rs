//! The cluster lock API endpoints (api.md §8, cluster.md §9), including the request that a peer sends to the others
//! before it takes the lock.

use crate::{
    answer::{ApiAnswer, ApiResult, text},
    forward,
    request::{Request, lock_token, missing_scope},
};
use arctic_api_types::{
    queries,
    requests::{Body, TakeLock, missing},
    responses::{ClearedLock, ClusterLock, LockState},
};
use arctic_core::{
    model::{Code, Refused, Scope, Secret},
    wire::{
        gossip::Digest,
        lock::{LEASE_ID, TTL_DEFAULT_S},
        record::kind,
    },
};
use arctic_node::{LockOptions, LockView};
use serde_json::json;
use std::time::Duration;

/// Builds the description of the cluster lock for an API response. Pass `token` only if the caller holds the lock.
pub(super) fn shown(view: &LockView, token: Option<&Secret>) -> ClusterLock {
    ClusterLock {
        holder_peer: view.lease.holder_peer.to_string(),
        holder_name: Some(view.holder_name.clone()),
        client_id: text(view.lease.client_id),
        purpose: view.lease.purpose.clone(),
        acquired_at: view.lease.acquired_at.to_string(),
        ttl_s: view.lease.ttl_s,
        expires_at: view.expires_at.to_string(),
        token: token.map(|token| Some(token.reveal().to_owned())),
    }
}

fn held(lock: ClusterLock) -> LockState {
    LockState { lock: Some(lock) }
}

pub(crate) async fn get(r: Request) -> ApiResult {
    let lock = r.node().cluster().cluster_lock.lock_view()?.map(|view| shown(&view, None));
    ApiAnswer::ok(&LockState { lock })
}

pub(crate) async fn take(r: Request) -> ApiResult {
    let mut body = Body::parse(&r.body)?;
    if body.has_value("token") {
        body.remove("purpose");
    }
    let TakeLock { purpose, ttl_s, token } = body.read()?;
    if let Some(token) = token {
        return renew(&r, &Secret::from_input(&token), ttl_s).await;
    }

    let purpose = purpose.ok_or_else(|| missing("purpose"))?;
    let options = LockOptions { client_id: r.caller.client_id(), purpose, ttl_s: ttl_s.unwrap_or(TTL_DEFAULT_S) };
    if r.dry_run {
        return ApiAnswer::created(&held(would_be(&r, &options)?));
    }
    let (view, token) = r.node().cluster().cluster_lock.take_lock(options).await?;
    Ok(ApiAnswer::created(&held(shown(&view, Some(&token))))?.uncached())
}

/// Returns the description of the cluster lock that the caller would get, for a dry run of acquiring the lock. Fails if
/// the lock is already held.
fn would_be(r: &Request, options: &LockOptions) -> Result<ClusterLock, Refused> {
    r.node().cluster().cluster_lock.check_lock(None)?;
    let own_id = r.identity()?.peer_id;
    let own = r.node().store().read(|v| v.peer(own_id))?;
    let now = r.now();
    Ok(ClusterLock {
        holder_peer: own_id.to_string(),
        holder_name: own.map(|row| row.display_name()),
        client_id: text(options.client_id),
        purpose: options.purpose.clone(),
        acquired_at: now.to_string(),
        ttl_s: options.ttl_s,
        expires_at: now.plus(Duration::from_secs(options.ttl_s.into())).to_string(),
        token: Some(None),
    })
}

/// Renews the cluster lock. If another agent took the lock, the request is forwarded to that agent, because only the
/// owner of the lock's record can change it.
async fn renew(r: &Request, token: &Secret, ttl_s: Option<u32>) -> ApiResult {
    let own_id = r.identity()?.peer_id;
    let standing =
        r.node().cluster().cluster_lock.lock_view()?.filter(|view| view.lease.token == Digest(token.digest()));
    if r.dry_run
        && let Some(view) = &standing
    {
        return ApiAnswer::ok(&held(shown(view, None)));
    }
    if let Some(holder) = standing.map(|view| view.lease.holder_peer).filter(|holder| *holder != own_id) {
        return forward::to_owner(r, holder).await;
    }
    let view = r.node().cluster().cluster_lock.renew_lock(token, ttl_s).await?;
    let answer = ApiAnswer::ok(&held(shown(&view, Some(token))))?.uncached();
    forward::name_written(r, answer, kind::LOCK, LEASE_ID)
}

pub(crate) async fn clear(r: Request) -> ApiResult {
    let force = r.query.read::<queries::ClearLock>()?.force == Some(true);
    if force && !r.caller.scopes().grants(Scope::Admin) {
        return Err(missing_scope(Scope::Admin));
    }
    let Some(view) = r.node().cluster().cluster_lock.lock_view()? else {
        return ApiAnswer::ok(&ClearedLock { cleared: None });
    };
    let own_id = r.identity()?.peer_id;
    if !force {
        if !is_holder(&r, &view)? {
            let text = format!("the cluster lock is held by {} for `{}`", view.holder_name, view.lease.purpose);
            return Err(Refused::new(Code::ClusterLocked, text).with_details(json!(shown(&view, None))).with_hint(
                "only the holder can release the lock; to override that, run `arctic cluster lock clear --force`",
            ));
        }
        if view.lease.holder_peer != own_id {
            return forward::to_owner(&r, view.lease.holder_peer).await;
        }
    }
    if !r.dry_run {
        if force {
            let (caller, source) = (&r.caller, r.source);
            tracing::warn!(%caller, %source, holder = %view.lease.holder_peer, purpose = view.lease.purpose, "cluster lock cleared by force");
        }
        r.node().cluster().cluster_lock.clear_lock(&view).await?;
    }
    let answer = ApiAnswer::ok(&ClearedLock { cleared: Some(shown(&view, None)) })?;
    forward::name_written(&r, answer, kind::LOCK, LEASE_ID)
}

/// Returns whether the caller holds the cluster lock, because it presents the lock's token or is the client that took
/// the lock. Callers that use the recovery token have no client id, so all such callers of one agent count as the same
/// client.
fn is_holder(r: &Request, view: &LockView) -> Result<bool, Refused> {
    let by_token = lock_token(&r.headers)?.is_some_and(|token| token.matches(&view.lease.token.0));
    let same_client = match (r.caller.client_id(), view.lease.client_id) {
        (Some(caller), Some(holder)) => caller == holder,
        (None, None) => view.lease.holder_peer == r.identity()?.peer_id,
        _ => false,
    };
    Ok(by_token || same_client)
}

/// Handles `POST /v1/gossip/lock`, which a peer sends before it takes the cluster lock.
pub(crate) async fn serve_peer(r: Request) -> ApiResult {
    ApiAnswer::ok(&r.node().cluster().cluster_lock.lock_message(r.peer()?, &r.body)?)
}
