//! Tests for service interfaces: the choice of parent interface, conflicts, and repairs by the reconciler loop.

use super::*;
use arctic_host::kernel::{DefaultRoute, HostFacts, Interface, Link, MACVLAN, Mac};

pub(super) fn ethernet(name: &str, addresses: &[&str]) -> Link {
    Link {
        name: name.into(),
        mac: Some(Mac([2, 0, 0, 0, 0, 1])),
        up: true,
        mtu: 1400,
        addresses: addresses.iter().map(|net| net.parse().unwrap()).collect(),
        ..Link::default()
    }
}

fn host(links: &[(u32, Link)]) -> HostFacts {
    HostFacts { links: links.iter().cloned().collect() }
}

pub(super) fn with_interface(seed: u8, ipv4: Option<&str>) -> Service {
    let mut service = outgoing(seed, "10.1.0.0/16");
    service.body.requires_interface = true;
    service.body.desired_ipv4_cidr = ipv4.map(|net| net.parse().unwrap());
    service
}

fn spec(seed: u8, addresses: &[&str]) -> InterfaceSpec {
    let addresses: BTreeSet<IpNet> = addresses.iter().map(|net| net.parse().unwrap()).collect();
    InterfaceSpec { service: service_id(seed), up: true, leases: addresses.is_empty(), addresses }
}

fn made(interface: &Interface) -> Link {
    Link {
        name: interface.name(),
        alias: Some(interface.alias()),
        kind: Some(MACVLAN.into()),
        parent: interface.carrier,
        mac: Some(interface.mac()),
        up: interface.up,
        mtu: interface.mtu,
        addresses: interface.addresses.clone(),
        ..Link::default()
    }
}

fn reasons(plan: &InterfacePlan) -> Vec<&'static str> {
    plan.skipped.values().map(|skipped| skipped.reason).collect()
}

fn parent_of(plan: &InterfacePlan) -> Option<u32> {
    plan.wanted.values().next().map(|interface| interface.parent)
}

#[test]
fn chooses_the_parent_by_setting_then_by_network_then_by_default_route() {
    let lo = Link { name: "lo".into(), addresses: ["127.0.0.1/8".parse().unwrap()].into(), ..Link::default() };
    let host = host(&[
        (1, lo),
        (2, ethernet("eth0", &["192.0.2.2/24"])),
        (3, ethernet("lan0", &["10.5.0.1/16", "fd05::1/64"])),
        (4, ethernet("lan1", &["10.5.7.1/24"])),
        (5, Link { name: "tun0".into(), ..Link::default() }),
    ]);
    let plan = |addresses: &[&str], default, named| plan_interfaces(&[spec(1, addresses)], &host, default, named);
    assert_eq!(parent_of(&plan(&["10.5.9.9/16"], Some(2), None)), Some(3));
    assert_eq!(parent_of(&plan(&["10.5.7.9/24"], Some(2), None)), Some(4), "the longest prefix wins");
    assert_eq!(parent_of(&plan(&["fd05::9/64"], Some(2), None)), Some(3));
    assert_eq!(parent_of(&plan(&["172.16.0.1/24"], Some(2), None)), Some(2));
    assert_eq!(parent_of(&plan(&[], Some(2), None)), Some(2));
    assert_eq!(parent_of(&plan(&["10.5.9.9/16"], Some(2), Some("eth0"))), Some(2));
    for (default, named) in [(None, None), (Some(5), None), (Some(2), Some("eth9")), (Some(2), Some("lo"))] {
        let found = plan(&["172.16.0.1/24"], default, named);
        assert_eq!(reasons(&found), ["NO_PARENT"], "{default:?} {named:?}");
        assert!(found.steps.is_empty());
    }
    let interface = plan(&[], Some(2), None).wanted.into_values().next().unwrap();
    assert_eq!((interface.mtu, interface.name().len()), (1400, 15));
}

