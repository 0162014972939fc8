//! Tests that data arrives intact although the WAN drops, delays, reorders and duplicates packets and changes its path.
//! With `NETNS_LONG=1`, the slow test carries 1 GiB over each transport and 2,000 flows.

// These tests depend on real time.
#![allow(clippy::disallowed_methods)]

use std::net::IpAddr;
use std::thread;
use std::time::{Duration, Instant};

use netns_tests::bulk;
use netns_tests::content::Content;
use netns_tests::lab::{Capture, Host, contains};
use netns_tests::topology::{Profile, SERVER, SERVER_DIRECT, SERVER_DIRECT_V6, SERVER_V6, at};
use netns_tests::wan::Direction;
use netns_tests::wan::path::Conditions;
use netns_tests::world::{BULK_PORT, DEADLINE, PRODUCT, World, eventually};

const MIB: u64 = 1 << 20;
/// The IPv4 and IPv6 servers behind the `tcp` service, followed by those behind the `kcp` service.
const SERVERS: [IpAddr; 4] = [SERVER, SERVER_V6, SERVER_DIRECT, SERVER_DIRECT_V6];
const HARD: Profile =
    Profile { name: "hard", rtt: Duration::from_millis(30), loss: 0.005, rate_mbps: Some(400), ..Profile::CLEAN };
const WORKERS: u64 = 20;

/// Changes the emulated WAN to have more delay, less bandwidth and a smaller MTU that no ICMP message reports.
fn change_path(conditions: &mut Conditions) {
    conditions.delay = Duration::from_millis(35);
    conditions.rate_bps = Some(250_000_000);
    conditions.mtu_bytes = Some(1280);
}

/// Returns the size in bytes of one test transfer. `seed` selects one of four size classes: empty, up to 100 bytes,
/// 3,000 bytes plus `seed`, or 20 to 220 kB.
fn size(seed: u64) -> u64 {
    match seed % 5 {
        0 => 0,
        1 => 1 + seed % 100,
        2 => 3_000 + seed,
        _ => 20_000 + (seed * 7919) % 200_000,
    }
}

fn transfer(client: &Host, server: IpAddr, seed: u64, bytes: u64) {
    let to = at(server, BULK_PORT);
    // An empty transfer is only possible as an upload.
    let done = if bytes == 0 || seed.is_multiple_of(2) {
        bulk::push_exactly(client, to, seed, bytes)
    } else {
        bulk::fetch_exactly(client, to, seed, bytes)
    };
    done.unwrap_or_else(|error| panic!("{bytes} bytes with {server}: {error:#}"));
}

#[test]
fn transfers_arrive_intact_over_both_transports_and_families() {
    carry_exactly(3 * MIB, MIB, 40);
}

/// Checks that data arrives intact over an impaired WAN. It runs an IPv4 and an IPv6 transfer of `by_tcp` bytes over
/// `tcp`, and of `by_kcp` bytes over `kcp`, while the WAN's delay, rate and MTU change. It then runs `flows` small
/// transfers.
fn carry_exactly(by_tcp: u64, by_kcp: u64, flows: u64) {
    require!(PRODUCT);
    let world = World::new("exact", HARD);
    let (client, wan) = (&world.sites.client, world.sites.wan.as_ref().unwrap());
    world.wait_until_carried(DEADLINE);
    wan.change(|conditions| {
        (conditions.jitter, conditions.reorder, conditions.duplicate) = (Duration::from_millis(5), true, 0.02);
    });
    let delivered = || wan.counters(Direction::AToB).delivered_bytes + wan.counters(Direction::BToA).delivered_bytes;
    let before = delivered();
    thread::scope(|scope| {
        let started = Instant::now();
        let sizes = [by_tcp, by_tcp, by_kcp, by_kcp];
        let transfers = (31..).zip(SERVERS).zip(sizes).map(|((seed, server), each_bytes)| {
            scope.spawn(move || {
                transfer(client, server, seed, each_bytes);
                println!("{} MiB with {server}: {:?}", each_bytes / MIB, started.elapsed());
            })
        });
        let transfers: Vec<_> = transfers.collect();
        eventually("a tenth of the bytes has crossed", DEADLINE, || delivered() - before > (by_tcp + by_kcp) / 5);
        wan.change(change_path);
        transfers.into_iter().for_each(|transfer| transfer.join().unwrap());
    });

    let started = Instant::now();
    thread::scope(|scope| {
        for worker in 0..WORKERS {
            scope.spawn(move || {
                for n in 0..flows / WORKERS {
                    let seed = 1000 + worker * 1000 + n;
                    transfer(client, SERVERS[((worker + n) % 4) as usize], seed, size(seed));
                }
            });
        }
    });
    println!("{flows} flows: {:?}", started.elapsed());
    for direction in [Direction::AToB, Direction::BToA] {
        let counters = wan.counters(direction);
        println!("{direction:?}: {counters:?}");
        assert!(counters.dropped_random > 5 && counters.copied > 5);
        assert_eq!(counters.dropped_emulator, 0);
    }
}

