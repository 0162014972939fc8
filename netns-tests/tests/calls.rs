//! Tests the classes of services and routes, giving way, `arctic perf --call`, and the figure for the delay under load.

use std::{thread, time::Duration};

use netns_tests::agent::{Agent, http_get};
use netns_tests::bulk;
use netns_tests::cluster::shorten_confirm_deadlines;
use netns_tests::deadline::take_priority;
use netns_tests::service::seen_from;
use netns_tests::topology::{API_PORT, Profile, SERVER, SERVER_DIRECT, SERVER_DIRECT_V6, at};
use netns_tests::world::{BULK_PORT, DEADLINE, MIRROR_PORT, PRODUCT, World, eventually};
use serde_json::{Value, json};

const NARROW: Profile =
    Profile { name: "narrow", rtt: Duration::from_millis(40), rate_mbps: Some(8), ..Profile::CLEAN };

/// Runs a command that must succeed, and returns its stdout followed by its stderr.
fn run(world: &World, line: &str) -> String {
    let output = world.cluster.operator.run(&Vec::from_iter(line.split(' '))).unwrap();
    assert_eq!(output.exit, 0, "{line}: {output:?}");
    output.stdout + &output.stderr
}

fn read(world: &World, line: &str) -> Value {
    serde_json::from_str(&run(world, &format!("{line} -j -q"))).unwrap()
}

#[test]
fn compose_exports_changes_and_restores_classes() {
    require!(PRODUCT);
    let world = World::new("calls-compose", Profile::CLEAN);
    let classes = || {
        let service = read(&world, "services get back");
        json!([service["class"], service["routes"][0]["class"], service["routes"][1]["class"]])
    };
    run(&world, "services create --name back --source-peer tokyo --target-peer london --class background");
    run(&world, "routes add --service back 10.99.0.0/24 --ports udp/5060 --class realtime");
    run(&world, "routes add --service back 10.99.0.0/16");
    run(&world, "routes add --service back 10.98.0.0/16 --class normal");
    run(&world, "routes delete --service back --route 3 --yes");
    let first = json!(["background", "realtime", null]);
    assert_eq!(classes(), first);
    assert!(run(&world, "routes list").contains("ports udp/5060 class realtime"));

    let [file, plan] = ["cluster.yaml", "plan"].map(|name| world.sites.lab.scratch().join(name).display().to_string());
    run(&world, &format!("compose export --file {file}"));
    assert!(run(&world, &format!("compose diff {file}")).contains("No changes"));
    run(&world, "services delete back --yes");
    run(&world, &format!("compose apply {file} --yes"));
    assert_eq!(classes(), first);

    run(&world, "services update back --class none");
    run(&world, "routes update --service back --route 1 --class none");
    run(&world, "routes update --service back --route 2 --class normal");
    let second = json!([null, null, "normal"]);
    let diff = run(&world, &format!("compose diff {file} --out {plan}"));
    assert!(diff.contains("class: none → background") && diff.contains("/16: normal → none"), "{diff}");
    assert!(diff.contains("open connections are kept"), "{diff}");
    run(&world, &format!("compose apply {plan} --yes"));
    assert_eq!(classes(), first);
    run(&world, "compose rollback --yes");
    assert_eq!(classes(), second);

    run(&world, &format!("compose apply {file} --yes --confirm-within 1h"));
    assert_eq!(classes(), first);
    shorten_confirm_deadlines(&world.cluster.operator).unwrap();
    eventually("the unconfirmed classes are reverted", DEADLINE, || classes() == second);
}

#[test]
fn the_dscp_of_a_datagram_reaches_the_uplink_unless_it_is_hidden() {
    require!(PRODUCT);
    let mut world = World::new("calls-dscp", Profile::CLEAN);
    let is_shown = |world: &World, server| {
        world.wait_until_carried(DEADLINE);
        let chain = "chain out { type filter hook postrouting priority 200; udp dport 51840 ip dscp ef counter; }";
        world.sites.london.sh(&format!("nft 'table ip marks {{ {chain}; }}'")).unwrap();
        world.sites.client.sh(&format!("ping -c 3 -i 0.2 -w 60 -Q 0xb8 {server}")).unwrap();
        !world.sites.london.sh("nft list table ip marks; nft delete table ip marks").unwrap().contains("packets 0 ")
    };
    assert!(is_shown(&world, SERVER) && is_shown(&world, SERVER_DIRECT_V6));
    let mut settings = world.cluster.london.settings().clone();
    settings.environment.insert("OUTER_DSCP".to_owned(), "hide".to_owned());
    world.cluster.london.stop().unwrap();
    world.cluster.london = Agent::start(&world.sites.london, settings).unwrap();
    assert!(!is_shown(&world, SERVER));
}

