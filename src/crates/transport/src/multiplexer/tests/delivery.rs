//! Checks that streams are delivered intact and promptly over impaired links.

use super::*;
use proptest::prelude::*;
use std::collections::VecDeque;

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
        let [source, exit] = [0, 1].map(|side| world.work[side].values().nth(n as usize).unwrap());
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
            prop_assert_eq!(world.ends[side].multiplexer(handle).unwrap().streams.count(), 0);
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
fn a_new_flow_gets_its_response_in_one_rtt() {
    let (mut world, handle) = World::connected(Link::new(100), 1);
    world.run_for(Duration::from_secs(5));
    let start = world.now;
    world.open(handle, b"request".to_vec(), b"answer".to_vec());
    world.run_until(LIMIT, |w| w.work[0].values().all(|work| work.got == b"answer"));
    let took = world.now - start;
    assert!(took < Duration::from_millis(210), "{took:?}");
}

// The only packet of a request is lost, and its parity follows 10 ms later.
#[test]
fn losing_an_isolated_packet_costs_no_extra_rtt() {
    let (mut world, handle) = World::connected(Link::new(100), 1);
    world.run_for(Duration::from_secs(5));
    let start = world.now;
    world.lose_next = 1;
    world.open(handle, b"request".to_vec(), b"answer".to_vec());
    world.run_until(LIMIT, |w| w.work[0].values().all(|work| work.got == b"answer"));
    let took = world.now - start;
    assert!(took < Duration::from_millis(225), "{took:?}");
}

// On this link a direct TCP connection needs two RTTs, and one in three also waits for a retransmission timeout.
// accepts: 001-31, 002-14
#[test]
fn most_new_flows_get_a_response_in_one_rtt_at_10_percent_loss() {
    let round_trip = Duration::from_millis(100);
    let (mut world, handle) = World::connected(Link { rate_mbps: Some(100.0), ..Link::new(50) }, 1);
    world.run_for(Duration::from_secs(1));
    world.link.loss = 0.1;
    let mut time_new_flow = |n| {
        let (start, stream) = (world.now, world.open(handle, pattern(100, n), pattern(100, n)));
        world.run_until(LIMIT, |w| w.work[0][&(handle, stream)].got.len() == 100);
        world.now - start
    };
    let mut times: Vec<f64> = (0..200).map(|n| time_new_flow(n).div_duration_f64(round_trip)).collect();
    times.sort_by(f64::total_cmp);
    let [p50, p90] = [50, 90].map(|percent| times[times.len() * percent / 100]);
    assert!(p50 < 1.1 && p90 < 1.2, "p50 {p50:.2} and p90 {p90:.2} RTTs");
}

#[test]
fn a_slow_reader_does_not_stall_other_streams() {
    let (mut world, handle) = World::connected(Link::lossy(20, 0.01), 3);
    for n in 0..5 {
        let slow = world.open(handle, vec![], pattern(3_000_000, n));
        world.work[0].get_mut(&(handle, slow)).unwrap().read_max = 1000;
    }
    let quick = world.open(handle, vec![], pattern(2_000_000, 9));
    world.run_until(Duration::from_secs(20), |w| w.work[0][&(handle, quick)].is_done());
    for slow in world.work[0].values_mut().take(5) {
        assert_eq!(slow.got.len(), 1000);
        slow.read_max = usize::MAX;
    }
    world.run_until(Duration::from_secs(60), World::all_done_mut);
    assert!((0..5).zip(world.work[0].values()).all(|(n, work)| work.got == pattern(3_000_000, n)));
}

#[test]
fn a_download_starts_at_the_path_rate_despite_idle_flows() {
    let (mut world, handle) = World::connected(Link { rate_mbps: Some(40.0), ..Link::new(300) }, 3);
    world.open(handle, vec![], pattern(8_000_000, 1));
    world.run_until(LIMIT, World::all_done_mut);
    for _ in 0..8 {
        let idle = (handle, world.open(handle, vec![1], vec![1]));
        world.work[0].get_mut(&idle).unwrap().open = true;
    }
    world.run_for(Duration::from_secs(2));
    let late = (handle, world.open(handle, vec![], pattern(4_000_000, 2)));
    // Allow one RTT, plus 0.8 s to transfer the data.
    world.run_until(Duration::from_millis(1700), |w| w.work[0][&late].got.len() == 4_000_000);
}

// Measures throughput and overhead at 200 ms RTT, 2 % loss in each direction and 100 Mbit/s.
#[test]
fn a_download_fills_a_lossy_link() {
    let link = Link { rate_mbps: Some(100.0), ..Link::lossy(100, 0.02) };
    let (mut world, handle) = World::connected(link, 5);
    let (start, before) = (world.now, world.wire_bytes);
    let bytes = 30_000_000;
    world.open(handle, vec![], pattern(bytes, 1));
    world.run_until(LIMIT, World::all_done_mut);
    let mbps = bytes as f64 * 8.0 / 1e6 / (world.now - start).as_secs_f64();
    let cost = (world.wire_bytes - before) as f64 / bytes as f64;
    eprintln!("lossy: {mbps:.1} Mbit/s, {cost:.2} wire bytes per byte");
    assert!(mbps > 65.0, "{mbps:.1} Mbit/s");
    assert!(cost < 1.15, "{cost:.2} wire bytes per byte");
}

// The bandwidth estimate from the first packets keeps startup from overflowing the queue.
#[test]
fn the_first_download_quickly_reaches_the_link_rate() {
    let bytes_after_two_seconds = |seed| {
        let link = Link { rate_mbps: Some(100.0), ..Link::lossy(100, 0.02) };
        let (mut world, handle) = World::connected(link, seed);
        let stream = world.open(handle, vec![], pattern(25_000_000, 1));
        world.run_for(Duration::from_secs(2));
        world.work[0][&(handle, stream)].got.len()
    };

    let mut runs = Vec::from_iter((1..=20).map(bytes_after_two_seconds));
    runs.sort_unstable();
    assert!(runs[runs.len() / 10] > 14_000_000, "nine runs in ten must deliver 14 MB: {runs:?}");
}

