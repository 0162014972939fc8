//! Tests the passes of the reconciler loop, and how it recovers from faults of the kernel and the store.

use super::*;

// accepts: 001-63, 001-65, 001-66, 001-78, 002-60
#[tokio::test(start_paused = true)]
async fn a_change_reaches_engine_and_kernel_and_is_reported() {
    let first = at_revision(1, vec![]);
    let mut running = Running::new(first.clone());
    running.in_sync(&first).await;
    let second = at_revision(2, vec![outgoing(10, "10.1.0.0/16")]);
    running.set(&second);
    running.in_sync(&second).await;
    assert!(running.forwarding.borrow().services.contains_key(&service_id(10)));
    for reconciler in [Reconciler::Firewall, Reconciler::Tproxy] {
        assert_eq!(running.reason(10, reconciler), Some((ConditionStatus::Applied, "APPLIED".into(), 1)));
    }
    assert_eq!(running.status.borrow().fwmarks[&service_id(10)], 0x0010_0000);
    let third = at_revision(3, vec![]);
    running.set(&third);
    running.in_sync(&third).await;
    assert_eq!(running.reason(10, Reconciler::Firewall), None);
}

#[tokio::test(start_paused = true)]
async fn a_service_keeps_its_mark_across_a_restart_even_if_a_lower_one_is_free() {
    let kept = KeptMarks::default();
    let start = |first| Running::start_with(first, Duration::from_secs(60), true, kept.clone());
    let (older, used) = (outgoing(10, "10.1.0.0/16"), outgoing(11, "10.2.0.0/16"));
    let mut before = start(at_revision(1, vec![older, used.clone()]));
    before.wait("both services have a mark", |s| s.fwmarks.len() == 2).await;
    let mark = before.status.borrow().fwmarks[&used.id];
    before.set(&at_revision(2, vec![used.clone()]));
    before.wait("the older service is removed", |s| s.fwmarks.len() == 1).await;
    before.stop.cancel();
    before.task.await.unwrap();
    let mut after = start(at_revision(2, vec![used.clone()]));
    after.wait("the service has a mark", |s| !s.fwmarks.is_empty()).await;
    assert_eq!(after.status.borrow().fwmarks[&used.id], mark);
}

#[tokio::test(start_paused = true)]
async fn routes_exist_before_rules_and_rules_before_captures() {
    let first = at_revision(1, vec![outgoing(10, "10.1.0.0/16")]);
    let mut running = Running::new(first.clone());
    running.in_sync(&first).await;
    let operations = running.kernel.take_operations();
    let at = |wanted: fn(&Operation) -> bool| operations.iter().position(wanted).unwrap();
    let route = at(|o| matches!(o, Operation::AddPolicy(arctic_host::kernel::PolicyItem::LocalDefault { .. })));
    let rule = at(|o| matches!(o, Operation::AddPolicy(arctic_host::kernel::PolicyItem::Rule { .. })));
    assert!(route < rule && rule < at(|o| *o == Operation::ReplaceTables));
    assert!(running.forwarding.has_changed().unwrap(), "the engines got the new configuration");
}

// accepts: 001-71, 001-80
#[tokio::test(start_paused = true)]
async fn a_resync_only_compares_the_tables_and_new_engines_rewrite_them() {
    let first = at_revision(1, vec![]);
    let mut running = Running::start(first.clone(), Duration::from_millis(40), true);
    running.in_sync(&first).await;
    running.kernel.take_operations();
    let passes = running.status.borrow().firewall.passes;
    running.wait("three passes", |s| s.firewall.passes >= passes + 3).await;
    let operations = running.kernel.take_operations();
    assert!(operations.iter().all(|o| *o == Operation::FeedLiveness), "{operations:?}");

    running.engines.send_replace(EngineState::Ready(listening()));
    running.wait("another pass", |s| s.firewall.passes > passes + 3).await;
    assert!(running.kernel.take_operations().contains(&Operation::ReplaceTables));
}

#[tokio::test(start_paused = true)]
async fn a_commit_that_does_not_change_the_rules_does_not_rewrite_the_tables() {
    let first = at_revision(1, vec![outgoing(10, "10.1.0.0/16")]);
    let mut running = Running::new(first.clone());
    running.in_sync(&first).await;
    running.kernel.take_operations();
    let mut service = outgoing(10, "10.1.0.0/16");
    (service.version, service.body.bandwidth_limit_mbps) = (2, 7);
    // First only the revision changes, as for a peer's status. Then a bandwidth limit changes, which needs no new
    // rules.
    for next in [Desired { revision: 2, ..first }, at_revision(3, vec![service])] {
        running.set(&next);
        running.in_sync(&next).await;
        assert!(!running.kernel.take_operations().contains(&Operation::ReplaceTables));
    }
    assert_eq!(running.forwarding.borrow().services[&service_id(10)].limit_mbps, 7);
    assert_eq!(running.reason(10, Reconciler::Firewall), Some((ConditionStatus::Applied, "APPLIED".into(), 2)));
}

