//! The contract tests that every `Kernel` must pass. `FakeKernel` runs them in the unit tests, and `os::LinuxKernel`
//! runs them in a network namespace. Each check starts and ends with no Arctic state in the kernel, and panics on a
//! violation.

use crate::kernel::{
    Capture, Cause, Exceptions, Expression, Family, Hints, Intercept, Interface, InterfaceChange, Kernel, Link, Mac,
    MarkMask, OuterPackets, Owned, PeerSocket, PolicyChange, PolicyRouting, Ruleset, Selector, TcpEntry, Tunnel,
};
use arctic_core::model::{Rng, ServiceId, UnixTime};
use std::{collections::BTreeSet, net::IpAddr, time::Duration};

/// How long a test waits for the notification of a kernel change.
const SETTLE: Duration = Duration::from_millis(200);

/// Runs the contract tests for a `Kernel` implementation in order.
pub async fn run(kernel: &dyn Kernel) {
    a_clean_kernel_has_no_arctic_state(kernel).await;
    an_applied_ruleset_reads_back_unchanged(kernel).await;
    applying_is_idempotent(kernel).await;
    removing_is_idempotent(kernel).await;
    a_renewal_leaves_the_tables_unchanged(kernel).await;
    policy_is_set_exactly(kernel).await;
    the_routing_lock_reports_changes_and_goes_with_the_tables(kernel).await;
    own_writes_cause_no_notifications(kernel).await;
    the_host_has_a_loopback(kernel).await;
    own_rules_are_not_reported_as_foreign(kernel).await;
}

/// Runs the `Kernel` contract tests for service interfaces. The Ethernet link `parent` must be up and have no service
/// interface.
pub async fn run_interfaces(kernel: &dyn Kernel, parent: &str) {
    let (index, link) = link(kernel, parent).await.expect("the parent exists");
    let addresses = |of: [&str; 2]| of.map(|net| net.parse().expect("a network")).into();
    let base = Interface {
        service: ServiceId::mint(UnixTime::from_secs(2), &mut Rng::from_seed([4; 32])),
        parent: index,
        carrier: link.carrier(index),
        mtu: link.mtu,
        up: true,
        addresses: addresses(["192.0.2.10/24", "fd00:2::10/64"]),
    };
    let name = base.name();
    let moved = Interface { addresses: addresses(["192.0.2.11/24", "fd00:2::11/64"]), ..base.clone() };
    let bare = Interface { addresses: BTreeSet::new(), ..base.clone() };
    let down = Interface { up: false, ..base.clone() };
    let steps =
        [(&base, InterfaceChange::Created), (&moved, InterfaceChange::Changed), (&bare, InterfaceChange::Changed)];
    for (wanted, change) in
        steps.into_iter().chain([(&down, InterfaceChange::Changed), (&base, InterfaceChange::Changed)])
    {
        assert_eq!(kernel.set_interface(wanted).await, Ok(change), "{wanted:?}");
        let (_, found) = self::link(kernel, &name).await.expect("the interface exists");
        assert!(found.holds(wanted) && found.is_ours(), "{found:?} of {wanted:?}");
        assert_eq!(kernel.set_interface(wanted).await, Ok(InterfaceChange::None), "a second pass changes nothing");
        if !wanted.up {
            let mut port = kernel.frame_port(&name).await.expect("a port can be opened");
            port.receive().await.expect_err("the link is down");
        }
    }
    for _ in 0..2 {
        assert_eq!(kernel.remove_interface(&name).await, Ok(()));
        assert!(self::link(kernel, &name).await.is_none());
    }
    assert_eq!(kernel.remove_interface(parent).await, Ok(()), "another program's link is not removed");
    assert!(self::link(kernel, parent).await.is_some());
    let nowhere = Interface { parent: u32::from(u16::MAX), ..base };
    kernel.set_interface(&nowhere).await.expect_err("there is no such parent");
    assert!(self::link(kernel, &name).await.is_none());
}

/// Tests that `Kernel::who_has` finds the neighbour that uses an IP address. The network of the Ethernet link `link`
/// must have a neighbour with `address` and `mac`.
pub async fn run_who_has(kernel: &dyn Kernel, link: &str, address: IpAddr, mac: Mac) {
    assert_eq!(kernel.who_has(link, address).await, Ok(Some(mac)));
    assert_eq!(kernel.who_has(link, [192, 0, 2, 99].into()).await, Ok(None), "no host has this address");
    kernel.who_has("no-such-link", address).await.expect_err("there is no such link");
}

