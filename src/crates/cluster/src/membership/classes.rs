//! Reads and writes the classes in a service's record, which [`ServiceBody`] does not hold.

use super::{Author, Ledger, LedgerView};
use arctic_core::{
    model::{PeerId, Service, ServiceBody, ServiceClasses, ServiceId},
    wire::record::{Record, RecordKey, kind},
};
use serde::Serialize;

/// The whole body of a `service` record.
#[derive(Serialize)]
struct ServiceRecord<'a> {
    #[serde(flatten)]
    body: &'a ServiceBody,
    #[serde(flatten)]
    classes: ServiceClasses,
}

/// A record with a class that this build does not know has none, so that its service is still carried.
pub fn read_classes(record: &Record) -> ServiceClasses {
    record.body_as().unwrap_or_default()
}

pub fn stored_classes<L: LedgerView>(ledger: &L, owner: PeerId, id: ServiceId) -> Result<ServiceClasses, L::Error> {
    let record = ledger.record(&RecordKey { kind: kind::SERVICE.into(), id: id.to_string(), owner })?;
    Ok(record.as_ref().map(read_classes).unwrap_or_default())
}

/// Writes a service of `author`, without the classes of routes that it no longer has.
pub fn write_service<L: Ledger>(
    ledger: &L,
    author: &Author,
    id: ServiceId,
    body: &ServiceBody,
    classes: &ServiceClasses,
) -> Result<Service, L::Error> {
    let routes = body.routes.iter().filter_map(|route| Some((route.id, classes.of_route(route.id)?))).collect();
    let whole = ServiceRecord { body, classes: ServiceClasses { routes, ..*classes } };
    let record = ledger.put_own(author, kind::SERVICE, &id.to_string(), &whole)?;
    Ok(Service { id, version: record.version, body: body.clone() })
}
