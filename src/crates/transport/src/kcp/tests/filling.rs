//! How much of a link a transfer has, and how long it lets others wait for it.

use super::*;

struct Filled {
    /// Of what TCP could carry.
    part: f64,
    /// For the link, in round trips.
    longest_wait: f64,
    /// What is sent, of what the link takes.
    offered: f64,
}

/// Of a download, from its third second on.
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
fn a_link_is_kept_busy_by_a_short_queue() {
    for (loss, burst, least) in [(0.0, 1.0, 0.985), (0.02, 1.0, 0.97), (0.02, 5.0, 0.96)] {
        let Filled { part, longest_wait, .. } =
            filled(Link { rate_mbps: Some(20.0), burst, ..Link::lossy(50, loss) }, 6);
        assert!(part >= least && longest_wait < 0.25, "{loss} in bursts of {burst}: {part:.3}, {longest_wait:.2}");
    }
}

// Pantheon's path from Nepal to India, which holds three packets.
#[test]
fn a_very_slow_link_has_no_long_queue_either() {
    let link = Link { rate_mbps: Some(0.57), queue_packets: Some(14), ..Link::lossy(28, 0.0477) };
    let Filled { part, longest_wait, .. } = filled(link, 30);
    assert!(part >= 0.95 && longest_wait < 2.5, "{part:.3}, {longest_wait:.2}");
}

#[test]
fn a_path_that_loses_a_third_keeps_its_rate() {
    let Filled { part, .. } = filled(Link { rate_mbps: Some(5.0), ..Link::lossy(30, 0.33) }, 20);
    assert!(part >= 0.7, "{part:.3}");
}

#[test]
fn a_link_without_a_queue_is_not_overrun() {
    let Filled { part, offered, .. } =
        filled(Link { rate_mbps: Some(20.0), queue_packets: Some(6), ..Link::new(50) }, 6);
    assert!(part >= 0.93 && offered < 1.08, "{part:.3}, {offered:.3}");
}

#[test]
fn datagrams_are_as_large_as_the_path_lets_them_be_also_once_it_is_narrower() {
    let (mut world, handle) = World::connected(Link { rate_mbps: Some(5.0), ..Link::lossy(20, 0.005) }, 1);
    world.open(handle, vec![7; 20_000_000], vec![]);
    // The link counts the headers of IPv6.
    for (mtu_bytes, expected) in [(1520, 1472), (1500, 1452), (1420, 1350), (1280, 1232), (1520, 1472)] {
        world.link.mtu_bytes = mtu_bytes;
        world.run_for(Duration::from_secs(5));
        world.recorded = Some(vec![]);
        world.run_for(Duration::from_millis(500));
        // Some leave room for the head of their parity.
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
