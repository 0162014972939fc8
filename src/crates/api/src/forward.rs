//! Forwards an API write request to the peer that owns the object, on behalf of the caller (cluster.md §5).

use super::{
    answer::{ApiAnswer, ApiResult},
    request::{HEADER_LAST_EVENT_ID, HEADER_LOCK, PREFER, Request},
};
use arctic_cluster::membership::LedgerView;
use arctic_core::{
    model::{PeerId, Refused},
    wire::{
        record::RecordKey,
        request::{HEADER_WRITTEN, Written},
    },
};
use arctic_node::{Node, PeerRequest};
use hyper::header::{CONTENT_TYPE, ETAG, HeaderName, HeaderValue, IF_MATCH, RETRY_AFTER};
use std::time::Duration;
use tokio::time::timeout;

/// How long this agent waits for the response of the peer to which it forwarded a write request. The timeout is shorter
/// than the deadline of the client's request, so that this agent can still report that the peer is unreachable.
const OWNER_TIMEOUT: Duration = Duration::from_secs(20);

/// The longest time for which this agent delays the response to a write request that it forwarded to another peer. It
/// waits for gossip to bring the change back, so that the client's next read from this agent shows the change.
const COPY_WAIT: Duration = Duration::from_secs(2);

/// Copies an API request so that it can be sent to another agent.
pub(super) fn peer_request(r: &Request, answer_timeout: Duration) -> PeerRequest {
    let passed_on = [IF_MATCH, PREFER, HEADER_LOCK, HEADER_LAST_EVENT_ID].into_iter().filter_map(|name| {
        let value = r.headers.get(&name)?.clone();
        Some((name, value))
    });
    PeerRequest {
        method: r.method.clone(),
        path: r.path_and_query().to_owned(),
        body: r.body.clone(),
        answer_timeout,
        passed_on: passed_on.collect(),
    }
}

/// Forwards an API write request to the peer `owner` and returns that peer's response. An error response gets this
/// agent's request id. If the owner does not respond, the error is PEER_UNREACHABLE. If that error has `details.sent`,
/// the owner may have made the change anyway. Without `details.sent`, nothing was changed.
pub(super) async fn to_owner(r: &Request, owner: PeerId) -> ApiResult {
    to_owner_of(r, owner).await.map(|(answer, _)| answer)
}

/// Forwards an API write request to the object's owner like [`to_owner`], and also returns which record the owner
/// wrote.
pub(super) async fn to_owner_of(r: &Request, owner: PeerId) -> Result<(ApiAnswer, Option<Written>), Refused> {
    r.check_unrestricted()?;
    let client = r.caller.on_behalf(false)?;
    let _place = r.api.proxied.enter(client.client_id)?;
    let answer = r.node().reachability().send_request(owner, &peer_request(r, OWNER_TIMEOUT), Some(&client)).await?;
    let written = answer.headers.get(HEADER_WRITTEN).and_then(|value| Written::parse(value.to_str().ok()?));
    if let Some(written) = &written
        && timeout(COPY_WAIT, wait_for_record(r.node(), owner, written)).await.is_err()
    {
        tracing::debug!(%owner, kind = written.kind, id = written.id, "responding before the forwarded change has reached this agent");
    }
    let answer = ApiAnswer::relayed(answer, |name: &HeaderName| [CONTENT_TYPE, ETAG, RETRY_AFTER].contains(name))?;
    Ok((if answer.is_error() { answer.under(r.request_id) } else { answer }, written))
}

/// If another peer forwarded this API write request, gossips the changed record to that peer immediately, and puts the
/// record's kind, id and version in a response header. That peer can then wait for the record before it responds to its
/// client.
pub(super) fn name_written(r: &Request, answer: ApiAnswer, kind: &str, id: &str) -> ApiResult {
    let Some(by) = r.caller.forwarding_peer() else { return Ok(answer) };
    if r.dry_run {
        return Ok(answer);
    }
    let key = RecordKey { kind: kind.into(), id: id.into(), owner: r.identity()?.peer_id };
    let Some(record) = r.node().store().read(|view| view.record(&key))? else { return Ok(answer) };
    r.node().cluster().gossip.tell_who_waits(by, &key)?;
    let written = Written { kind: key.kind, id: key.id, version: record.version };
    let value = HeaderValue::try_from(written.header()).map_err(Refused::internal)?;
    Ok(answer.with(HeaderName::from_static(HEADER_WRITTEN), value))
}

/// Waits until this agent has stored the record that `owner` wrote, or a later version of it.
pub(super) async fn wait_for_record(node: &Node, owner: PeerId, written: &Written) -> Result<(), Refused> {
    let key = RecordKey { kind: written.kind.clone(), id: written.id.clone(), owner };
    let mut revision = node.store().revision();
    loop {
        revision.borrow_and_update();
        let held = node.store().read(|view| LedgerView::record_head(view, &key))?;
        if held.is_some_and(|head| head.version >= written.version) || revision.changed().await.is_err() {
            return Ok(());
        }
    }
}