#[test]
fn a_class_warns_of_tcp_and_makes_auto_choose_kcp() {
    require!(PRODUCT);
    let world = World::new("calls-auto", Profile::CLEAN);
    let (id, warns) = (&world.tcp, |line: String| run(&world, &line).contains("a class has no effect"));
    assert!(!warns(format!("routes add --service {id} 10.71.2.0/24 --ports udp/5060 --class realtime")));
    assert!(warns(format!("routes update --service {id} --route 1 --class background")));
    assert!(!warns(format!("services update {id} --transport auto --wait")));
    eventually("the route uses kcp, although the rest of its service does not", DEADLINE, || {
        let reason = read(&world, &format!("services get {id}"))["transport_reason"].to_string();
        seen_from(&world.sites.client, at(SERVER, MIRROR_PORT)).unwrap();
        reason.contains("is low") && read(&world, "flows")[0]["carrier"] == "kcp"
    });
    run(&world, &format!("services update {id} --class realtime"));
    eventually("the service shows kcp", DEADLINE, || {
        read(&world, &format!("services get {id}"))["effective_transport"] == "kcp"
    });
}

#[test]
fn a_background_transfer_yields_in_both_directions() {
    require!(PRODUCT);
    let world = World::new("calls-shares", NARROW);
    run(&world, &format!("services update {} --class background", world.kcp));
    run(&world, &format!("routes update --service {} --route 2 --class realtime --wait", world.kcp));
    let client = &world.sites.client;
    for transfer in [bulk::download, bulk::upload] {
        let [background, realtime] = thread::scope(|scope| {
            let start = |ip| scope.spawn(move || transfer(client, at(ip, BULK_PORT), "reno", Duration::from_secs(5)));
            [SERVER_DIRECT, SERVER_DIRECT_V6].map(start).map(|running| running.join().unwrap().unwrap().bytes)
        });
        println!("background: {background} bytes, realtime: {realtime} bytes");
        assert!(background > 0 && realtime > 3 * background);
    }
}

#[test]
fn a_transfer_gives_way_to_a_connection_that_bypasses_arctic() {
    require!(PRODUCT);
    take_priority();
    let world = World::new("calls-giving-way", NARROW);
    run(&world, &format!("services delete {} --yes --wait", world.tcp));
    let client = &world.sites.client;
    for (transfer, direction) in [bulk::upload, bulk::download].into_iter().zip(["sending", "receiving"]) {
        let run_for = |ip, seconds| transfer(client, at(ip, BULK_PORT), "reno", Duration::from_secs(seconds)).unwrap();
        eventually("the peer shows that the transfer gives way", DEADLINE, || {
            thread::scope(|scope| {
                let carried = scope.spawn(|| run_for(SERVER_DIRECT, 10));
                std::iter::repeat_with(|| run_for(SERVER, 1))
                    .take_while(|_| !carried.is_finished())
                    .any(|_| read(&world, "peers get tokyo")["giving_way"] == direction)
            })
        });
    }
}

#[test]
fn perf_measures_a_call_with_and_without_arctic_and_the_delay_under_load_is_shown() {
    require!(PRODUCT);
    let world = World::new("calls-perf", NARROW);
    let found = read(&world, "perf tokyo --call --seconds 2");
    println!("{found}");
    let calls = found["calls"].as_array().unwrap();
    let expected = ["direct", "arctic"].map(|way| ["idle", "download", "upload"].map(|load| json!([way, load, "ok"])));
    assert_eq!(
        Vec::from_iter(calls.iter().map(|call| json!([call["way"], call["load"], call["status"]]))),
        expected.concat()
    );
    for call in calls {
        assert!(call["delay_ms"].as_f64() > Some(15.0) && call["score"].as_f64() >= Some(1.0), "{call}");
        assert_eq!(call["load_mbps"].is_null(), call["load"] == "idle");
    }
    assert!(found["message"].to_string().contains("uses the transport tcp"));
    assert!(read(&world, "peers get tokyo")["queue_delay_ms"].is_number());
    let (_, metrics) = http_get(&world.sites.london, at([127, 0, 0, 1].into(), API_PORT), "/metrics").unwrap();
    assert!(metrics.contains("arctic_peer_queue_delay_seconds{"));
}
