//! Invitations (api.md §4), which are single-use tokens that each let one host join the cluster.

use super::{
    answer::{ApiAnswer, ApiResult},
    bootstrap::called_at,
    request::Request,
    responses::{NewInvitationView, sorted},
};
use serde_json::Value;

pub(super) async fn create(r: Request) -> ApiResult {
    invite(r, false, None).await
}

pub(super) async fn create_restricted(r: Request) -> ApiResult {
    r.node().check_restrictions_enforced()?;
    invite(r, true, None).await
}

pub(super) async fn create_granted(r: Request) -> ApiResult {
    let grant = super::sites::read_grant(&r.body)?;
    r.node().check_restrictions_enforced()?;
    invite(r, true, Some(grant)).await
}

async fn invite(r: Request, is_restricted: bool, grant: Option<Vec<ipnet::IpNet>>) -> ApiResult {
    if r.dry_run {
        return ApiAnswer::created(&sorted(&NewInvitationView { invitation: None, expires_at: None }));
    }
    let made = if is_restricted {
        r.node().invite_with_grant(called_at(&r), grant).await?
    } else {
        r.node().invite(called_at(&r)).await?
    };
    let view =
        NewInvitationView { invitation: Some(made.invitation.reveal().to_string()), expires_at: Some(made.expires_at) };
    Ok(ApiAnswer::created(&sorted(&view))?.uncached())
}

/// Redeems an invitation. The caller is not a peer yet, so the invitation itself authenticates the request.
pub(super) async fn redeem(r: Request) -> ApiResult {
    let answer: Value = r.node().redeem(&r.body).await?;
    Ok(ApiAnswer::ok(&answer)?.uncached())
}
