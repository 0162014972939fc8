use super::{Mesh, chaos::run_attacked, run, traffic::Traffic};
use crate::{
    line::{Condition, Line, Nat},
    world::{Attacker, id, rng},
};
use arctic_core::model::{
    Degradation, HostUplinks, Mono, Path, PathReport, Uplink,
    UplinkRole::{self, Backup, Primary},
};
use arctic_transport::session::Reject;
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

fn settled(sites: [Vec<Line>; 2]) -> Mesh {
    let mut world = Mesh::with_relays(rng(1), sites);
    world.run_for(secs(5));
    world
}

impl Mesh {
    fn newest(&mut self, site: usize) -> &mut Traffic {
        self.application.traffic[site].values_mut().next_back().unwrap()
    }

    fn preferred(&mut self, site: usize) -> PathReport {
        *self.report(site).preferred().unwrap_or_else(|| panic!("no path works:\n{}", self.history.join("\n")))
    }

    /// Replaces the uplinks of site 0. Its backups are metered.
    fn name_uplinks(&mut self, slots: &[u8], mut uplinks: HostUplinks) {
        for &slot in slots {
            let line = &self.hosts[0].lines[usize::from(slot)];
            let (role, addresses) = (line.role, vec![line.address()]);
            let uplink = Uplink { slot, role, is_metered: role == Backup, is_preferred: slot == slots[0], addresses };
            uplinks.uplinks.push((u32::from(slot) + 1, uplink));
        }
        let now = self.now;
        self.peer(0, 1).set_uplinks(now, &uplinks);
    }

    /// Fails and mends a site's first line, and checks that the traffic of both directions takes it whenever it works.
    fn assert_first_line_is_preferred(&mut self, site: usize) {
        for (condition, used) in [(Condition::Good, 0), (Condition::Dead, 1), (Condition::Good, 0)] {
            self.hosts[site].lines[0].condition = condition;
            self.run_for(secs(10));
            self.hosts[site].lines.iter_mut().for_each(|line| line.bytes = 0);
            self.run_for(secs(2));
            let [used, other] = [used, 1 - used].map(|line| self.hosts[site].lines[line].bytes);
            assert!(used > 40_000 && other < 2000, "{condition:?}: {used} and {other} bytes: {:#?}", self.history);
        }
    }

    fn assert_no_gap(&mut self, since: Mono, most_ms: u64) {
        for site in 0..2 {
            let arrivals = [&self.newest(site).arrivals.clone()[..], &[self.now]].concat();
            let gap = arrivals.windows(2).filter(|pair| pair[1] > since).map(|pair| pair[1] - pair[0]).max().unwrap();
            assert!(gap <= Duration::from_millis(most_ms), "site {site}: {gap:?}\n{}", self.history.join("\n"));
        }
    }
}

fn assert_no_violation(seeds: impl IntoIterator<Item = u64>) {
    for seed in seeds {
        let outcome = run(seed);
        assert_eq!(outcome.violation, None, "seed {seed}");
        assert!(outcome.responses[0] > 0, "seed {seed}: the attacker has provoked no challenge");
    }
}

#[test]
fn traffic_flows_and_reports_are_true_after_random_faults() {
    assert_no_violation(REGRESSIONS);
}

#[test]
fn a_restarted_host_responds_to_replayed_handshakes_without_amplifying_them() {
    let mut world = Mesh::with_relays(rng(1), [two(Nat::None, Primary), two(Nat::None, Primary)]);
    world.attacker = Some(Attacker::new(1));
    world.run_for(secs(2));
    world.start(1, false);
    world.run_for(secs(5));
    let (since, changes) = (world.now, world.history.len());
    world.attacker.iter_mut().for_each(|attacker| attacker.copies = 1.0);
    world.run_for(secs(2));
    assert!(world.witness.responses[1] > 0);
    assert_eq!(world.history[changes..], [""; 0]);
    world.assert_no_gap(since, 40);
}

