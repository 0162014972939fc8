//! Why a route takes a packet, or does not: the total order, told criterion by criterion.

use super::CompiledRoute;
use crate::model::words;
use std::net::IpAddr;

words! {
    /// Why a route does not match a packet.
    pub enum Mismatch {
        SourceOutside, "SOURCE_OUTSIDE", "the source is outside its source_cidr";
        DestOutside, "DEST_OUTSIDE", "the destination is outside its dest_cidr";
        /// The route covers that network without naming it.
        OwnNetwork, "OWN_NETWORK", "the destination is in a network of this host, which only a route for it takes";
        OtherFamily, "OTHER_FAMILY", "it is of the other address family";
        OtherInterface, "OTHER_INTERFACE", "the packet does not enter by its interface";
    }
}

words! {
    /// What decides between two routes that match the same packet, by the rules of dataplane.md §6: what the preferred
    /// route has before the other one.
    pub enum Criterion {
        Interface, "it is of the interface by which the packet enters (rule 1)";
        Cidrs, "it names more: both CIDRs before the source alone before the destination alone (rule 2)";
        SourceLength, "its source prefix is longer (rule 3)";
        DestLength, "its destination prefix is longer (rule 4)";
        Priority, "its priority is higher (rule 5)";
        Ids, "all else is equal and its ids come first (rule 6)";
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
