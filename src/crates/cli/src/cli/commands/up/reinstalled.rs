//! Tells a host that has joined again after a reinstall how to remove its former identity.

use crate::cli::{client::ApiRequest, commands::access, errors::CliError, session::CliSession};
use arctic_api_types::responses::{Peer, PeerList};
use arctic_core::model::PeerId;
use arctic_node::{HostMarks, reinstall_advice};

fn marks(peer: &Peer) -> HostMarks<'_> {
    let primary_endpoint = peer.endpoints.first().and_then(|endpoint| endpoint.parse().ok());
    HostMarks { name: peer.self_name.as_deref(), primary_endpoint }
}

/// Asks the inviter, because a new member never learns the name of a peer that does not respond.
pub(super) async fn warn_of_former_identities(session: &CliSession, inviter: PeerId) -> Result<(), CliError> {
    // Only an administrator may ask the inviter, or delete a peer.
    let is_administrator = |peer: &Peer| peer.id.parse().is_ok_and(|id: PeerId| !id.is_restricted());
    let Some(own) = session.peers().await?.into_iter().find(|peer| peer.is_local).filter(is_administrator) else {
        return Ok(());
    };

    let list = async || session.send::<PeerList>(ApiRequest::get("/v1/peers").at(inviter)).await;
    let PeerList { peers } = match list().await {
        // The inviter may not know this host's credential yet.
        Err(e) if e.code == "UNAUTHORIZED" => {
            access::sync_cluster(session, None).await;
            list().await?
        }
        listed => listed?,
    };
    for old in peers.iter().filter(|peer| peer.id != own.id && !peer.is_local && marks(peer).matches(&marks(&own))) {
        // A peer counts as healthy for half a minute after it was last heard, so it is probed.
        let probed: Peer = session.send(ApiRequest::get(format!("/v1/peers/{}", old.id)).at(inviter).probing()).await?;
        let is_silent = !probed.responds.unwrap_or(probed.status == "healthy");
        if let Some(id) = old.id.parse().ok().filter(|_| is_silent) {
            let advice = reinstall_advice(&own.name, id);
            session.log.warn(&format!("a member with this host's name or address does not respond. {advice}"));
        }
    }
    Ok(())
}
