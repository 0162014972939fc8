//! Presents the held networks (sites.md §1) to the reconcilers as a fail-closed service that is never active.

use super::Desired;
use crate::store::Guards;
use arctic_core::{
    model::{PeerId, Ports, Route, Service, ServiceBody, ServiceId, UnixTime, default_priority},
    routing::Offer,
};
use std::collections::BTreeSet;

/// No real service has this id, because an id begins with the time of its creation.
pub(super) fn id() -> ServiceId {
    ServiceId::from_bytes([0; 16])
}

/// Returns a state that carries nothing, and drops what failed closed when the host had its database.
pub(super) fn without_database(guards: &Guards) -> Desired {
    let services = guards.services().into_iter().chain(service(guards.peer_id, &guards.dropped_networks())).collect();
    Desired { services, own_networks: guards.site.left_out.clone(), ..Desired::idle(None) }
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
