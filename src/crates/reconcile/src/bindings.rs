//! Finds NAT bindings that no longer match the routes (dataplane.md §7).
//!
//! The kernel decides a flow's source NAT at its first packet. A flow that enters the IP tunnel keeps its source
//! address, and a flow that is routed normally may be masqueraded. A phone or a VPN keeps one UDP flow alive
//! indefinitely, so its conntrack entry must be deleted when a route starts or stops covering it. Its next packet then
//! gets the right binding.

use arctic_core::{model::Destination, routing::Forwarding, wire::ip::TCP};
use arctic_host::kernel::{Family, FlowFilter, MarkMask, TrackedFlow, alias_network};
use std::{net::IpAddr, sync::Arc};

/// Returns a filter that selects the conntrack entries to delete after a route change. It selects a non-TCP flow that uses the IP
/// tunnel although no route in `tunnelled` matches it any more, or that is still masqueraded although a route should now send it
/// through the tunnel. It also selects a flow from an alias that is forwarded without masquerading, because it began while the rules were
/// missing.
pub(super) fn stale(
    mask: MarkMask,
    tunnelled: Arc<Forwarding>,
    is_direct: impl Fn(IpAddr, Destination) -> bool + Send + 'static,
) -> FlowFilter {
    Box::new(move |flow: &TrackedFlow| {
        let TrackedFlow { source, dest, protocol, ports, .. } = *flow;
        let to_server = Destination { ip: dest, protocol, port: ports.map(|(_, port)| port) };
        let to_client = Destination { ip: source, protocol, port: ports.map(|(port, _)| port) };
        let is_routed = |from, to| tunnelled.route_for(from, to, None).is_some() && !is_direct(from, to);
        let is_alias = alias_network(Family::of(source)).contains(&source);
        if flow.protocol == TCP {
            false
        } else if is_alias && !flow.is_masqueraded {
            !is_for_host(mask, flow)
        } else if flow.mark & mask.bits() == mask.carried() {
            // Check both directions, because after a conntrack flush the first packet seen may have been the server's.
            let may_be_routed = |from, to| is_routed(from, to) || tunnelled.route_of_interfaces_for(from, to).is_some();
            !may_be_routed(source, to_server) && !may_be_routed(dest, to_client)
        } else {
            // The entry of an alias must stay, or another client could get the port to which the server still sends.
            flow.is_masqueraded && !is_alias && is_routed(source, to_server)
        }
    })
}

/// Returns a filter for the conntrack entry of every flow that uses the IP tunnel, for use when Arctic's firewall rules
/// are removed.
pub fn bound_to_tunnel(mask: MarkMask) -> FlowFilter {
    stale(mask, Arc::default(), |_, _| false)
}

/// Returns a filter for the entries of proxied connections, which end with the agent. A client that connected from the same port
/// again would reuse such an entry, which no masquerading applies to.
pub(super) fn of_proxy(mask: MarkMask) -> FlowFilter {
    Box::new(move |flow: &TrackedFlow| {
        flow.is_proxied || flow.protocol == TCP && mask.services().contains(&mask.number(flow.mark))
    })
}

/// Selects the flows that this host has delivered from an alias.
pub(super) fn from_aliases(mask: MarkMask) -> FlowFilter {
    Box::new(move |flow: &TrackedFlow| {
        (flow.is_masqueraded || is_for_host(mask, flow))
            && alias_network(Family::of(flow.source)).contains(&flow.source)
    })
}

/// Returns whether the rules have noted that a flow from an alias ends on this host.
fn is_for_host(mask: MarkMask, flow: &TrackedFlow) -> bool {
    flow.mark & mask.bits() == mask.tunnel_bit()
}

#[cfg(test)]
mod tests {
    use super::*;
    use arctic_core::{
        model::{PeerId, Rng, Route, Service, ServiceBody, ServiceId, UnixTime},
        wire::ip::UDP,
    };

    #[test]
    fn the_entry_of_an_alias_is_deleted_only_if_it_is_not_masqueraded() {
        let (now, rng, mask) = (UnixTime::from_ms(1), &mut Rng::from_seed([1; 32]), MarkMask::default());
        let (dest_cidr, ports) = ("10.9.0.0/16".parse().ok(), Default::default());
        let mut body = ServiceBody::plain("s", PeerId::mint(now, rng), PeerId::mint(now, rng), now);
        body.routes.push(Route {
            id: 1,
            source_cidr: None,
            dest_cidr,
            priority: 1,
            version: 1,
            created_at: now,
            ports,
        });
        let service = Service { id: ServiceId::mint(now, rng), version: 1, body };
        let is_stale = stale(mask, Forwarding::new(1, [].into(), [].into(), &[service]).into(), |_, _| false);
        for (is_masqueraded, mark) in [(false, 0), (true, 0), (false, mask.carried()), (true, mask.carried())] {
            let (source, dest) = ([251, 97, 128, 1].into(), [10, 9, 0, 2].into());
            let flow = TrackedFlow {
                protocol: UDP,
                source,
                dest,
                ports: Some((5060, 5060)),
                is_masqueraded,
                mark,
                is_proxied: false,
            };
            assert_eq!(is_stale(&flow), !is_masqueraded, "{flow:?}");
        }
    }
}
