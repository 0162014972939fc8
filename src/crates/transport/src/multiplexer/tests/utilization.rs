//! Tests of a transfer's link utilization and of the queueing delay that it causes.

use super::*;

struct Filled {
    /// The throughput as a fraction of the most that TCP could achieve on the link.
    part: f64,
    /// The longest queueing delay at the link, in RTTs.
    longest_wait: f64,
    /// The send rate as a fraction of the link rate.
    offered: f64,
}

/// Measures a download for `seconds`, after a 3-second warm-up.
fn filled(link: Link, seconds: u32) -> Filled {
    let rate = link.rate_mbps.unwrap() * 125_000.0;
    let (mut world, handle) = World::connected(link.clone(), 2);
    let stream = (handle, world.open(handle, vec![], vec![7; rate as usize * (seconds as usize + 4)]));
    world.run_for(Duration::from_secs(3));
    let (got, wire, mut longest_wait) = (world.work[0][&stream].got.len(), world.wire_bytes, Duration::ZERO);
    for _ in 0..100 * seconds {
        world.run_for(Duration::from_millis(10));
        longest_wait = longest_wait.max(world.free_at[1] - world.now);
    }
    let bytes = rate * f64::from(seconds);
    Filled {
        part: (world.work[0][&stream].got.len() - got) as f64 / (bytes * 1448.0 / 1500.0 * (1.0 - link.loss)),
        longest_wait: longest_wait.div_duration_f64(2 * link.delay),
        offered: (world.wire_bytes - wire) as f64 / bytes,
    }
}

#[test]
fn a_download_fills_the_link_with_a_short_queue() {
    for (loss, burst, least) in [(0.0, 1.0, 0.985), (0.02, 1.0, 0.97), (0.02, 5.0, 0.96)] {
        let Filled { part, longest_wait, .. } =
            filled(Link { rate_mbps: Some(20.0), burst, ..Link::lossy(50, loss) }, 6);
        assert!(part >= least && longest_wait < 0.25, "{loss} in bursts of {burst}: {part:.3}, {longest_wait:.2}");
    }
}

// This is Pantheon's path from Nepal to India, whose bandwidth-delay product is three packets.
#[test]
fn the_queue_stays_short_on_a_very_slow_link() {
    let link = Link { rate_mbps: Some(0.57), queue_packets: Some(14), ..Link::lossy(28, 0.0477) };
    let Filled { part, longest_wait, .. } = filled(link, 30);
    assert!(part >= 0.95 && longest_wait < 2.5, "{part:.3}, {longest_wait:.2}");
}

#[test]
fn throughput_holds_up_at_33_percent_loss() {
    let Filled { part, .. } = filled(Link { rate_mbps: Some(5.0), ..Link::lossy(30, 0.33) }, 20);
    assert!(part >= 0.7, "{part:.3}");
}

#[test]
fn a_link_with_a_tiny_queue_is_not_overloaded() {
    let Filled { part, offered, .. } =
        filled(Link { rate_mbps: Some(20.0), queue_packets: Some(6), ..Link::new(50) }, 6);
    assert!(part >= 0.93 && offered < 1.08, "{part:.3}, {offered:.3}");
}

#[test]
fn the_datagram_size_follows_changes_of_the_path_mtu() {
    // In one run of thirty, the link loses the only probe that is due after its MTU has grown.
    assert_size_follows_mtu(1, true);
    assert_size_follows_mtu(2, false);
}

fn assert_size_follows_mtu(seed: u8, holds_ports: bool) {
    let (mut world, handle) = World::connected(Link { rate_mbps: Some(5.0), ..Link::lossy(20, 0.005) }, seed);
    world.holds_ports = holds_ports;
    world.open(handle, vec![7; 20_000_000], vec![]);
    // The simulated link's MTU includes IPv6 headers.
    for (mtu_bytes, expected) in [(1520, 1472), (1500, 1452), (1420, 1350), (1280, 1232), (1520, 1472)] {
        world.link.mtu_bytes = mtu_bytes;
        world.run_for(Duration::from_secs(5));
        world.recorded = Some(vec![]);
        world.run_for(Duration::from_millis(500));
        // Some datagrams are 14 bytes shorter, to leave space for a parity frame's header.
        let full = world
            .recorded
            .take()
            .unwrap()
            .iter()
            .filter(|d| [expected - 14, expected].contains(&d.bytes.len()))
            .count();
        assert!(full > 150, "{full} of {expected} bytes");
    }
}
