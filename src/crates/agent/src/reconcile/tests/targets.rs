//! Which target of a service is used.

use super::*;

const OTHER: u8 = 3;

/// A service from the first to the others.
fn between(source: u8, targets: [u8; 2]) -> Service {
    let mut service = service(10, peer_id(source), peer_id(targets[0]), vec![route(1, None, net("10.1.0.0/16"), 1)]);
    service.body.fallback_peer_ids = vec![peer_id(targets[1])];
    service
}

fn with_paths(service: Service, paths: &[(u8, PathState)]) -> Compiled {
    let mut input = desired(vec![service]);
    input.peers.insert(peer_id(OTHER), path("192.0.2.3"));
    input.paths = paths.iter().map(|(peer, state)| (peer_id(*peer), *state)).collect();
    compiled(&input.led())
}

#[test]
fn the_source_uses_the_first_target_that_answers_for_streams_and_datagrams() {
    let down = PathState::Down;
    for (paths, used, trouble) in [
        (&[][..], THERE, false),
        (&[(THERE, down)], OTHER, false),
        (&[(OTHER, down)], THERE, false),
        (&[(THERE, down), (OTHER, down)], THERE, true),
    ] {
        let compiled = with_paths(between(HERE, [THERE, OTHER]), paths);
        let forwarded = &compiled.forwarding.services[&service_id(10)];
        assert_eq!(forwarded.target, peer_id(used), "{paths:?}");
        assert_eq!(forwarded.targets().collect::<BTreeSet<_>>(), BTreeSet::from([peer_id(THERE), peer_id(OTHER)]));
        assert!(compiled.forwarding.routes().iter().all(|route| route.target == peer_id(used)));
        assert_eq!(!compiled.skipped.is_empty(), trouble, "{:?}", compiled.skipped);
    }
}

#[test]
fn a_target_that_is_not_trusted_here_is_passed_over() {
    let stranger = 9;
    let compiled = with_paths(between(HERE, [stranger, OTHER]), &[]);
    assert_eq!(compiled.forwarding.services[&service_id(10)].target, peer_id(OTHER));
}

#[test]
fn each_target_is_an_exit() {
    for targets in [[HERE, OTHER], [OTHER, HERE]] {
        let compiled = with_paths(between(THERE, targets), &[]);
        assert_eq!(compiled.forwarding.services[&service_id(10)].target, peer_id(HERE));
        assert!(compiled.ruleset.captures.is_empty());
    }
    assert!(with_paths(between(THERE, [OTHER, 9]), &[]).forwarding.services.is_empty());
}
