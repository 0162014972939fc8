//! Finds NAT bindings that no longer match the routes (dataplane.md §7).
//!
//! The kernel decides a flow's source NAT at its first packet. A flow that enters the IP tunnel keeps its source
//! address, and a flow that is routed normally may be masqueraded. A phone or a VPN keeps one UDP flow alive
//! indefinitely, so its conntrack entry must be deleted when a route starts or stops covering it. Its next packet then
//! gets the right binding.

use arctic_core::{model::Destination, routing::Forwarding, wire::ip::TCP};
use arctic_host::kernel::{Family, FlowFilter, MarkMask, TrackedFlow, alias_network};
use std::sync::Arc;

/// Returns a filter that selects the conntrack entries to delete after a route change. It selects two kinds of non-TCP
/// flow. The first uses the IP tunnel although no route in `tunnelled` matches it any more. The second is still
/// masqueraded although a route now matches it and should send it through the tunnel.
pub(super) fn stale(mask: MarkMask, tunnelled: Arc<Forwarding>) -> FlowFilter {
    Box::new(move |flow: &TrackedFlow| {
        let TrackedFlow { source, dest, protocol, ports, .. } = *flow;
        let to_server = Destination { ip: dest, protocol, port: ports.map(|(_, port)| port) };
        let to_client = Destination { ip: source, protocol, port: ports.map(|(port, _)| port) };
        let is_routed = |from, to| tunnelled.route_for(from, to, None).is_some();
        if flow.protocol == TCP {
            false
        } else if flow.mark & mask.bits() == mask.carried() {
            // Check both directions, because after a conntrack flush the first packet seen may have been the server's.
            let may_be_routed = |from, to| is_routed(from, to) || tunnelled.route_of_interfaces_for(from, to).is_some();
            !may_be_routed(source, to_server) && !may_be_routed(dest, to_client)
        } else {
            flow.is_masqueraded && !alias_network(Family::of(source)).contains(&source) && is_routed(source, to_server)
        }
    })
}

/// Returns a filter for the conntrack entry of every flow that uses the IP tunnel, for use when Arctic's firewall rules
/// are removed.
pub fn bound_to_tunnel(mask: MarkMask) -> FlowFilter {
    stale(mask, Arc::default())
}