async fn link(kernel: &dyn Kernel, name: &str) -> Option<(u32, Link)> {
    let host = kernel.read_host().await.expect("the host can be read");
    host.links.into_iter().find(|(_, link)| link.name == name)
}

/// Returns rulesets that use every match and action, ranging from empty to hundreds of routes.
pub fn sample_rulesets() -> Vec<Ruleset> {
    let base = Ruleset::default();
    let listening = Ruleset {
        intercept: Intercept {
            v4: Some("127.0.0.1:50123".parse().expect("an address")),
            v6: Some("[::1]:50124".parse().expect("an address")),
        },
        peers: sample_peers(),
        ..base.clone()
    };
    let captures = sample_captures();
    let small = Ruleset { captures: captures.clone(), ..listening.clone() };
    let narrow = Ruleset { mask: MarkMask::new(0xff00).expect("a mask"), ..small.clone() };
    let only_v4 = Ruleset { intercept: Intercept { v6: None, ..listening.intercept }, ..small.clone() };
    let tunnel = Some(Tunnel { device: "arctic-tun0".into(), index: 1 });
    let tunnel = Ruleset { tunnel, engine_answers: true, ..small.clone() };
    let many = Ruleset { captures: many_captures(), ..tunnel.clone() };
    let without = |lacks: &[Expression]| Ruleset { lacks: lacks.iter().copied().collect(), ..tunnel.clone() };
    let (no_tcp, no_nat) = (without(&[Expression::Tproxy]), without(&[Expression::Masquerade, Expression::SourceNat]));
    let bridged = Ruleset { bridged: Family::BOTH.into(), ..small.clone() };
    let guarded = Ruleset { guards: many_captures(), ..tunnel.clone() };
    let stopped = Ruleset { guards: captures, ..base.clone() };
    vec![base, listening, small, narrow, only_v4, tunnel, many, no_tcp, no_nat, bridged, guarded, stopped]
}

/// Returns a set of test routes, most preferred first, that is large enough to be compiled into nftables maps. It
/// covers every kind of map, adjacent networks, single addresses, the last network of each address family, and two
/// services.
fn many_captures() -> Vec<Capture> {
    let mut rng = Rng::from_seed([7; 32]);
    let services = [3, 4].map(|s| ServiceId::mint(UnixTime::from_secs(s), &mut rng));
    let mut captures = Vec::new();
    let mut add = |of: usize, interface: Option<String>, source: Option<String>, dest: Option<String>| {
        let net = |text: String| text.parse().expect("a network");
        let (service, mark) = (services[of], of as u32 + 1);
        let route = Some(captures.len() as u32 + 1);
        captures.push(Capture {
            service,
            route,
            source: source.map(net),
            dest: dest.map(net),
            interface,
            mark,
            ports: Default::default(),
        });
    };
    for n in 0..8 {
        add(0, Some(format!("svc_01HABCDE{n:03}")), None, Some(format!("10.{n}.0.0/16")));
    }
    for n in 0..120 {
        add(0, Some("svc_01HABCDEFGH".into()), None, Some(format!("10.77.{n}.0/24")));
    }
    for n in 0..40 {
        add(n % 2, None, Some(format!("10.1.2.{n}/32")), Some(format!("192.0.2.{n}/32")));
        add(n % 2, None, Some(format!("fd01:{n:x}::/32")), Some(format!("fd02:{n:x}::/32")));
    }
    (0..40).for_each(|n| add(n % 2, None, Some(format!("10.{n}.0.0/16")), Some(format!("192.168.{n}.0/24"))));
    (0..40).for_each(|n| add(1, None, Some(format!("fd03:{n:x}::/32")), None));
    (0..40).for_each(|n| add(0, None, Some(format!("172.16.{n}.0/24")), None));
    (0..40).for_each(|n| add(1, None, None, Some(format!("fd04::{n:x}/128"))));
    (0..40).for_each(|n| add(0, None, None, Some(format!("203.0.113.{n}/32"))));
    for n in 230..256 {
        add(n % 2, None, None, Some(format!("255.255.{n}.0/24")));
        add(n % 2, None, None, Some(format!("ffff:{n:x}00::/24")));
    }
    add(1, None, None, Some("0.0.0.0/0".into()));
    captures
}

