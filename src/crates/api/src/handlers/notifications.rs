//! `/v1/notifications` (api.md §8): the webhooks to which the cluster posts its problems.

use crate::{
    answer::{ApiAnswer, ApiResult},
    request::{Request, restricted},
};
use arctic_api_types::{
    requests::{self, AddWebhook},
    responses::{self, Deleted, WebhookList},
};
use arctic_node::Webhook;

pub(crate) async fn list(r: Request) -> ApiResult {
    ApiAnswer::ok(&WebhookList { webhooks: r.node().notifier().list()?.into_iter().map(view).collect() })
}

pub(crate) async fn add(r: Request) -> ApiResult {
    let AddWebhook { webhook_url } = requests::parse(&r.body)?;
    let added = view(r.node().notifier().add(&webhook_url, r.dry_run).await?);
    Ok(ApiAnswer::created(&added)?.about(added.id))
}

pub(crate) async fn delete(r: Request) -> ApiResult {
    r.node().notifier().delete(r.param("id"), r.dry_run).await?;
    ApiAnswer::ok(&Deleted { deleted: true })
}

pub(crate) async fn test(r: Request) -> ApiResult {
    ApiAnswer::ok(&view(r.node().notifier().test(r.param("id"), r.dry_run).await?))
}

pub(crate) async fn serve_peer(r: Request) -> ApiResult {
    let from = r.peer()?;
    if from.is_restricted() {
        return Err(restricted(from));
    }
    r.node().notifier().receive(from, &r.body).await?;
    Ok(ApiAnswer::no_content())
}

fn view(Webhook { id, origin, posted_by, failure }: Webhook) -> responses::Webhook {
    responses::Webhook { id, origin, posted_by, failure }
}
