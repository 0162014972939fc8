//! Tests for the choice among a service's target peers.

use super::*;

const OTHER: u8 = 3;

/// Returns a service from `source` with a primary and a fallback target peer.
fn between(source: u8, targets: [u8; 2]) -> Service {
    let mut service = service(10, peer_id(source), peer_id(targets[0]), vec![route(1, None, net("10.1.0.0/16"), 1)]);
    service.body.fallback_peer_ids = vec![peer_id(targets[1])];
    service
}

fn with_paths(service: Service, paths: &[(u8, PathState)]) -> Compiled {
    let mut input = desired(vec![service]);
    input.peers.insert(peer_id(OTHER), path("192.0.2.3"));
    input.paths = paths.iter().map(|(peer, state)| (peer_id(*peer), *state)).collect();
    compiled(&input.with_active_targets())
}

#[test]
fn the_source_peer_uses_the_first_reachable_target() {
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
fn a_target_that_is_cut_off_is_used_only_if_no_other_works() {
    for (cut_off, other, used) in [
        (&[(10, THERE)][..], PathState::Up, OTHER),
        (&[(10, THERE)], PathState::Recovering, OTHER),
        (&[(10, THERE)], PathState::Down, THERE),
        (&[(10, THERE), (10, OTHER)], PathState::Up, THERE),
        (&[(11, THERE)], PathState::Up, THERE),
    ] {
        let mut input = desired(vec![between(HERE, [THERE, OTHER])]);
        input.peers.insert(peer_id(OTHER), path("192.0.2.3"));
        input.paths.insert(peer_id(OTHER), other);
        input.cut_off = cut_off.iter().map(|(service, peer)| (service_id(*service), peer_id(*peer))).collect();
        let target = compiled(&input.with_active_targets()).forwarding.services[&service_id(10)].target;
        assert_eq!(target, peer_id(used), "{cut_off:?}, {other:?}");
    }
}

#[test]
fn skips_a_target_that_is_not_trusted() {
    let stranger = 9;
    let compiled = with_paths(between(HERE, [stranger, OTHER]), &[]);
    assert_eq!(compiled.forwarding.services[&service_id(10)].target, peer_id(OTHER));
}

#[test]
fn both_primary_and_fallback_targets_accept_the_service() {
    for targets in [[HERE, OTHER], [OTHER, HERE]] {
        let compiled = with_paths(between(THERE, targets), &[]);
        assert_eq!(compiled.forwarding.services[&service_id(10)].target, peer_id(HERE));
        assert!(compiled.routes.captures.is_empty());
    }
    assert!(with_paths(between(THERE, [OTHER, 9]), &[]).forwarding.services.is_empty());
}

#[tokio::test(start_paused = true)]
async fn a_new_target_is_published_before_the_host_is_read_and_while_it_is() {
    const READING: Duration = Duration::from_secs(4);
    let state = |revision, down: u8| {
        let mut input = at_revision(revision, vec![between(HERE, [THERE, OTHER])]);
        input.peers.insert(peer_id(OTHER), path("192.0.2.3"));
        input.paths.insert(peer_id(down), PathState::Down);
        input.with_active_targets()
    };
    let mut running = Running::at_pace(state(1, OTHER), Pace::default(), true, KeptMarks::default());
    running.wait("the first pass", |s| s.applied_revision == 1).await;
    running.kernel.delay_reads(READING);
    let target = |running: &Running| running.forwarding.borrow().services[&service_id(10)].target;

    for (revision, down, used) in [(2, THERE, OTHER), (3, OTHER, THERE)] {
        running.set(&state(revision, down));
        sleep(Duration::from_millis(100)).await;
        assert_eq!((target(&running), running.status.borrow().applied_revision), (peer_id(used), 1));
    }

    // The pass that began for the second revision must not bring its target back.
    while running.status.borrow().applied_revision < 3 {
        assert_eq!(target(&running), peer_id(THERE));
        sleep(Duration::from_millis(100)).await;
    }
    assert_eq!(running.status.borrow().targets[&service_id(10)], peer_id(THERE));
}