fn sample_peers() -> BTreeSet<PeerSocket> {
    let ips: [IpAddr; 2] = [[192, 0, 2, 7].into(), [0xfd00, 0, 0, 0, 0, 0, 0, 7].into()];
    let ports = [(6, 8080), (6, 61000), (17, 61000), (17, 51840)];
    ips.into_iter().flat_map(|ip| ports.map(|(protocol, port)| PeerSocket { ip, protocol, port })).collect()
}

fn sample_captures() -> Vec<Capture> {
    let service = ServiceId::mint(UnixTime::from_secs(1), &mut Rng::from_seed([3; 32]));
    let net = |s: &str| Some(s.parse().expect("a network"));
    let capture = |route, source, dest, interface: Option<&str>| Capture {
        service,
        route,
        source,
        dest,
        interface: interface.map(str::to_owned),
        mark: 1,
        ports: Default::default(),
    };
    vec![
        capture(None, None, None, Some("svc_01HABCDEFGH")),
        capture(Some(1), net("10.1.0.0/16"), net("192.168.100.0/24"), None),
        capture(Some(2), net("10.1.2.3/32"), None, None),
        capture(Some(3), None, net("0.0.0.0/0"), None),
        capture(Some(4), net("fd01::/17"), net("fd02::/64"), None),
        capture(Some(5), None, net("fd03::1/128"), None),
    ]
}

async fn clear(kernel: &dyn Kernel) {
    kernel.remove_tables().await.expect("tables are removed");
    kernel.set_policy(&PolicyRouting::default()).await.expect("policy is removed");
}

async fn a_clean_kernel_has_no_arctic_state(kernel: &dyn Kernel) {
    clear(kernel).await;
    assert_eq!(kernel.read_owned().await, Ok(Owned::default()));
}

async fn an_applied_ruleset_reads_back_unchanged(kernel: &dyn Kernel) {
    let mut seen = BTreeSet::new();
    for ruleset in sample_rulesets() {
        kernel.replace_tables(&ruleset).await.expect("the ruleset is accepted");
        let owned = kernel.read_owned().await.expect("own state can be read");
        let expected = kernel.fingerprint(&ruleset);
        assert_eq!(owned.tables, Some(expected), "a ruleset with {} captures", ruleset.captures.len());
        assert!(seen.insert(expected.0), "different rulesets have different fingerprints");
        let adapted = Ruleset { has_tftp_helper: kernel.has_tftp_helper().await, ..on_sample_host(ruleset.clone()) };
        let entering = |entry| Ruleset { entry, ..ruleset.clone() };
        for variant in [entering(TcpEntry::Forward), entering(TcpEntry::ForwardOnlyTcp), adapted] {
            kernel.replace_tables(&variant).await.expect("the ruleset is accepted");
            let owned = kernel.read_owned().await.expect("own state can be read");
            assert_eq!(owned.tables, Some(kernel.fingerprint(&variant)), "{variant:?}");
        }
    }
    clear(kernel).await;
}

async fn applying_is_idempotent(kernel: &dyn Kernel) {
    for ruleset in sample_rulesets() {
        kernel.replace_tables(&ruleset).await.expect("the first apply succeeds");
        let once = kernel.read_owned().await;
        kernel.replace_tables(&ruleset).await.expect("the second apply succeeds");
        assert_eq!(kernel.read_owned().await, once);
    }
    clear(kernel).await;
}

async fn the_routing_lock_reports_changes_and_goes_with_the_tables(kernel: &dyn Kernel) {
    let guards = sample_rulesets()[5].captures[1..2].to_vec();
    let lock = crate::kernel::RoutingLock::needed_by(&Ruleset { guards, ..Ruleset::default() }, &BTreeSet::new());
    for _ in 0..2 {
        assert_eq!(kernel.set_routing_lock(&lock).await, Ok(true));
        assert_eq!(kernel.set_routing_lock(&lock).await, Ok(false));
        clear(kernel).await;
    }
}

