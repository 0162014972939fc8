//! Says what becomes of a route's traffic while Arctic does not carry it, and which uplinks a route leaves out.

use crate::request::Request;
use arctic_cluster::membership::site_record;
use arctic_core::{
    model::{Family, Refused, ServiceRecord},
    routing::{CompiledRoute, Fallback, is_private},
};
use arctic_host::kernel::PublicUplink;
use arctic_reconcile::{is_between_servers, public_uplinks, samples::Gateway};
use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
};

/// The most networks that one sentence of `status` names.
const NAMED_MAX: usize = 2;

/// Returns the notes on the routes that have just been added, which `new` has.
pub(super) async fn notes(r: &Request, new: &ServiceRecord) -> Result<Vec<String>, Refused> {
    let judged = r.node().apply().fallbacks.judge(&[new]).await?;
    let mut notes =
        Vec::from_iter(judged.iter().map(|(_, case)| format!("While Arctic does not carry this traffic, {case}.")));
    notes.dedup();
    if judged.iter().any(|(_, case)| matches!(case, Fallback::Held(_))) {
        notes.push(
            "The hold ends by itself if plain routing proves to reach the target peer in that network.".to_owned(),
        );
    }

    for uplink in uplinks(r).await? {
        let mut open = new.body.routes.iter().filter(|route| route.source_cidr.is_none());
        if open.any(|route| route.dest_cidr.is_some_and(|dest| Family::of(dest.addr()) == uplink.family)) {
            let (name, everything) = (&uplink.name, uplink.family.everything());
            notes.push(format!("The route takes nothing that arrives on the public uplink {name}; --source-cidr {everything} admits that."));
        }
    }
    Ok(notes)
}

async fn uplinks(r: &Request) -> Result<Vec<PublicUplink>, Refused> {
    let own = r.identity()?.peer_id;
    let offers = r.node().store().read(|v| site_record(v, own))?.site.advertise;
    let gateway =
        Gateway::read(&*r.node().env().kernel, r.node().config().fwmark_mask).await.map_err(Refused::internal)?;
    Ok(public_uplinks(&gateway, &offers))
}

/// Returns the case that applies to one destination of a route.
pub(super) async fn of_packet(r: &Request, route: &CompiledRoute, dest: IpAddr) -> Result<Option<Fallback>, Refused> {
    let Some(mut service) = r.node().store().read(|v| v.service_record(route.service))? else { return Ok(None) };
    service.body.routes.retain(|own| Some(own.id) == route.route);

    Ok(r.node().apply().fallbacks.judge(&[&service]).await?.pop().map(|(_, case)| match case {
        Fallback::Held(parts) if !parts.iter().any(|part| part.contains(&dest)) => match is_private(dest) {
            true => Fallback::SpecificRoute,
            false => Fallback::Public,
        },
        case => case,
    }))
}

/// Returns one sentence for each case that applies to a route of this host.
pub(super) async fn summary(r: &Request) -> Result<Vec<String>, Refused> {
    let (own, records) = (r.identity()?.peer_id, r.node().store().read(|v| v.service_records())?);
    let inline = r.node().store().read(|v| v.inline_table(own, &[]))?;
    let services =
        Vec::from_iter(records.iter().map(|record| &**record).filter(|record| record.body.source_peer_id == own));
    let between_servers = BTreeSet::from_iter(services.iter().flat_map(|ServiceRecord { service, .. }| {
        let routes = service.body.routes.iter();
        routes.filter(|route| is_between_servers(&inline, own, &service.body, route)).map(|route| route.id)
    }));

    let mut by_case = BTreeMap::<_, Vec<String>>::new();
    let judged = r.node().apply().fallbacks.judge(&services).await?;
    for (route, case) in judged.into_iter().filter(|(route, _)| !between_servers.contains(&route.id)) {
        let words = match case {
            Fallback::Held(_) => "held (private)",
            Fallback::FailClosed => "dropped (fails closed)",
            Fallback::FailOpen | Fallback::Inherited => "plain routing (fails open)",
            Fallback::Public => "plain routing (public)",
            Fallback::SpecificRoute => "plain routing (specific route)",
            Fallback::Proven(_) => "plain routing (proven)",
        };
        by_case
            .entry(words)
            .or_default()
            .push(route.dest_cidr.map_or("everything".to_owned(), |dest| dest.to_string()));
    }

    let sentence = |(words, networks): (&str, Vec<String>)| match networks.len().saturating_sub(NAMED_MAX) {
        0 => format!("{words}: {}", networks.join(", ")),
        more => format!("{words}: {} and {more} more", networks[..NAMED_MAX].join(", ")),
    };
    Ok(by_case.into_iter().map(sentence).collect())
}
