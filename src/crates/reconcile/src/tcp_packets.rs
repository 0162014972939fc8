//! Decides whether this host carries TCP as packets, and reports the services for which that does not work (dataplane.md §3).

use super::{
    desired::{Compiled, Desired, Skipped, lacks_feature},
    inline::routed_services,
    status::Reconciler,
};
use arctic_cluster::license::IP_TUNNEL;

/// Lets the engines carry TCP as packets if this host can. Every peer with a route accepts such packets, because any service
/// may meet a connection that the proxy cannot take.
pub(super) fn complete(compiled: &mut Compiled, desired: &Desired, has_labels: bool) {
    let is_licensed = desired.features.allows(IP_TUNNEL);
    if has_labels && is_licensed && routed_services(compiled).next().is_some() {
        compiled.forwarding.carries_tcp_packets = true;
        compiled.forwarding.tcp_as_packets.clone_from(&desired.tcp_as_packets);
    }
    for id in compiled.forwarding.services.keys().filter(|id| desired.tcp_as_packets.contains(id)) {
        let effect =
            if compiled.outgoing.contains(id) { "TCP is left to the proxy" } else { "TCP packets are dropped" };
        let skipped = if !is_licensed {
            lacks_feature(format!("the license does not include the feature {IP_TUNNEL}, so {effect}"))
        } else if !has_labels {
            Skipped::failed("ENGINE_UNAVAILABLE", format!("the kernel lacks CONFIG_NF_CONNTRACK_LABELS, so {effect}"))
        } else {
            continue;
        };
        compiled.skipped.insert((*id, Reconciler::Iptun), skipped);
    }
}