#[test]
fn a_macvlan_parent_resolves_to_its_lower_link_and_wifi_is_rejected() {
    let eth0 = Link { kind: Some(MACVLAN.into()), parent: None, ..ethernet("eth0", &["192.0.2.2/24"]) };
    let below = Link { parent: Some(9), ..eth0.clone() };
    for parent in [eth0, below] {
        let specs = [spec(1, &["192.0.2.9/24"])];
        let wanted = plan_interfaces(&specs, &host(&[(2, parent.clone())]), None, None).wanted[&service_id(1)].clone();
        assert_eq!((wanted.parent, wanted.carrier), (2, parent.parent));
        let there = host(&[(2, parent), (7, made(&wanted))]);
        assert_eq!(plan_interfaces(&specs, &there, None, None).steps, [], "the existing interface is unchanged");
    }
    let wlan0 = host(&[(2, Link { wireless: true, ..ethernet("wlan0", &["192.0.2.2/24"]) })]);
    for named in [None, Some("wlan0")] {
        let plan = plan_interfaces(&[spec(1, &["192.0.2.9/24"])], &wlan0, Some(2), named);
        assert_eq!(reasons(&plan), ["NO_PARENT"]);
        assert!(plan.skipped[&service_id(1)].message.contains("Wi-Fi"), "{:?}", plan.skipped);
    }
}

#[test]
fn foreign_devices_and_addresses_are_left_alone() {
    let name = arctic_core::model::interface_name(service_id(1));
    let eth0 = (2, ethernet("eth0", &["192.0.2.2/24"]));
    let taken = host(&[eth0.clone(), (3, Link { kind: Some("dummy".into()), ..ethernet(&name, &[]) })]);
    let plan = plan_interfaces(&[spec(1, &[]), spec(2, &["192.0.2.9/24"])], &taken, Some(2), None);
    assert_eq!(reasons(&plan), ["NAME_TAKEN"]);
    assert_eq!(plan.steps.len(), 1, "an interface that cannot be created does not block the other");

    let twice = [spec(1, &["192.0.2.9/24"]), spec(2, &["192.0.2.9/16"]), spec(3, &["192.0.2.2/24"])];
    let plan = plan_interfaces(&twice, &host(&[eth0]), None, None);
    assert_eq!(plan.skipped.keys().copied().collect::<Vec<_>>(), [service_id(2), service_id(3)]);
    assert_eq!(reasons(&plan), ["ADDRESS_IN_USE"; 2]);
}

#[test]
fn keeps_correct_interfaces_fixes_changed_ones_and_removes_unwanted_ones() {
    let eth0 = (2, ethernet("eth0", &["192.0.2.2/24"]));
    let specs = [spec(1, &["192.0.2.9/24"])];
    let wanted = plan_interfaces(&specs, &host(std::slice::from_ref(&eth0)), None, None).wanted[&service_id(1)].clone();
    let here = made(&wanted);
    let steps = |link: Link| plan_interfaces(&specs, &host(&[eth0.clone(), (7, link)]), None, None).steps;
    let link_local = "fe80::1/64".parse().unwrap();
    assert_eq!(steps(Link { addresses: &here.addresses | &BTreeSet::from([link_local]), ..here.clone() }), []);
    let set = [InterfaceStep::Set(wanted.clone())];
    for changed in [
        Link { up: false, ..here.clone() },
        Link { alias: None, ..here.clone() },
        Link { mtu: 1500, ..here.clone() },
        Link { mac: Some(Mac([2; 6])), ..here.clone() },
        Link { parent: Some(9), ..here.clone() },
        Link { addresses: BTreeSet::new(), ..here.clone() },
        Link { addresses: &here.addresses | &BTreeSet::from(["192.0.2.10/24".parse().unwrap()]), ..here.clone() },
    ] {
        assert_eq!(steps(changed.clone()), set, "{changed:?}");
    }
    let left = host(&[eth0, (7, here.clone()), (8, Link { alias: None, mac: None, ..here.clone() })]);
    assert_eq!(plan_interfaces(&[], &left, None, None).steps, [InterfaceStep::Remove(here.name)]);
}

#[test]
fn only_the_source_peer_creates_an_interface_and_only_if_licensed() {
    let mut incoming = with_interface(3, None);
    std::mem::swap(&mut incoming.body.source_peer_id, &mut incoming.body.target_peer_id);
    let input = desired(vec![with_interface(1, Some("192.0.2.9/24")), outgoing(2, "10.0.0.0/8"), incoming]);
    let (specs, skipped) = interface_specs(&input);
    assert_eq!(specs, [spec(1, &["192.0.2.9/24"])]);
    assert!(skipped.is_empty());
    let suspended = Desired { data_plane_runs: false, features: Features::default(), ..input.clone() };
    assert_eq!(interface_specs(&suspended).0, [InterfaceSpec { up: false, ..spec(1, &["192.0.2.9/24"]) }]);
    let (specs, skipped) = interface_specs(&Desired { features: Features::default(), ..input });
    assert!(specs.is_empty());
    assert_eq!(skipped[&service_id(1)].reason, "LICENSE_FEATURE_DISABLED");
}

