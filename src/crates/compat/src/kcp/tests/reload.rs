//! Tests of a reload: existing flows continue in the old process, and new flows start in the new process.

use super::*;

const LONG: usize = 9_000_000;

fn is_whole(world: &World, end: usize, length: usize, salt: u64) -> bool {
    world.work[end].values().any(|work| work.got == pattern(length, salt))
}

#[test]
fn a_draining_target_peer_finishes_its_flows_and_redirects_new_ones() {
    // With the second seed, no timer of the source peer is about to expire when its last flow ends.
    [1, 3].into_iter().for_each(drain_target_peer);
}

fn drain_target_peer(seed: u8) {
    let (mut world, first) = World::connected(Link { rate_mbps: Some(50.0), ..Link::lossy(20, 0.02) }, seed);
    let stream = world.open(first, pattern(LONG, 1), pattern(LONG, 2));
    world.run_for(Duration::from_millis(300));
    let old = world.succeed(1);
    // Until its peers are told to move, the old process still accepts new streams.
    world.run_for(Duration::from_millis(300));
    world.open(first, pattern(1000, 3), vec![]);
    world.run_until(Duration::from_secs(5), |w| is_whole(w, old, 1000, 3));
    assert!(world.established[1].is_empty());

    world.ends[old].leave();
    let key = world.keys[1];
    world.run_until(Duration::from_secs(5), |w| w.ends[0].handle(&key) != Some(first));
    assert!(world.work[0][&(first, stream)].got.len() < LONG, "the first flow must still be running");
    let second = world.ends[0].handle(&key).unwrap();
    assert!(world.ends[0].is_established(second));
    world.open(second, pattern(1000, 4), vec![]);
    world.run_until(Duration::from_secs(5), |w| is_whole(w, 1, 1000, 4));
    world.run_until(Duration::from_secs(60), World::all_done_mut);
    assert!(is_whole(&world, old, LONG, 1) && is_whole(&world, 0, LONG, 2));
    world.link = Link::new(20);
    world.run_until(Duration::from_secs(1), |w| w.ends[old].served().is_empty());
    assert_eq!(world.ends[0].handle(&key), Some(second));
    assert_eq!(world.established[0], [first, second]);
}

#[test]
fn a_draining_source_peer_finishes_its_flows_alongside_the_new_session() {
    let (mut world, first) = World::connected(Link { rate_mbps: Some(50.0), ..Link::lossy(20, 0.02) }, 2);
    world.open(first, pattern(LONG, 1), pattern(LONG, 2));
    world.run_for(Duration::from_millis(300));
    let old = world.succeed(0);
    let second = world.connect();
    world.run_until(Duration::from_secs(10), |w| w.ends[0].is_established(second));
    world.ends[old].leave();
    world.answers.clear();
    world.open(second, pattern(1000, 3), vec![]);
    world.run_until(Duration::from_secs(5), |w| is_whole(w, 1, 1000, 3));
    assert!(!is_whole(&world, 1, LONG, 1), "the first flow must still be running");
    world.run_until(Duration::from_secs(60), World::all_done_mut);
    assert!(is_whole(&world, 1, LONG, 1) && is_whole(&world, old, LONG, 2));
    world.link = Link::new(20);
    assert_eq!(world.ends[1].served().len(), 2);
    // The old process closes its session after its last flow.
    world.run_until(Duration::from_secs(1), |w| w.ends[1].served().len() == 1);
    assert!(world.ends[0].is_established(second));
}

#[test]
fn the_peer_learns_of_a_close_despite_packet_loss() {
    let (mut world, _) = World::connected(Link::new(20), 1);
    world.ends[0].close();
    world.lose_next = 2;
    world.run_until(Duration::from_secs(1), |w| w.ends[1].served().is_empty());
    assert_eq!(world.lose_next, 0);
}

#[test]
fn draining_sessions_still_renew_their_keys() {
    for side in 0..2 {
        let (mut world, handle) = World::connected(Link::new(20), 3);
        let stream = world.open(handle, pattern(1000, 1), pattern(1000, 2));
        world.work[0].get_mut(&(handle, stream)).unwrap().open = true;
        world.run_for(Duration::from_millis(300));
        let source = if side == 0 { 2 } else { 0 };
        let old = world.succeed(side);
        world.connect();
        world.ends[old].leave();
        world.run_for(Duration::from_secs(400));
        let work = world.work[source].get_mut(&(handle, stream)).unwrap();
        work.send.extend(pattern(5000, 3));
        work.open = false;
        world.run_until(Duration::from_secs(5), World::all_done_mut);
        let whole = [pattern(1000, 1), pattern(5000, 3)].concat();
        assert!(world.work.iter().flat_map(BTreeMap::values).any(|work| work.got == whole), "side {side}");
    }
}

#[test]
fn a_restart_after_a_crash_replaces_the_old_session() {
    let (mut world, first) = World::connected(Link::new(20), 4);
    world.open(first, pattern(1000, 1), pattern(90_000_000, 2));
    world.run_for(Duration::from_millis(300));
    // This process has no predecessor, as after a crash, so the target peer ends the host's old sessions.
    let rng = world.rng.fork();
    world.ends[0] = Endpoint::new(StaticSecret::from([1; 32]), true, rng, KnownPaths::new());
    world.ends[0].trust([(world.keys[1], world.peers[1])].into());
    world.work = Default::default();
    let second = world.connect();
    world.run_until(Duration::from_secs(5), |w| w.ends[0].is_established(second) && w.lost[1].len() == 1);
    assert_eq!(world.ends[1].served().len(), 1);
}

#[test]
fn the_flows_of_an_upgraded_peer_drain_across_rekeys_and_no_session_follows() {
    for side in 0..2 {
        let (mut world, handle) = World::connected(Link { rate_mbps: Some(0.1), ..Link::new(20) }, 1);
        world.open(handle, pattern(2_500_000, 1), vec![]);
        world.run_for(Duration::from_secs(1));
        world.ends[side].set_upgraded([world.keys[1 - side]].into());
        let wanted = world.keys.into_iter().collect();
        for _ in 0..20 {
            world.ends[side].keep(world.now, &wanted);
            world.run_for(Duration::from_secs(20));
        }
        assert!(is_whole(&world, 1, 2_500_000, 1) && world.ends[1].handshakes > 1);
        world.ends[0].connect(world.now, world.keys[1], &[address(1)]);
        world.run_for(Duration::from_secs(20));
        assert!(!world.ends[side].has_connections());
        assert_eq!(world.established[0], [handle]);

        // The peer has been downgraded again.
        world.ends[side].set_upgraded([].into());
        let handle = world.connect();
        world.run_until(Duration::from_secs(30), |w| w.ends[0].is_established(handle));
    }
}