#[tokio::test(start_paused = true)]
async fn a_failure_keeps_the_last_good_state_and_is_retried() {
    let first = at_revision(1, vec![outgoing(10, "10.1.0.0/16")]);
    let mut running = Running::new(first.clone());
    running.in_sync(&first).await;
    let before = running.kernel.tables();
    for _ in 0..6 {
        running.kernel.push_fault(Fault::Busy);
    }
    let second = at_revision(2, vec![outgoing(10, "10.1.0.0/16"), outgoing(11, "10.2.0.0/16")]);
    running.set(&second);
    running.wait("a failure", |s| s.firewall.failure.is_some()).await;
    assert_eq!(running.kernel.tables(), before);
    assert!(is_ready(&running.status.borrow().tproxy), "one failing reconciler does not stop the other");
    assert_eq!(running.reason(10, Reconciler::Firewall).unwrap().0, ConditionStatus::Applied);
    assert_eq!(running.reason(11, Reconciler::Firewall).unwrap().1, "KERNEL_REFUSED");
    running.in_sync(&second).await;
    assert_eq!(running.reason(11, Reconciler::Firewall).unwrap().0, ConditionStatus::Applied);
}

#[tokio::test(start_paused = true)]
async fn an_unreadable_store_is_reported_and_changes_nothing() {
    let first = at_revision(1, vec![outgoing(10, "10.1.0.0/16")]);
    let mut running = Running::new(first.clone());
    running.in_sync(&first).await;
    drop(running.input.send_replace(Err("page 7".into())));
    running.wait("a failure", |s| s.tproxy.failure.as_deref().is_some_and(|f| f.contains("page 7"))).await;
    assert!(running.forwarding.borrow().services.contains_key(&service_id(10)));
    running.set(&Desired { revision: 2, ..first.clone() });
    running.in_sync(&Desired { revision: 2, ..first }).await;
}

#[tokio::test(start_paused = true)]
async fn drift_is_repaired_and_counted() {
    let first = at_revision(1, vec![outgoing(10, "10.1.0.0/16")]);
    let mut running = Running::new(first.clone());
    running.in_sync(&first).await;
    let edits: [fn(&FakeKernel); 3] =
        [FakeKernel::foreign_edit, FakeKernel::foreign_flush, FakeKernel::foreign_policy_flush];
    for (n, edit) in (1..).zip(edits) {
        edit(&running.kernel);
        running.wait("the repair", |s| s.firewall.drift_repairs == n).await;
        running.in_sync(&first).await;
    }
}

#[tokio::test(start_paused = true)]
async fn resync_repairs_a_missed_change_and_lost_tables_are_restored() {
    let first = at_revision(1, vec![outgoing(10, "10.1.0.0/16")]);
    let mut running = Running::start(first.clone(), Duration::from_millis(200), true);
    running.in_sync(&first).await;
    running.kernel.push_fault(Fault::LostNotification);
    running.wait("the repair", |s| s.firewall.drift_repairs == 1).await;
    running.in_sync(&first).await;
    running.kernel.push_fault(Fault::Vanished);
    running.wait("the repair", |s| s.firewall.drift_repairs == 2).await;
    running.in_sync(&first).await;
}

#[tokio::test(start_paused = true)]
async fn only_base_tables_are_installed_until_the_engines_start() {
    let first = at_revision(1, vec![outgoing(10, "203.0.113.0/24")]);
    let mut running = Running::new(first.clone());
    running.in_sync(&first).await;
    running.engines.send_replace(EngineState::Failed("port 61000/tcp is taken".into()));
    running.wait("the failure", |s| s.tproxy.failure.as_deref() == Some("port 61000/tcp is taken")).await;
    let no_listener =
        compile(&first, MarkMask::default(), Intercept::default(), &mut Marks::default()).routes.on_bare_host();
    let no_listener = Ruleset { carries_tcp_packets: true, ..no_listener };
    let owned = running.kernel.read_owned().await.unwrap();
    assert_eq!(owned.tables, Some(running.fingerprint(&no_listener)));
    assert!(owned.policy.is_empty(), "nothing is marked, so no policy routing is needed");
    for reconciler in [Reconciler::Firewall, Reconciler::Tproxy] {
        let (status, reason, _) = running.reason(10, reconciler).unwrap();
        assert_eq!((status, reason.as_str()), (ConditionStatus::Failed, "ENGINE_UNAVAILABLE"));
    }
    running.engines.send_replace(EngineState::Ready(listening()));
    running.wait("the start", |s| s.tproxy.failure.is_none()).await;
    running.in_sync(&first).await;
    assert_eq!(running.reason(10, Reconciler::Firewall).unwrap().0, ConditionStatus::Applied);
}

