//! Tests of the gate with a policy, and with hosts that send requests to each other.

use super::*;
use arctic_core::model::{Denial, Policy};

fn restrict(three: &mut Three, rules: &str) {
    let policy = Policy::parse(rules.lines(), &|_| Err(String::new())).unwrap();
    let mut forwarding = Forwarding::clone(three.exit.snapshot());
    forwarding.policy = Some(policy.into());
    three.exit.follow(forwarding.into());
}

fn is_denied<T>(outcome: Result<T, Stop>) -> bool {
    matches!(outcome, Err(Stop::Refused { reason: TunnelRefusal::Policy, .. }))
}

#[test]
fn a_new_policy_ends_an_open_flow_in_both_directions_and_reports_it_once() {
    let mut three = Three::new(&[V4]);
    let request = udp("10.1.0.2", "10.9.0.2", 5000, 53, b"x");
    let reply = answer(&three.there(&request).unwrap(), b"y");
    restrict(&mut three, "allow ports udp/53");
    three.back(&reply).unwrap();
    restrict(&mut three, "allow\ndeny to 10.9.0.2 ports 53");
    assert!(is_denied(three.back(&reply)));
    for reported in [Some(Denial::Rule(1)), None] {
        assert!(is_denied(three.there(&request)));
        assert_eq!(three.exit.poll_denied().map(|denied| denied.denial), reported);
    }
    three.there(&udp("10.1.0.2", "10.9.0.2", 5000, 54, b"x")).unwrap();
}

#[test]
fn a_fragmented_datagram_is_judged_by_the_port_in_its_first_fragment() {
    let mut three = Three::new(&[V4]);
    restrict(&mut three, "allow ports udp/53");
    let to = |port| udp("10.1.0.2", "10.9.0.2", 5000, port, &[7; 64]);
    three.there(&part(&to(53), 0, 40, false)).unwrap();
    three.there(&part(&to(53), 40, 72, true)).unwrap();
    assert!(is_denied(three.there(&part(&to(54), 0, 40, false))));
}

#[test]
fn fragments_of_a_request_are_not_taken_for_replies_to_a_flow_in_the_other_direction() {
    // Peer 3 is the target of peer 1's service, and the source of a service to peer 1.
    let mut both = snapshot(3, &[1, 3], &[3], 1, &[(None, Some("10.1.0.0/16"))]);
    both.services.extend(snapshot(3, &[1, 3], &[1], 3, &[V4]).services);
    let (mut gate, now) = (gate(3, both), Mono::default());
    gate.take_from_device(&mut udp("10.9.0.2", "10.1.0.2", 6000, 53, b"x"), now).unwrap();
    // Each number stands for an order of the six fragments of a reply and two requests.
    for (mut order, first_id) in (0..720).zip((0u16..).step_by(3)) {
        let mut fragments = vec![];
        for ((from, to), id) in [(53, 6000), (5000, 53), (5000, 53)].into_iter().zip(first_id..) {
            let mut whole = udp("10.1.0.2", "10.9.0.2", from, to, &[7; 64]);
            whole[4..6].copy_from_slice(&id.to_be_bytes());
            fragments.extend([part(&whole, 0, 40, false), part(&whole, 40, 72, true)]);
        }
        let mut passed = 0;
        for left in (1..=fragments.len()).rev() {
            let mut next = Some(fragments.remove(order % left));
            order /= left;
            while let Some(mut fragment) = next.take().or_else(|| gate.poll_fragment()) {
                if let Ok(verdict) = gate.take_from_peer(id(1), &mut fragment, now) {
                    assert_eq!(verdict.to_target, fragment[4..6] != first_id.to_be_bytes());
                    passed += 1;
                }
            }
        }
        assert_eq!(passed, 6);
    }
}

#[test]
fn replies_stop_as_soon_as_either_peer_learns_that_the_route_is_gone() {
    for local in [1, 3] {
        let mut three = Three::new(&[V4]);
        let reply = answer(&three.there(&udp("10.1.0.2", "10.9.0.2", 5000, 53, b"x")).unwrap(), b"y");
        for (route, is_carried) in [(V4, true), ((None, Some("10.99.0.0/24")), false)] {
            let gate = if local == 1 { &mut three.one } else { &mut three.exit };
            gate.follow(snapshot(local, &[1, 2, 3], &[1, 2], 3, &[route]).into());
            assert_eq!(three.back(&reply).is_ok(), is_carried, "at peer {local}");
        }
    }
}
