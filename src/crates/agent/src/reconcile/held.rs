//! Presents the held networks (sites.md §1) to the reconcilers as a fail-closed service that is never active.

use arctic_core::{
    model::{PeerId, Ports, Route, Service, ServiceBody, ServiceId, UnixTime, default_priority},
    routing::Offer,
};
use std::collections::BTreeSet;

/// No real service has this id, because an id begins with the time of its creation.
pub(super) fn id() -> ServiceId {
    ServiceId::from_bytes([0; 16])
}

pub(super) fn service(local: PeerId, held: &BTreeSet<Offer>) -> Option<Service> {
    let created_at = UnixTime::from_ms(0);
    let plain = ServiceBody::plain("", local, held.first()?.peer, created_at);
    let route = |(id, held): (_, &Offer)| Route {
        id,
        source_cidr: None,
        dest_cidr: Some(held.network),
        ports: Ports::ANY,
        priority: default_priority(),
        version: 0,
        created_at,
    };
    let routes = (1..).zip(held).map(route).collect();
    Some(Service { id: id(), version: 0, body: ServiceBody { routes, fail_closed: true, automatic: true, ..plain } })
}
