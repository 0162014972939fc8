//! Explains why a route does or does not match a packet, and why one route takes precedence over another.

use super::CompiledRoute;
use crate::model::words;
use std::net::IpAddr;

words! {
    /// Why a route does not match a packet.
    pub enum Mismatch {
        SourceOutside, "SOURCE_OUTSIDE", "the source address is outside the route's source_cidr";
        DestOutside, "DEST_OUTSIDE", "the destination address is outside the route's dest_cidr";
        /// The route does not match because the destination is in a local network of this host. A route for a wider
        /// prefix does not capture the traffic to such a network.
        OwnNetwork, "OWN_NETWORK", "the destination is in a local network of this host, which a wider route does not capture";
        OtherFamily, "OTHER_FAMILY", "the route is for the other address family";
        OtherInterface, "OTHER_INTERFACE", "the packet does not arrive on the service's interface";
        OtherPorts, "OTHER_PORTS", "the protocol or the destination port is not among the route's ports";
    }
}

words! {
    /// The criterion by which one route takes precedence over another route that matches the same packet. The texts
    /// describe the winning route, and cite the numbered precedence rules of dataplane.md §6.
    pub enum Criterion {
        Interface, "it belongs to the interface on which the packet arrives (route precedence rule 1)";
        Written, "an operator wrote it, and the other route is automatic (route precedence rule 1)";
        Cidrs, "a route with both CIDRs beats one with only a source, which beats one with only a destination \
             (route precedence rule 2)";
        SourceLength, "its source prefix is longer (route precedence rule 3)";
        DestLength, "its destination prefix is longer (route precedence rule 4)";
        Ports, "it matches fewer protocols and ports (route precedence rule 4)";
        Priority, "its priority is higher (route precedence rule 5)";
        Ids, "the routes are otherwise equal, and its service id and route id sort first (route precedence rule 6)";
    }
}

impl CompiledRoute {
    /// Returns why this route does not match a packet's addresses and interface, or `None` if it matches them.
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

    /// Returns the criterion by which this route takes precedence over `other`. This route must be the preferred one.
    pub fn preferred_by(&self, other: &CompiledRoute) -> Criterion {
        let ranks = self.rank().into_iter().zip(other.rank());
        let differing = Criterion::ALL.into_iter().zip(ranks).find(|(_, (ours, theirs))| ours < theirs);
        differing.map_or(Criterion::Ids, |(criterion, _)| criterion)
    }
}
