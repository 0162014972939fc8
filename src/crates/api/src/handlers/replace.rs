//! `POST /v1/services/replace` (api.md §5), which deletes and creates services of one source peer in one transaction.

use super::{
    routes::{RouteRequest, append_with_options},
    services::{
        ServiceRequest, check_is_manual, check_mark_is_left, check_tcp_as_packets, check_version, draft, finish,
        forwarded, trusted, unknown, whole, with_notices,
    },
};
use crate::{
    answer::{ApiAnswer, ApiResult, invalid},
    forward,
    request::Request,
    transaction,
};
use arctic_api_types::{
    requests::{self, NewService, OldService, ReplaceServices},
    responses::ServiceList,
};
use arctic_core::model::{Refused, ServiceId};

struct Replacement {
    source: Option<String>,
    /// The old services, each with the version that it must still have.
    delete: Vec<(ServiceId, Option<u64>)>,
    create: Vec<(ServiceRequest, Vec<RouteRequest>)>,
}

impl Replacement {
    fn read(body: &[u8]) -> Result<Self, Refused> {
        let ReplaceServices { source_peer_id, delete, create } = requests::parse(body)?;

        let old = |OldService { id, version }| Ok((id.parse().map_err(|_| unknown(&id))?, version));
        let new = |service: NewService| {
            let settings = service.settings();
            let routes = RouteRequest::all_of(service.routes.unwrap_or_default())?;
            Ok((ServiceRequest::new(None, service.target_peer_id, settings)?, routes))
        };
        Ok(Self {
            source: source_peer_id,
            delete: delete.into_iter().map(old).collect::<Result<_, Refused>>()?,
            create: create.into_iter().map(new).collect::<Result<_, Refused>>()?,
        })
    }
}

pub(crate) async fn replace(r: Request) -> ApiResult {
    let (Replacement { source, delete, create }, author) = (Replacement::read(&r.body)?, r.identity()?);
    let last = create.len() - 1;
    if let Some(text) = &source {
        let source = r.node().store().read(|v| trusted(v, text, "source"))?.peer_id;
        if source != author.peer_id {
            let target = r.node().store().read(|v| trusted(v, &create[last].0.target, "target"))?.peer_id;
            let (answer, written) = forward::to_owner_of(&r, source).await?;
            return forwarded(&r, answer, (source, target), written).await;
        }
    }
    let (entitlement, now, mut rng) = (r.entitlement()?, r.now(), r.api.fork_rng());
    let targets = Vec::from_iter(create.iter().flat_map(|(request, _)| request.targets()));
    let (notices, mask) = (r.node().apply().progress.forwarding_notices(targets).await, r.node().config().fwmark_mask);
    let made = transaction::configure(&r, move |tx| {
        for &(id, version) in &delete {
            let old = tx.service(id)?.ok_or_else(|| unknown(&id.to_string()))?;
            if old.body.source_peer_id != author.peer_id {
                return Err(invalid(format!("cannot replace service {id}, because it has another source peer")));
            }
            check_is_manual(&old)?;
            check_version(version, old.version)?;
            tx.delete_service(&author, id)?;
        }
        // A cluster that exceeds a reduced license may still replace the services that it has.
        if create.len() > delete.len() {
            entitlement.document.check_services(tx.services()?.len() + create.len())?;
        }
        let mut made = vec![];
        for (request, routes) in &create {
            let mut new = draft(tx, request, author.peer_id, now, &mut rng)?;
            entitlement.document.check_features_of(&new.body)?;
            check_tcp_as_packets(&entitlement.document, None, &new)?;
            check_mark_is_left(&tx.services()?, author.peer_id, mask)?;
            append_with_options(tx, &mut new, routes, now)?;
            made.push(tx.put_service_record(&author, new)?);
        }
        Ok(made)
    });
    let made = made.await?;
    let services = made.iter().map(|service| whole(&r, service)).collect::<Result<_, _>>()?;
    let answer = with_notices(ApiAnswer::ok(&ServiceList { services })?, notices);
    finish(&r, answer, &made[last]).await
}
