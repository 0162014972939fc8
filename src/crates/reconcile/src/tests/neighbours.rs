//! Tests for how other software on the host and missing kernel features restrict the firewall rules.

use super::*;
use crate::{
    pace::Rewrite,
    planning::{Observed, Plan, Previous},
};
use arctic_core::model::TcpCapture;
use arctic_host::kernel::{Expression, ForeignRule, Link, Neighbours};

fn incoming(seed: u8) -> Service {
    service(seed, peer_id(THERE), peer_id(HERE), vec![route(1, None, net("10.9.0.0/16"), 100)])
}

/// Plans `services` with an IP tunnel, for a host whose other software and kernel features are described by `found`.
async fn beside(kernel: &FakeKernel, found: Neighbours, services: Vec<Service>) -> Plan {
    kernel.set_neighbours(found.clone());
    let observed = Observed {
        desired: desired(services),
        engines: EngineState::Ready(listening()),
        tunnel: TunnelState::Ready { device: "arctic-tun0".into(), index: 1, silent: [].into(), over_tcp: [].into() },
        tcp_capture: Some(TcpCapture::Input),
        host: kernel.read_host().await.unwrap(),
        neighbours: found,
        ..Observed::default()
    };
    let previous =
        Previous { ruleset: None, marks: &Marks::default(), tunnel: &Default::default(), awaits_tunnel_rules: false };
    Plan::new(&observed, &previous, Rewrite::Always)
}

fn reasons(compiled: &Compiled) -> Vec<(ServiceId, Reconciler, &'static str)> {
    compiled.skipped.iter().map(|((id, by), skipped)| (*id, *by, skipped.reason)).collect()
}

pub(super) fn rule(priority: u32) -> ForeignRule {
    ForeignRule {
        family: Family::V4,
        priority,
        mark: (51820, u32::MAX),
        inverted: true,
        table: Some(51820),
        protocol: 3,
        text: "not from all fwmark 0xca6c lookup 51820".into(),
    }
}