#[test]
fn handshakes_that_cross_yield_one_session_which_outlasts_its_keys() {
    let mut world = settled([one(Nat::None), one(Nat::None)]);
    world.application.is_idle = true;
    world.run_for(secs(1000));
    assert_eq!(world.history.len(), 4, "each site has one session and one path: {:#?}", world.history);
}

#[test]
fn keys_are_renewed_and_the_old_ones_are_dropped_within_four_minutes() {
    let mut world = settled([one(Nat::None), one(Nat::None)]);
    let earlier = world.witness.sent.clone().unwrap();
    world.run_for(secs(1));
    let mut sent = world.witness.sent.iter().flatten().filter(|(datagram, _)| !earlier.contains_key(*datagram));
    let recorded = sent.find(|(_, (to, accepted))| *to == 1 && !accepted.is_empty()).unwrap().0.clone();
    world.application.is_idle = true;
    for (seconds, expected) in [(1, Reject::Replay), (230, Reject::Index)] {
        world.run_for(secs(seconds));
        let (now, path) = (world.now, world.preferred(1).path);
        assert_eq!(world.peer(1, 0).handle_datagram(now, path, &recorded), Err(expected));
    }
}

#[test]
fn a_transfer_finds_its_only_path_soon_after_an_outage() {
    for outage_ms in [4000, 4300, 4600] {
        let mut world = settled([one(Nat::None), one(Nat::None)]);
        let (since, peer) = (world.now, world.peer(0, 1));
        let streams = peer.multiplexer(peer.current().unwrap()).unwrap();
        let id = streams.open(since).unwrap();
        streams.write(id, &vec![0; 64 << 10]);
        world.hosts[0].lines[0].condition = Condition::Dead;
        world.run_for(Duration::from_millis(outage_ms));
        world.hosts[0].lines[0].condition = Condition::Good;
        world.run_for(secs(1));
        world.assert_no_gap(since, outage_ms + 250);
    }
}

#[test]
fn traffic_follows_a_failover_within_the_longer_rtt_and_200_ms() {
    let alike = [Nat::KeepsPort, Nat::Firewalled].map(|nat| (nat, nat));
    for (own, other) in [(Nat::Random, Nat::None), (Nat::None, Nat::Random)].into_iter().chain(alike) {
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
    let mut world = Mesh::with_relays(rng(1), [two(Nat::Random, Backup), one(Nat::None)]);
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
        world.newest(1).load = 4;
        world.hosts[0].lines[0].bits_per_second = bits_per_second;
        world.run_for(secs(10));
        assert_eq!(world.preferred(0).slot, Some(slot), "{:#?}", world.history);
    }
}

