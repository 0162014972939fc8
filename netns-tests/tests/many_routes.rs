//! Tests thousands of routes on the real kernel: which flows are captured, what `nft` lists, and that 10,000 routes
//! load in one transaction. `scripts/bench --check routes` measures what they cost the traffic.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr};

use crate::support::{in_namespace, sh};
use arctic_core::model::{Rng, ServiceId, UnixTime};
use arctic_host::kernel::{Capture, Intercept, Kernel, Ruleset, Tunnel, testing::contract};
use arctic_linux::LinuxKernel;
use netns_tests::observer::{self, FlowKey, Watched};
use netns_tests::probe::Feature;
use netns_tests::world::PRODUCT;
use serde_json::{Value, json};

const SERVICES: u64 = 5;
const FLOWS: u64 = 120;
const LOAD_ROUTES: u32 = 10_000;
const FEW_ROUTES: u32 = 1000;
/// The test client's source addresses. Each random route's source CIDR is derived from one of the first three.
const CLIENTS: [Ipv4Addr; 4] =
    [Ipv4Addr::new(10, 1, 1, 1), Ipv4Addr::new(10, 1, 2, 1), Ipv4Addr::new(10, 9, 9, 9), Ipv4Addr::new(10, 71, 1, 2)];

/// Returns a random CIDR for a test route. If `of_clients` is true, it is a source CIDR around one of the test client's
/// addresses. Otherwise it is a destination CIDR within 172.16.0.0/12.
fn network(rng: &mut Rng, of_clients: bool) -> String {
    let lengths: &[u8] = if of_clients { &[14, 16, 24, 32] } else { &[12, 16, 20, 24, 28, 32] };
    let length = lengths[usize::try_from(rng.below(lengths.len() as u64)).unwrap()];
    let address = if of_clients {
        let near = CLIENTS[usize::try_from(rng.below(3)).unwrap()].to_bits();
        near ^ u32::try_from(rng.below(4)).unwrap() << [0, 8][usize::try_from(rng.below(2)).unwrap()]
    } else {
        server(rng).to_bits()
    };
    let mask = u32::MAX << (32 - u32::from(length));
    format!("{}/{length}", Ipv4Addr::from_bits(address & mask))
}

/// Returns a random server address, from a range so small that most addresses match the destination CIDRs of several
/// routes.
fn server(rng: &mut Rng) -> Ipv4Addr {
    let part = |rng: &mut Rng, n| u8::try_from(rng.below(n)).unwrap();
    Ipv4Addr::new(172, 16 + part(rng, 3), part(rng, 40), part(rng, 64))
}

fn routes(rng: &mut Rng, count: usize) -> Vec<Value> {
    let mut pairs = BTreeSet::new();
    while pairs.len() < count {
        let (source, dest) = match rng.below(8) {
            0 => (Some(network(rng, true)), None),
            1..3 => (Some(network(rng, true)), Some(network(rng, false))),
            3 => {
                let net = format!("fd00:{:x}::/32", rng.below(4096));
                (None, Some(net))
            }
            _ => (None, Some(network(rng, false))),
        };
        pairs.insert((source, dest));
    }
    let priority = |rng: &mut Rng| 100 * (1 + rng.below(2));
    pairs.into_iter().map(|(s, d)| json!({"source_cidr": s, "dest_cidr": d, "priority": priority(rng)})).collect()
}

// accepts: 002-44
#[test]
fn the_kernel_agrees_with_explain_on_hundreds_of_routes() {
    // More than 100 routes are compiled into maps instead of a list of rules.
    compare_with_explain(50);
}

fn compare_with_explain(routes_each: usize) {
    require!(PRODUCT);
    let of_client = CLIENTS[..3].iter().copied().map(IpAddr::V4).collect::<Vec<_>>();
    let Watched { sites, cluster: _cluster, mut api, tokyo } = Watched::new("many", &of_client).unwrap();
    let mut rng = Rng::from_seed([9; 32]);
    for n in 1..=SERVICES {
        let made = api.json("POST", "/v1/services", &json!({"target_peer_id": tokyo})).unwrap();
        let wait = if n == SERVICES { "?wait=applied&timeout_s=120" } else { "" };
        let path = format!("/v1/services/{}/routes{wait}", made["id"].as_str().unwrap());
        let added = api.json("POST", &path, &json!({ "routes": routes(&mut rng, routes_each) })).unwrap();
        assert!(n < SERVICES || added["applied"] == true, "{}", added["waiting_for"]);
    }
    let mut flow = |n: u64| -> FlowKey {
        let source = CLIENTS[usize::try_from(rng.below(4)).unwrap()];
        // Some destinations are outside all server networks.
        let dest = if rng.below(8) == 0 { Ipv4Addr::new(8, 8, 8, 8) } else { server(&mut rng) };
        (IpAddr::V4(source), IpAddr::V4(dest), 20_000 + u16::try_from(n).unwrap())
    };
    let flows: Vec<FlowKey> = (0..FLOWS).map(&mut flow).collect();
    let sockets: Vec<_> = flows.iter().map(|flow| observer::open(&sites.client, *flow).unwrap()).collect();
    let marks = observer::wait_for(&sites.london, &flows).unwrap();
    let mut kinds = BTreeMap::<(String, bool), u32>::new();
    for key @ (source, dest, dport) in &flows {
        let packet = json!({"src": source, "dst": dest, "proto": "tcp", "dport": dport, "iface": "to-client"});
        let explained = api.json("POST", "/v1/routes/explain", &packet).unwrap();
        let captured = explained["result"] == "captured";
        let mark = if captured { explained["mark"].as_u64().unwrap() } else { 0 };
        let first = &explained["candidates"][0];
        assert_eq!(marks[key], BTreeSet::from([mark]), "{key:?}: {} {first}", explained["result"]);
        let of_both = captured && !first["source_cidr"].is_null() && !first["dest_cidr"].is_null();
        *kinds.entry((explained["result"].as_str().unwrap().to_owned(), of_both)).or_default() += 1;
    }
    drop(sockets);
    println!("{kinds:?}");
    assert!(kinds.len() >= 3, "{kinds:?}");
}

