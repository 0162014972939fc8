//! Tests of how the tunnel detects a dead path and finds another, and of what that costs.

use super::{
    network::{MAIN_PORT, Network, secs, sized},
    *,
};

const SEEDS: std::ops::Range<u8> = 0..20;

fn is_to_first(_: SocketAddr, to: SocketAddr) -> bool {
    to.ip() == ip("192.0.2.1")
}

#[test]
fn a_dead_path_is_noticed_within_2_s_while_traffic_waits() {
    for (seed, drops) in SEEDS.flat_map(|seed| [(seed, (|_, _| true) as fn(_, _) -> _), (seed, is_to_first)]) {
        let mut network = Network::started(seed, |_| {});
        network.send_for(0, 100, secs(3.0 + f64::from(seed) / 20.0));
        network.drops = drops;
        let took = network.send_until(0, 100, |network| network.path(0).is_none());
        assert!(took <= secs(2.0), "seed {seed}: {took:?}");
    }
}

#[test]
fn loss_and_a_long_rtt_do_not_move_the_path() {
    for seed in SEEDS {
        let round_trip = secs(f64::from(seed) * 0.04);
        let mut network = Network::started(seed, |network| network.round_trip = round_trip);
        network.loss_percent = 5;
        let end = network.now + secs(60.0);
        network
            .send_until(0, 100, |network| network.now >= end || network.path(0).is_some_and(|path| path.is_fallback));
        assert!(network.now >= end, "seed {seed}");
    }
}

#[test]
fn a_stuck_nat_entry_is_avoided_by_a_fresh_port_until_it_is_gone() {
    for (seed, from) in SEEDS.zip([0, 1].into_iter().cycle()) {
        let mut network = Network::started(seed, |network| network.hosts[0].nat_port = Some(30_000));
        network.drops = |from, to| from.port() == 30_000 || to.port() == 30_000;
        let took = network.time_to_deliver(from);
        assert!(took <= secs(5.0), "seed {seed}: {took:?}");
        network.send_for(from, 100, secs(5.0));
        assert!(network.is_direct() && network.hosts[0].sessions.uses_spare_port(), "seed {seed}");
        network.pass(secs(100.0));
        assert!(network.time_to_deliver(1) <= secs(0.2) && !network.is_silent(0), "seed {seed}");
        network.drops = |_, _| false;
        network.pass(secs(300.0));
        assert!(network.is_direct() && !network.hosts[0].sessions.uses_spare_port(), "seed {seed}");
    }
}

#[test]
fn traffic_follows_the_default_route_to_another_uplink_within_3_s() {
    for seed in SEEDS {
        let mut network = Network::started(seed, |network| network.has_tcp = false);
        network.hosts[0].address = ip("198.51.100.1");
        let took = network.time_to_deliver(0);
        assert!(took <= secs(3.0), "seed {seed}: {took:?}");
    }
}

#[test]
fn traffic_flows_within_5_s_of_a_restart_of_either_host_if_one_is_behind_nat() {
    for seed in 0..80 {
        let (restarts, from) = (usize::from(seed % 2), usize::from(seed / 2 % 2));
        let mut network = Network::started(seed, |network| network.hosts[0].nat_port = Some(30_000));
        network.hosts[restarts].is_running = false;
        let away = secs([0.0, 3.0, 35.0, 200.0][usize::from(seed / 4 % 4)] + f64::from(seed) / 80.0);
        if from == restarts {
            network.pass(away);
        } else {
            network.send_for(from, 100, away);
        }
        if restarts == 0 {
            network.hosts[0].nat_port = Some(30_001);
        }
        network.start(restarts);
        let took = network.time_to_deliver(from);
        assert!(took <= secs(5.0), "seed {seed}: {took:?}");
        network.send_for(from, 100, secs(3.0));
        assert!(network.is_direct(), "seed {seed}");
    }
}

#[test]
fn blocked_udp_is_bridged_and_reported_until_it_works_again() {
    for seed in 0..6 {
        let mut network = Network::started(seed, |_| {});
        network.drops = if seed % 2 == 0 { |_, _| true } else { is_to_first };
        let took = network.time_to_deliver(1);
        assert!(took <= secs(5.0), "seed {seed}: {took:?}");
        network.send_for(1, 100, secs(12.0));
        network.hosts[0].delivered.clear();
        network.send_for(1, 100, secs(130.0));
        assert!(network.hosts[0].delivered.len() >= 2600, "seed {seed}: the search has cost packets");
        for host in 0..2 {
            assert!(network.is_silent(host) && network.path(host).is_some_and(|path| path.is_fallback), "seed {seed}");
        }
        network.drops = |_, _| false;
        let took = network.send_until(1, 100, |n| n.is_direct() && !n.is_silent(0) && !n.is_silent(1));
        assert!(took <= secs(6.0), "seed {seed}: {took:?}");
        assert_eq!(network.hosts[1].sessions.in_need_of_bridge(network.now).count(), 0);
    }
}

