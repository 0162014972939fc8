//! Uplinks and peers that do not support them.

use super::{Link, World, address, pattern};
use crate::kcp::endpoint::Reject;
use arctic_core::model::{Uplink, UplinkRole};
use std::time::Duration;

fn with_uplink(is_peer_old: bool) -> World {
    let mut world = World::new(Link::new(20), 1);
    if is_peer_old {
        world.ends[1].disable_multipath();
    }
    let addresses = vec![address(0).ip()];
    let uplink = Uplink { slot: 2, role: UplinkRole::Primary, is_metered: false, is_preferred: true, addresses };
    world.ends[0].set_uplinks(world.now, address(0).port(), vec![uplink]);
    world.recorded = Some(vec![]);
    let handle = world.connect();
    world.run_for(Duration::from_secs(2));
    let stream = world.open(handle, pattern(100_000, 1), pattern(100_000, 2));
    world.run_until(Duration::from_secs(5), |w| w.work[0][&(handle, stream)].is_done());
    assert!(world.work[0][&(handle, stream)].got == pattern(100_000, 2));
    assert_eq!(world.ends[0].session(handle).unwrap().is_bonded(), !is_peer_old);
    world
}

#[test]
fn a_peer_of_an_earlier_release_gets_one_path_and_no_new_header() {
    let world = with_uplink(true);
    assert!(
        world.recorded.unwrap().iter().all(|datagram| matches!(datagram.bytes[..2], [1 | 2 | 4, 0] | [0x80..=0xff, _]))
    );
    assert_eq!(world.rejected, []);
}

#[test]
fn a_packet_of_one_path_is_not_authentic_on_another() {
    let mut world = with_uplink(false);
    let on_uplink = world.recorded.take().unwrap().into_iter().rfind(|datagram| datagram.bytes[..2] == [4, 9]);
    let mut moved = on_uplink.unwrap();
    assert!(moved.bytes[15] > 10, "the base path has not used this packet number");
    moved.bytes[1] = 0;
    world.deliver(&moved);
    assert_eq!(world.rejected.last(), Some(&Reject::Seal));
}

#[test]
fn a_flow_returns_to_the_base_path_when_the_last_uplink_is_removed() {
    let mut world = with_uplink(false);
    let handle = world.connect();
    let stream = world.open(handle, pattern(3_000_000, 1), pattern(3_000_000, 2));
    world.run_for(Duration::from_millis(70));
    world.ends[0].set_uplinks(world.now, address(0).port(), vec![]);
    world.run_until(Duration::from_secs(5), |w| w.work[0][&(handle, stream)].is_done());
    assert!(world.work[0][&(handle, stream)].got == pattern(3_000_000, 2));
    assert!(!world.ends[0].session(handle).unwrap().is_bonded());
}

#[test]
fn an_uplink_is_reported_as_silent_during_an_outage_and_its_flow_goes_on_afterwards() {
    let mut world = with_uplink(false);
    let handle = world.connect();
    let stream = world.open(handle, pattern(300_000, 1), vec![]);
    for (is_blocked, expected) in [(true, (None, 1)), (false, (Some(2), 0))] {
        world.network.is_udp_blocked = [is_blocked; 2];
        // Once the flow has ended on the base path, the uplink is challenged only every 25 s.
        world.run_for(Duration::from_secs(30));
        let (_, report) = world.ends[0].reports(world.now).pop_first().unwrap();
        assert_eq!((report.preferred().and_then(|path| path.slot), report.uplinks[2].silent), expected);
    }
    assert!(world.work[0][&(handle, stream)].is_done());
}

#[test]
fn a_peer_learns_that_the_preferred_uplink_is_metered() {
    let mut world = with_uplink(false);
    world.link = Link::lossy(20, 0.3);
    for is_metered in [true, false].repeat(5) {
        let uplink = Uplink { is_metered, ..world.ends[0].uplinks()[0].clone() };
        world.ends[0].set_uplinks(world.now, address(0).port(), vec![uplink]);
        world.run_until(Duration::from_secs(5), |w| w.ends[1].prefers_metered(&w.keys[0]) == is_metered);
    }
}