#[test]
fn an_unreachable_tunnel_peer_is_reported_with_address_and_port() {
    let (silent, other) = (outgoing(10, "10.1.0.0/16"), service(11, peer_id(3), peer_id(HERE), vec![]));
    let mut desired = desired(vec![silent.clone(), other.clone()]);
    desired.peers.insert(peer_id(3), path("192.0.2.3"));
    let mut compiled = compiled(&desired);
    let silent_at = BTreeMap::from([(peer_id(THERE), "192.0.2.2:51840".parse().unwrap())]);
    let state =
        |over_tcp| TunnelState::Ready { device: "arctic-tun0".into(), index: 3, silent: silent_at.clone(), over_tcp };
    iptun::complete(&mut compiled, &desired, &state([peer_id(THERE)].into()));
    assert!(compiled.skipped[&(silent.id, Reconciler::Iptun)].message.contains("so datagrams go over TCP"));
    iptun::complete(&mut compiled, &desired, &state([].into()));
    let skipped = compiled.skipped.get(&(silent.id, Reconciler::Iptun)).unwrap();
    assert_eq!(skipped.message, "no response from 192.0.2.2:51840/udp, so the service cannot carry UDP and ICMP");
    assert!(compiled.tunnel.is_some() && !compiled.skipped.contains_key(&(other.id, Reconciler::Iptun)));
}

#[tokio::test(start_paused = true)]
async fn a_family_without_a_listener_needs_no_policy() {
    let first = at_revision(1, vec![outgoing(10, "10.1.0.0/16")]);
    let mut running = Running::new(first.clone());
    running.in_sync(&first).await;
    running.engines.send_replace(EngineState::Ready(Intercept { v6: None, ..listening() }));
    timeout(Duration::from_secs(5), async {
        while running.kernel.read_owned().await.unwrap().policy.iter().any(|i| i.family() == Family::V6) {
            sleep(Duration::from_millis(5)).await;
        }
    })
    .await
    .expect("the IPv6 policy routing is removed");
    assert!(running.kernel.read_owned().await.unwrap().policy.iter().any(|i| i.family() == Family::V4));
}

#[tokio::test(start_paused = true)]
async fn liveness_is_refreshed_even_without_routes() {
    let first = at_revision(1, vec![]);
    let mut running = Running::new(first.clone());
    running.in_sync(&first).await;
    running.kernel.expire_liveness();
    timeout(Duration::from_secs(5), async {
        while !running.kernel.alive() {
            sleep(Duration::from_millis(5)).await;
        }
    })
    .await
    .expect("liveness is refreshed again");
}

#[tokio::test(start_paused = true)]
async fn only_a_stall_that_outlasts_the_liveness_element_causes_a_pass() {
    let first = at_revision(1, vec![outgoing(10, "10.1.0.0/16")]);
    let mut running = Running::new(first.clone());
    running.in_sync(&first).await;
    let passes = running.status.borrow().firewall.passes;
    for (stall_s, further) in [(8, 0), (9, 1)] {
        tokio::time::advance(Duration::from_secs(stall_s)).await;
        sleep(Duration::from_secs(1)).await;
        assert_eq!(running.status.borrow().firewall.passes, passes + further, "after {stall_s} s");
    }
}

#[tokio::test(start_paused = true)]
async fn any_sequence_of_faults_ends_in_sync() {
    let all = [
        Fault::Exists,
        Fault::Busy,
        Fault::NoBuffers,
        Fault::Interrupted,
        Fault::ForeignEdit,
        Fault::LostNotification,
        Fault::Vanished,
    ];
    for seed in 0..6 {
        let mut rng = rng(seed);
        let first = at_revision(1, vec![]);
        let mut running = Running::start(first.clone(), Duration::from_millis(100), true);
        // The rules keep the marks of removed services, whose connections may outlast them.
        let mut highest_mark = 0;
        for revision in 2..6 {
            for _ in 0..rng.below(4) {
                running.kernel.push_fault(all[rng.below(all.len() as u64) as usize]);
            }
            let services =
                (0..rng.below(4)).map(|n| outgoing(10 + n as u8, &format!("10.{revision}.0.0/16"))).collect();
            let next = at_revision(revision, services);
            let marks = compiled(&next).routes.captures.into_iter().map(|capture| capture.mark);
            highest_mark = marks.fold(highest_mark, u32::max);
            running.set(&next);
            running.wait("applied", |s| s.applied_revision == revision).await;
        }
        let last = running.input.borrow().clone().unwrap();
        timeout(Duration::from_secs(5), async {
            let ruleset = installed(&last);
            let expected = running.kernel.fingerprint(&Ruleset { highest_mark, has_labels: true, ..ruleset.clone() });
            let policy = PolicyRouting::needed_by(&ruleset).items;
            loop {
                let owned = running.kernel.read_owned().await.unwrap();
                if owned.tables == Some(expected) && owned.policy == policy {
                    return;
                }
                sleep(Duration::from_millis(10)).await;
            }
        })
        .await
        .unwrap_or_else(|_| panic!("seed {seed} never got in sync"));
    }
}
