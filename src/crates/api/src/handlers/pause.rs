//! `/v1/pause` (api.md §5): pauses and resumes the routes of this host, or those of one of its services.

use super::services::with_notices;
use crate::{
    answer::{ApiAnswer, ApiResult, clip, invalid, not_found},
    applied::wait_until_applied_locally,
    request::Request,
    transaction,
};
use arctic_api_types::{
    requests::{self, SetPause},
    responses::Pause,
};
use arctic_cluster::membership::site_record;
use arctic_core::model::{PeerId, Refused, ServiceId};
use arctic_store::View;

pub(crate) async fn get(r: Request) -> ApiResult {
    let own = r.identity()?.peer_id;
    ApiAnswer::ok(&r.node().store().read(|v| shown(v, own))?)
}

pub(crate) async fn put(r: Request) -> ApiResult {
    let SetPause { paused: is_paused, service_id } = requests::parse(&r.body)?;
    let unknown = |id: &str| not_found(format!("service `{}` not found", clip(id)));
    let service = service_id.map(|id| id.parse::<ServiceId>().map_err(|_| unknown(&id))).transpose()?;
    let own = r.identity()?.peer_id;
    let view = transaction::write(&r, move |tx| {
        let (mut pause, services) = (tx.pause()?, tx.services()?);
        pause.services.retain(|id| services.iter().any(|service| service.id == *id));
        match service
            .map(|id| services.iter().find(|service| service.id == id).ok_or_else(|| unknown(&id.to_string())))
            .transpose()?
        {
            None => pause.host = is_paused,
            Some(service) if service.body.source_peer_id != own => {
                return Err(invalid("only the source peer of a service can pause or resume it")
                    .with_hint("send the request to that peer"));
            }
            Some(service) if is_paused => _ = pause.services.insert(service.id),
            Some(service) => _ = pause.services.remove(&service.id),
        }
        tx.set_pause(&pause)?;
        shown(tx, own)
    });
    let answer = ApiAnswer::ok(&view.await?)?;
    if !r.dry_run {
        let what = service.map_or("the routes of this host".to_owned(), |id| format!("service {id}"));
        tracing::info!("{} {} {what}", r.caller, if is_paused { "paused" } else { "resumed" });
    }
    let keeps_addresses = r.node().store().read(|v| site_record(v, own))?.keep_addresses;
    let notice =
        "servers see this host's address instead of a remote client's while the route back to that client is paused";
    let answer = with_notices(answer, (is_paused && keeps_addresses).then(|| notice.to_owned()));
    wait_until_applied_locally(&r, answer).await
}

fn shown(view: &View<'_>, own: PeerId) -> Result<Pause, Refused> {
    let (pause, all) = (view.pause()?, view.services()?);
    let services = Vec::from_iter(all.iter().filter(|service| service.body.source_peer_id == own));
    let names = |is_listed: &dyn Fn(ServiceId, bool) -> bool| {
        services.iter().filter(|s| is_listed(s.id, s.body.fail_closed)).map(|s| s.body.name.clone()).collect()
    };
    Ok(Pause {
        paused: pause.host,
        services: names(&|id, _| pause.services.contains(&id)),
        blocked: names(&|id, fails_closed| fails_closed && pause.covers(id)),
    })
}
