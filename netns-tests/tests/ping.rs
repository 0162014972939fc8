//! `arctic ping` and `arctic test` on a real network: what works is measured, and what does not is named.

// Real time is the subject here.
#![allow(clippy::disallowed_methods)]

use std::time::Instant;

use netns_tests::agent::{Cli, CliOutput};
use netns_tests::bulk;
use netns_tests::probe::require;
use netns_tests::topology::{Profile, SERVER, SERVER_DIRECT, at};
use netns_tests::world::{BULK_PORT, MIRROR_PORT, PATIENCE, PRODUCT, World, wait};
use serde_json::Value;

/// Of the profile.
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
fn every_way_to_a_peer_is_measured_and_a_closed_one_is_named() {
    if !require(&PRODUCT) {
        return;
    }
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
        // An answer that a busy machine delays counts as lost.
        assert!(found["asked"] == 5 && found["status"] == "ok" && found["loss"].is_number(), "{found}");
        assert!(found["endpoint"].as_str().unwrap().starts_with("10.71.0.2:"), "{found}");
    }
    println!("{}", operator.ok(&["ping", "tokyo"]).unwrap());

    let close = |what: &str| {
        let rules = "table inet closed { chain input { type filter hook input priority 0; policy accept; \
            iifname != lo WHAT drop; }; }";
        tokyo.sh(&format!("nft '{}'", rules.replace("WHAT", what))).unwrap();
    };
    close("udp dport 51840");
    let (output, planes) = ping(operator, &[]);
    assert_eq!(output.exit, 6, "{output:?}");
    assert_eq!(by(&planes, "tunnel")["asked"], 2, "a silent way is given up after two questions");
    let silent: Vec<&str> = planes
        .iter()
        .filter(|plane| plane["status"] == "silent")
        .map(|plane| plane["plane"].as_str().unwrap())
        .collect();
    assert_eq!(silent, ["tunnel"], "{planes:?}");

    close("meta l4proto { tcp, udp }");
    let (output, _) = ping(operator, &["--count", "1"]);
    assert_eq!(output.exit, 4, "{output:?}");
}

#[test]
fn a_connection_is_tried_as_a_client_would_and_who_refused_it_is_named() {
    if !require(&PRODUCT) {
        return;
    }
    let world = World::new("test", Profile::CLEAN);
    world.wait_until_carried(PATIENCE);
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
fn kcp_finds_the_largest_datagrams_that_cross_a_path_in_one_piece() {
    if !require(&PRODUCT) {
        return;
    }
    let world = World::new("kcp-mtu", Profile::CLEAN);
    let sites = &world.sites;
    world.wait_until_carried(PATIENCE);
    for (link, expected) in [(1500, 1500), (1492, 1480), (1420, 1378)] {
        sites.london.ip(&format!("link set to-tokyo mtu {link}")).unwrap();
        wait("kcp has the size", PATIENCE, || {
            bulk::push_exactly(&sites.client, at(SERVER_DIRECT, BULK_PORT), 1, 1_000_000).unwrap();
            let planes: Vec<Value> = world.cluster.operator.json(&["ping", "tokyo", "--count", "1"])?;
            anyhow::ensure!(
                planes.iter().any(|plane| plane["plane"] == "kcp" && plane["mtu"] == expected),
                "{planes:?}"
            );
            Ok(())
        });
    }
    let fragments = sites.london.sh("nstat -asz IpFragCreates").unwrap();
    assert_eq!(fragments.split_whitespace().nth(2), Some("0"), "{fragments}");
}
