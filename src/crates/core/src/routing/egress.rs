//! Chooses the interface by which the agent's own packets leave a host that has named uplinks.

use ipnet::IpNet;
use std::net::{IpAddr, Ipv6Addr};

/// An uplink that can be used.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct EgressLink {
    pub index: u32,
    /// The interface's addresses of the families for which it has a default route, best first.
    pub addresses: Vec<IpAddr>,
    /// Whether no IPv6 default route has a lower metric than this interface's.
    pub has_best_ipv6_route: bool,
}

/// The interfaces by which the agent's own packets may leave. The default value, for a host without uplinks, restricts nothing.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Egress {
    /// The usable uplinks with the preferred one first, or `None` if no uplink is named.
    pub links: Option<Vec<EgressLink>>,
    /// The networks that the host routes through other interfaces, such as its LAN. Peers there need no uplink.
    pub elsewhere: Vec<IpNet>,
}

impl Egress {
    /// Returns the uplinks that may carry a packet, best first, or `None` if the routing table decides. `elsewhere` must
    /// be in the form that [`IpNet::aggregate`] gives it.
    pub fn uplinks_to(&self, remote: IpAddr) -> Option<impl Iterator<Item = &EgressLink> + Clone> {
        let (links, remote) = (self.links.as_ref()?, remote.to_canonical());
        let network = self.elsewhere.get(self.elsewhere.partition_point(|net| net.broadcast() < remote));
        let is_near = remote.is_loopback() || network.is_some_and(|net| net.contains(&remote));
        let has_family = move |link: &&EgressLink| link.addresses.iter().any(|ip| ip.is_ipv4() == remote.is_ipv4());
        (!is_near).then(|| links.iter().filter(has_family))
    }

    /// Returns the interfaces by which to try a connection, best first. `None` stands for the routing table.
    pub fn interfaces_to(&self, remote: IpAddr) -> Vec<Option<u32>> {
        self.uplinks_to(remote).map_or(vec![None], |links| links.map(|link| Some(link.index)).collect())
    }

    /// Returns the index and the source address of each interface that may carry a packet, best first. Returns `None`
    /// if the routing table decides. A packet that has a source address leaves by the uplink of that address.
    pub fn exits(&self, remote: IpAddr, local: Option<IpAddr>) -> Option<impl Iterator<Item = (u32, IpAddr)>> {
        let remote = remote.to_canonical();
        let is_near = || remote.is_loopback() || self.elsewhere.iter().any(|net| net.contains(&remote));
        let links = self.links.as_ref().filter(|_| !is_near())?;
        let owner = local.and_then(|local| links.iter().find(|link| link.addresses.contains(&local)));
        let links = links.iter().filter(move |link| owner.is_none_or(|owner| owner.index == link.index));
        Some(links.filter_map(move |link| {
            let own = link.addresses.iter().find(|ip| ip.is_ipv4() == remote.is_ipv4())?;
            // With an IPv6 source address, Linux honours the chosen interface only if its route has the lowest metric. For any
            // other interface, leave the source address unspecified.
            let must_omit = own.is_ipv6() && !link.has_best_ipv6_route;
            Some((link.index, if must_omit { Ipv6Addr::UNSPECIFIED.into() } else { local.unwrap_or(*own) }))
        }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn packets_leave_only_by_uplinks_unless_their_destination_has_its_own_route() {
        let ip = |text: &str| text.parse::<IpAddr>().unwrap();
        let link = |index, all: &[&str]| EgressLink {
            index,
            has_best_ipv6_route: true,
            addresses: all.iter().map(|text| ip(text)).collect(),
        };
        let links = Some(vec![link(7, &["10.0.7.2"]), link(8, &["10.0.8.2", "2001:db8::2"])]);
        let egress = Egress { links, elsewhere: vec!["192.168.0.0/16".parse().unwrap()] };
        let exits = |egress: &Egress, remote, local: Option<&str>| {
            egress.exits(ip(remote), local.map(ip)).map(|exits| exits.map(|(index, _)| index).collect::<Vec<_>>())
        };
        let routes = (0..1000).flat_map(|n| [format!("fd00:{n}::/48"), format!("10.{}.{}.0/25", n % 250, n / 250)]);
        let elsewhere = IpNet::aggregate(&routes.map(|text| text.parse().unwrap()).collect());
        let routed = Egress { elsewhere, ..egress.clone() };
        for near in ["10.0.0.0", "10.249.3.127", "fd00:999::1", "::ffff:127.0.0.1"] {
            assert_eq!(routed.interfaces_to(ip(near)), [None], "{near}");
        }
        assert_eq!(routed.interfaces_to(ip("10.9.1.128")), [Some(7), Some(8)]);
        assert_eq!(routed.interfaces_to(ip("fd00:9:1::")), [Some(8)]);
        assert_eq!(exits(&egress, "192.0.2.1", None), Some(vec![7, 8]));
        assert_eq!(exits(&egress, "192.0.2.1", Some("10.0.8.2")), Some(vec![8]));
        assert_eq!(exits(&egress, "2001:db8:1::1", None), Some(vec![8]));
        assert_eq!(exits(&egress, "192.168.1.1", None), None);
        assert_eq!(exits(&egress, "::ffff:127.0.0.1", None), None);
        assert_eq!(exits(&Egress { links: Some(vec![]), ..egress }, "192.0.2.1", None), Some(vec![]));
        assert_eq!(exits(&Egress::default(), "192.0.2.1", None), None);
    }
}
