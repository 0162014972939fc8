//! `DELETE /v1/oauth/tokens/{id}` (api.md §2), which revokes one access token. The dashboard signs out with it.

use crate::{
    answer::{ApiAnswer, ApiResult, RETRY_AFTER_S, clip, not_found},
    caller::Caller,
    request::Request,
    token::{self, ACCEPTED_FOR_MAX},
    transaction,
};
use arctic_api_types::responses::Deleted;
use arctic_core::model::{Code, PeerStatus, Refused};
use arctic_node::PeerRequest;
use arctic_store::RevokedToken;
use hyper::Method;
use serde_json::json;
use std::time::Duration;
use tokio::{task::JoinSet, time::timeout};

/// The most revoked tokens that are remembered for one credential. No credential can use up the room of another.
pub(crate) const REVOKED_PER_CREDENTIAL_MAX: usize = 256;
/// How long the response waits for the other peers to revoke the token too.
const PEERS_TIMEOUT: Duration = Duration::from_secs(3);

pub(crate) async fn revoke(r: Request) -> ApiResult {
    let token_id = r.param("id").to_owned();
    let Some(client_id) = r.caller.client_id().filter(|_| token::is_token_id(&token_id)) else {
        return Err(not_found(format!("the caller has no access token with the id `{}`", clip(&token_id))));
    };

    let now = r.now();
    let revoked = RevokedToken { client_id, token_id, expired_by: now.plus(ACCEPTED_FOR_MAX) };
    let written = transaction::write(&r, move |tx| {
        let mut all = tx.revoked_tokens()?;
        all.retain(|old| old.expired_by > now && !old.is(client_id, &revoked.token_id));

        let of_credential = Vec::from_iter(all.iter().filter(|old| old.client_id == client_id));
        if of_credential.len() >= REVOKED_PER_CREDENTIAL_MAX {
            let text =
                format!("this credential has revoked {REVOKED_PER_CREDENTIAL_MAX} tokens that may not have expired");
            let wait_s = of_credential[0].expired_by.as_secs() - now.as_secs();
            return Err(Refused::new(Code::RateLimited, text)
                .with_details(json!({ RETRY_AFTER_S: wait_s }))
                .with_hint("revoke the credential instead"));
        }

        all.push(revoked);
        Ok(tx.set_revoked_tokens(&all)?)
    });
    written.await?;

    // The token of a restricted member is valid nowhere else.
    if matches!(r.caller, Caller::Client { .. }) && !r.dry_run && r.check_unrestricted().is_ok() {
        tell_other_peers(&r).await?;
    }
    ApiAnswer::ok(&Deleted { deleted: true })
}

/// Repeats the request at every healthy peer, because each of them accepts the token.
async fn tell_other_peers(r: &Request) -> Result<(), Refused> {
    let own = r.identity()?.peer_id;
    let client = r.caller.on_behalf(true)?;
    let peers = r.node().store().read(|v| v.trusted_peers())?;
    let is_healthy = |peer| r.node().cluster().health.peer_health(peer).status == PeerStatus::Healthy;

    let mut requests = JoinSet::new();
    for peer in peers.iter().map(|row| row.peer_id).filter(|peer| *peer != own && is_healthy(*peer)) {
        let request = PeerRequest { method: Method::DELETE, ..PeerRequest::get(r.uri.path().to_owned()) };
        let (node, client) = (r.node().clone(), client.clone());
        requests.spawn(async move {
            let sent = timeout(PEERS_TIMEOUT, node.reachability().send_request(peer, &request, Some(&client))).await;
            if !matches!(sent, Ok(Ok(answer)) if answer.status == 200) {
                tracing::info!(%peer, "the peer has not revoked an access token, and may accept it until it expires");
            }
        });
    }
    requests.join_all().await;
    Ok(())
}
