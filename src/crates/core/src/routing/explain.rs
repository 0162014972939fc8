//! Why a route takes a packet, or does not: the total order, told criterion by criterion.

use super::CompiledRoute;
use crate::model::words;
use std::net::IpAddr;

words! {
    /// Why a route does not match a packet.
    pub enum Mismatch {
        SourceOutside, "SOURCE_OUTSIDE", "the source address is outside the route's source_cidr";
        DestOutside, "DEST_OUTSIDE", "the destination address is outside the route's dest_cidr";
        /// The route covers that network without naming it.
        OwnNetwork, "OWN_NETWORK", "the destination is in a local network of this host, which a wider route does not capture";
        OtherFamily, "OTHER_FAMILY", "the route is for the other address family";
        OtherInterface, "OTHER_INTERFACE", "the packet does not arrive on the service's interface";
    }
}

words! {
    /// What decides between two routes that match the same packet, by the rules of dataplane.md §6: what the preferred
    /// route has before the other one.
    pub enum Criterion {
        Interface, "it belongs to the interface on which the packet arrives (rule 1)";
        Cidrs, "a route with both CIDRs beats one with only a source, which beats one with only a destination (rule 2)";
        SourceLength, "its source prefix is longer (rule 3)";
        DestLength, "its destination prefix is longer (rule 4)";
        Priority, "its priority is higher (rule 5)";
        Ids, "the routes are otherwise equal, and its ids sort first (rule 6)";
    }
}

impl CompiledRoute {
    /// Why this route does not match, if it does not.
    pub fn mismatch(&self, source: IpAddr, dest: IpAddr, interface: Option<&str>) -> Option<Mismatch> {
        let family = self.source.or(self.dest).is_none_or(|n| n.addr().is_ipv4() == dest.is_ipv4());
        if !family {
            Some(Mismatch::OtherFamily)
        } else if self.interface.as_deref().is_some_and(|i| Some(i) != interface) {
            Some(Mismatch::OtherInterface)
        } else if self.source.is_some_and(|n| !n.contains(&source)) {
            Some(Mismatch::SourceOutside)
        } else if self.dest.is_some_and(|n| !n.contains(&dest)) {
            Some(Mismatch::DestOutside)
        } else {
            None
        }
    }

    /// By what this route comes before `other`, which it does.
    pub fn preferred_by(&self, other: &CompiledRoute) -> Criterion {
        let ranks = self.rank().into_iter().zip(other.rank());
        let differing = Criterion::ALL.into_iter().zip(ranks).find(|(_, (ours, theirs))| ours != theirs);
        differing.map_or(Criterion::Ids, |(criterion, _)| criterion)
    }
}
