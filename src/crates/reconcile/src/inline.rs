//! Adds the inline servers to the engines' configuration. The engines install what those need in the kernel themselves, because
//! it follows the sessions from second to second (docs/internals/inline.md).

use super::desired::{Compiled, Desired};
use arctic_cluster::license::IP_TUNNEL;
use arctic_core::model::ServiceId;

pub(super) fn complete(compiled: &mut Compiled, desired: &Desired) {
    let forwarding = &mut compiled.forwarding;
    let mut table = desired.inline.clone();
    let is_allowed = desired.data_plane_runs && desired.features.allows(IP_TUNNEL) && !desired.contested;
    table.own.take_if(|_| !is_allowed);

    let is_active = |service: &ServiceId| is_allowed && forwarding.services.contains_key(service);
    table.peers.retain(|_, peer| is_active(&peer.outgoing) && is_active(&peer.incoming));
    forwarding.inline = table;
}

/// Returns the active services for which this host needs the rules and settings of a gateway.
pub(super) fn routed_services(compiled: &Compiled) -> impl Iterator<Item = &ServiceId> {
    compiled.forwarding.services.keys().filter(|service| !compiled.forwarding.inline.services.contains(service))
}