fn with_eth0(first: Desired) -> Running {
    let running = Running::new(first);
    running.kernel.set_link(2, Some(ethernet("eth0", &["192.0.2.2/24"])));
    running
}

fn interfaces(kernel: &FakeKernel) -> Vec<Link> {
    kernel.links().into_iter().filter(Link::is_ours).collect()
}

// accepts: 001-64, 002-59
#[tokio::test(start_paused = true)]
async fn an_interface_is_created_and_removed_with_its_service() {
    let service = with_interface(10, Some("192.0.2.9/24"));
    let mut running = with_eth0(at_revision(1, vec![service.clone()]));
    running.wait("the interface", |s| s.interfaces.contains_key(&service.id) && is_ready(&s.network)).await;
    running
        .wait("the applied condition", |s| {
            s.condition(service.id, Reconciler::Network).is_some_and(|c| c.status == ConditionStatus::Applied)
        })
        .await;
    let facts = running.status.borrow().interfaces[&service.id];
    assert_eq!((facts.ipv4, facts.up), (net("192.0.2.9/24"), true));
    assert_eq!(interfaces(&running.kernel).len(), 1);

    running.set(&Desired { data_plane_runs: false, ..at_revision(2, vec![service.clone()]) });
    running.wait("down", |s| s.interfaces.get(&service.id).is_some_and(|i| !i.up)).await;
    assert_eq!(running.reason(10, Reconciler::Network).unwrap().0, ConditionStatus::Pending);

    running.set(&at_revision(3, vec![]));
    running.wait("gone", |s| s.interfaces.is_empty() && s.applied_revision == 3).await;
    assert!(interfaces(&running.kernel).is_empty());
    assert_eq!(running.reason(10, Reconciler::Network), None);
}

fn has_reason(service: &Service, reason: &'static str) -> impl Fn(&Status) -> bool + use<> {
    let id = service.id;
    move |s| s.condition(id, Reconciler::Network).is_some_and(|c| c.reason == reason)
}

#[tokio::test(start_paused = true)]
async fn does_not_assign_an_address_that_another_device_uses() {
    let service = with_interface(10, Some("192.0.2.9/24"));
    let mut running = Running::new(at_revision(1, vec![service.clone()]));
    running.kernel.set_holder("192.0.2.9".parse().unwrap(), Some(Mac([2, 0, 0, 0, 0, 9])));
    running.kernel.set_link(2, Some(ethernet("eth0", &["192.0.2.2/24"])));
    running.wait("the conflict", has_reason(&service, "ADDRESS_IN_USE")).await;
    assert_eq!(running.reason(10, Reconciler::Network).unwrap().0, ConditionStatus::Failed);
    assert!(interfaces(&running.kernel).iter().all(|link| link.addresses.is_empty()));
    let found = running.findings.all();
    assert!(found[0].id == "address.in_use" && found[0].cause.contains("02:00:00:00:00:09"), "{found:?}");

    running.set(&at_revision(2, vec![with_interface(10, Some("192.0.2.10/24"))]));
    running.wait("the new address", has_reason(&service, "APPLIED")).await;
    assert_eq!(running.status.borrow().interfaces[&service.id].ipv4, net("192.0.2.10/24"));
    assert!(running.findings.all().is_empty());
}

#[tokio::test(start_paused = true)]
async fn reports_a_network_that_allows_only_one_mac_address() {
    let service = with_interface(10, Some("192.0.2.9/24"));
    let mut running = Running::new(at_revision(1, vec![service.clone()]));
    let gateway = "192.0.2.1".parse().unwrap();
    running.kernel.set_holder(gateway, Some(Mac([2, 0, 0, 0, 0, 1])));
    running.kernel.set_default_route(Some(DefaultRoute { link: 2, gateway: Some(gateway) }));
    running.kernel.deliver_to_one_mac(true);
    running.kernel.set_link(2, Some(ethernet("eth0", &["192.0.2.2/24"])));
    running.wait("the condition", has_reason(&service, "ONE_MAC_ONLY")).await;
    assert_eq!(running.findings.all().iter().map(|f| f.id).collect::<Vec<_>>(), ["network.one_mac"]);
}

