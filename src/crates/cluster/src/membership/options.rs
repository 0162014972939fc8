//! Reads and writes the options in a service's record, which [`ServiceBody`] does not hold.

use super::{Author, Ledger, LedgerView};
use arctic_core::{
    model::{CollectMap, PeerId, Service, ServiceBody, ServiceId, ServiceOptions, ServiceRecord},
    wire::record::{Record, RecordKey, kind},
};
use serde::Serialize;

/// The whole body of a `service` record.
#[derive(Serialize)]
struct WholeBody<'a> {
    #[serde(flatten)]
    body: &'a ServiceBody,
    #[serde(flatten)]
    options: &'a ServiceOptions,
}

/// Returns the options in a service's record, or the defaults if they cannot be parsed, as with an unknown traffic class.
pub fn read_options(record: &Record) -> ServiceOptions {
    let options: ServiceOptions = record.body_as().unwrap_or_default();
    ServiceOptions { tcp_as_packets: options.tcp_as_packets && !options.lacks_proxy, ..options }
}

pub fn stored_options<L: LedgerView>(ledger: &L, owner: PeerId, id: ServiceId) -> Result<ServiceOptions, L::Error> {
    let record = ledger.record(&RecordKey { kind: kind::SERVICE.into(), id: id.to_string(), owner })?;
    Ok(record.as_ref().map(read_options).unwrap_or_default())
}

/// Joins a service that was read from `ledger` with the options in its record.
pub fn with_options<L: LedgerView>(ledger: &L, service: Service) -> Result<ServiceRecord, L::Error> {
    Ok(ServiceRecord { options: stored_options(ledger, service.body.source_peer_id, service.id)?, service })
}

/// Writes a service of `author`, without the options of routes that it no longer has.
pub fn write_service<L: Ledger>(ledger: &L, author: &Author, record: ServiceRecord) -> Result<ServiceRecord, L::Error> {
    let ServiceRecord { service: Service { id, body, .. }, options } = record;
    let routes = body.routes.iter().filter_map(|route| Some((route.id, options.of_route(route.id)?))).collect_map();
    let kinds = body.routes.iter().filter_map(|route| Some((route.id, *options.kinds.get(&route.id)?))).collect_map();
    let lacks_proxy = options.lacks_proxy && !options.tcp_as_packets;
    let options = ServiceOptions { routes, kinds, lacks_proxy, ..options };

    // The stored form sets `tcp_as_packets` for either cause, and `lacks_proxy` tells them apart.
    let announced = ServiceOptions { tcp_as_packets: options.tcp_as_packets || lacks_proxy, ..options.clone() };
    let written =
        ledger.put_own(author, kind::SERVICE, &id.to_string(), &WholeBody { body: &body, options: &announced })?;
    Ok(ServiceRecord { service: Service { id, version: written.version, body }, options })
}
