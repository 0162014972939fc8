//! Invitations (api.md §4), which are tokens that let hosts join the cluster.

use super::{bootstrap::called_at, host_offers::named_interfaces};
use crate::{
    answer::{ApiAnswer, ApiResult, clip, invalid, not_found, texts},
    request::Request,
    transaction,
};
use arctic_api_types::{
    requests::{self, CustomInvitation, PresentInvitation},
    responses::{InvitationList, Issued, NewInvitation},
};
use arctic_cluster::{
    handshake::{INVITATION_LIFETIME, InvitationTerms, IssuedInvitation},
    membership::{end_approval, site_record},
};
use arctic_core::model::Refused;
use serde_json::Value;
use std::time::Duration;

pub(crate) async fn create(r: Request) -> ApiResult {
    invite(r, false, InvitationTerms::default()).await
}

pub(crate) async fn create_restricted(r: Request) -> ApiResult {
    invite(r, true, InvitationTerms::default()).await
}

/// Creates an invitation with custom terms.
pub(crate) async fn create_custom(r: Request) -> ApiResult {
    let request = requests::parse_change::<CustomInvitation>(&r.body)?;
    let is_restricted = request.restricted.unwrap_or(false);
    if request.networks.is_some() && !is_restricted {
        return Err(invalid("field `networks` needs `restricted`, because an administrator may offer any network"));
    }
    let valid_for = request.valid_for_s.map_or(INVITATION_LIFETIME, Duration::from_secs);
    let terms = InvitationTerms { uses: request.uses.unwrap_or(1), valid_for, grant: request.networks };
    invite(r, is_restricted, terms).await
}

async fn invite(r: Request, is_restricted: bool, terms: InvitationTerms) -> ApiResult {
    if r.dry_run {
        return ApiAnswer::created(&NewInvitation::default());
    }
    let server_flag = server_flag(&r, is_restricted).await?;
    let (made, id) = r.node().invite(called_at(&r), is_restricted, terms).await?;
    let view = NewInvitation {
        invitation: Some(made.invitation.reveal().to_string()),
        expires_at: Some(made.expires_at.to_string()),
        id: Some(id.clone()),
        server_flag,
    };
    Ok(ApiAnswer::created(&view)?.about(&id).uncached())
}

/// Returns the flag of `arctic up` that gives a new host the mode of this one, if this one is a server.
async fn server_flag(r: &Request, is_restricted: bool) -> Result<Option<String>, Refused> {
    let own = r.identity()?.peer_id;
    let record = r.node().store().read(|v| site_record(v, own))?;
    let (flag, interfaces) = match (&record.inline, record.tunnel_server_offers()) {
        // A server that is also the gateway of a site invites its branches this way, and they are no servers.
        (Some(_), _) if is_restricted && !record.site.advertise.is_empty() => return Ok(None),
        (Some(inline), _) => ("--inline", inline.interfaces.clone()),
        (None, []) => return Ok(None),
        (None, offers) => ("--host-to-host", named_interfaces(r, offers).await?),
    };
    Ok(Some(if interfaces.is_empty() { flag.to_owned() } else { format!("{flag}={}", interfaces.join(",")) }))
}

pub(crate) async fn list(r: Request) -> ApiResult {
    let (book, members) = r.node().store().read::<_, Refused>(|v| Ok((v.invitations()?, v.trusted_peers()?)))?;
    let shown = |issued: IssuedInvitation| Issued {
        id: issued.name(),
        status: match (issued.is_used_up(), issued.is_expired(r.now())) {
            (true, _) => "used",
            (_, true) => "expired",
            _ => "valid",
        }
        .to_owned(),
        restricted: issued.is_restricted,
        uses: issued.terms.uses,
        used: issued.used_by.len(),
        peer_ids: members
            .iter()
            .filter(|peer| issued.used_by.contains(&peer.public_key))
            .map(|peer| peer.peer_id.to_string())
            .collect(),
        created_at: issued.created_at.to_string(),
        expires_at: issued.expires_at().to_string(),
        networks: issued.terms.grant.map(texts),
    };
    ApiAnswer::ok(&InvitationList { invitations: book.0.into_iter().map(shown).collect() })
}

pub(crate) async fn revoke(r: Request) -> ApiResult {
    let (id, author) = (r.param("id").to_ascii_lowercase(), r.identity()?);
    let revoked = transaction::write(&r, move |tx| {
        let mut book = tx.invitations()?;
        let place = book.0.iter().position(|issued| issued.name() == id).ok_or_else(|| {
            not_found(format!("this agent has no invitation `{}`", clip(&id)))
                .with_hint("see `arctic peers invitations list`, with --peer for those that another host has created")
        })?;
        // A host may have redeemed the invitation and not joined yet, so its approval is withdrawn too.
        book.0.remove(place).used_by.into_iter().try_for_each(|key| end_approval(tx, &author, key))?;
        tx.set_invitations(&book)?;
        Ok(id)
    });
    Ok(ApiAnswer::no_content().about(revoked.await?))
}

/// Makes this agent, which has its license already, redeem an invitation, so that the inviting peer lets it in.
pub(crate) async fn present(r: Request) -> ApiResult {
    let PresentInvitation { invitation } = requests::parse(&r.body)?;
    if !r.dry_run {
        r.node().present(&invitation).await?;
    }
    Ok(ApiAnswer::no_content())
}

/// Redeems an invitation. The caller is not a peer yet, so the invitation itself authenticates the request.
pub(crate) async fn redeem(r: Request) -> ApiResult {
    let answer: Value = r.node().cluster().invites.redeem(&r.body).await?;
    Ok(ApiAnswer::ok(&answer)?.uncached())
}
