//! Tests of NAT traversal over models of NATs and relays.

mod network;

use super::{Member, Paths, TICK, wire::Kind};
use arctic_core::wire::detour::DatagramPort;
use network::{Datagram, NatKind, NatKind::*, Network, id, key, relay_address, secret};
use sha2::Digest;
use std::{net::SocketAddr, time::Duration};

const NATS: [NatKind; 6] = [Open, FiltersAddresses, FiltersPorts, Linux, Symmetric, BlocksUdp];
/// The time within which both ends have a path again, if there is one and both have traffic.
const RECOVERY: Duration = Duration::from_secs(15);

fn secs(seconds: u64) -> Duration {
    Duration::from_secs(seconds)
}

/// Returns whether two NATs allow a direct path, or `None` if they allow no UDP at all.
fn allow_direct(nats: [NatKind; 2]) -> Option<bool> {
    let lets_any_port_in = nats.contains(&Open) || nats.contains(&FiltersAddresses);
    (!nats.contains(&BlocksUdp)).then_some(lets_any_port_in || !nats.contains(&Symmetric))
}

fn are_direct(network: &Network) -> [Option<bool>; 2] {
    network.routes().map(|route| route.map(|route| !route.is_relayed))
}

fn settled(seed: u64, nats: [NatKind; 2]) -> Network {
    let mut network = Network::new(seed, nats);
    network.run_for(secs(5));
    network
}

/// Returns whether a datagram of each host reaches the other.
fn carries(network: &mut Network) -> [bool; 2] {
    let before = [0, 1].map(|host| network.hosts[host].received);
    (0..2).for_each(|host| network.send_payload(host));
    network.run_for(network.delay * 2 + TICK);
    [0, 1].map(|host| network.hosts[1 - host].received > before[1 - host])
}

#[test]
fn every_pair_of_nats_gets_its_best_path_within_5_s_and_keeps_it_while_idle() {
    for (seed, nats) in (0..).zip(NATS.into_iter().flat_map(|one| NATS.map(|other| [one, other]))) {
        let (mut network, expected) = (settled(seed, nats), allow_direct(nats));
        assert_eq!(are_direct(&network), [expected; 2], "{nats:?}");
        network.run_for(secs(300));
        assert_eq!(are_direct(&network), [expected; 2], "{nats:?}");
        assert_eq!(carries(&mut network), [expected.is_some(); 2], "{nats:?}");
    }
}

/// Runs three random faults, and checks the paths after each. Returns a digest of all that happened.
fn run_faults(seed: u64) -> Vec<u8> {
    let nats = [seed % 6, seed / 6 % 6].map(|kind| NATS[kind as usize]);
    let (mut network, mut relay) = (Network::new(seed, nats), 0);
    network.hosts.iter_mut().for_each(|host| host.has_traffic = true);
    for round in 0..3 {
        let [fault, host, loss, pause] = [7, 2, 10, 40].map(|bound| network.rng.below(bound));
        let (host, context) = (host as usize, format!("seed {seed}, {nats:?}, fault {fault} in round {round}"));
        network.loss_percent = loss;
        network.run_for(Duration::from_millis(pause * 50));
        match fault {
            0 => network.restart(host),
            1 => network.hosts[host].change_ip([203, 0, 113, 2 * round + host as u8 + 1].into()),
            2 => network.start_relay(relay),
            3 => network.hosts[host].stuck_port = Some(network.hosts[host].port()),
            4 => {
                network.relays[relay] = None;
                network.choose_relay(None);
                network.run_for(secs(2));
                relay = 1 - relay;
                network.start_relay(relay);
            }
            5 => {
                network.hosts[host].is_down = true;
                network.run_for(secs(6 + pause));
                assert_eq!(network.routes(), [None; 2], "{context}");
                network.hosts[host].is_down = false;
            }
            _ => {}
        }
        network.choose_relay(Some(relay));
        network.run_for(secs(2));
        network.loss_percent = 0;
        network.run_for(RECOVERY - secs(2));
        let expected = allow_direct(nats);
        assert_eq!(network.routes().map(|route| route.is_some()), [expected.is_some(); 2], "{context}");
        assert_eq!(carries(&mut network), [expected.is_some(); 2], "{context}");
        // A Linux NAT whose port a probe has taken allows no direct path until the host has another port.
        if !nats.contains(&Linux) {
            assert_eq!(are_direct(&network), [expected; 2], "{context}");
        }
    }
    network.trace.finalize().to_vec()
}

