use crate::{
    chaos::{rng, run},
    line::{Condition, Line, Nat},
    world::{World, id},
};
use arctic_core::model::{
    Degradation, Mono, Path, PathReport,
    UplinkRole::{self, Backup, Primary},
};
use std::time::Duration;

/// Seeds that have once failed.
const REGRESSIONS: [u64; 4] = [16, 127, 488, 590];

fn secs(seconds: u64) -> Duration {
    Duration::from_secs(seconds)
}

fn one(nat: Nat) -> Vec<Line> {
    vec![Line::new(nat, Primary, 5)]
}

/// Returns two lines with RTTs of 40 and 110 ms to a site that has `one`.
fn two(nat: Nat, second: UplinkRole) -> Vec<Line> {
    vec![Line::new(nat, Primary, 15), Line::new(nat, second, 50)]
}

fn settled(sites: [Vec<Line>; 2]) -> World {
    let mut world = World::new(rng(1), sites);
    world.run_for(secs(5));
    world
}

impl World {
    fn preferred(&mut self, site: usize) -> PathReport {
        *self.report(site).preferred().unwrap_or_else(|| panic!("no path works:\n{}", self.history.join("\n")))
    }

    fn assert_no_gap(&mut self, since: Mono, most_ms: u64) {
        for site in 0..2 {
            let arrivals = [&self.newest(site).traffic.arrivals.clone()[..], &[self.now]].concat();
            let gap = arrivals.windows(2).filter(|pair| pair[1] > since).map(|pair| pair[1] - pair[0]).max().unwrap();
            assert!(gap <= Duration::from_millis(most_ms), "site {site}: {gap:?}\n{}", self.history.join("\n"));
        }
    }
}

#[test]
fn traffic_flows_and_reports_are_true_after_random_faults() {
    for seed in (1..=8).chain(REGRESSIONS) {
        assert_eq!(run(seed).violation, None, "seed {seed}");
    }
}

#[test]
fn a_seed_replays_exactly() {
    assert_eq!(run(9), run(9));
}

#[test]
fn handshakes_that_cross_yield_one_session_which_outlasts_its_keys() {
    let mut world = settled([one(Nat::None), one(Nat::None)]);
    world.has_traffic = false;
    world.run_for(secs(1000));
    assert_eq!(world.history.len(), 4, "each site has one session and one path: {:#?}", world.history);
}

#[test]
fn traffic_follows_a_failover_within_the_longer_rtt_and_200_ms() {
    for (own, other) in [(Nat::Random, Nat::None), (Nat::None, Nat::Random), (Nat::KeepsPort, Nat::KeepsPort)] {
        for role in UplinkRole::ALL {
            let mut world = settled([two(own, role), one(other)]);
            let since = world.now;
            world.hosts[0].lines[0].condition = Condition::Dead;
            world.run_for(secs(4));
            world.assert_no_gap(since, 110 + 200);
            assert_eq!(world.stalled_since(since + secs(3)), None);

            world.hosts[0].lines[0].condition = Condition::Good;
            world.run_for(secs(6));
            assert_eq!(world.preferred(0).slot, Some(0), "{:#?}", world.history);
        }
    }
}

#[test]
fn a_site_starts_through_its_backup_while_the_primary_is_behind_a_portal() {
    let mut world = World::new(rng(1), [two(Nat::Random, Backup), one(Nat::None)]);
    world.hosts[0].lines[0].condition = Condition::Portal;
    let since = world.now;
    world.run_for(secs(3));
    assert_eq!(world.stalled_since(since), None);
    let [first, second, ..] = world.report(0).uplinks.map(|paths| (paths.working, paths.silent));
    assert_eq!([first, second], [(0, 1), (1, 0)]);
}

#[test]
fn a_call_stays_away_from_an_uplink_that_flaps() {
    let mut world = settled([two(Nat::Random, Primary), one(Nat::None)]);
    let after_two_failures = world.now + secs(7);
    for _ in 0..6 {
        for (condition, seconds) in [(Condition::Dead, 1), (Condition::Good, 4)] {
            world.hosts[0].lines[0].condition = condition;
            world.run_for(secs(seconds));
        }
    }
    world.assert_no_gap(after_two_failures, 40);
    assert_eq!(world.report(0).paths[1].degradation, Some(Degradation::Flapping));
}