#[tokio::test(start_paused = true)]
async fn excluded_local_networks_follow_changes_to_the_hosts_links() {
    let everything = outgoing(10, "0.0.0.0/0");
    let mut running = Running::new(at_revision(1, vec![everything]));
    let own = |s: &Status| s.ruleset.own_networks.iter().map(IpNet::to_string).collect::<Vec<_>>();
    running.wait("the route", |s| s.ruleset.captures.len() == 1).await;
    running.kernel.set_link(2, Some(ethernet("eth0", &["10.71.1.1/24", "fd71::1/64"])));
    running.wait("the link's network", |s| own(s) == ["10.71.1.0/24"]).await;
    // The gateway may lie outside all local networks.
    let gateway = Some("172.31.1.1".parse().unwrap());
    running.kernel.set_default_route(Some(DefaultRoute { link: 2, gateway }));
    running.wait("the gateway", |s| own(s) == ["10.71.1.0/24", "172.31.1.1/32"]).await;
    running.kernel.set_link(2, None);
    running.wait("none", |s| own(s) == ["172.31.1.1/32"]).await;
    assert_eq!(running.forwarding.borrow().own_networks, running.status.borrow().ruleset.own_networks);
}

#[tokio::test(start_paused = true)]
async fn a_deleted_interface_is_recreated_only_while_its_service_exists() {
    let service = with_interface(10, Some("192.0.2.9/24"));
    let mut running = with_eth0(at_revision(1, vec![service.clone()]));
    running.wait("the interface", |s| s.interfaces.get(&service.id).is_some_and(|i| i.ipv4.is_some())).await;
    for repairs in 1..=3 {
        running.kernel.foreign_link_delete(&arctic_core::model::interface_name(service.id));
        running.wait("the repair", |s| s.network.drift_repairs == repairs).await;
        assert_eq!(interfaces(&running.kernel).len(), 1);
    }
    running.set(&at_revision(2, vec![]));
    running.wait("gone", |s| s.interfaces.is_empty() && s.applied_revision == 2).await;
    assert_eq!(running.status.borrow().network.drift_repairs, 3);
}

#[tokio::test(start_paused = true)]
async fn a_missing_parent_is_reported_and_retried_when_links_change() {
    let service = with_interface(10, Some("192.0.2.9/24"));
    let mut running = Running::new(at_revision(1, vec![service.clone(), outgoing(11, "10.9.0.0/16")]));
    running.wait("skipped", |s| s.condition(service.id, Reconciler::Network).is_some()).await;
    assert_eq!(running.reason(10, Reconciler::Network).unwrap().1, "NO_PARENT");
    running.wait("the other service", |s| is_ready(&s.network) && s.applied_revision == 1).await;
    assert_eq!(running.reason(11, Reconciler::Firewall).unwrap().0, ConditionStatus::Applied);
    running.kernel.set_link(2, Some(ethernet("eth0", &["192.0.2.2/24"])));
    running.wait("the interface", |s| s.interfaces.contains_key(&service.id)).await;
    assert_eq!(running.status.borrow().network.drift_repairs, 0);
}

#[tokio::test(start_paused = true)]
async fn a_failed_interface_is_retried_and_does_not_block_the_firewall() {
    let first = at_revision(1, vec![]);
    let mut running = with_eth0(first.clone());
    running.in_sync(&first).await;
    running.kernel.push_fault(Fault::Busy);
    let service = with_interface(10, Some("192.0.2.9/24"));
    let second = at_revision(2, vec![service.clone()]);
    running.set(&second);
    running.wait("the interface", |s| s.interfaces.contains_key(&service.id) && s.network.failures == 1).await;
    running.in_sync(&second).await;
}

#[tokio::test(start_paused = true)]
async fn a_repair_of_the_rules_is_completed_although_an_interface_fails_in_the_same_pass() {
    let service = with_interface(10, Some("192.0.2.9/24"));
    let first = at_revision(1, vec![service.clone()]);
    let mut running = with_eth0(first.clone());
    running.wait("the interface", |s| s.interfaces.contains_key(&service.id)).await;
    running.in_sync(&first).await;
    running.kernel.foreign_link_delete(&interfaces(&running.kernel)[0].name);
    running.kernel.foreign_flush();
    running.kernel.push_fault(Fault::Busy);
    running.wait("the repair", |s| (s.network.failures, s.firewall.drift_repairs) == (1, 1)).await;
}