/// Transfers `bytes` to and from each server, and checks that no piece of them shows on the WAN.
fn assert_encrypted(world: &World, servers: &[IpAddr], bytes: u64) {
    const SEEDS: [u64; 2] = [21, 22];
    let capture = Capture::start(&world.sites.london, "wan-tokyo", world.sites.lab.scratch()).unwrap();
    for server in servers {
        SEEDS.into_iter().for_each(|seed| transfer(&world.sites.client, *server, seed, bytes));
    }
    let seen = capture.stop().unwrap();
    assert!(seen.len() as u64 > 4 * bytes, "the capture lacks the transfers");
    for seed in SEEDS {
        for piece in Content::bytes(seed, bytes as usize).chunks_exact(bytes as usize / 50) {
            assert!(!contains(&seen, &piece[..16]), "the payload crossed the WAN unencrypted");
        }
    }
}

#[test]
fn tcp_is_intact_and_encrypted_on_a_long_lossy_path() {
    require!(PRODUCT);
    assert_encrypted(&World::new("exact-tcp", Profile::OCEAN), &SERVERS[..2], 3_000_001);
}

// accepts: 001-31
#[test]
fn kcp_is_intact_and_encrypted_despite_loss_and_reordering() {
    require!(PRODUCT);
    let world = World::new("exact-kcp", crate::kcp::NEAR);
    let (client, wan) = (&world.sites.client, world.sites.wan.as_ref().unwrap());
    wan.change(|conditions| {
        (conditions.loss, conditions.jitter, conditions.reorder) = (0.02, Duration::from_millis(10), true);
    });
    assert_encrypted(&world, &SERVERS[2..], 500_000);

    // Twenty flows run at a time, with every combination of size, address family and direction.
    thread::scope(|scope| {
        for worker in 0..20u64 {
            scope.spawn(move || {
                let server = at(SERVERS[2 + worker as usize % 2], BULK_PORT);
                for (seed, bytes) in (1000 + 4 * worker..).zip([0, 1 + worker, 3000 + worker, 20_000 + 4999 * worker]) {
                    // The server treats a download of 0 bytes as endless.
                    let transfer = if bytes == 0 || worker % 4 < 2 { bulk::push_exactly } else { bulk::fetch_exactly };
                    transfer(client, server, seed, bytes).unwrap();
                }
            });
        }
    });
    let dropped = [Direction::AToB, Direction::BToA].map(|direction| wan.counters(direction).dropped_random);
    assert!(dropped.iter().all(|count| *count > 0), "the WAN lost no packets: {dropped:?}");
}

/// A test that is slow because it carries 64 MiB through debug builds of the agent.
mod slow {
    use super::*;

    #[test]
    fn large_transfers_and_many_flows_arrive_intact_over_both_transports_and_families() {
        if std::env::var_os("NETNS_LONG").is_some_and(|value| value == "1") {
            carry_exactly(512 * MIB, 512 * MIB, 2000);
        } else {
            carry_exactly(24 * MIB, 8 * MIB, 200);
        }
    }
}
