//! Tests that `arctic ping` and `arctic test` on a real network measure what works and identify what fails.

// These tests depend on real time.
#![allow(clippy::disallowed_methods)]

use std::time::Instant;

use netns_tests::agent::{Cli, CliOutput};
use netns_tests::bulk;
use netns_tests::topology::{Profile, SERVER, SERVER_DIRECT, at};
use netns_tests::world::{BULK_PORT, DEADLINE, MIRROR_PORT, PRODUCT, World, wait};
use serde_json::Value;

/// The RTT of `Profile::CONTINENT`.
const ROUND_TRIP_MS: f64 = 60.0;

fn ping(operator: &Cli, more: &[&str]) -> (CliOutput, Vec<Value>) {
    let output = operator.run(&[&["ping", "tokyo", "-j"], more].concat()).unwrap();
    let planes = serde_json::from_str(&output.stdout).unwrap_or_else(|e| panic!("{e}: {output:?}"));
    (output, planes)
}

fn by<'a>(planes: &'a [Value], plane: &str) -> &'a Value {
    planes.iter().find(|found| found["plane"] == plane).unwrap()
}

#[test]
fn ping_measures_every_transport_and_identifies_a_blocked_one() {
    require!(PRODUCT);
    let world = World::new("ping", Profile::CONTINENT);
    let (operator, tokyo) = (&world.cluster.operator, &world.sites.tokyo);
    let begun = Instant::now();
    let (output, planes) = ping(operator, &[]);
    let whole_ms = begun.elapsed().as_secs_f64() * 1000.0;
    assert_eq!(output.exit, 0, "{output:?}");
    for plane in ["api", "tcp", "kcp", "tunnel"] {
        let found = by(&planes, plane);
        let average = found["rtt_avg_ms"].as_f64().unwrap();
        assert!((ROUND_TRIP_MS..whole_ms).contains(&average), "{found}");
        // On a busy machine, a delayed response counts as lost, so the loss may have any value.
        assert!(found["asked"] == 5 && found["status"] == "ok" && found["loss"].is_number(), "{found}");
        assert!(found["endpoint"].as_str().unwrap().starts_with("10.71.0.2:"), "{found}");
    }
    println!("{}", operator.ok(&["ping", "tokyo"]).unwrap());

    let close = |what: &str| {
        let rules = "table inet closed { chain input { type filter hook input priority 0; policy accept; \
            iifname != lo WHAT drop; }; }";
        tokyo.sh(&format!("nft '{}'", rules.replace("WHAT", what))).unwrap();
    };
    // With only one of these rules, the session would get through from its spare port.
    close("udp sport 51840");
    close("udp dport 51840");
    let (output, planes) = ping(operator, &[]);
    assert_eq!(output.exit, 6, "{output:?}");
    assert_eq!(by(&planes, "tunnel")["asked"], 2, "ping gives up after two unanswered probes");
    let silent: Vec<&str> = planes
        .iter()
        .filter(|plane| plane["status"] == "silent")
        .map(|plane| plane["plane"].as_str().unwrap())
        .collect();
    assert_eq!(silent, ["kcp", "tunnel"], "{planes:?}");

    close("meta l4proto { tcp, udp }");
    let (output, _) = ping(operator, &["--count", "1"]);
    assert_eq!(output.exit, 4, "{output:?}");
}

#[test]
fn test_connects_like_a_client_and_reports_who_refused() {
    require!(PRODUCT);
    let world = World::new("test", Profile::CLEAN);
    world.wait_until_carried(DEADLINE);
    let operator = &world.cluster.operator;
    let test = |dest: &str| {
        let output = operator.run(&["test", dest, "-j"]).unwrap();
        let answer: Value = serde_json::from_str(&output.stdout).unwrap_or_else(|e| panic!("{e}: {output:?}"));
        (output.exit, answer)
    };
    let (exit, open) = test(&at(SERVER, MIRROR_PORT).to_string());
    assert_eq!((exit, &open["result"], &open["target_peer_name"]), (0, &"open".into(), &"tokyo".into()), "{open}");
    println!("{}", operator.ok(&["test", &at(SERVER, MIRROR_PORT).to_string()]).unwrap());

    let (exit, closed) = test(&at(SERVER, 9).to_string());
    assert_eq!((exit, &closed["refused_by"]), (1, &"server".into()), "{closed}");
    assert_eq!(closed["reason"], "exit_connection_refused");

    let (exit, elsewhere) = test("10.99.0.1:80");
    assert_eq!((exit, &elsewhere["result"]), (1, &"not_carried".into()), "{elsewhere}");
    assert_eq!(elsewhere["refused_by"], "route");

    let World { cluster, sites, .. } = world;
    cluster.tokyo.kill().unwrap();
    let (exit, dead) = {
        let output = cluster.operator.run(&["test", &at(SERVER, MIRROR_PORT).to_string(), "-j"]).unwrap();
        (output.exit, serde_json::from_str::<Value>(&output.stdout).unwrap())
    };
    assert_eq!((exit, &dead["refused_by"]), (4, &"path".into()), "{dead}");
    drop(sites);
}

#[test]
fn kcp_discovers_the_path_mtu_without_fragmentation() {
    require!(PRODUCT);
    let world = World::new("kcp-mtu", Profile::CLEAN);
    let sites = &world.sites;
    world.wait_until_carried(DEADLINE);
    for link in [1500, 1492, 1420, 1280] {
        sites.london.ip(&format!("link set to-tokyo mtu {link}")).unwrap();
        wait("kcp has discovered the path MTU", DEADLINE, || {
            bulk::push_exactly(&sites.client, at(SERVER_DIRECT, BULK_PORT), 1, 1_000_000).unwrap();
            let planes: Vec<Value> = world.cluster.operator.json(&["ping", "tokyo", "--count", "1"])?;
            anyhow::ensure!(planes.iter().any(|plane| plane["plane"] == "kcp" && plane["mtu"] == link), "{planes:?}");
            Ok(())
        });
    }
    let fragments = sites.london.sh("nstat -asz IpFragCreates").unwrap();
    assert_eq!(fragments.split_whitespace().nth(2), Some("0"), "{fragments}");
}
