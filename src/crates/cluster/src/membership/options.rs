//! Reads and writes the options in a service's record, which [`ServiceBody`] does not hold.

use super::{Author, Ledger, LedgerView};
use arctic_core::{
    model::{PeerId, Service, ServiceBody, ServiceId, ServiceOptions},
    wire::record::{Record, RecordKey, kind},
};
use serde::Serialize;

/// The whole body of a `service` record.
#[derive(Serialize)]
struct ServiceRecord<'a> {
    #[serde(flatten)]
    body: &'a ServiceBody,
    #[serde(flatten)]
    options: ServiceOptions,
}

/// A record with a class that this build does not know has none, so that its service is still carried.
pub fn read_options(record: &Record) -> ServiceOptions {
    record.body_as().unwrap_or_default()
}

pub fn stored_options<L: LedgerView>(ledger: &L, owner: PeerId, id: ServiceId) -> Result<ServiceOptions, L::Error> {
    let record = ledger.record(&RecordKey { kind: kind::SERVICE.into(), id: id.to_string(), owner })?;
    Ok(record.as_ref().map(read_options).unwrap_or_default())
}

/// Writes a service of `author`, without the options of routes that it no longer has.
pub fn write_service<L: Ledger>(
    ledger: &L,
    author: &Author,
    id: ServiceId,
    body: &ServiceBody,
    options: &ServiceOptions,
) -> Result<Service, L::Error> {
    let routes = body.routes.iter().filter_map(|route| Some((route.id, options.of_route(route.id)?))).collect();
    let kinds = body.routes.iter().filter_map(|route| Some((route.id, *options.kinds.get(&route.id)?))).collect();
    let whole = ServiceRecord { body, options: ServiceOptions { routes, kinds, ..*options } };
    let record = ledger.put_own(author, kind::SERVICE, &id.to_string(), &whole)?;
    Ok(Service { id, version: record.version, body: body.clone() })
}
