//! Invitations (api.md §4): one word by which one more host joins.

use super::{
    answer::{ApiAnswer, ApiResult},
    bootstrap::called_at,
    request::Request,
};
use serde_json::{Value, json};

pub(super) async fn create(r: Request) -> ApiResult {
    if r.dry_run {
        return ApiAnswer::created(&json!({ "invitation": null, "expires_at": null }));
    }
    let made = r.node().invite(called_at(&r)).await?;
    let text = made.invitation.reveal();
    Ok(ApiAnswer::created(&json!({ "invitation": *text, "expires_at": made.expires_at }))?.uncached())
}

/// Of a host that is no peer yet: the invitation is its proof.
pub(super) async fn redeem(r: Request) -> ApiResult {
    let answer: Value = r.node().redeem(&r.body).await?;
    Ok(ApiAnswer::ok(&answer)?.uncached())
}
