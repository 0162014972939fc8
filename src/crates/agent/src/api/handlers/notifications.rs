//! `/v1/notifications` (api.md §8): the webhooks to which the cluster posts its problems.

use super::{
    answer::{ApiAnswer, ApiResult},
    fields::Fields,
    request::{Request, restricted},
    responses::{WebhookListView, WebhookView},
};
use crate::node::Webhook;
use serde_json::json;

pub(super) async fn list(r: Request) -> ApiResult {
    ApiAnswer::ok(&WebhookListView { webhooks: r.node().notifier().list()?.into_iter().map(view).collect() })
}

pub(super) async fn add(r: Request) -> ApiResult {
    let fields = Fields::parse(&r.body)?.only(&["webhook_url"])?;
    let added = view(r.node().notifier().add(fields.required_text("webhook_url")?, r.dry_run).await?);
    Ok(ApiAnswer::created(&added)?.about(added.id))
}

pub(super) async fn delete(r: Request) -> ApiResult {
    r.node().notifier().delete(r.param("id"), r.dry_run).await?;
    ApiAnswer::ok(&json!({"deleted": true}))
}

pub(super) async fn test(r: Request) -> ApiResult {
    ApiAnswer::ok(&view(r.node().notifier().test(r.param("id"), r.dry_run).await?))
}

pub(super) async fn serve_peer(r: Request) -> ApiResult {
    let from = r.peer()?;
    if from.is_restricted() {
        return Err(restricted(from));
    }
    r.node().notifier().receive(from, &r.body).await?;
    Ok(ApiAnswer::no_content())
}

fn view(Webhook { id, origin, posted_by, failure }: Webhook) -> WebhookView {
    WebhookView { id, origin, posted_by, failure }
}