// A packet that is lost together with its parity would take two RTTs.
#[test]
fn burst_loss_rarely_delays_a_short_exchange() {
    let link = Link { rate_mbps: Some(100.0), burst: 5.0, ..Link::lossy(100, 0.02) };
    let (mut late, all) = (0, 1500);
    for seed in 1..4 {
        let (mut world, handle) = World::connected(link.clone(), seed);
        // The source peer sends almost nothing, but must still detect that losses come in bursts.
        world.open(handle, vec![], pattern(10_000_000, 1));
        world.run_until(LIMIT, World::all_done_mut);
        let mut open = VecDeque::new();
        for n in 0..all / 3 {
            open.push_back((handle, world.open(handle, pattern(100, n), pattern(100, n))));
            world.run_for(Duration::from_millis(20));
            if open.len() == 11 {
                late += u64::from(open.pop_front().is_some_and(|first| world.work[0][&first].got.len() < 100));
            }
        }
    }
    eprintln!("bursts: {late} of {all} exchanges are late");
    assert!(late * 100 <= all, "{late} of {all} exchanges took more than 1.1 RTTs");
}

// A writer that is always slightly late is still a bulk transfer, so its pauses must not trigger parity.
#[test]
fn frequent_pauses_add_little_overhead_to_a_transfer() {
    let cost = |piece: usize, each: Duration| {
        let link = Link { rate_mbps: Some(100.0), ..Link::lossy(100, 0.02) };
        let (mut world, handle) = World::connected(link, 5);
        // The start of a transfer gets parity, so it is not measured.
        let at = (handle, world.open(handle, pattern(30_000_000, 1), vec![]));
        world.work[0].get_mut(&at).unwrap().open = true;
        world.run_until(LIMIT, |w| w.work[1].values().any(|work| work.got.len() == 30_000_000));
        let before = world.wire_bytes;
        for _ in 0..20_000_000 / piece {
            world.work[0].get_mut(&at).unwrap().send.extend(pattern(piece, 2));
            world.run_for(each);
        }
        world.run_until(LIMIT, |w| w.work[1].values().any(|work| work.got.len() >= 49_900_000));
        (world.wire_bytes - before) as f64 / 20e6
    };
    let (steady, pausing) = (cost(2_000_000, Duration::from_millis(200)), cost(50_000, Duration::from_millis(5)));
    assert!(pausing < steady * 1.02, "{pausing:.3} and {steady:.3} wire bytes per byte");
}

// Lost data stalls the stream for one RTT. If the retransmission is lost too, the stall lasts another RTT.
#[test]
fn a_high_rtt_transfer_rarely_stalls_on_a_lost_retransmission() {
    let waits = |seed| {
        let (mut world, handle) = World::connected(Link { rate_mbps: Some(10.0), ..Link::lossy(300, 0.03) }, seed);
        world.open(handle, vec![], pattern(20_000_000, 1));
        world.run_for(Duration::from_secs(6));
        let mut arrived = vec![];
        for _ in 0..50 {
            world.run_for(Duration::from_millis(200));
            arrived.push(world.work[0].values().map(|work| work.got.len()).sum::<usize>());
        }
        arrived.windows(2).filter(|two| two[0] == two[1]).count()
    };
    let waits = (1..4).map(waits).sum::<usize>();
    eprintln!("long: {waits} waits");
    assert!(waits <= 10, "no data arrived in {waits} of 150 intervals of 200 ms");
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

#[test]
fn throughput_recovers_after_the_rtt_increases() {
    let (mut world, handle) = World::connected(Link { rate_mbps: Some(50.0), ..Link::lossy(15, 0.005) }, 9);
    world.open(handle, vec![], pattern(30_000_000, 1));
    world.run_for(Duration::from_secs(1));
    world.link.delay = Duration::from_millis(50);
    let (start, left) = (world.now, 30_000_000 - world.work[0].values().map(|work| work.got.len()).sum::<usize>());
    world.run_until(LIMIT, World::all_done_mut);
    let mbps = left as f64 * 8.0 / 1e6 / (world.now - start).as_secs_f64();
    eprintln!("longer: {mbps:.1} of 50 Mbit/s");
    assert!(mbps > 35.0, "{mbps:.1} Mbit/s");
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
    assert!(world.initiations >= 4, "{} handshakes in 400 s", world.initiations);
    assert!(world.lost.iter().all(Vec::is_empty), "a rekey must not end a session");
    assert!((0..40).zip(world.work[0].values()).all(|(n, work)| work.got == pattern(20_000, n + 1000)));
}

#[test]
fn a_reset_reaches_the_other_side_and_ends_the_flow() {
    let (mut world, handle) = World::connected(Link::lossy(20, 0.3), 6);
    let stream = world.open(handle, pattern(5_000_000, 1), vec![]);
    world.run_for(Duration::from_millis(400));
    world.work[0].clear();
    world.ends[0].multiplexer(handle).unwrap().streams.detach(stream);
    world.run_until(LIMIT, |w| w.work[1].values().all(|work| matches!(work.end, Some(Progress::Reset { .. }))));
    world.run_for(Duration::from_secs(30));
    assert_eq!(world.ends[0].multiplexer(handle).unwrap().streams.count(), 0);
}

impl World {
    pub(super) fn all_done_mut(&mut self) -> bool {
        self.all_done()
    }
}
