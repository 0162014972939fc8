//! How the stored list of guests changes. Only a new route for everything adds to it.

use super::ClientNetwork;
use arctic_core::routing::overlap;
use arctic_host::kernel::Family;
use arctic_store::{Guest, GuestList};
use ipnet::IpNet;

pub(super) fn covers(sources: &[IpNet], network: IpNet) -> bool {
    sources.iter().any(|source| source.contains(&network))
}

fn includes(guest: &Guest, client: &ClientNetwork) -> bool {
    guest.interface == client.interface && guest.within.contains(&client.network)
}

fn guest_of(client: &ClientNetwork) -> Guest {
    Guest { interface: client.interface.clone(), within: client.network }
}

pub(super) fn exempts(list: &GuestList, client: &ClientNetwork) -> bool {
    list.guests.iter().any(|guest| includes(guest, client))
}

/// Records that the routes for everything now have these `sources`. Of the host's `networks`, the firewall keeps the `closed`
/// ones out of the tunnel. They become guests, unless an earlier route has covered them.
pub(super) fn decide(list: &mut GuestList, sources: Vec<IpNet>, networks: &[ClientNetwork], closed: &[ClientNetwork]) {
    let earlier = std::mem::replace(&mut list.decided, sources);
    list.guests.retain(|guest| list.decided.iter().any(|source| overlap(*source, guest.within)));
    let is_new = |network| covers(&list.decided, network) && !covers(&earlier, network);
    list.guests.extend(closed.iter().filter(|client| is_new(client.network)).map(guest_of));

    // An interface that has only guests keeps its exemption when its addresses change.
    for within in Family::BOTH.map(Family::everything).into_iter().filter(|family| is_new(*family)) {
        for Guest { interface, .. } in list.guests.clone() {
            let whole = Guest { interface, within };
            let has_family = networks.iter().any(|client| includes(&whole, client));
            let on_interface = networks.iter().filter(|client| client.interface == whole.interface);
            if on_interface.filter(|client| includes(&whole, client) || !has_family).all(|client| exempts(list, client))
            {
                list.guests.retain(|guest| guest.interface != whole.interface || !within.contains(&guest.within));
                list.guests.push(whole);
            }
        }
    }
}

/// Ends the exemption of `joined`. Of its interface, only the other present `networks` stay exempt.
pub(super) fn admit(list: &mut GuestList, joined: &ClientNetwork, networks: &[ClientNetwork]) {
    for guest in std::mem::take(&mut list.guests) {
        let mut others = networks.iter().filter(|client| includes(&guest, client) && *client != joined);
        if includes(&guest, joined) {
            list.guests.extend(others.map(guest_of));
        } else if guest.interface != joined.interface || others.next().is_some() {
            list.guests.push(guest);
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
        decide(&mut list, vec![Family::V4.everything()], &networks, &[]);
        decide(&mut list, both(), &networks, &networks);
        assert_eq!(list.guests, []);

        decide(&mut list, vec![], &networks, &[]);
        decide(&mut list, both(), &networks, &networks);
        assert!(exempts(&list, &networks[0]), "a route that is deleted and added again is decided again");
    }

    #[test]
    fn an_interface_stays_exempt_with_new_addresses_until_it_is_admitted() {
        let networks = [on("guest", "10.2.0.0/24")];
        let mut list = GuestList::default();
        decide(&mut list, both(), &networks, &networks);
        assert!(exempts(&list, &on("guest", "10.3.0.0/24")) && exempts(&list, &on("guest", "fd03::/64")));
        assert!(!exempts(&list, &on("lan", "10.2.0.0/24")));

        admit(&mut list, &networks[0], &networks);
        assert_eq!(list.guests, []);
    }

    #[test]
    fn a_guest_does_not_exempt_another_network_of_its_interface() {
        let networks = [on("lan", "10.1.0.0/24"), on("lan", "10.2.0.0/24")];
        let mut mixed = GuestList::default();
        decide(&mut mixed, both(), &networks, &networks[1..]);
        assert_eq!(mixed.guests, [guest_of(&networks[1])]);

        let mut joined = GuestList::default();
        decide(&mut joined, both(), &networks, &networks);
        admit(&mut joined, &networks[0], &networks);
        assert_eq!(joined, mixed);
    }
}
