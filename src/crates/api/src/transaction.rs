//! Runs a request's write to the store, either for real or as a dry run.

use super::{
    caller::Caller,
    request::{HEADER_LOCK, Request},
};
use arctic_core::model::{Code, PeerId, PeerStatus, Refused, relations::short_digest};
use arctic_node::confirming_peers;
use arctic_store::{Requester, StoreError, Tx};

/// The reason why an API request's database transaction was rolled back.
enum Ended<T> {
    Refused(Refused),
    DryRun(T),
}

impl<T> From<StoreError> for Ended<T> {
    fn from(e: StoreError) -> Self {
        Self::Refused(e.into())
    }
}

/// Runs `f` in a database transaction and commits it. In a dry run, the transaction is rolled back but the result of
/// `f` is still returned.
pub(super) async fn write<T, F>(r: &Request, f: F) -> Result<T, Refused>
where
    T: Send + 'static,
    F: FnOnce(&Tx<'_>) -> Result<T, Refused> + Send + 'static,
{
    let dry_run = r.dry_run;
    let written = r.node().store().write_as_member(move |tx| {
        let value = f(tx).map_err(Ended::Refused)?;
        if dry_run { Err(Ended::DryRun(value)) } else { Ok(value) }
    });
    match written.await {
        Ok(value) | Err(Ended::DryRun(value)) => Ok(value),
        Err(Ended::Refused(refused)) => Err(refused),
    }
}

/// Like [`write()`], for a change of this host's services, site or uplinks. It also records a remote change so that it can be
/// undone, and afterwards saves the fail-closed routes in `guards.json`.
pub(super) async fn configure<T, F>(r: &Request, f: F) -> Result<T, Refused>
where
    T: Send + 'static,
    F: FnOnce(&Tx<'_>) -> Result<T, Refused> + Send + 'static,
{
    let (author, requester) = (r.identity()?, requester(r));
    let remote_at = is_remote(r, author.peer_id).await?.then(|| r.now());
    let value = write(r, move |tx| {
        let conflict_before = tx.guard_against_inline(author.peer_id)?;
        let value = tx.tracked(&author, requester, remote_at, f)?;
        match tx.guard_against_inline(author.peer_id)? {
            Some(guard) if conflict_before.is_none() => Err(excluded_by_inline(&guard)),
            _ => Ok(value),
        }
    });
    let value = value.await?;
    r.node().cluster().sites.save_guards();
    Ok(value)
}

fn excluded_by_inline(guard: &str) -> Refused {
    let text =
        format!("--inline excludes {guard}, because inline traffic travels in clear whenever Arctic cannot carry it");
    Refused::new(Code::Conflict, text)
        .with_hint("for a tunnel that can fail closed, run `arctic up --host-to-host` on both servers")
}

pub(super) fn requester(r: &Request) -> Requester {
    let client = r.caller.client_id().map_or_else(|| r.caller.to_string(), |id| id.to_string());
    Requester { client, lock: r.headers.get(HEADER_LOCK).map(short_digest) }
}

/// Returns whether the request is a remote change, which is undone if it cuts this host off (operations.md §6).
///
/// A request that a peer has passed on is always remote. One that comes directly from another machine is remote only if it
/// changes the uplinks, because other changes affect only routes, which never capture the agent's own connections. It is also not
/// remote if no peer that could confirm it is healthy: the host is cut off already, and somebody is probably repairing it.
async fn is_remote(r: &Request, own: PeerId) -> Result<bool, Refused> {
    if matches!(r.caller, Caller::Forwarded { .. }) {
        return Ok(true);
    }
    let source = r.source.to_canonical();
    if source.is_loopback() || !r.endpoint.path.starts_with("/v1/uplinks") {
        return Ok(false);
    }
    let is_own = r.node().env().kernel.read_host().await.map_err(Refused::internal)?.addresses().any(|ip| ip == source);
    let confirming_peers = r.node().store().read(|v| confirming_peers(v, own))?;
    Ok(!is_own
        && confirming_peers
            .into_iter()
            .any(|peer| r.node().cluster().health.peer_health(peer).status == PeerStatus::Healthy))
}
