//! How the stored list of guests changes. Only a new route for everything adds to it.

use super::ClientNetwork;
use crate::store::{Guest, GuestList};
use arctic_core::routing::overlap;
use arctic_host::kernel::Family;
use ipnet::IpNet;

pub(super) fn covers(sources: &[IpNet], network: IpNet) -> bool {
    sources.iter().any(|source| source.contains(&network))
}

impl Guest {
    fn has(&self, client: &ClientNetwork) -> bool {
        self.interface == client.interface && self.within.contains(&client.network)
    }

    fn only(client: &ClientNetwork) -> Self {
        Self { interface: client.interface.clone(), within: client.network }
    }
}

impl GuestList {
    pub(super) fn exempts(&self, client: &ClientNetwork) -> bool {
        self.guests.iter().any(|guest| guest.has(client))
    }

    /// Records that the routes for everything now have these `sources`. Of the host's `networks`, the firewall keeps the `closed`
    /// ones out of the tunnel. They become guests, unless an earlier route has covered them.
    pub(super) fn decide(&mut self, sources: Vec<IpNet>, networks: &[ClientNetwork], closed: &[ClientNetwork]) {
        let earlier = std::mem::replace(&mut self.decided, sources);
        self.guests.retain(|guest| self.decided.iter().any(|source| overlap(*source, guest.within)));
        let is_new = |network| covers(&self.decided, network) && !covers(&earlier, network);
        self.guests.extend(closed.iter().filter(|client| is_new(client.network)).map(Guest::only));

        // An interface that has only guests keeps its exemption when its addresses change.
        for within in Family::BOTH.map(Family::everything).into_iter().filter(|family| is_new(*family)) {
            for Guest { interface, .. } in self.guests.clone() {
                let whole = Guest { interface, within };
                let has_family = networks.iter().any(|client| whole.has(client));
                let on_interface = networks.iter().filter(|client| client.interface == whole.interface);
                if on_interface.filter(|client| whole.has(client) || !has_family).all(|client| self.exempts(client)) {
                    self.guests.retain(|guest| guest.interface != whole.interface || !within.contains(&guest.within));
                    self.guests.push(whole);
                }
            }
        }
    }

    /// Ends the exemption of `joined`. Of its interface, only the other present `networks` stay exempt.
    pub(super) fn admit(&mut self, joined: &ClientNetwork, networks: &[ClientNetwork]) {
        for guest in std::mem::take(&mut self.guests) {
            let mut others = networks.iter().filter(|client| guest.has(client) && *client != joined);
            if guest.has(joined) {
                self.guests.extend(others.map(Guest::only));
            } else if guest.interface != joined.interface || others.next().is_some() {
                self.guests.push(guest);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn on(interface: &str, network: &str) -> ClientNetwork {
        ClientNetwork { interface: interface.to_owned(), network: network.parse().unwrap() }
    }

    fn both() -> Vec<IpNet> {
        Family::BOTH.map(Family::everything).into()
    }

    #[test]
    fn a_further_route_exempts_no_network_that_is_already_carried() {
        let networks = [on("lan", "10.1.0.0/24")];
        let mut list = GuestList::default();
        list.decide(vec![Family::V4.everything()], &networks, &[]);
        list.decide(both(), &networks, &networks);
        assert_eq!(list.guests, []);

        list.decide(vec![], &networks, &[]);
        list.decide(both(), &networks, &networks);
        assert!(list.exempts(&networks[0]), "a route that is deleted and added again is decided again");
    }

    #[test]
    fn an_interface_stays_exempt_with_new_addresses_until_it_is_admitted() {
        let networks = [on("guest", "10.2.0.0/24")];
        let mut list = GuestList::default();
        list.decide(both(), &networks, &networks);
        assert!(list.exempts(&on("guest", "10.3.0.0/24")) && list.exempts(&on("guest", "fd03::/64")));
        assert!(!list.exempts(&on("lan", "10.2.0.0/24")));

        list.admit(&networks[0], &networks);
        assert_eq!(list.guests, []);
    }

    #[test]
    fn a_guest_does_not_exempt_another_network_of_its_interface() {
        let networks = [on("lan", "10.1.0.0/24"), on("lan", "10.2.0.0/24")];
        let mut mixed = GuestList::default();
        mixed.decide(both(), &networks, &networks[1..]);
        assert_eq!(mixed.guests, [Guest::only(&networks[1])]);

        let mut joined = GuestList::default();
        joined.decide(both(), &networks, &networks);
        joined.admit(&networks[0], &networks);
        assert_eq!(joined, mixed);
    }
}
