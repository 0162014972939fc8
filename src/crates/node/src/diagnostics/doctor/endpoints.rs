//! Warns if the cluster would fall apart when this host's address changes.

use super::Doctor;
use arctic_cluster::membership::PeerRow;
use arctic_core::{
    model::{Check, Endpoint, Finding},
    routing::is_site_private,
};
use std::{collections::BTreeSet, net::IpAddr};

impl Doctor {
    /// Reports a host that its members behind NAT can find only at one literal address, and through no other member.
    pub(super) fn single_address_check(&self, peers: &[PeerRow]) -> Option<Check> {
        let own = self.local.identity()?.peer_id;
        let endpoints = &peers.iter().find(|peer| peer.peer_id == own)?.body.as_ref()?.endpoints;
        // A host that has only invited restricted members lists no endpoints, because it learns none from them.
        let address = if endpoints.is_empty() {
            "the address in their invitation".to_owned()
        } else {
            sole_address(endpoints)?.to_string()
        };
        let members = || peers.iter().filter(|peer| peer.trusted).map(|peer| peer.peer_id);
        // A neighbour that this host reaches at a private address is no way in for other sites.
        let is_way_in = |at: Endpoint| !self.health.is_dialled_from_outside() || !at.ip().is_some_and(is_site_private);
        let has_second_way = members().filter_map(|peer| self.health.dialled_endpoint(peer)).any(is_way_in);
        if has_second_way || !members().any(|peer| self.health.is_behind_nat(peer)) {
            return None;
        }
        let cause = format!(
            "the members behind NAT find the cluster only at {address}, and would be cut off if that address changed"
        );
        let fix =
            "Add a host name to this host's setting ADVERTISE_ENDPOINTS, or open Arctic's ports at a second site.";
        Some(Finding::new("member.endpoints", cause, fix).into())
    }
}

/// Returns the address on which all endpoints depend. One address of each family counts as one, because a line has both.
fn sole_address(endpoints: &[Endpoint]) -> Option<IpAddr> {
    let addresses: Vec<IpAddr> = endpoints.iter().map(Endpoint::ip).collect::<Option<_>>()?;
    let public = BTreeSet::from_iter(addresses.iter().copied().filter(|ip| !is_site_private(*ip)));
    let ipv4 = public.iter().filter(|ip| ip.is_ipv4()).count();
    public.first().or(addresses.first()).copied().filter(|_| ipv4 <= 1 && public.len() - ipv4 <= 1)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_name_or_a_second_public_address_is_another_way_in() {
        let sole = |list: &str| {
            let endpoints = Vec::from_iter(list.split(' ').map(|text| text.parse().unwrap()));
            sole_address(&endpoints).map(|ip| ip.to_string())
        };
        assert_eq!(sole("10.0.0.1 192.0.2.1 192.0.2.1:81 [2001:db8::1]").as_deref(), Some("192.0.2.1"));
        assert_eq!([sole("192.0.2.1 office.example"), sole("192.0.2.1 198.51.100.1")], [None, None]);
    }
}