#[tokio::test(start_paused = true)]
async fn a_missing_kernel_expression_disables_only_the_traffic_that_needs_it() {
    let (out, into) = (service_id(10), service_id(11));
    let firewall = (out, Reconciler::Firewall, "KERNEL_LACKS_EXPRESSION");
    let exit = (into, Reconciler::Iptun, "KERNEL_LACKS_EXPRESSION");
    let cases = [
        (Expression::Socket, false, vec![firewall]),
        (Expression::Tproxy, false, vec![firewall]),
        (Expression::Masquerade, true, vec![exit]),
        (Expression::SourceNat, true, vec![]),
    ];
    for (lacking, takes_tcp, conditions) in cases {
        let kernel = FakeKernel::new();
        let found = Neighbours { lacks: BTreeSet::from([lacking]), ..Neighbours::default() };
        let Plan { compiled, ruleset, conflicts: findings, .. } =
            beside(&kernel, found, vec![outgoing(10, "10.1.0.0/16"), incoming(11)]).await;
        assert_eq!(reasons(&compiled), conditions, "{lacking:?}");
        assert!(findings[0].fix.contains(&format!("`modprobe nft_{}`", lacking.text())));
        kernel.replace_tables(&ruleset).await.expect("the remaining rules do not use the missing expression");
        let is_captured = |protocol| {
            let packet = Packet { protocol, ..packet("192.0.2.9", "10.1.0.1") };
            matches!(kernel.classify(&packet, &view()), Verdict::Captured { .. })
        };
        assert_eq!((is_captured(TCP), is_captured(UDP)), (takes_tcp, true), "{lacking:?}");

        let segment = Packet { protocol: TCP, ..packet("192.0.2.9", "10.1.0.1") };
        assert_eq!(kernel.classify(&segment, &view()) == Verdict::Dropped, !takes_tcp, "{lacking:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn policy_rules_go_before_foreign_rules_or_the_conflict_is_reported() {
    let first = at_revision(1, vec![outgoing(10, "203.0.113.0/24")]);
    let mut running = Running::new(first.clone());
    running.in_sync(&first).await;
    for (others, place) in [(vec![rule(9999)], 9998), (vec![rule(9999), rule(9990)], 9989), (vec![], 10_000)] {
        running.kernel.set_neighbours(Neighbours { rules: others, ..Neighbours::default() });
        running.wait("the new rule priority", |s| s.ruleset.place == place).await;
        let ruleset = Ruleset { place, ..installed(&first) };
        let owned = running.kernel.read_owned().await.unwrap();
        assert_eq!(owned.policy, PolicyRouting::needed_by(&ruleset).items);
    }
    running.kernel.set_neighbours(Neighbours { rules: vec![rule(3)], ..Neighbours::default() });
    let of_the_rule = |s: &Status| {
        let condition = s.condition(service_id(10), Reconciler::Firewall);
        condition.is_some_and(|c| c.reason == "POLICY_RULE_BEFORE" && c.message.contains("lookup 51820` of wg-quick"))
    };
    running.wait("a condition", of_the_rule).await;
}

#[test]
fn no_service_gets_a_mark_that_a_foreign_rule_matches() {
    let mask = MarkMask::default();
    let of = |mark| ForeignRule { mark: (mark, mark), ..rule(99) };
    let found = Neighbours { rules: vec![rule(9999), of(0x0020_0000), of(0x8030_0000)], ..Neighbours::default() };
    let mut marks = Marks::default();
    marks.avoid(found.marks(mask));
    marks.assign(mask, &(1..=3).map(service_id).collect());
    assert_eq!([1, 2, 3].map(|n| marks.of(service_id(n))), [Some(1), Some(4), Some(5)]);
    // A new foreign rule always moves a service to a higher mark, so its open connections still count as captured.
    marks.avoid(Neighbours { rules: vec![of(0x0010_0000)], ..found }.marks(mask));
    marks.assign(mask, &(1..=3).map(service_id).collect());
    assert_eq!([1, 2, 3].map(|n| marks.of(service_id(n))), [Some(2), Some(4), Some(5)]);
}

#[tokio::test(start_paused = true)]
async fn ipv4_is_still_captured_if_ipv6_is_disabled() {
    let v6 = service(11, peer_id(HERE), peer_id(THERE), vec![route(1, None, net("2001:db8:2::/48"), 100)]);
    let found = Neighbours { is_v6_off: true, ..Neighbours::default() };
    let Plan { compiled, ruleset, .. } = beside(&FakeKernel::new(), found, vec![outgoing(10, "10.1.0.0/16"), v6]).await;
    assert_eq!(reasons(&compiled), [(service_id(11), Reconciler::Firewall, "ENGINE_UNAVAILABLE")]);
    let items = PolicyRouting::needed_by(&ruleset).items;
    assert!(!items.is_empty() && items.iter().all(|item| item.family() == Family::V4));
}

#[tokio::test(start_paused = true)]
async fn tcp_hidden_by_br_netfilter_is_reported_and_not_captured() {
    let kernel = FakeKernel::new();
    let bridge = |name: &str, net: &str| Link {
        name: name.into(),
        kind: Some("bridge".into()),
        up: true,
        addresses: [net.parse().unwrap()].into(),
        ..Link::default()
    };
    let found = Neighbours { bridged: BTreeSet::from([Family::V4]), ..Neighbours::default() };
    let of_containers =
        service(11, peer_id(HERE), peer_id(THERE), vec![route(1, net("172.17.0.0/24"), net("10.2.0.0/16"), 100)]);
    let services = vec![outgoing(10, "10.1.0.0/16"), of_containers];
    let Plan { compiled: without, conflicts: findings, .. } = beside(&kernel, found.clone(), services.clone()).await;
    assert_eq!((reasons(&without), findings), (vec![], vec![]), "there is no bridge");
    kernel.set_link(7, Some(bridge("docker0", "172.17.0.1/16")));
    let Plan { compiled, ruleset, conflicts: findings, .. } = beside(&kernel, found, services).await;
    assert_eq!(reasons(&compiled), [(service_id(11), Reconciler::Firewall, "HIDDEN_BY_BRIDGE")]);
    assert!(findings[0].cause.contains("bridge docker0:"), "{findings:?}");
    kernel.replace_tables(&ruleset).await.unwrap();
    let verdict = |interface: &str, protocol| {
        let arrival = Arrival::Entered { interface: interface.into() };
        kernel.classify(&Packet { arrival, protocol, ..packet("172.17.0.2", "10.1.0.1") }, &view())
    };
    assert!(matches!(verdict("docker0", TCP), Verdict::Excluded(_)));
    assert!(matches!(verdict("docker0", UDP), Verdict::Captured { .. }));
    assert!(matches!(verdict("eth0", TCP), Verdict::Captured { .. }));
}
