use super::*;
use arctic_core::{
    model::ServiceId,
    routing::{CompiledRoute, Forwarding, NextHop},
};
use proptest::prelude::*;

const NOW: UnixTime = UnixTime::from_secs(1);

fn peer(n: u8) -> PeerId {
    PeerId::from_bytes([n; 16])
}

/// Returns the store of peer 0.
fn stored(offers: &[(u8, IpNet)]) -> Stored<'static> {
    let mut stored = Stored { spare: 100, ..Stored::default() };
    stored.records.entry(peer(0)).or_default().site.accept_routes = true;
    for (n, network) in offers {
        stored.records.entry(peer(*n)).or_default().site.advertise.push(*network);
    }
    stored.state.record = stored.records[&peer(0)].clone();
    stored
}

fn network() -> impl Strategy<Value = IpNet> {
    (0..64u8, 17..=24u8).prop_map(|(third, length)| IpNet::new_assert([10, 0, third, 0].into(), length).trunc())
}

proptest! {
    #[test]
    fn offers_are_routed_as_by_a_longest_prefix_table(
        offers in prop::collection::vec((0..5u8, network()), 0..12),
        down in prop::collection::btree_set(1..5u8, 0..3),
        has_default_route in any::<bool>(),
    ) {
        let Planned { services, state, .. } = stored(&offers).plan(peer(0), &Host::default(), NOW);
        let with_id = |(n, body)| Service { id: ServiceId::from_bytes([n; 16]), version: 1, body };
        let mut services = Vec::from_iter((1..).zip(services.create).map(with_id));
        let ids = down.iter().map(|n| peer(*n)).collect();
        state.site.yield_to_wider_offers(peer(0), &mut services, &ids, &|_, _| false);
        let mut routes = Vec::from_iter(services.iter().flat_map(CompiledRoute::of));
        if let Some(model) = routes.first().filter(|_| has_default_route) {
            routes.push(CompiledRoute { automatic: false, dest: Some(IpNet::default()), ..model.clone() });
        }
        let mut forwarding = Forwarding::with_routes(routes);
        forwarding.own_networks = state.site.left_out;

        for ip in (0..64).map(|third| IpAddr::from([10, 0, third, 9])) {
            let mut table = Vec::from_iter(offers.iter().filter(|(_, network)| network.contains(&ip)));
            table.sort_by_key(|(n, network)| (u8::MAX - network.prefix_len(), *n));
            // The host's own offer ends the search. Traffic waits for a peer that is down if nobody can stand in.
            let remote = || table.iter().take_while(|(n, _)| *n != 0);
            let expected = remote().find(|(n, _)| !down.contains(n)).or(remote().next());
            let route = forwarding.select(ip, ip, None).filter(|route| route.automatic);
            prop_assert_eq!(route.and_then(|route| route.dest), expected.map(|(_, network)| *network));
            if let Some((route, (n, _))) = route.zip(expected) {
                let service = services.iter().find(|service| service.id == route.service).unwrap();
                prop_assert!(service.body.targets().any(|target| target == peer(*n)));
            }
        }
    }
}

#[test]
fn a_machine_is_at_a_site_only_if_its_gateway_has_seen_it_there() {
    let [lan, vlan, address] =
        ["192.168.1.0/24", "10.1.0.0/24", "192.168.1.7/24"].map(|net| net.parse::<IpNet>().unwrap());
    let mut stored = stored(&[(1, lan), (1, vlan)]);
    let mut host = Host { attached: [lan].into(), addresses: vec![(2, address)], ..Host::default() };
    host.routing.default_hops.insert(NextHop { link: 2, gateway: None });
    assert_eq!(stored.plan(peer(0), &host, NOW).services.create.len(), 1, "a home network can have the same numbers");
    stored.records.get_mut(&peer(1)).unwrap().inside.insert(peer(0), address.addr());
    assert_eq!(stored.plan(peer(0), &host, NOW).services.create, []);
}

#[test]
fn a_route_that_fails_closed_yields_only_to_a_peer_that_knows_where_the_network_is() {
    let mut stored = stored(&[(1, "10.1.0.0/16".parse().unwrap()), (2, "10.1.2.0/24".parse().unwrap())]);
    stored.state.record.options.fail_closed = true;
    let with_id = |(n, body)| Service { id: ServiceId::from_bytes([n; 16]), version: 1, body };
    let services = Vec::from_iter((1..).zip(stored.plan(peer(0), &Host::default(), NOW).services.create).map(with_id));
    for informed in [BTreeSet::new(), [peer(1)].into()] {
        let mut services = services.clone();
        OwnSite::default()
            .yield_to_wider_offers(peer(0), &mut services, &[peer(2)].into(), &|peer, _| informed.contains(&peer));
        assert_eq!(services[1].body.routes.len(), 1 - informed.len());
    }
    stored.records.remove(&peer(2));
    let held = Stored { services: &services, ..stored }.plan(peer(0), &Host::default(), NOW).state.held;
    assert_eq!(held.unwrap().len(), 1, "the network of a deleted peer does not pass to the summary");
}

#[test]
fn a_server_routes_its_neighbour_in_a_vpn_but_not_a_namesake_in_another_private_network() {
    let [address, own, other] = ["10.8.0.1/24", "10.8.0.1/32", "10.8.0.2/32"].map(|net| net.parse::<IpNet>().unwrap());
    let mut stored = stored(&[(0, own), (1, other)]);
    stored.state.record.keep_addresses = true;
    let host = || Host { attached: [address.trunc()].into(), addresses: vec![(2, address)], ..Host::default() };
    let is_routed = |host: Host| !stored.plan(peer(0), &host, NOW).services.create.is_empty();

    assert!(!is_routed(host()));
    assert!(is_routed(Host { tunnels: [2].into(), ..host() }));
    assert!(is_routed(Host { proven: [(peer(1), Some(other.addr()))].into(), ..host() }));
}