#[tokio::test(start_paused = true)]
async fn a_shutdown_removes_or_keeps_interfaces_as_configured() {
    for clear in [true, false] {
        let service = with_interface(10, Some("192.0.2.9/24"));
        let mut running = Running::start(at_revision(1, vec![service.clone()]), Duration::from_secs(60), clear);
        running.kernel.set_link(2, Some(ethernet("eth0", &["192.0.2.2/24"])));
        running.wait("the interface", |s| s.interfaces.contains_key(&service.id)).await;
        running.stop.cancel();
        running.task.await.unwrap();
        assert_eq!(interfaces(&running.kernel).is_empty(), clear);
    }
}

/// Regression test: when a network link and the desired state changed at the same time, the check of the service
/// interfaces used to discard the pending change to the desired state.
#[tokio::test(start_paused = true)]
async fn applies_a_state_change_that_coincides_with_a_link_change() {
    let service = with_interface(10, Some("192.0.2.9/24"));
    let mut running = Running::new(at_revision(1, vec![service.clone()]));
    running.kernel.set_link(2, Some(ethernet("eth0", &["192.0.2.2/24"])));
    running.wait("the interface", |s| s.interfaces.contains_key(&service.id)).await;
    for round in 1..40 {
        running.kernel.set_link(3, Some(ethernet(&format!("eth{round}"), &[])));
        sleep(Duration::from_millis(round)).await;
        let services =
            if round % 2 == 0 { vec![service.clone()] } else { vec![service.clone(), outgoing(11, "10.0.0.0/8")] };
        running.set(&at_revision(1 + round, services));
        running
            .wait("the change", |s| s.ruleset.captures.iter().any(|c| c.service == service_id(11)) == (round % 2 == 1))
            .await;
    }
}

proptest! {
    /// Checks that traffic that enters through a service's interface matches that service's routes first
    /// (dataplane.md §6).
    #[test]
    fn traffic_from_a_service_interface_matches_that_service_first(
        services in any_services(),
        with in proptest::collection::vec(any::<bool>(), 6),
        pairs in proptest::collection::vec((any_ip(true), any_ip(true), 0usize..7), 1..20),
    ) {
        let mut services = services;
        for (service, with) in services.iter_mut().zip(with) {
            service.body.requires_interface = with;
        }
        let compiled = compiled(&desired(services.clone()));
        for (source, dest, by) in pairs {
            let entered = services.get(by).map(|s| (s, arctic_core::model::interface_name(s.id)));
            let interface = entered.as_ref().map_or("lan0".to_owned(), |(_, name)| name.clone());
            let packet = Packet {
                arrival: Arrival::Entered { interface: interface.clone() },
                source,
                dest,
                ..packet("10.0.0.1", "10.0.0.1")
            };
            let chosen = compiled.forwarding.select(source, dest, Some(&interface));
            let actual = match classify(&compiled.routes.on_bare_host().program(), &packet, &view()) {
                Verdict::Captured { comment, .. } => Some(comment),
                _ => None,
            };
            let name = |r: &arctic_core::routing::CompiledRoute| match r.route {
                Some(route) => format!("{}/{route}", r.service),
                None => r.service.to_string(),
            };
            prop_assert_eq!(actual, chosen.map(name));
            if let Some((service, _)) = entered.filter(|(s, _)| s.body.requires_interface) {
                let covers = |net: &Option<IpNet>, ip| net.is_none_or(|n: IpNet| n.contains(&ip));
                let routes = &service.body.routes;
                let own = routes.is_empty()
                    || routes.iter().any(|r| covers(&r.source_cidr, source) && covers(&r.dest_cidr, dest));
                prop_assert!(!own || chosen.is_some_and(|r| r.service == service.id));
            }
            let explained = explain(&services, &explained_status(&compiled), &HostFacts::default(), &FirstPacket {
                source,
                dest,
                protocol: TCP,
                dest_port: None,
                interface: Some(interface),
            });
            prop_assert_eq!(explained.winner(), chosen);
        }
    }
}

