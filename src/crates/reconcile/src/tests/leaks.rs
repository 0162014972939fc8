//! Tests that neither another program nor the reconciler's own work sends traffic in clear or loses it.

use super::*;
use crate::{
    pace::Rewrite,
    planning::{Observed, Plan, Previous, Step},
};
use arctic_host::kernel::{Cause, LIVENESS_REFRESH, Selector};

async fn with_one_route() -> Running {
    let first = at_revision(1, vec![outgoing(10, "10.1.0.0/16")]);
    let mut running = Running::at_pace(first.clone(), Pace::default(), true, KeptMarks::default());
    running.in_sync(&first).await;
    running
}

#[tokio::test(start_paused = true)]
async fn a_slow_pass_does_not_delay_the_renewal_of_liveness() {
    let running = with_one_route().await;
    running.kernel.delay_reads(Duration::from_secs(100));
    running.set(&at_revision(2, vec![outgoing(10, "10.2.0.0/16")]));
    for _ in 0..10 {
        running.kernel.expire_liveness();
        sleep(LIVENESS_REFRESH + Duration::from_millis(10)).await;
        assert!(running.kernel.alive());
    }
    assert_eq!(running.status.borrow().applied_revision, 1, "the pass is still reading");

    running.task.abort();
    running.task.await.unwrap_err();
    running.kernel.expire_liveness();
    sleep(2 * LIVENESS_REFRESH).await;
    assert!(!running.kernel.alive(), "the renewal ends with the reconcilers");
}

#[tokio::test(start_paused = true)]
async fn a_late_connection_is_ended_and_the_wait_for_it_delays_no_change() {
    let mut running = with_one_route().await;
    let server = [10, 1, 0, 1].into();
    running.kernel.foreign_flush();
    running.kernel.open_plain_connection(1, server);
    sleep(Duration::from_millis(60)).await;
    assert!(running.kernel.plain_connections().is_empty());

    running.kernel.open_plain_connection(2, server);
    running.set(&at_revision(2, vec![outgoing(10, "10.1.0.0/16"), outgoing(11, "10.2.0.0/16")]));
    running.wait("the change", |s| s.applied_revision == 2 && s.firewall.drift_repairs == 0).await;
    running.wait("the report", |s| s.firewall.drift_repairs == 1).await;
    assert!(running.kernel.plain_connections().is_empty());
}

#[tokio::test(start_paused = true)]
async fn a_search_for_escaped_connections_is_repeated_until_it_succeeds() {
    let running = with_one_route().await;
    running.kernel.set_flows_unreadable(true);
    running.kernel.foreign_flush();
    running.kernel.open_plain_connection(1, [10, 1, 0, 1].into());
    sleep(Duration::from_secs(5)).await;
    assert_eq!(running.kernel.plain_connections(), [1]);

    running.kernel.set_flows_unreadable(false);
    sleep(Duration::from_secs(5)).await;
    assert!(running.kernel.plain_connections().is_empty());
}

/// Returns the destinations that are captured, and those that are dropped, while the routes change from `old` to `new`.
fn during_change(old: &[&str], new: &[&str], direct: Option<IpNet>) -> [Vec<IpNet>; 2] {
    let planned = |dests: &[&str], ruleset: Option<&Ruleset>| {
        let routes = (1..).zip(dests).map(|(id, dest)| route(id, None, net(dest), 100)).collect();
        let mut desired = desired(vec![service(10, peer_id(HERE), peer_id(THERE), routes)]);
        desired.direct_routes.extend(direct.map(|dest| (Selector::to(dest), Cause::DirectRoute(service_id(10), 9))));
        let observed = Observed { desired, engines: EngineState::Ready(listening()), ..Observed::default() };
        let previous =
            Previous { ruleset, marks: &Marks::default(), tunnel: &Default::default(), awaits_tunnel_rules: false };
        Plan::new(&observed, &previous, Rewrite::IfChanged)
    };

    let old = planned(old, None).ruleset;
    let mut routes = [old.captures.clone(), vec![]];
    for step in planned(new, Some(&old)).steps.into_iter().take_while(|step| *step != Step::Engines) {
        if let Step::Shrink { kept, held_back } = step {
            routes = [kept.captures, held_back];
        }
    }
    routes.map(|routes| routes.iter().filter_map(|route| route.dest).collect())
}

#[test]
fn a_change_holds_back_only_a_route_that_another_replaces() {
    let only = |dest| Vec::from_iter(net(dest));
    let old = ["10.1.0.0/16", "10.2.0.0/16"];
    assert_eq!(during_change(&old, &[old[0], "10.2.0.0/15"], None), [only(old[0]), only(old[1])]);
    assert_eq!(during_change(&old, &[old[0], "10.9.0.0/16"], None), [only(old[0]), vec![]]);
}

#[test]
fn replacing_a_route_drops_nothing_of_a_direct_route_within_it() {
    let during = during_change(&["10.2.0.0/16"], &["10.2.0.0/15"], net("10.2.3.0/24"));
    assert_eq!(during, [Vec::from_iter(net("10.2.0.0/16")), vec![]]);
}
