//! Presents the held networks (sites.md §1) to the reconcilers as a fail-closed service that is never active. It also turns the
//! guards, which are the fail-closed routes saved in `guards.json`, into rules.

use super::{Desired, Marks, compile, neighbours};
use arctic_core::{
    model::{PeerId, Ports, Route, Service, ServiceBody, ServiceId, UnixTime, default_priority},
    routing::Offer,
};
use arctic_host::kernel::{Intercept, MarkMask, Neighbours, Ruleset};
use arctic_store::{Exclusions, Guards};
use std::collections::BTreeSet;

/// Returns the id of the service that stands for the held networks. No real id is zero, because it begins with a timestamp.
pub(crate) fn id() -> ServiceId {
    ServiceId::from_bytes([0; 16])
}

/// Returns the desired state of a host that has lost its database. It carries nothing, and drops the traffic of the saved guards.
pub(super) fn without_database(guards: &Guards) -> Desired {
    let services = guards.services().into_iter().chain(service(guards.peer_id, &guards.dropped_networks())).collect();
    Desired { services, own_networks: guards.site.left_out.clone(), ..Desired::idle(None) }
}

/// Returns the rules that a stopped agent would have left in the kernel, or `None` if nothing fails closed or is held.
pub fn stored_ruleset(guards: &Guards, exclusions: &Exclusions, mask: MarkMask, found: &Neighbours) -> Option<Ruleset> {
    let mut desired = without_database(guards);
    desired.own_networks.extend(&exclusions.own_networks);
    let routes = compile(&desired, mask, Intercept::default(), &mut Marks::default()).routes;

    let ruleset = Ruleset {
        peers: exclusions.peers(),
        place: neighbours::place_for(mask, true, found),
        holds: exclusions.holds(),
        foreign_marks: found.marks(mask),
        bridged: found.bridged.clone(),
        lacks: found.lacks.clone(),
        is_v6_off: found.is_v6_off,
        ..routes.on_bare_host()
    };
    ruleset.guards_alone()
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
