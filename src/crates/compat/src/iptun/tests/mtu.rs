//! Tests of path MTU discovery and of ECN.

use super::{
    network::{Network, secs, sized},
    *,
};
use arctic_transport::iptun::packet::Ecn;

const OVERHEAD_BYTES: usize = 60;

fn has_settled_at(network: &Network, outer: usize) -> bool {
    let inner = (outer - OVERHEAD_BYTES).min(INNER_MTU.into());
    network.path(0).is_some_and(|path| path.is_mtu_settled && usize::from(path.mtu) == inner)
}

#[test]
fn probes_find_the_exact_mtu_of_a_black_hole_and_every_size_still_arrives() {
    for seed in 0..14 {
        let mtu = 900 + 45 * usize::from(seed);
        let mut network = Network::started(seed, |network| network.mtu = mtu);
        assert!(has_settled_at(&network, mtu), "{mtu}: {:?}", network.path(0));
        let advertised = (mtu - OVERHEAD_BYTES).clamp(1280, 1420) as u16;
        assert_eq!(network.hosts[0].sessions.mtu(id(2)), Some(advertised));
        let packets: Vec<_> = (700..=1420).map(sized).collect();
        packets.iter().for_each(|packet| network.send(0, packet));
        network.pass(secs(0.2));
        assert!(network.hosts[1].delivered == packets, "{mtu}");
    }
}

#[test]
fn the_mtu_falls_within_seconds_under_traffic_and_rises_again() {
    for seed in 0..20 {
        let mut network = Network::started(seed, |_| {});
        network.send_for(0, 1400, secs(3.0 + f64::from(seed) / 10.0));
        network.mtu = 1350;
        network.pass(network.round_trip);
        network.hosts[1].delivered.clear();
        let took = network.send_until(0, 1400, |network| !network.hosts[1].delivered.is_empty());
        assert!(took <= secs(3.5), "seed {seed}: {took:?}");
        assert!(network.send_until(0, 1400, |network| has_settled_at(network, 1350)) <= secs(4.0), "seed {seed}");
        network.mtu = 1500;
        assert!(network.send_until(0, 1280, |network| has_settled_at(network, 1500)) <= secs(10.0), "seed {seed}");
    }
}

#[test]
fn an_idle_path_is_probed_again_on_demand() {
    let mut network = Network::started(0, |_| {});
    for mtu in [1400, 1300, 1450, 1500] {
        network.mtu = mtu;
        network.act(0, |sessions, peer, now, out| sessions.probe_mtu(peer, now, out));
        network.pass(secs(4.0));
        assert!(has_settled_at(&network, mtu), "{mtu}: {:?}", network.path(0));
    }
}

#[test]
fn the_mtu_follows_what_the_kernel_knows() {
    let mut network = Network::started(0, |_| {});
    for (mtu, advertised) in [(1400, 1340), (1200, 1280), (1500, 1420)] {
        (network.mtu, network.kernel_mtu) = (mtu, mtu as u32);
        network.pass(secs(1.0));
        assert_eq!(network.hosts[0].sessions.mtu(id(2)), Some(advertised));
        network.hosts[1].delivered.clear();
        network.send(0, &sized(advertised.into()));
        network.pass(secs(0.2));
        assert_eq!(network.hosts[1].delivered, [sized(advertised.into())]);
    }
}

#[test]
fn neither_loss_nor_an_outage_lowers_the_mtu() {
    for seed in 0..10 {
        let mut network = Network::started(seed, |network| (network.loss_percent, network.has_tcp) = (10, false));
        for second in 0..120 {
            network.drops = if (60..70).contains(&second) { |_, _| true } else { |_, _| false };
            network.send(0, &sized(1000));
            network.pass(secs(1.0));
            assert_eq!(network.hosts[0].sessions.mtu(id(2)), Some(INNER_MTU), "seed {seed} after {second} s");
        }
    }
}

/// Overloads a line that carries 100 of the stream's packets in a second.
fn check_overloaded_line(restarts: bool) {
    for (seed, len, per_second) in [(1, 1228, 200), (2, 1228, 120), (3, 800, 400), (4, 1400, 200), (5, 300, 200)] {
        let mut network = Network::started(seed, |_| {});
        network.line = Some((100.0 * (usize::next_multiple_of(len, 16) + OVERHEAD_BYTES) as f64, 15_000.0));
        let mut delivered = 0;
        for second in 0..25 {
            if restarts && second == 1 {
                network.start(0);
            }
            let arrived = network.stream(len, per_second);
            delivered += if second >= 5 { arrived } else { 0 };
            assert_eq!(network.hosts[0].sessions.mtu(id(2)), Some(INNER_MTU), "seed {seed} after {second} s");
        }
        assert!(delivered >= 1900, "seed {seed}: {delivered} of 2000");
    }
}

#[test]
fn an_overloaded_line_keeps_its_mtu_and_delivers_what_fits() {
    check_overloaded_line(false);
}

#[test]
fn a_tunnel_that_starts_on_an_overloaded_line_delivers_what_fits() {
    check_overloaded_line(true);
}

#[test]
fn a_black_hole_is_found_on_a_line_that_was_overloaded() {
    let mut network = Network::started(1, |network| network.line = Some((130_000.0, 15_000.0)));
    (0..8).for_each(|_| _ = network.stream(1228, 200));
    network.mtu = 1350;
    assert!(network.send_until(0, 1400, |network| has_settled_at(network, 1350)) <= secs(8.0));
}

#[test]
fn lost_mtu_probes_cause_no_parity_but_lost_fragments_are_repaired() {
    let mut network = Network::started(1, |network| network.mtu = 1300);
    network.send_for(0, 1400, secs(60.0));
    assert_eq!(network.hosts[0].sessions.take_parity_bytes(), 0);
    network.loss_percent = 5;
    network.send_for(0, 1400, secs(30.0));
    network.hosts[1].delivered.clear();
    network.send_for(0, 1400, secs(100.0));
    let delivered = &network.hosts[1].delivered;
    assert!(delivered.iter().all(|packet| *packet == sized(1400)));
    // Without repair, one packet in ten would lose a fragment.
    assert!((1950..=2002).contains(&delivered.len()), "{} of 2000", delivered.len());
}

#[test]
fn a_congestion_mark_reaches_a_capable_packet_unless_the_peer_would_lose_it() {
    let with_ecn = |mut packet: Vec<u8>, bits: u8| {
        packet[1] = if packet[0] == 0x45 { bits } else { bits << 4 };
        if packet[0] == 0x45 {
            packet[10..12].fill(0);
            let sum = !ones(&packet[..20], 0);
            packet[10..12].copy_from_slice(&sum.to_be_bytes());
        }
        packet
    };
    for (is_released, is_congested) in [(false, false), (false, true), (true, true)] {
        let mut network =
            Network::started(1, |n| (n.hosts[1].is_released, n.is_congested) = (is_released, is_congested));
        for (packet, bits) in
            [sized(99), udp("fd01::2", "fd09::2", 1, 2, b"x")].iter().flat_map(|p| (0..4).map(move |b| (p, b)))
        {
            network.send(0, &with_ecn(packet.clone(), bits));
            network.pass(secs(0.2));
            let is_marked = is_congested && !is_released && bits != 0;
            let expected = if is_marked { Ecn::CongestionExperienced as u8 } else { bits };
            assert_eq!(network.hosts[1].delivered.pop(), Some(with_ecn(packet.clone(), expected)));
        }
    }
}
