//! Tests links, addresses, routes and rules on the real kernel, in the cases that the `rtnetlink` library does not
//! handle by itself. Each test has its own network namespace.

use crate::support::{Namespace, in_namespace, sh};
use arctic_host::kernel::{
    DefaultRoute, Family, Hints, Interface, Kernel, Link, PolicyItem, PolicyRouting, PolicyRule, TABLE_CAPTURE,
};
use arctic_linux::{LinuxKernel, sockets::local_addresses, tun::Tun};
use std::{collections::BTreeSet, io::ErrorKind, time::Duration};

const DEADLINE: Duration = Duration::from_secs(120);
const LAN: &str = "ip link add lan0 type veth peer name lan1 && ip link set lan0 up && ip link set lan1 up
                   ip address add 192.0.2.1/24 dev lan0";
/// A shell expression that expands to a name that is not valid UTF-8, for testing that the agent can read interfaces
/// and rules with such names.
const LATIN1: &str = r#""$(printf 'caf\351')""#;
/// How the agent displays the non-UTF-8 name `LATIN1`: the invalid byte becomes the Unicode replacement character.
const LATIN1_TEXT: &str = "caf\u{fffd}";

fn open() -> LinuxKernel {
    LinuxKernel::open().expect("netlink sockets open")
}

async fn link(kernel: &LinuxKernel, name: &str) -> (u32, Link) {
    let links = kernel.read_host().await.expect("links can be read").links;
    links.into_iter().find(|(_, link)| link.name == name).expect("the link is listed")
}

async fn wait_for_hint(kernel: &LinuxKernel, is_expected: impl FnMut(&Hints) -> bool) -> Hints {
    let mut hints = kernel.changes();
    let hint = tokio::time::timeout(DEADLINE, hints.wait_for(is_expected)).await;
    *hint.expect("the change is noticed").expect("the monitor runs")
}

fn policy() -> PolicyRouting {
    let (family, table) = (Family::V4, TABLE_CAPTURE);
    let rule = PolicyRule::Lookup { value: 0x10, mask: 0xf0, table };
    let items = [PolicyItem::LocalDefault { family, table }, PolicyItem::Rule { family, priority: 100, rule }];
    PolicyRouting { items: items.into() }
}

#[test]
fn an_error_quotes_the_kernels_explanation() {
    in_namespace(|| async {
        sh("ip link add lan0 type veth peer name lan1");
        let kernel = open();
        let (device, _) = link(&kernel, "lan0").await;
        let items = [PolicyItem::DeviceDefault { family: Family::V4, table: TABLE_CAPTURE, device }].into();
        let error = kernel.set_policy(&PolicyRouting { items }).await.expect_err("the link is down");
        assert_eq!(error.reason, "Network is down (os error 100): Device for nexthop is not up");
        assert_eq!(error.errno, Some(100));
    });
}

#[test]
fn foreign_objects_whose_names_are_not_utf8_are_listed_and_noticed() {
    in_namespace(|| async {
        let kernel = open();
        sh(&format!("ip rule add priority 50 iif {LATIN1} lookup 7"));
        wait_for_hint(&kernel, |hints| hints.policy > 0).await;
        let rules = kernel.read_neighbours().await.expect("rules can be read").rules;
        let rule = rules.iter().find(|rule| rule.priority == 50).expect("the rule is listed");
        assert_eq!(rule.text, format!("from all iif {LATIN1_TEXT} lookup 7"));

        sh(&format!(
            "set -e; ip link add {LATIN1} type veth peer name lan1; ip link set {LATIN1} alias {LATIN1}
             ip address add 192.0.2.1/24 dev {LATIN1}"
        ));
        // The agent increments `tables` when it cannot read a notification.
        assert_eq!(wait_for_hint(&kernel, |hints| hints.links > 0).await.tables, 0);
        let (_, found) = link(&kernel, LATIN1_TEXT).await;
        assert_eq!((found.alias.as_deref(), found.kind.as_deref()), (Some(LATIN1_TEXT), Some("veth")));
        assert_eq!(found.addresses, ["192.0.2.1/24".parse().expect("a network")].into());
        assert!(local_addresses().expect("addresses can be read").contains(&[192, 0, 2, 1].into()));
    });
}

