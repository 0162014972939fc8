//! Tests that services are not carried if the license lacks their features (licensing.md §3, §5).

use super::*;

fn features(names: &[&str]) -> Features {
    Features::from_names(names.iter().copied()).unwrap()
}

/// Returns one plain service and one service for each licensed feature, each with the feature that it needs.
fn asking() -> Vec<(Service, Option<&'static str>)> {
    let with = |seed, change: fn(&mut ServiceBody)| {
        let mut service = outgoing(seed, &format!("10.{seed}.0.0/16"));
        change(&mut service.body);
        service
    };
    vec![
        (with(10, |_| {}), None),
        (with(11, |b| b.transport_type = Transport::Kcp), Some("kcp")),
        (with(12, |b| b.requires_interface = true), Some("macvlan")),
        (
            with(13, |b| {
                b.requires_interface = true;
                b.fully_transparent = true;
            }),
            Some("transparent_mode"),
        ),
        (with(14, |b| b.bandwidth_limit_mbps = 5), Some("qos")),
    ]
}

fn disabled(compiled: &Compiled, service: ServiceId, by: Reconciler) -> bool {
    let skipped = compiled.skipped.get(&(service, by));
    skipped.is_some_and(|s| s.reason == "LICENSE_FEATURE_DISABLED" && s.status == ConditionStatus::Failed)
}

// accepts: 003-20
#[test]
fn a_service_that_needs_an_unlicensed_feature_is_skipped_with_a_reason() {
    let all = ["kcp", "macvlan", "transparent_mode", "qos", "ip_tunnel"];
    let services: Vec<Service> = asking().into_iter().map(|(s, _)| s).collect();
    for missing in all {
        let licensed: Vec<&str> = all.into_iter().filter(|f| *f != missing).collect();
        let input = Desired { features: features(&licensed), ..desired(services.clone()) };
        let output = compiled(&input);
        for (service, feature) in asking() {
            // The fully transparent service also needs an interface.
            let lacks = feature == Some(missing) || (missing == "macvlan" && service.body.requires_interface);
            for by in [Reconciler::Firewall, Reconciler::Tproxy] {
                assert_eq!(disabled(&output, service.id, by), lacks, "{missing} {feature:?}");
            }
            let captured = output.routes.captures.iter().any(|c| c.service == service.id);
            assert!(!(lacks && (captured || output.forwarding.services.contains_key(&service.id))));
            assert_eq!(captured, !lacks, "{missing} {feature:?}");
            assert_eq!(disabled(&output, service.id, Reconciler::Iptun), !lacks && missing == "ip_tunnel");
        }
        let message = output.skipped.values().find(|s| s.reason == "LICENSE_FEATURE_DISABLED").map(|s| &s.message);
        assert!(message.is_some_and(|m| m.contains(missing)), "{message:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn the_tunnel_condition_fails_only_while_the_feature_is_unlicensed() {
    let without = Desired { features: features(&[]), ..at_revision(1, vec![outgoing(10, "10.1.0.0/16")]) };
    let mut running = Running::new(without.clone());
    running.in_sync(&without).await;
    let (status, reason, _) = running.reason(10, Reconciler::Iptun).unwrap();
    assert_eq!((status, reason.as_str()), (ConditionStatus::Failed, "LICENSE_FEATURE_DISABLED"));
    assert_eq!(running.reason(10, Reconciler::Firewall).unwrap().0, ConditionStatus::Applied);
    let renewed = at_revision(2, vec![outgoing(10, "10.1.0.0/16")]);
    running.set(&renewed);
    running.in_sync(&renewed).await;
    assert_eq!(running.reason(10, Reconciler::Iptun), None);
}

// accepts: 003-15
#[tokio::test(start_paused = true)]
async fn a_suspended_license_clears_tables_and_engines_and_a_renewal_restores_them() {
    let running_license = at_revision(1, vec![outgoing(10, "10.1.0.0/16")]);
    let mut running = Running::new(running_license.clone());
    running.in_sync(&running_license).await;
    let full = running.kernel.tables();
    let suspended = Desired { data_plane_runs: false, ..running_license.clone() };
    running.set(&suspended);
    running
        .wait("the suspension", |s| {
            s.firewall.passes > 1 && s.conditions[&service_id(10)][0].reason == "LICENSE_SUSPENDED"
        })
        .await;
    let base = Ruleset { captures: vec![], ..installed(&suspended) };
    assert_eq!(
        running.kernel.tables(),
        Some(
            Ruleset { has_labels: true, highest_mark: running.status.borrow().ruleset.highest_mark, ..base }
                .program()
                .to_vec()
        )
    );
    assert_ne!(running.kernel.tables(), full);
    assert!(running.forwarding.borrow().services.is_empty());
    let (status, reason, _) = running.reason(10, Reconciler::Tproxy).unwrap();
    assert_eq!((status, reason.as_str()), (ConditionStatus::Pending, "LICENSE_SUSPENDED"));
    running.set(&running_license);
    running.wait("the renewal", |s| s.conditions[&service_id(10)][0].reason == "APPLIED").await;
    assert_eq!(running.kernel.tables(), full);
    assert!(running.forwarding.borrow().services.contains_key(&service_id(10)));
}

#[test]
fn a_fail_closed_service_drops_its_traffic_while_it_is_inactive_and_explain_says_so() {
    let (mut closed, open) = (outgoing(10, "10.1.0.0/16"), outgoing(11, "10.2.0.0/16"));
    closed.body.fail_closed = true;
    let services = vec![closed, open];
    let suspended = Desired { data_plane_runs: false, ..desired(services.clone()) };
    let without_target = Desired { peers: BTreeMap::new(), ..desired(services.clone()) };
    for inactive in [suspended, without_target] {
        let ruleset = compiled(&inactive).routes.on_bare_host();
        let status = Status { ruleset: Arc::new(crate::Effect::of(&ruleset)), ..Status::default() };
        for (protocol, (dest, is_dropped)) in
            [6, 17].into_iter().flat_map(|p| [(p, ("10.1.0.1", true)), (p, ("10.2.0.1", false))])
        {
            let packet = Packet { protocol, ..packet("192.0.2.9", dest) };
            let verdict = arctic_host::kernel::classify(&ruleset.program(), &packet, &view());
            assert_eq!(verdict == Verdict::Dropped, is_dropped, "{packet:?}");
            let flow =
                FirstPacket { source: packet.source, dest: packet.dest, protocol, dest_port: None, interface: None };
            let explained = explain(&services, &status, &arctic_host::kernel::HostFacts::default(), &flow).outcome;
            assert_eq!(format!("{explained:?}").contains("dropped"), is_dropped, "{explained:?}");
        }
    }
}
