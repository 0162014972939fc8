//! Tests of paths that change during a flow.

use super::*;
use arctic_transport::{
    Role,
    congestion::{RATE_LIFETIME, SavedRate},
};

/// Returns the download throughput in Mbit/s over the next two seconds.
fn rate(world: &mut World) -> f64 {
    const SPAN: Duration = Duration::from_secs(2);
    let got = |world: &World| world.work[0].values().map(|work| work.got.len()).sum::<usize>();
    let before = got(world);
    world.run_for(SPAN);
    (got(world) - before) as f64 * 8e-6 / SPAN.as_secs_f64()
}

#[test]
fn a_flow_quickly_adapts_to_a_new_rate_or_rtt() {
    // Each case has the Mbit/s and one-way delay in ms before and after the change, and the seconds allowed to adapt.
    let cases = [
        ((20.0, 40), (5.0, 40), 3),
        ((5.0, 40), (20.0, 40), 4),
        ((20.0, 40), (20.0, 125), 8),
        ((20.0, 125), (20.0, 40), 2),
    ];
    for (before, after, seconds) in cases {
        let link = |(mbps, delay)| Link { rate_mbps: Some(mbps), ..Link::lossy(delay, 0.002) };
        let (mut world, handle) = World::connected(link(before), 3);
        world.open(handle, vec![], pattern(45_000_000, 1));
        world.run_for(Duration::from_secs(5));
        let found = rate(&mut world);
        assert!(found > 0.75 * before.0, "{before:?}: {found:.1} Mbit/s");
        world.link = link(after);
        world.run_for(Duration::from_secs(seconds));
        let found = rate(&mut world);
        assert!(found > 0.75 * after.0, "{before:?} to {after:?}: {found:.1} Mbit/s after {seconds} s");
    }
}

#[test]
fn a_flow_regains_its_rate_after_an_outage() {
    let (mut world, handle) = World::connected(Link { rate_mbps: Some(20.0), ..Link::lossy(40, 0.002) }, 4);
    world.open(handle, vec![], pattern(40_000_000, 1));
    world.run_for(Duration::from_secs(5));
    world.link.cut = true;
    world.run_for(Duration::from_secs(5));
    world.link.cut = false;
    // The last lost probe may have been sent just before the outage ended.
    world.run_for(Duration::from_secs(4));
    let found = rate(&mut world);
    assert!(found > 15.0, "{found:.1} Mbit/s");
}

#[test]
fn a_new_session_starts_from_the_saved_bandwidth_estimate() {
    let link = Link { rate_mbps: Some(20.0), ..Link::new(150) };
    let first_seconds = |world: &mut World, handle| {
        world.open(handle, vec![], pattern(20_000_000, 1));
        rate(world)
    };
    let (mut world, handle) = World::connected(link, 5);
    let cold = first_seconds(&mut world, handle);
    world.run_until(Duration::from_secs(60), World::all_done_mut);
    // Both processes restart, and the target peer loads its saved estimates.
    let (rng, known) = (world.rng.fork(), world.ends[1].known_paths());
    world.restart_b(known);
    world.ends[0] = Endpoint::new(StaticSecret::from([1; 32]), true, rng, KnownPaths::new());
    world.ends[0].trust([(world.keys[1], world.peers[1])].into());
    let handle = world.connect();
    world.run_until(Duration::from_secs(10), |w| w.ends[0].is_established(handle) && !w.established[1].is_empty());
    let warm = first_seconds(&mut world, handle);
    assert!(warm > 1.1 * cold, "{cold:.1} Mbit/s at first, {warm:.1} later");
}

/// Returns the bytes that arrive in the first second of a download over a satellite link, if the target peer has saved
/// the link's rate for the source peer at `ip`.
fn first_second_with_a_rate_saved_for(ip: std::net::IpAddr) -> usize {
    let mut world = World::new(Link { rate_mbps: Some(50.0), ..Link::lossy(300, 0.01) }, 2);
    let (rtt, expires) = (Duration::from_millis(600), world.now + RATE_LIFETIME);
    world.restart_b([((world.keys[0], Role::Exit), (ip, SavedRate { bytes_per_second: 6.25e6, rtt, expires }))].into());
    let handle = world.connect();
    world.run_for(Duration::from_secs(4));
    let stream = (handle, world.open(handle, vec![1], vec![7; 12_000_000]));
    world.run_until(Duration::from_secs(2), |w| !w.work[0][&stream].got.is_empty());
    world.run_for(Duration::from_secs(1));
    world.work[0][&stream].got.len()
}

// The session sends at half the saved rate for one RTT and then at the full rate, with parity from the first byte.
#[test]
fn the_first_second_after_a_restart_uses_most_of_a_satellite_link() {
    let got = first_second_with_a_rate_saved_for(address(0).ip());
    assert!(got > 3_600_000, "{got} of 6 MB");
}

#[test]
fn a_rate_that_was_saved_for_another_address_is_not_used() {
    let got = first_second_with_a_rate_saved_for([203, 0, 113, 9].into());
    assert!(got < 2_000_000, "{got} of 6 MB");
}

#[test]
fn the_target_peer_forgets_the_rate_if_the_source_peer_moves_but_not_if_only_its_port_changes() {
    for (from, keeps_rate) in [("192.0.2.1:5000", true), ("203.0.113.9:61000", false)] {
        let (mut world, handle) = World::connected(Link { rate_mbps: Some(5.0), ..Link::new(20) }, 1);
        world.open(handle, vec![], pattern(2_000_000, 1));
        world.run_until(Duration::from_secs(10), World::all_done_mut);
        world.network.addresses[0] = from.parse().unwrap();
        world.ends[0].session(handle).unwrap().ping();
        world.run_for(Duration::from_millis(100));
        let exit = world.established[1][0];
        assert_eq!(world.ends[1].session(exit).unwrap().saved_rate().is_some(), keeps_rate, "{from}");
    }
}

#[test]
fn only_an_acknowledgement_shows_that_the_peer_receives() {
    let (mut world, handle) = World::connected(Link::new(50), 4);
    let stream = world.open(handle, b"what is new?".to_vec(), pattern(1_000_000, 1));
    world.run_until(Duration::from_secs(10), |w| w.work[0][&(handle, stream)].got.len() > 100_000);
    let (since, before) = (world.now, world.ends[0].session(handle).unwrap().last_heard);
    world.lose_next = usize::MAX;
    world.open(handle, pattern(10_000, 2), vec![]);
    world.run_for(Duration::from_secs(3));
    let session = world.ends[0].session(handle).unwrap();
    assert!(session.last_heard > before, "the peer must keep sending");
    let unanswered = world.now - session.unanswered_since().unwrap();
    assert!(unanswered + Duration::from_millis(200) > world.now - since, "{unanswered:?}");
}

#[test]
fn a_peer_without_an_address_is_retried_on_the_path_of_its_inbound_session() {
    let mut world = World::new(Link::new(20), 6);
    let from_b = world.ends[1].connect(world.now, world.keys[0], &[address(0)]).unwrap();
    world.run_until(Duration::from_secs(5), |w| w.ends[1].is_established(from_b) && !w.established[0].is_empty());
    world.link.cut = true;
    let handle = world.ends[0].connect(world.now, world.keys[1], &[]).unwrap();
    world.run_for(Duration::from_millis(100));
    world.link.cut = false;
    world.run_until(Duration::from_secs(10), |w| w.ends[0].is_established(handle));
}