#[test]
fn a_backup_relieves_a_lossy_uplink_until_it_recovers() {
    let mut world = settled([two(Nat::Random, Backup), one(Nat::None)]);
    for (loss_percent, seconds, expected) in [(4, 20, None), (20, 6, Some(Degradation::Lossy)), (0, 15, None)] {
        world.hosts[0].lines[0].loss_percent = loss_percent;
        world.run_for(secs(seconds));
        let primary = world.report(0).paths.into_iter().find(|path| path.slot == Some(0)).unwrap();
        assert_eq!(primary.degradation, expected, "{:#?}", world.history);
        assert_eq!(world.preferred(0).slot, Some(expected.is_some().into()));
    }
}

#[test]
fn a_backup_relieves_an_uplink_that_is_throttled_but_not_one_that_is_merely_full() {
    for (bits_per_second, slot) in [(128_000, 1), (1_000_000, 0)] {
        let mut world = settled([two(Nat::Random, Backup), one(Nat::None)]);
        world.newest(1).traffic.load = 4;
        world.hosts[0].lines[0].bits_per_second = bits_per_second;
        world.run_for(secs(10));
        assert_eq!(world.preferred(0).slot, Some(slot), "{:#?}", world.history);
    }
}

#[test]
fn two_nats_are_traversed_again_after_each_fault_and_the_relay_bridges_the_gap() {
    let faults: [fn(&mut World); 3] = [
        |world| world.hosts[0].lines[0].forget_flows(false),
        |world| world.renumber(1, 0),
        |world| world.start(0, true),
    ];
    let mut world = settled([one(Nat::KeepsPort), one(Nat::KeepsPort)]);
    for fault in faults {
        assert!(world.preferred(0).path.remote().is_some(), "{:#?}", world.history);
        let since = world.now;
        fault(&mut world);
        world.run_for(secs(25));
        world.assert_no_gap(since, 1500);
    }
    assert!(world.preferred(0).path.remote().is_some(), "{:#?}", world.history);
}

#[test]
fn a_relay_may_reload_or_die() {
    let mut world = settled([one(Nat::Random), one(Nat::Random)]);
    assert_eq!(world.preferred(0).path, Path::Relayed { relay: id(2) });
    let since = world.now;
    world.start(2, true);
    world.run_for(secs(3));
    world.assert_no_gap(since, 200);
    world.hosts[2].lines[0].condition = Condition::Dead;
    world.run_for(secs(3));
    world.assert_no_gap(since, 1000);
    assert_eq!(world.preferred(0).path, Path::Relayed { relay: id(3) });
}

#[test]
fn forged_replayed_and_raced_packets_move_no_path() {
    let mut world = World::new(rng(1), [two(Nat::Random, Primary), one(Nat::None)]);
    world.tap = Some(vec![]);
    world.run_for(secs(3));
    let (since, changes) = (world.now, world.history.len());
    for _ in 0..600 {
        // The tap sees a packet before it crosses the receiver's line, so the copy arrives first.
        for (host, path, datagram) in world.tap.replace(vec![]).unwrap() {
            let Path::Udp { uplink, local, port, .. } = path else { continue };
            let remote = ([203, 0, 113, 9], world.rng.u64() as u16).into();
            let mut forged = datagram.clone();
            forged[world.rng.below(datagram.len() as u64) as usize] ^= 1;
            for copy in [&forged, &datagram, &datagram] {
                world.receive(host, Path::Udp { uplink, local, port, remote }, copy);
            }
        }
        world.run_for(Duration::from_millis(4));
    }
    assert_eq!(world.history[changes..], [""; 0]);
    world.assert_no_gap(since, 40);
}

#[test]
fn an_idle_session_costs_little() {
    // A relayed site also has its sessions with two relays.
    for (own, other, most_mb) in
        [(Nat::Random, Nat::None, 1.2), (Nat::KeepsPort, Nat::KeepsPort, 5.0), (Nat::Random, Nat::Random, 6.0)]
    {
        let mut world = settled([one(own), one(other)]);
        world.has_traffic = false;
        world.run_for(secs(900));
        world.hosts[0].lines[0].bytes = 0;
        world.run_for(secs(3600));
        let megabytes_a_day = world.hosts[0].lines[0].bytes as f64 * 24e-6;
        assert!(megabytes_a_day < most_mb, "{own:?} and {other:?}: {megabytes_a_day}");
    }
}