#[test]
fn after_any_fault_a_path_is_found_and_reported_if_there_is_one() {
    (0..1000).for_each(|seed| drop(run_faults(seed)));
}

#[test]
fn a_run_replays_exactly() {
    assert_eq!(run_faults(14), run_faults(14));
}

#[test]
fn a_dead_path_is_noticed_within_2_s_while_traffic_waits() {
    for (seed, nat) in (0..20).zip([FiltersPorts, Symmetric].into_iter().cycle()) {
        let mut network = Network::new(seed, [nat; 2]);
        network.delay /= 2;
        network.hosts.iter_mut().for_each(|host| host.has_traffic = true);
        network.run_for(secs(5 + seed));
        network.hosts[1].is_down = true;
        network.run_for(secs(2));
        assert_eq!(network.routes(), [None; 2], "seed {seed}");
    }
}

#[test]
fn a_direct_path_needs_no_relay_even_after_an_outage() {
    let mut network = settled(1, [FiltersPorts; 2]);
    network.relays[0] = None;
    network.choose_relay(None);
    network.hosts.iter_mut().for_each(|host| host.has_traffic = true);
    network.hosts[0].is_down = true;
    network.run_for(secs(600));
    network.hosts[0].is_down = false;
    network.run_for(secs(5));
    assert_eq!((are_direct(&network), carries(&mut network)), ([Some(true); 2], [true; 2]));
}

#[test]
fn copied_replayed_and_damaged_datagrams_move_no_path_and_are_not_amplified() {
    let elsewhere: SocketAddr = "203.0.113.9:9".parse().unwrap();
    for nats in [[Open; 2], [Symmetric; 2]] {
        let mut network = Network::new(3, nats);
        network.hosts.iter_mut().for_each(|host| host.has_traffic = true);
        network.captured = Some(vec![]);
        network.run_for(secs(4));
        let (routes, old) = (network.routes(), network.captured.replace(vec![]).unwrap());
        for round in 0..20 {
            let recent = network.captured.replace(vec![]).unwrap();
            let mut copied = 0;
            for datagram in old.iter().chain(recent.iter().filter(|datagram| datagram.to != elsewhere).take(20)) {
                let mut damaged = datagram.clone();
                *damaged.bytes.last_mut().unwrap() ^= 1;
                copied += datagram.bytes.len();
                for datagram in [&Datagram { from: elsewhere, ..datagram.clone() }, datagram, &damaged] {
                    network.deliver(datagram);
                }
            }
            network.run_for(secs(1));
            let stray = network.captured.iter().flatten().filter(|datagram| datagram.to == elsewhere);
            assert!(stray.map(|datagram| datagram.bytes.len()).sum::<usize>() <= copied);
            assert_eq!((network.routes(), carries(&mut network)), (routes, [true; 2]), "{nats:?}, round {round}");
        }
    }
}

#[test]
fn a_relay_serves_only_members() {
    let mut network = settled(1, [Symmetric; 2]);
    let payload = [&Kind::Payload(DatagramPort::Kcp).header()[..], b"payload"].concat();
    network.deliver(&Datagram { from: "203.0.113.9:9".parse().unwrap(), to: relay_address(0), bytes: payload });
    network.run_for(secs(1));
    assert_eq!(network.hosts.each_ref().map(|host| host.received), [0; 2]);

    network.relays[0].as_mut().unwrap().trust(&[(key(0), id(0))].into());
    assert_eq!(carries(&mut network), [false; 2]);
    network.captured = Some(vec![]);
    network.run_for(secs(60));
    assert!(network.captured.take().unwrap().iter().all(|datagram| datagram.from != relay_address(0)));
}

#[test]
fn a_stranger_cannot_take_the_place_of_the_peer() {
    let mut network = Network::new(1, [Open; 2]);
    network.hosts[1].paths = Paths::new(network.now, secret(9), id(0), &key(0), network.rng.fork());
    network.hosts[1].paths.set_relay(network.now, Some(Member { key: key(2), addresses: vec![relay_address(0)] }));
    network.run_for(secs(30));
    assert_eq!(network.routes(), [None; 2]);
}

#[test]
fn an_idle_path_costs_less_than_2_mb_a_day() {
    for nats in [[FiltersPorts; 2], [Symmetric; 2], [BlocksUdp; 2]] {
        let mut network = settled(1, nats);
        network.run_for(secs(300));
        network.sent_bytes = 0;
        network.run_for(secs(3600));
        assert!(network.sent_bytes * 24 < 2_000_000, "{nats:?}: {} bytes a day", network.sent_bytes * 24);
    }
}
