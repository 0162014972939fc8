//! Uplinks and peers that do not support them. The crate `arctic-links` tests bonding over models of real links.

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