#[test]
fn a_rule_of_ours_with_an_extra_condition_is_drift_and_is_replaced() {
    in_namespace(|| async {
        let (kernel, policy) = (open(), policy());
        kernel.set_policy(&policy).await.expect("the policy is accepted");
        let written = sh("ip rule");
        let unknown = PolicyItem::Rule { family: Family::V4, priority: 100, rule: PolicyRule::Unknown };
        let ours = "priority 100 fwmark 0x10/0xf0 lookup 610 protocol 97";
        let latin1 = format!("oif {LATIN1}");
        let conditions = ["not", "from 10.0.0.0/8", "to 10.0.0.0/8", "tos 0x10", "iif lo", "uidrange 1-2", &latin1];
        for condition in conditions.into_iter().chain(["ipproto 6", "dport 80", "suppress_prefixlength 0"]) {
            sh(&format!("ip rule del {ours} && ip rule add {condition} {ours}"));
            let change = kernel.set_policy(&policy).await.expect("the policy is accepted");
            assert_eq!((change.added.len(), change.deleted), (1, vec![unknown]), "{condition}");
            assert_eq!(sh("ip rule"), written, "{condition}");
        }
        // The kernel deletes the first rule that matches, so a request without the name would delete the correct rule.
        sh(&format!("ip rule add {latin1} {ours}"));
        assert_eq!(kernel.set_policy(&policy).await.expect("the policy is accepted").deleted, [unknown]);
        assert_eq!(sh("ip rule"), written);
    });
}

