//! Finds the traffic that must not take the default route, on a source peer and on a target peer (dataplane.md §10).

use super::{
    Desired,
    desired::{Compiled, marked},
    held,
};
use arctic_core::{
    model::{Finding, Route, Service},
    routing::{
        CompiledRoute, Fallback, FallbackFacts, PlainRoutes, is_default_route, overlap, private_ranges, sort_routes,
    },
};
use arctic_host::kernel::{Capture, Kernel, KernelError, Selector};
use arctic_store::allowed_to_block;
use ipnet::IpNet;

pub async fn read_plain_routes(kernel: &dyn Kernel) -> Result<PlainRoutes, KernelError> {
    let (routes, host) = (kernel.read_routes().await?, kernel.read_host().await?);
    let links = host.links.iter().filter(|(_, link)| !link.is_ours());
    let addresses = links.flat_map(|(index, link)| link.set_addresses().map(|address| (*index, link.up, address)));
    Ok(allowed_to_block(|| PlainRoutes::new(&routes, &Vec::from_iter(addresses))))
}

impl Desired {
    /// Returns whether the kernel's routes matter for any route from or to this host.
    pub(super) fn has_narrow_routes(&self) -> bool {
        let mut routes = self.services.iter().flat_map(|service| &service.body.routes);
        routes.any(|route| route.dest_cidr.is_some_and(|dest| !is_default_route(dest)))
    }

    fn own_services(&self) -> impl Iterator<Item = &Service> {
        self.services
            .iter()
            .filter(|service| Some(service.body.source_peer_id) == self.local && service.id != held::id())
    }
}

/// Returns the parts of this host's routes that are held while nothing carries them, most preferred first.
pub(super) fn holds(desired: &Desired, routes: &PlainRoutes) -> Vec<Capture> {
    let selectors = desired.direct_routes.iter().map(|(selector, _)| selector);
    let direct = selectors.filter(|selector| is_whole(selector)).filter_map(|selector| selector.dest).collect();
    let facts = FallbackFacts { routes, proofs: &desired.proofs, inherited: &desired.inherited, direct };

    let mut held = vec![];
    for service in desired.own_services() {
        let fails_open = desired.open_services.contains(&service.id);
        let mut parts = service.clone();
        parts.body.routes.clear();
        for route in &service.body.routes {
            let Fallback::Held(networks) = facts.judge(service, fails_open, route) else { continue };
            parts.body.routes.extend(networks.into_iter().map(|part| Route { dest_cidr: Some(part), ..route.clone() }));
        }
        held.extend(CompiledRoute::of(&parts).into_iter().filter(|route| route.interface.is_none()));
    }
    sort_routes(&mut held);
    held.iter().map(|route| marked(route, 0)).chain(desired.saved_holds.iter().cloned()).collect()
}

/// Returns the direct routes that take only some clients or ports from a hold.
pub(super) fn unheld(desired: &Desired, holds: &[Capture]) -> Vec<Selector> {
    let is_within = |dest: IpNet| {
        !is_default_route(dest) && holds.iter().filter_map(|hold| hold.dest).any(|held| overlap(held, dest))
    };
    let selectors = desired.direct_routes.iter().map(|(selector, _)| selector);
    selectors.filter(|selector| !is_whole(selector) && selector.dest.is_some_and(is_within)).cloned().collect()
}

fn is_whole(selector: &Selector) -> bool {
    selector.source.is_none() && selector.ports.is_any()
}

/// Returns the private networks that peers route to this host, and that its default route would send to its provider. What the
/// host offers is judged with its offers, and what it routes itself may continue to another peer.
pub(super) fn unrouted(desired: &Desired, compiled: &Compiled, routes: &PlainRoutes) -> Vec<IpNet> {
    let incoming = desired.services.iter().filter(|service| {
        Some(service.body.target_peer_id) == desired.local && !desired.inline.services.contains(&service.id)
    });
    let (open, judged): (Vec<&Service>, Vec<&Service>) =
        incoming.partition(|service| desired.open_services.contains(&service.id));
    if judged.is_empty() {
        return vec![];
    }

    let vouched_for = open.iter().flat_map(|service| &service.body.routes).filter_map(|route| route.dest_cidr);
    let onward = compiled.routes.captures.iter().map(|capture| capture.dest).flat_map(|dest| match dest {
        Some(dest) => vec![dest],
        None => private_ranges().collect(),
    });
    let offers = desired.limits.consent.offers().iter().copied().filter(|offer| !is_default_route(*offer));
    let deliverable = IpNet::aggregate(&vouched_for.chain(onward).chain(offers).collect());

    let mut networks = vec![];
    for service in judged {
        for route in &service.body.routes {
            let is_inherited = desired.inherited.has(service.id, route);
            networks.extend(
                route.dest_cidr.iter().flat_map(|dest| routes.sent_to_provider(*dest, is_inherited, &deliverable)),
            );
        }
    }
    IpNet::aggregate(&networks)
}

/// Names the routes to this host that carry nothing, because all of their destination is `unrouted`.
pub(super) fn undeliverable_routes(desired: &Desired, unrouted: &[IpNet]) -> Vec<Finding> {
    let incoming = desired.services.iter().filter(|service| Some(service.body.target_peer_id) == desired.local);
    let finding = |service: &Service| {
        let mut dests = service.body.routes.iter().filter_map(|route| route.dest_cidr);
        let dest = dests.find(|dest| unrouted.iter().any(|network| network.contains(dest)))?;

        let name = &service.body.name;
        let cause = format!("service {name} routes {dest} to this host, but only its default route leads there");
        let fix = "Check the interface to that network, or add a kernel route for it. If the provider's router \
                   does lead there, update the service with --fail-open.";
        Some(Finding::new("route.refused", cause, fix))
    };
    incoming.filter_map(finding).collect()
}