// accepts: 001-17, 001-18
#[test]
fn maps_show_cidrs_literally_and_comments_with_the_route() {
    require!([Feature::Root, Feature::NftTproxy]);
    in_namespace(|| async {
        let kernel = LinuxKernel::open().expect("netlink sockets open");
        let ruleset = contract::sample_rulesets().swap_remove(6);
        kernel.replace_tables(&ruleset).await.expect("the ruleset is accepted");
        for (table, maps) in [("arctic", "map intercept_both4_16_24"), ("arctic_iptun", "map mark_both4_16_24")] {
            let list = sh(&format!("nft list table inet {table}"));
            assert!(list.contains(maps), "{list}");
            for capture in &ruleset.captures {
                // nft omits the length of a host prefix.
                let both = capture.source.iter().chain(&capture.dest);
                let full = both.clone().map(|net| net.prefix_len() == net.max_prefix_len());
                let shown =
                    both.zip(full).map(|(net, full)| if full { net.addr().to_string() } else { net.to_string() });
                let nets: Vec<String> = shown.collect();
                let element = match (capture.source, capture.dest) {
                    (Some(net), None) | (None, Some(net)) => {
                        format!("{} comment \"{net} {capture}\"", net.network())
                    }
                    _ => format!("{} comment \"{capture}\"", nets.join(" . ")),
                };
                let is_rule = list.lines().any(|line| {
                    line.contains(&format!("comment \"{capture}\"")) && nets.iter().all(|net| line.contains(net))
                });
                assert!(list.contains(&element) || is_rule, "{element}\n{list}");
            }
        }
    });
}

/// Tests that are slow because a debug build needs many seconds to turn thousands of routes into nftables rules.
mod slow {
    use super::*;

    #[test]
    fn ten_thousand_routes_load_in_one_transaction() {
        require!([Feature::Root, Feature::NftTproxy]);
        in_namespace(|| async {
            let kernel = LinuxKernel::open().expect("netlink sockets open");
            let mut rng = Rng::from_seed([2; 32]);
            let services: Vec<_> = (0..1000).map(|n| ServiceId::mint(UnixTime::from_secs(n), &mut rng)).collect();
            let capture = |n: u32| Capture {
                service: services[n as usize / 10],
                route: Some(n % 10 + 1),
                source: None,
                dest: Some(format!("10.{}.{}.0/24", n / 256, n % 256).parse().expect("a network")),
                interface: None,
                mark: n / 10 + 1,
                ports: Default::default(),
            };
            let ruleset = Ruleset {
                intercept: Intercept { v4: Some("127.0.0.1:50123".parse().expect("an address")), v6: None },
                captures: (0..FEW_ROUTES).map(capture).collect(),
                tunnel: Some(Tunnel { device: "arctic-tun0".into(), index: 1 }),
                ..Ruleset::default()
            };
            kernel.replace_tables(&ruleset).await.expect("the ruleset is accepted");
            let ruleset = Ruleset { captures: (0..LOAD_ROUTES).map(capture).collect(), ..ruleset };
            // The second replacement also deletes 10,000 old routes in the same transaction.
            for _ in 0..2 {
                kernel.replace_tables(&ruleset).await.expect("the ruleset is accepted");
            }
            let owned = kernel.read_owned().await.expect("own state can be read");
            assert_eq!(owned.tables, Some(kernel.fingerprint(&ruleset)));
            let maps = ruleset.program().into_iter().flat_map(|table| table.sets);
            let map = maps.map(|set| set.name).find(|name| name.starts_with("intercept_dest4_24")).unwrap();
            assert_eq!(
                sh(&format!("nft list map inet arctic {map} | grep -oE '[0-9.]+/24 [^ ]+' | wc -l")).trim(),
                "10000"
            );
            sh(&format!("nft add element inet arctic {map} '{{ * : drop }}'"));
            let owned = kernel.read_owned().await.expect("own state can be read");
            assert_ne!(owned.tables, Some(kernel.fingerprint(&ruleset)), "a foreign catch-all element is detected");
        });
    }

    // accepts: 002-44
    #[test]
    fn the_kernel_agrees_with_explain_on_thousands_of_routes() {
        compare_with_explain(900);
    }
}
