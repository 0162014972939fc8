//! Tests for how quickly the reconciler loop reacts with the timers of a real agent. The limits are far below the
//! resync interval, so a test fails if the loop reacts to that timer instead of the event.

use super::{
    neighbours::rule,
    network::{ethernet, with_interface},
    *,
};
use arctic_core::model::interface_name;
use arctic_host::kernel::{LIVENESS_REFRESH, Neighbours};
use tokio::time::Instant;

/// The time limit for an immediate reaction of the reconciler loop. It allows for the 50 ms during which the loop
/// coalesces changes.
const AT_ONCE: Duration = Duration::from_millis(60);

/// Starts a reconciler loop with the default timers, and waits until it has applied `first` and is idle.
async fn settled(first: Desired) -> Running {
    let mut running = Running::at_pace(first.clone(), Pace::default(), true, KeptMarks::default());
    running.kernel.set_link(2, Some(ethernet("eth0", &["192.0.2.2/24"])));
    running.wait("the first pass", |s| s.applied_revision == first.revision).await;
    sleep(Duration::from_secs(10)).await;
    running
}

async fn assert_within(limit: Duration, running: &mut Running, what: &str, good: impl Fn(&Status) -> bool) {
    let began = Instant::now();
    running.wait(what, good).await;
    assert!(began.elapsed() <= limit, "{what} took {:?}", began.elapsed());
}

// accepts: 001-79
#[tokio::test(start_paused = true)]
async fn a_route_is_applied_and_removed_at_once() {
    let mut running = settled(at_revision(1, vec![])).await;
    for (revision, services) in [(2, vec![outgoing(10, "10.1.0.0/16")]), (3, vec![])] {
        let captures = services.len();
        running.set(&at_revision(revision, services));
        let is_applied = |s: &Status| s.applied_revision == revision && s.ruleset.captures.len() == captures;
        assert_within(AT_ONCE, &mut running, "the change", is_applied).await;
        assert_eq!(running.forwarding.borrow().services.len(), captures);
    }
}

#[tokio::test(start_paused = true)]
async fn edits_of_tables_and_policy_are_repaired_at_once() {
    let mut running = settled(at_revision(1, vec![outgoing(10, "10.1.0.0/16")])).await;
    let edits: [fn(&FakeKernel); 3] =
        [FakeKernel::foreign_edit, FakeKernel::foreign_flush, FakeKernel::foreign_policy_flush];
    for (repairs, edit) in (1..).zip(edits) {
        let intact = running.kernel.read_owned().await;
        edit(&running.kernel);
        sleep(AT_ONCE).await;
        assert_eq!(running.kernel.read_owned().await, intact);
        running.wait("the report", |s| s.firewall.drift_repairs == repairs).await;
    }
}

#[tokio::test(start_paused = true)]
async fn our_policy_rules_move_ahead_of_a_new_foreign_rule_at_once() {
    let mut running = settled(at_revision(1, vec![outgoing(10, "203.0.113.0/24")])).await;
    running.kernel.set_neighbours(Neighbours { rules: vec![rule(9999)], ..Neighbours::default() });
    assert_within(AT_ONCE, &mut running, "the move", |s| s.ruleset.place == 9998).await;
}

#[tokio::test(start_paused = true)]
async fn tables_that_vanish_during_a_liveness_refresh_are_restored() {
    let mut running = settled(at_revision(1, vec![outgoing(10, "10.1.0.0/16")])).await;
    running.kernel.push_fault(Fault::Vanished);
    assert_within(LIVENESS_REFRESH + AT_ONCE, &mut running, "the repair", |s| s.firewall.drift_repairs == 1).await;
}

#[tokio::test(start_paused = true)]
async fn a_deleted_interface_is_recreated_at_once_and_again_within_a_second() {
    let service = with_interface(10, Some("192.0.2.9/24"));
    let mut running = settled(at_revision(1, vec![service.clone()])).await;
    for (repairs, limit) in [(1, AT_ONCE), (2, Duration::from_secs(1) + AT_ONCE)] {
        running.kernel.foreign_link_delete(&interface_name(service.id));
        assert_within(limit, &mut running, "the repair", |s| s.network.drift_repairs == repairs).await;
    }
}

#[tokio::test(start_paused = true)]
async fn drift_that_an_unrelated_pass_repairs_is_counted_once() {
    let edits: [fn(&FakeKernel); 2] = [FakeKernel::foreign_edit, FakeKernel::foreign_policy_flush];
    for edit in edits {
        let first = at_revision(1, vec![outgoing(10, "203.0.113.0/24")]);
        let mut running = Running::new(first.clone());
        running.in_sync(&first).await;
        // The loop attends to the engines before it reads the kernel's notifications.
        running.engines.send_replace(EngineState::Ready(listening()));
        edit(&running.kernel);
        running.wait("the repair", |s| s.firewall.drift_repairs > 0).await;
        running.in_sync(&first).await;
        let repairs = running.status.borrow().firewall.drift_repairs;
        assert_eq!(repairs, 1);
    }
}

#[tokio::test(start_paused = true)]
async fn the_tunnel_stays_closed_at_a_start_until_its_rules_exist() {
    let (tunnel, state) = watch::channel(TunnelState::Off);
    let (_desired, source) = watch::channel(Ok(at_revision(1, vec![outgoing(10, "10.1.0.0/16")])));
    let settings = Settings { awaits_engines: true, tunnel: state, ..Settings::default() };
    let reconcile = Reconcile::new(
        Arc::new(FakeKernel::default()),
        Arc::new(SystemClock::new()),
        TestSource(source, KeptMarks::default()),
        settings,
    );
    let (forwarding, (_engines, engines)) = (reconcile.forwarding(), watch::channel(EngineState::Ready(listening())));
    tokio::spawn(reconcile.run(engines, CancellationToken::new()));
    sleep(AT_ONCE).await;
    assert_eq!((forwarding.borrow().services.len(), forwarding.borrow().ip_tunnel), (1, false));
    tunnel.send_replace(TunnelState::Ready {
        device: "arctic0".into(),
        index: 7,
        silent: [].into(),
        over_tcp: [].into(),
    });
    sleep(AT_ONCE).await;
    assert!(forwarding.borrow().ip_tunnel);
}