#[test]
fn unexpected_routes_of_ours_are_deleted_and_foreign_ones_stay() {
    in_namespace(|| async {
        sh(LAN);
        let (kernel, policy) = (open(), policy());
        kernel.set_policy(&policy).await.expect("the policy is accepted");
        sh("ip route add 10.9.0.0/16 dev lan0 table 610");
        let expected = sh("ip route show table 610");
        sh("set -e; ip route add 10.1.0.0/16 via 192.0.2.2 mtu 1300 congctl reno table 610 protocol 97
            ip route add 10.2.0.0/16 table 610 protocol 97 nexthop via 192.0.2.2 nexthop via 192.0.2.3
            ip route add blackhole 10.3.0.0/16 table 610 protocol 97");
        let change = kernel.set_policy(&policy).await.expect("the policy is accepted");
        assert_eq!(change.deleted, [PolicyItem::UnknownRoute { family: Family::V4, table: TABLE_CAPTURE }]);
        assert_eq!(sh("ip route show table 610"), expected);
    });
}

#[test]
fn a_flood_of_routes_hides_neither_the_default_route_nor_the_loss_of_notifications() {
    in_namespace(|| async {
        sh(LAN);
        let kernel = open();
        // The monitor shares this thread, so it reads nothing while the routes overflow its socket.
        sh(r#"set -e; awk 'BEGIN { for (i = 0; i < 200000; i++)
                printf "route add 10.%d.%d.%d/32 dev lan0\n", i / 65536, i / 256 % 256, i % 256 }' | ip -batch -
            ip route add default metric 9 via 192.0.2.9
            ip route add default metric 5 nexthop via 192.0.2.2 nexthop via 192.0.2.3"#);
        wait_for_hint(&kernel, |hints| hints.tables > 0 && hints.policy > 0 && hints.links > 0).await;
        let (link, _) = link(&kernel, "lan0").await;
        assert_eq!(kernel.default_route().await, Ok(Some(DefaultRoute { link, gateway: None })));
    });
}

#[test]
fn our_own_changes_and_foreign_routes_are_not_hints() {
    in_namespace(|| async {
        let kernel = open();
        kernel.set_policy(&policy()).await.expect("the policy is accepted");
        // Notifications arrive in order, so the address shows that the earlier ones have been read.
        sh("ip route add blackhole 10.0.0.0/8 table 7 && ip address add 192.0.2.1/32 dev lo");
        assert_eq!(wait_for_hint(&kernel, |hints| hints.links > 0).await.policy, 0);
    });
}

#[test]
fn removing_a_multicast_address_leaves_the_other_addresses_of_an_interface() {
    in_namespace(|| async {
        sh(LAN);
        let kernel = open();
        let (parent, lan) = link(&kernel, "lan0").await;
        let wanted = Interface {
            service: "svc_01ARZ3NDEKTSV4RRFFQ69G5FAV".parse().expect("an id"),
            parent,
            carrier: lan.carrier(parent),
            mtu: lan.mtu,
            up: true,
            addresses: ["192.0.2.10/24".parse().expect("a network")].into(),
        };
        kernel.set_interface(&wanted).await.expect("the interface is created");
        sh(&format!("ip address add 239.1.1.1/32 dev {} autojoin", wanted.name()));
        kernel.set_interface(&wanted).await.expect("the interface is repaired");
        assert_eq!(link(&kernel, &wanted.name()).await.1.set_addresses().collect::<BTreeSet<_>>(), wanted.addresses);
    });
}

#[test]
fn the_kernel_handle_stays_in_its_namespace_and_outlives_its_runtime() {
    let runtime = || tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime");
    let (opened, used) = (Namespace::new(), Namespace::new());
    let kernel = opened.run(move || runtime().block_on(async { open() }));
    used.run(move || runtime().block_on(kernel.set_policy(&policy())).expect("the policy is accepted"));
    assert!(opened.sh("ip rule").contains("lookup 610"));
    assert!(!used.sh("ip rule").contains("lookup 610"));
}

#[test]
fn the_tunnel_device_is_configured_and_notices_each_kind_of_damage() {
    in_namespace(|| async {
        let tun = Tun::create(1420).expect("the device is created");
        let name = tun.name();
        let shown = sh(&format!("ip address show dev {name}"));
        for part in ["<POINTOPOINT,NOARP,UP,LOWER_UP> mtu 1420", "qlen 4096", "/32 scope host"] {
            assert!(shown.contains(part), "{part} is not in {shown}");
        }
        tun.check().expect("the device is intact");
        let after = |command: String| {
            sh(&command);
            tun.check().expect_err("the device is damaged")
        };
        assert_eq!(after(format!("ip address flush dev {name}")).kind(), ErrorKind::AddrNotAvailable);
        assert_eq!(after(format!("ip link set {name} down")).kind(), ErrorKind::NetworkDown);
        assert_eq!(after(format!("ip link del {name}")).to_string(), "No such device (os error 19)");
    });
}

// accepts: 059-5
#[test]
fn a_full_routing_table_is_summarized_and_a_new_default_route_is_still_seen() {
    in_namespace(|| async {
        sh(LAN);
        sh(
            "seq 0 119999 | awk '{print \"route add 198.\" 18 + int($1 / 65536) \".\" int($1 / 256) % 256 \".\" $1 % 256 \
            \" via 192.0.2.2\"}' | ip -batch - && ip route add 10.9.0.0/16 via 192.0.2.2",
        );
        let kernel = open();
        let facts = async || kernel.read_uplinks().await.unwrap().into_iter().find(|f| f.link.name == "lan0").unwrap();
        let networks = facts().await.networks.into_iter().filter(|net| net.addr().is_ipv4()).take(3);
        assert_eq!(Vec::from_iter(networks.map(|net| net.to_string())), ["10.9.0.0/16", "192.0.2.0/24"]);

        let mut polls = tokio::time::interval(Duration::from_millis(100));
        sh("ip route add default nexthop via 192.0.2.2 nexthop via 192.0.2.3");
        // Without the notification, the summary of so many routes would be kept for 40 s.
        let deadline = polls.tick().await + Duration::from_secs(30);
        while facts().await.default_routes.is_empty() {
            assert!(polls.tick().await < deadline, "the new route is not seen");
        }
    });
}
