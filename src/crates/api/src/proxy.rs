//! Proxies an API request to the peer that the client named (`--peer`), for one hop only, and returns its response
//! unchanged (api.md §2).

use super::{
    answer::{ApiAnswer, ApiResult, RETRY_AFTER_S, clip, invalid, not_found},
    forward,
    request::{HEADER_TARGET_PEER, HEADER_VIA, Request},
};
use arctic_core::model::{ClientId, Code, PeerId, Refused, lock};
use arctic_node::MAYBE_DONE_HINT;
use hyper::{
    HeaderMap,
    header::{CONNECTION, CONTENT_LENGTH, DATE, HeaderName, HeaderValue, LOCATION, SET_COOKIE, TRANSFER_ENCODING},
};
use serde_json::json;
use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex},
    time::Duration,
};
use tokio::{
    sync::{OwnedSemaphorePermit, Semaphore},
    time::timeout,
};

/// This agent stops waiting for the peer that serves a proxied request this long before the client's request times out,
/// so that it can still report that the peer did not respond.
const MARGIN: Duration = Duration::from_secs(1);
/// The maximum number of requests with one credential that may be waiting for other peers, counting proxied requests,
/// forwarded writes and pings. Each uses a connection to a peer and possibly a relay's capacity, which the agent also
/// needs for its own requests.
const IN_FLIGHT_PER_CLIENT_MAX: usize = 256;

/// Counts, per credential, the client requests that are waiting for a response from another peer, so that their number
/// can be limited.
#[derive(Default)]
pub(super) struct InFlight(Mutex<BTreeMap<ClientId, Arc<Semaphore>>>);

impl InFlight {
    pub(super) fn enter(&self, client: ClientId) -> Result<OwnedSemaphorePermit, Refused> {
        let mut clients = lock(&self.0);
        clients.retain(|_, places| places.available_permits() < IN_FLIGHT_PER_CLIENT_MAX);
        let places = clients.entry(client).or_insert_with(|| Arc::new(Semaphore::new(IN_FLIGHT_PER_CLIENT_MAX)));
        places.clone().try_acquire_owned().map_err(|_| {
            let text = format!(
                "{IN_FLIGHT_PER_CLIENT_MAX} requests of this credential are already waiting for other peers; try again in 1 s"
            );
            Refused::new(Code::RateLimited, text).with_details(json!({ RETRY_AFTER_S: 1 }))
        })
    }
}

/// Returns the peer that the request should be proxied to, or `None` if the request names no peer or names this agent
/// (`own_id`).
pub(super) fn target(headers: &HeaderMap, own_id: Option<PeerId>) -> Result<Option<PeerId>, Refused> {
    let mut values = headers.get_all(HEADER_TARGET_PEER).iter();
    let Some(value) = values.next() else { return Ok(None) };
    let text = value.to_str().ok().filter(|_| values.next().is_none());
    let target = text.and_then(|t| t.trim().parse().ok()).ok_or_else(|| {
        invalid(format!(
            "the {HEADER_TARGET_PEER} header must contain exactly one peer id, but it is `{}`",
            clip(text.unwrap_or(""))
        ))
    })?;
    Ok((Some(target) != own_id).then_some(target))
}

/// Proxies an API request to the peer `target`, and adds this agent's id to the response as `X-Arctic-Via`. `deadline`
/// is the time within which this agent must respond to its client.
pub(super) async fn to_target(r: &Request, target: PeerId, deadline: Duration) -> ApiResult {
    let client = r.caller.on_behalf(true)?;
    let own_id = r.identity()?.peer_id;
    if r.node().store().read(|v| v.peer(target))?.is_none() {
        return Err(not_found(format!("peer `{target}` not found")).with_hint("arctic peers list"));
    }
    let _place = r.api.proxied.enter(client.client_id)?;
    let response_timeout = deadline.saturating_sub(MARGIN);
    let request = forward::peer_request(r, response_timeout);
    let via = HeaderValue::try_from(own_id.to_string()).map_err(Refused::internal)?;
    if r.endpoint.streams {
        let (head, chunks) = r.node().reachability().open_stream(target, &request, &client).await?;
        return Ok(ApiAnswer::relayed(head, is_end_to_end)?.streaming(chunks).with(HEADER_VIA, via));
    }
    let pending = r.node().reachability().send_request(target, &request, Some(&client));
    let answer = timeout(response_timeout, pending).await.map_err(|_| {
        let text = format!("peer {target} did not respond within {} s", response_timeout.as_secs());
        Refused::new(Code::PeerUnreachable, text).with_details(json!({ "sent": true })).with_hint(MAYBE_DONE_HINT)
    })??;
    Ok(ApiAnswer::relayed(answer, is_end_to_end)?.with(HEADER_VIA, via))
}

/// Returns whether an HTTP header describes the response itself rather than the connection that delivered it. No proxied
/// endpoint redirects or sets a cookie, and a restricted member could use a redirect to draw the client's token to itself.
fn is_end_to_end(name: &HeaderName) -> bool {
    ![CONNECTION, TRANSFER_ENCODING, CONTENT_LENGTH, DATE, LOCATION, SET_COOKIE].contains(name)
        && name.as_str() != "keep-alive"
}

#[cfg(test)]
mod tests {
    use super::*;
    use arctic_core::model::{Rng, UnixTime};

    #[test]
    fn a_proxied_response_cannot_redirect_the_client_or_set_its_cookies() {
        assert_eq!([LOCATION, SET_COOKIE, hyper::header::ETAG].each_ref().map(is_end_to_end), [false, false, true]);
    }

    #[test]
    fn limits_requests_in_flight_for_each_credential_separately() {
        let mut rng = Rng::from_seed([1; 32]);
        let [busy, other] = [1, 2].map(|s| ClientId::mint(UnixTime::from_secs(s), &mut rng));
        let in_flight = InFlight::default();
        let mut held: Vec<_> = (0..IN_FLIGHT_PER_CLIENT_MAX).map(|_| in_flight.enter(busy).unwrap()).collect();
        assert_eq!(in_flight.enter(busy).unwrap_err().code, Code::RateLimited);
        assert!(in_flight.enter(other).is_ok());
        held.pop();
        assert!(in_flight.enter(busy).is_ok());
    }
}