#[test]
fn two_nats_are_traversed_again_after_each_fault_and_the_relay_bridges_the_gap() {
    let faults: [fn(&mut Mesh); 3] = [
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
fn a_call_keeps_its_rate_if_only_one_end_moves_to_a_nearer_relay() {
    let mut world = Mesh::with_relays(rng(1), [one(Nat::Random), one(Nat::Random)]);
    let now = world.now;
    world.hosts[2].lines[0].delay = Duration::from_millis(60);
    // Only the first two relays are announced, so site 0 does not learn of the near one.
    world.peer(0, 1).set_relays(now, vec![id(2)]);
    world.peer(1, 0).set_relays(now, vec![id(2), id(2), id(3)]);
    world.peer(0, 3).set_wanted(now, true);
    world.run_for(secs(30));
    let (since, relayed) = (world.now, [2, 3].map(|relay| Path::Relayed { relay: id(relay) }));
    assert_eq!([0, 1].map(|site| world.preferred(site).path), relayed);
    world.run_for(secs(200));
    world.assert_no_gap(since, 40);
    assert_eq!([0, 1].map(|site| world.preferred(site).path), relayed);
}

#[test]
fn forged_replayed_and_raced_packets_move_no_path() {
    let mut world = Mesh::with_relays(rng(1), [two(Nat::Random, Primary), one(Nat::None)]);
    world.attacker = Some(Attacker::new(1));
    world.run_for(secs(3));
    let (since, changes) = (world.now, world.history.len());
    world.attacker.iter_mut().for_each(|attacker| (attacker.forges, attacker.copies) = (1.0, 1.0));
    world.run_for(secs(3));
    assert!(world.witness.responses[0] > 100, "the copies are challenged");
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
        world.application.is_idle = true;
        world.run_for(secs(900));
        world.hosts[0].lines[0].bytes = 0;
        world.run_for(secs(3600));
        let megabytes_a_day = world.hosts[0].lines[0].bytes as f64 * 24e-6;
        assert!(megabytes_a_day < most_mb, "{own:?} and {other:?}: {megabytes_a_day}");
    }
}

fn slow_and_quick() -> Vec<Line> {
    vec![Line::new(Nat::None, Primary, 50), Line::new(Nat::None, Primary, 5)]
}

// accepts: 000-17
#[test]
fn the_first_endpoint_is_used_whenever_it_works_although_a_later_one_is_quicker() {
    for (site, nat) in [(0, Nat::Random), (1, Nat::Random), (0, Nat::None), (1, Nat::None)] {
        let mut world = Mesh::with_relays(rng(1), [0, 1].map(|n| if n == site { slow_and_quick() } else { one(nat) }));
        let now = world.now;
        world.peer(site, 1 - site).set_uplinks(now, &HostUplinks::default());
        world.assert_first_line_is_preferred(site);
    }
}

#[test]
fn a_private_line_is_preferred_to_the_uplinks_whenever_it_works() {
    let mut world = Mesh::with_relays(rng(1), [two(Nat::Random, Primary), slow_and_quick()]);
    let (now, elsewhere) = (world.now, vec![world.hosts[1].lines[0].public.into()]);
    world.peer(1, 0).set_uplinks(now, &HostUplinks::default());
    world.name_uplinks(&[1], HostUplinks { uplinks: vec![], elsewhere });
    world.assert_first_line_is_preferred(0);
}

#[test]
fn traffic_that_avoids_metered_uplinks_keeps_one_that_flaps() {
    let mut world = Mesh::with_relays(rng(1), [two(Nat::Random, Backup), one(Nat::None)]);
    world.name_uplinks(&[0, 1], HostUplinks::default());
    for (condition, seconds) in [(Condition::Dead, 1), (Condition::Good, 4)].repeat(3) {
        world.hosts[0].lines[0].condition = condition;
        world.run_for(secs(seconds));
    }
    let now = world.now;
    assert_eq!(world.report(0).paths[1].degradation, Some(Degradation::Flapping));
    assert_eq!(world.peer(0, 1).send_datagram(now, &[0; 100], 9, true), Ok(()));
}

#[test]
fn a_member_cannot_flood_a_peer_through_a_relay() {
    let mut world = settled([one(Nat::None), one(Nat::None)]);
    (world.application.is_idle, world.hosts[1].lines[0].bytes) = (true, 0);
    for _ in 0..1000 {
        let now = world.now;
        world.peer(0, 2).relay(now, id(1), 0, &[0; 1200]);
        world.run_for(Duration::from_millis(5));
    }
    let bytes = world.hosts[1].lines[0].bytes;
    assert!((10_000..100_000).contains(&bytes), "{bytes}");
}

mod slow {
    use super::*;

    #[test]
    fn further_seeds_violate_no_invariant() {
        assert_no_violation(1..=8);
    }

    #[test]
    fn forged_datagrams_change_nothing() {
        for seed in REGRESSIONS {
            let undisturbed = run_attacked(seed, 0.0, 0.0);
            assert_eq!((&undisturbed.violation, &undisturbed), (&None, &run_attacked(seed, 1.0, 0.0)), "seed {seed}");
        }
    }

    #[test]
    fn a_seed_replays_exactly() {
        assert_eq!(run(9), run(9));
    }
}