fn explained_status(compiled: &Compiled) -> Status {
    Status { ruleset: Arc::new(crate::Effect::of(&compiled.routes.on_bare_host())), ..Status::default() }
}

fn transparent(seed: u8, source: u8, target: u8) -> Service {
    let mut service = service(seed, peer_id(source), peer_id(target), vec![route(1, None, net("10.1.0.0/16"), 1)]);
    service.body.requires_interface = true;
    service.body.fully_transparent = true;
    service
}

#[tokio::test(start_paused = true)]
async fn host_settings_are_applied_only_while_a_service_needs_them() {
    use arctic_host::kernel::HostSetting::{
        FewerSacks, Forwarding, LargeSendBuffers, LooseReversePath, OwnArpOnly, PromptSacks, UnmarkedReversePath,
    };
    let (eth0, tun0) = (|| "eth0".to_owned(), || "tun0".to_owned());
    let mut running = with_eth0(at_revision(1, vec![transparent(10, THERE, HERE)]));
    running.kernel.set_link(3, Some(Link { name: tun0(), up: true, ..Link::default() }));
    let exit = BTreeSet::from([Forwarding, LooseReversePath { link: eth0() }, LooseReversePath { link: tun0() }]);
    let wanted: [(Vec<Service>, BTreeSet<_>); 4] = [
        (vec![transparent(10, THERE, HERE)], exit),
        (vec![with_interface(11, Some("192.0.2.9/24"))], BTreeSet::from([OwnArpOnly { link: eth0() }])),
        (vec![outgoing(12, "10.0.0.0/8")], BTreeSet::new()),
        (vec![transparent(13, HERE, THERE)], BTreeSet::new()),
    ];
    for (revision, (services, mut settings)) in (2..).zip(wanted) {
        settings.extend([UnmarkedReversePath, FewerSacks, PromptSacks, LargeSendBuffers]);
        running.set(&at_revision(revision, services));
        running.wait("applied", |s| s.applied_revision == revision).await;
        timeout(Duration::from_secs(5), async {
            while running.kernel.settings() != settings {
                sleep(Duration::from_millis(5)).await;
            }
        })
        .await
        .unwrap_or_else(|_| panic!("{revision}: {:?}", running.kernel.settings()));
    }
    running.set(&at_revision(9, vec![transparent(10, THERE, HERE)]));
    running.wait("applied", |s| s.applied_revision == 9).await;
    running.stop.cancel();
    running.task.await.unwrap();
    assert!(running.kernel.settings().is_empty());
}

#[test]
fn a_transparent_service_with_the_auto_transport_uses_tcp() {
    let mut service = transparent(10, HERE, THERE);
    service.body.transport_type = Transport::Auto;
    assert_eq!(compiled(&desired(vec![service])).forwarding.services[&service_id(10)].transport, Transport::Tcp);
}

#[test]
fn a_transparent_service_needs_the_tcp_transport_and_an_interface() {
    let good = transparent(10, HERE, THERE);
    let (mut kcp, mut bare) = (transparent(11, HERE, THERE), transparent(12, HERE, THERE));
    kcp.body.transport_type = Transport::Kcp;
    bare.body.requires_interface = false;
    let now = compiled(&desired(vec![good, kcp, bare]));
    assert_eq!(now.forwarding.services.keys().copied().collect::<Vec<_>>(), [service_id(10)]);
    assert!(now.forwarding.services[&service_id(10)].transparent);
    assert_eq!(now.skipped[&(service_id(12), Reconciler::Tproxy)].reason, "TRANSPARENT_UNAVAILABLE");
}

#[tokio::test(start_paused = true)]
async fn without_a_desired_address_the_interface_waits_for_a_lease() {
    let service = with_interface(10, None);
    let mut running = with_eth0(at_revision(1, vec![service.clone()]));
    running.kernel.set_default_route(Some(DefaultRoute { link: 2, gateway: None }));
    running.wait("the interface", |s| s.interfaces.contains_key(&service.id)).await;
    let (status, reason, _) = running.reason(10, Reconciler::Network).unwrap();
    assert_eq!((status, reason.as_str()), (ConditionStatus::Pending, "NO_ADDRESS"));
    assert_eq!(running.status.borrow().interfaces[&service.id].ipv4, None);
    running.set(&at_revision(2, vec![]));
    running.wait("gone", |s| s.interfaces.is_empty() && s.applied_revision == 2).await;
}
