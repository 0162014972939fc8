//! Checks that streams are delivered intact and promptly over impaired links.

use super::*;
use proptest::prelude::*;

const LIMIT: Duration = Duration::from_secs(600);

fn link() -> impl Strategy<Value = Link> {
    let rate = prop_oneof![Just(None), (2.0..100.0f64).prop_map(Some)];
    (1..150u64, 0..60u64, 0.0..0.2f64, 0.0..0.1f64, rate).prop_map(|(delay, jitter, loss, duplicates, rate_mbps)| {
        Link { jitter: Duration::from_millis(jitter), loss, duplicates, rate_mbps, ..Link::new(delay) }
    })
}

fn size() -> impl Strategy<Value = usize> {
    prop_oneof![Just(0usize), 1..100usize, 1000..5000usize, 50_000..400_000usize]
}

/// Runs streams with these upload and download sizes to completion, and returns the simulation.
fn carry(link: Link, seed: u8, sizes: &[(usize, usize)]) -> World {
    let (mut world, handle) = World::connected(link, seed);
    for (n, (up, down)) in (0u64..).zip(sizes) {
        world.open(handle, pattern(*up, n), pattern(*down, n + 1000));
    }
    world.run_until(LIMIT, |w| w.all_done() && w.work[1].len() == sizes.len());
    for (n, (up, down)) in (0u64..).zip(sizes) {
        let [source, exit] =
            [0, 1].map(|side| world.work[side].iter().find(|((_, stream), _)| *stream == n).unwrap().1);
        assert_eq!(source.end, Some(Progress::Ended(End::Finished)));
        assert_eq!(exit.end, Some(Progress::Ended(End::Finished)));
        assert!(exit.got == pattern(*up, n), "{up} bytes up");
        assert!(source.got == pattern(*down, n + 1000), "{down} bytes down");
    }
    world
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 24, ..ProptestConfig::default() })]

    #[test]
    fn every_flow_arrives_intact_over_any_link(
        link in link(), seed: u8, sizes in proptest::collection::vec((size(), size()), 1..12),
    ) {
        let mut world = carry(link, seed, &sizes);
        prop_assert!(world.rejected.iter().all(|r| !matches!(r, Reject::Violation(_) | Reject::Seal)), "{:?}", world.rejected);
        // Finished streams are freed once the last acknowledgements have arrived.
        world.link = Link::new(5);
        world.run_for(Duration::from_secs(20));
        for side in 0..2 {
            let handle = world.established[side][0];
            prop_assert_eq!(world.ends[side].session(handle).unwrap().streams.count(), 0);
        }
    }
}

#[test]
fn identical_runs_have_identical_traces() {
    let run = || {
        let link = Link { jitter: Duration::from_millis(20), duplicates: 0.05, ..Link::lossy(40, 0.05) };
        carry(link, 7, &[(100_000, 3000), (10, 200_000), (0, 5)]).trace()
    };
    assert_eq!(run(), run());
}

#[test]
fn a_bulk_transfer_sends_full_size_datagrams() {
    let (mut world, handle) = World::connected(Link { rate_mbps: Some(50.0), ..Link::new(20) }, 1);
    world.open(handle, pattern(20_000_000, 1), vec![]);
    world.run_for(Duration::from_secs(2));
    world.recorded = Some(vec![]);
    world.run_for(Duration::from_millis(200));
    let sent: Vec<usize> = world.recorded.unwrap().iter().filter(|d| d.to == 1).map(|d| d.bytes.len()).collect();
    let full = sent.iter().filter(|bytes| **bytes == 1472).count();
    assert!(sent.len() > 500 && full > sent.len() * 9 / 10, "{full} of {}", sent.len());
}

#[test]
fn flows_survive_a_one_minute_outage() {
    let (mut world, handle) = World::connected(Link::lossy(30, 0.01), 4);
    world.open(handle, pattern(3_000_000, 1), pattern(1000, 2));
    world.run_for(Duration::from_millis(300));
    world.link.cut = true;
    world.run_for(Duration::from_secs(60));
    world.link.cut = false;
    world.run_until(Duration::from_secs(30), World::all_done_mut);
    assert!(world.work[1].values().all(|work| work.got == pattern(3_000_000, 1)));
    assert!(world.lost.iter().all(Vec::is_empty));
}

// The MTU black hole exists from the start in the first case, and appears mid-transfer in the second.
#[test]
fn flows_survive_an_mtu_black_hole() {
    let narrow = Link { mtu_bytes: 1280, ..Link::lossy(20, 0.01) };
    carry(narrow.clone(), 8, &[(1_000_000, 1_000_000), (10, 10)]);
    let (mut world, handle) = World::connected(Link { rate_mbps: Some(50.0), ..Link::lossy(20, 0.01) }, 8);
    world.open(handle, pattern(4_000_000, 1), pattern(4_000_000, 2));
    world.run_for(Duration::from_millis(400));
    assert!(world.work[1].values().any(|work| work.got.len() > 100_000));
    world.link = narrow;
    world.run_until(Duration::from_secs(10), World::all_done_mut);
    assert!(world.work[1].values().all(|work| work.got == pattern(4_000_000, 1)));
    assert!(world.work[0].values().all(|work| work.got == pattern(4_000_000, 2)));
    assert!(world.lost.iter().all(Vec::is_empty));
}

#[test]
fn keys_are_renewed_while_flows_run() {
    let (mut world, handle) = World::connected(Link::lossy(20, 0.02), 6);
    for n in 0..40 {
        world.open(handle, pattern(20_000, n), pattern(20_000, n + 1000));
        world.run_for(Duration::from_secs(10));
    }
    world.run_until(LIMIT, World::all_done_mut);
    assert!(world.ends[1].handshakes >= 4, "{} handshakes in 400 s", world.ends[1].handshakes);
    assert!(world.lost.iter().all(Vec::is_empty), "a rekey must not end a session");
    assert!((0..40).all(|n| world.work[0][&(handle, n)].got == pattern(20_000, n + 1000)));
}

#[test]
fn a_reset_reaches_the_other_side_and_ends_the_flow() {
    let (mut world, handle) = World::connected(Link::lossy(20, 0.3), 6);
    let stream = world.open(handle, pattern(5_000_000, 1), vec![]);
    world.run_for(Duration::from_millis(400));
    world.work[0].clear();
    world.ends[0].session(handle).unwrap().streams.detach(stream);
    world.run_until(LIMIT, |w| w.work[1].values().all(|work| matches!(work.end, Some(Progress::Reset { .. }))));
    world.run_for(Duration::from_secs(30));
    assert_eq!(world.ends[0].session(handle).unwrap().streams.count(), 0);
}

impl World {
    pub(super) fn all_done_mut(&mut self) -> bool {
        self.all_done()
    }
}
