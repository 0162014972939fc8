//! Tests what the reconcilers leave in the kernel when the agent stops.

use super::*;

#[tokio::test(start_paused = true)]
async fn a_shutdown_removes_or_keeps_the_kernel_state_as_configured() {
    for clear in [true, false] {
        let first = at_revision(1, vec![outgoing(10, "203.0.113.0/24")]);
        let mut running = Running::start(first.clone(), Duration::from_secs(60), clear);
        running.in_sync(&first).await;
        running.stop.cancel();
        running.task.await.unwrap();
        let owned = running.kernel.read_owned().await.unwrap();
        assert_eq!((owned.tables.is_none(), owned.policy.is_empty()), (clear, clear));
    }
}

#[tokio::test(start_paused = true)]
async fn a_stop_removes_the_policy_rules_before_the_tables() {
    let first = at_revision(1, vec![outgoing(10, "203.0.113.0/24")]);
    let mut running = Running::new(first.clone());
    running.in_sync(&first).await;
    running.kernel.take_operations();
    running.stop.cancel();
    running.task.await.unwrap();
    let operations = running.kernel.take_operations();
    let last_rule = operations.iter().rposition(|done| matches!(done, Operation::DeletePolicy(_))).unwrap();
    assert!(operations[last_rule..].contains(&Operation::RemoveTables), "{operations:?}");
}

#[tokio::test(start_paused = true)]
async fn a_stop_leaves_the_guards_of_a_service_that_has_only_just_been_stored() {
    let first = at_revision(1, vec![outgoing(10, "203.0.113.0/24")]);
    let mut running = Running::new(first.clone());
    running.in_sync(&first).await;
    let mut second = Desired { revision: 2, ..first };
    second.services[0].body.fail_closed = true;
    running.set(&second);
    running.stop.cancel();
    running.task.await.unwrap();
    let guards = Ruleset { has_labels: true, ..installed(&second) }.guards_alone().unwrap();
    assert_eq!(running.kernel.read_owned().await.unwrap().tables, Some(running.kernel.fingerprint(&guards)));
}