#[test]
fn a_firewall_that_passes_only_handshakes_is_bridged() {
    for (seed, from) in (0..6).zip([0, 1].into_iter().cycle()) {
        let mut network = Network::started(seed, |_| {});
        network.passes_only_handshakes = true;
        let took = network.time_to_deliver(from);
        assert!(took <= secs(10.0), "seed {seed}: {took:?}");
        network.send_for(from, 100, secs(20.0));
        network.hosts[1 - from].delivered.clear();
        network.send_for(from, 100, secs(300.0));
        let delivered = network.hosts[1 - from].delivered.len();
        assert!(delivered >= 6000 * 95 / 100, "seed {seed}: {delivered} of 6000");
        network.passes_only_handshakes = false;
        network.send_for(from, 100, secs(125.0));
        assert!(network.is_direct(), "seed {seed}");
    }
}

#[test]
fn a_relayed_peer_is_silent_only_while_its_relay_is_dead() {
    for seed in SEEDS {
        let mut network = Network::started(seed, |network| {
            (network.is_relayed, network.drops) = (true, |_, _| true);
            network.hosts[1].is_released = seed % 2 == 1;
        });
        assert!(network.time_to_deliver(0) <= secs(0.2) && !network.is_silent(0), "seed {seed}");
        network.has_tcp = false;
        network.send_until(0, 100, |network| network.is_silent(0));
        network.has_tcp = true;
        assert!(network.time_to_deliver(0) <= secs(3.0), "seed {seed}");
        network.send_for(0, 100, secs(3.0));
        assert!(!network.is_silent(0), "seed {seed}");
    }
}

#[test]
fn a_released_peer_is_not_led_onto_a_bridge_that_it_would_never_leave() {
    let mut network = Network::started(1, |network| network.hosts[1].is_released = true);
    network.drops = |_, _| true;
    network.send_for(0, 100, secs(60.0));
    assert!(network.hosts[1].delivered.is_empty() && network.is_silent(0));
    network.drops = |_, _| false;
    assert!(network.time_to_deliver(0) <= secs(3.0));
}

#[test]
fn a_peer_can_be_downgraded_and_upgraded() {
    for seed in SEEDS {
        let mut network = Network::started(seed, |_| {});
        for is_released in [true, false] {
            network.hosts[1].is_released = is_released;
            network.pass(secs(1.0));
            network.start(1);
            network.pass(secs(5.0));
            assert_eq!(network.path(0).map(|path| path.answers_probes), Some(!is_released), "seed {seed}");
            assert!(network.time_to_deliver(0) <= secs(0.2) && network.time_to_deliver(1) <= secs(0.2));
        }
    }
}

#[test]
fn a_clone_takes_no_traffic_from_the_original() {
    for seed in 0..4 {
        let mut network = Network::started(seed, |_| {});
        network.add_host(2, "192.0.2.3");
        network.hosts[2].is_released = seed % 2 == 1;
        network.start(2);
        for _ in 0..15 {
            network.send(2, &sized(100));
            network.send_for(0, 100, secs(10.0));
            network.pass(secs(10.0));
        }
        let delivered: Vec<_> = network.hosts.iter().map(|host| host.delivered.len()).collect();
        assert_eq!(delivered, [0, 3000, 0], "seed {seed}");
    }
}

#[test]
fn a_restarted_peer_is_answered_at_once_at_another_of_its_endpoints() {
    let mut network = Network::started(0, |_| {});
    let endpoints = vec![ip("192.0.2.2"), ip("192.0.2.3")];
    network.act(0, |sessions, peer, now, out| sessions.set_addresses(peer, endpoints, now, out));
    network.hosts[1].address = ip("192.0.2.3");
    network.start(1);
    assert!(network.time_to_deliver(1) <= secs(0.5));
}

#[test]
fn only_released_peers_see_an_announcement_in_mac2() {
    for (seed, is_released) in SEEDS.flat_map(|seed| [(seed, false), (seed, true)]) {
        let mut network = Network::started(seed, |network| network.hosts[1].is_released = is_released);
        network.pass(secs(300.0));
        let is_marked = |datagram: &Vec<u8>| datagram[0] < 3 && !datagram.ends_with(&[0; 16]);
        assert_eq!(network.captured.iter().any(is_marked), is_released, "seed {seed}");
    }
}

#[test]
fn an_idle_tunnel_costs_less_than_1_5_mb_a_day() {
    type Prepare = fn(&mut Network);
    let cases: [(&str, Prepare); 6] = [
        ("two public hosts", |_| {}),
        ("one host behind NAT", |network| network.hosts[0].nat_port = Some(30_000)),
        ("behind NAT, with an MTU black hole", |n| (n.hosts[0].nat_port, n.mtu) = (Some(30_000), 1300)),
        ("behind NAT, with a released peer", |n| (n.hosts[0].nat_port, n.hosts[1].is_released) = (Some(30_000), true)),
        ("on the spare port", |n| n.drops = |from, to| [from, to].map(|at| at.port()) == [MAIN_PORT; 2]),
        ("over TCP", |network| network.drops = |_, _| true),
    ];
    let costs = cases.map(|(name, prepare)| {
        let mut network = Network::started(1, prepare);
        let at_start = std::mem::take(&mut network.wire_bytes);
        network.pass(secs(3600.0));
        assert!(network.path(0).is_some(), "{name}");
        (name, at_start + 24 * network.wire_bytes)
    });
    println!("bytes a day: {costs:?}");
    assert!(costs.iter().all(|(_, bytes)| *bytes <= 1_500_000), "{costs:?}");
}