async fn removing_is_idempotent(kernel: &dyn Kernel) {
    kernel.replace_tables(&Ruleset::default()).await.expect("the base state is accepted");
    for _ in 0..2 {
        kernel.remove_tables().await.expect("tables are removed");
        assert_eq!(kernel.read_owned().await.map(|o| o.tables), Ok(None));
    }
}

async fn a_renewal_leaves_the_tables_unchanged(kernel: &dyn Kernel) {
    let ruleset = sample_rulesets().remove(2);
    kernel.replace_tables(&ruleset).await.expect("the ruleset is accepted");
    for _ in 0..3 {
        kernel.feed_liveness().await.expect("the liveness element is refreshed");
    }
    let tables = kernel.read_owned().await.map(|o| o.tables);
    assert_eq!(tables, Ok(Some(kernel.fingerprint(&ruleset))), "a refresh does not change the fingerprint");
    clear(kernel).await;
}

async fn policy_is_set_exactly(kernel: &dyn Kernel) {
    let rulesets = sample_rulesets();
    // The policies cover both families, another mask and one family. Loopback stands in for the tunnel device.
    let [full, other, v4_only, tunnelling] = [2, 3, 4, 5].map(|n| PolicyRouting::needed_by(&rulesets[n]));
    let elsewhere = PolicyRouting::needed_by(&Ruleset { place: 4711, ..rulesets[5].clone() });
    for policy in [&full, &other, &v4_only, &tunnelling, &elsewhere, &full, &PolicyRouting::default()] {
        kernel.set_policy(policy).await.expect("the policy is accepted");
        assert_eq!(kernel.read_owned().await.map(|o| o.policy), Ok(policy.items.clone()));
        assert_eq!(kernel.set_policy(policy).await, Ok(PolicyChange::default()), "a second pass changes nothing");
    }
}

async fn own_rules_are_not_reported_as_foreign(kernel: &dyn Kernel) {
    let before = kernel.read_neighbours().await.expect("the rules of other programs can be read");
    kernel.set_policy(&PolicyRouting::needed_by(&sample_rulesets()[5])).await.expect("the policy is accepted");
    assert_eq!(kernel.read_neighbours().await, Ok(before));
    clear(kernel).await;
}

async fn own_writes_cause_no_notifications(kernel: &dyn Kernel) {
    let changes = kernel.changes();
    tokio::time::sleep(SETTLE).await;
    let before: Hints = *changes.borrow();
    for ruleset in sample_rulesets() {
        kernel.replace_tables(&ruleset).await.expect("the ruleset is accepted");
        kernel.feed_liveness().await.expect("the liveness element is refreshed");
    }
    kernel.set_policy(&PolicyRouting::needed_by(&sample_rulesets()[2])).await.expect("the policy is accepted");
    clear(kernel).await;
    tokio::time::sleep(SETTLE).await;
    assert_eq!(*changes.borrow(), before);
}

async fn the_host_has_a_loopback(kernel: &dyn Kernel) {
    let host = kernel.read_host().await.expect("the host can be read");
    assert!(host.links.values().any(|link| link.name == "lo"), "{host:?}");
}

/// Adds exceptions, lines and addresses that need no optional feature of the kernel.
pub fn on_sample_host(ruleset: Ruleset) -> Ruleset {
    let address = |n| std::net::IpAddr::from([192, 0, 2, n]);
    let mut list = Vec::from_iter((1..9).map(|n| (Selector::to(address(n).into()), Cause::HostRoute)));
    list.push((
        Selector { mark: Some((2, 3)), is_only_forwarded: true, ..Selector::to(address(9).into()) },
        Cause::HostRule(1),
    ));
    Ruleset {
        exceptions: Exceptions { list, ..Exceptions::default() },
        outer_packets: vec![
            OuterPackets::Translated { device: "464-wan".into(), source: "fd05::1/128".parse().ok() },
            OuterPackets::SentTo { far_end: Family::V4.everything(), protocol: 41, port: None },
            OuterPackets::SentTo { far_end: address(5).into(), protocol: 17, port: Some(4789) },
            OuterPackets::SentFrom { port: 1194, user: Some(0) },
        ],
        balancer_mask: 0x3f00,
        uplinks: [1, 2].map(|n| (format!("wan{n}"), vec![address(n)])).into(),
        public_addresses: [(address(3), address(4))].into(),
        entry: TcpEntry::Forward,
        ..ruleset
    }
}
