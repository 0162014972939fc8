//! Tests a host with several uplinks, each behind NAT. The crate `arctic-links` tests rates and pauses in virtual time.

use std::io::{Read, Write};
use std::net::TcpStream;

use anyhow::ensure;
use arctic_links::Link;
use netns_tests::agent::Agent;
use netns_tests::bulk::fetch_exactly;
use netns_tests::datagram::ask_udp;
use netns_tests::lab::Lab;
use netns_tests::probe::require;
use netns_tests::topology::{SERVER, SERVER_DIRECT, at};
use netns_tests::uplinks::{Family, UPLINKS, build, form_cluster, received_bytes, wait_for_states};
use netns_tests::vendor::{Grant, Vendor};
use netns_tests::wan::{Direction, Wan};
use netns_tests::world::{BULK_PORT, DEADLINE, DNS, ECHO_PORT, PRODUCT, SHORT, World, is_carried, metric, wait};
use serde_json::Value;

const SAT: &str = UPLINKS[0];
const LTE: &str = UPLINKS[1];
const FILE_BYTES: u64 = 2_000_000;

fn site(name: &str, uplinks: usize, family: Family) -> (World, Vec<Wan>) {
    let links = [40, 60, 20].map(|rtt_ms| Link::constant("uplink", 8.0, rtt_ms));
    let (sites, wans) = build(Lab::new(name).unwrap(), &links[..uplinks], family).unwrap();
    let license = sites.lab.scratch().join("license.json");
    Vendor::find().unwrap().issue(&Grant::default(), &license).unwrap();
    let cluster = form_cluster(&sites, &license).unwrap();
    (World::of(sites, cluster), wans)
}

fn add(world: &World, arguments: &[&str]) {
    world.cluster.operator.ok(&[&["uplinks", "add"], arguments].concat()).unwrap();
}

#[track_caller]
fn expect(world: &World, states: &[&str]) -> Vec<Value> {
    wait_for_states(&world.cluster.operator, states).unwrap()
}

#[track_caller]
fn wait_until_carried(world: &World) {
    wait("everything is carried", DEADLINE, || is_carried(&world.sites.client));
}

/// Downloads a file by `kcp`, and returns the bytes that each uplink delivered meanwhile.
fn fetch(world: &World, wans: &[Wan]) -> Vec<u64> {
    let before: Vec<u64> = wans.iter().map(received_bytes).collect();
    fetch_exactly(&world.sites.client, at(SERVER_DIRECT, BULK_PORT), 1, FILE_BYTES).unwrap();
    wans.iter().zip(before).map(|(wan, before)| received_bytes(wan) - before).collect()
}

fn open_echo(world: &World) -> TcpStream {
    let stream =
        world.sites.client.run(|| TcpStream::connect_timeout(&at(SERVER_DIRECT, ECHO_PORT), DEADLINE)).unwrap();
    stream.set_read_timeout(Some(DEADLINE)).unwrap();
    echo(&stream);
    stream
}

#[track_caller]
fn echo(mut stream: &TcpStream) {
    let mut reply = [0; 5];
    stream.write_all(b"hello").unwrap();
    stream.read_exact(&mut reply).unwrap();
    assert_eq!(&reply, b"hello");
}

fn bonds_and_fails_over(name: &str, family: Family) {
    let (world, wans) = site(name, 3, family);
    let count = format!("oifname {} meta l4proto {{ tcp, udp }} counter", UPLINKS[2]);
    let table = format!("table inet unnamed {{ chain sent {{ type filter hook postrouting priority 0; {count}; }}; }}");
    world.sites.london.sh(&format!("nft '{table}'")).unwrap();
    let operator = &world.cluster.operator;
    [SAT, LTE].into_iter().for_each(|uplink| add(&world, &[uplink]));
    expect(&world, &["active", "active"]);
    wait_until_carried(&world);
    let shares = fetch(&world, &wans);
    assert!(shares[..2].iter().all(|bytes| *bytes > FILE_BYTES / 20), "one flow uses both uplinks: {shares:?}");

    let open = open_echo(&world);
    for (cut, states) in [(0, ["silent", "active"]), (1, ["active", "silent"])] {
        wans[cut].cut();
        echo(&open);
        fetch(&world, &wans);
        assert_eq!(expect(&world, &states)[1 - cut]["preferred"], true);
        // New flows by `tcp` and the IP tunnel follow, and so does the cluster's own traffic.
        wait_until_carried(&world);
        let network = format!("10.9{cut}.0.0/16");
        operator.ok(&["routes", "add", "--service", &world.kcp, "--dest-cidr", &network, "--wait"]).unwrap();
        assert_eq!(metric(&world.sites.london, "arctic_uplink_up", &[UPLINKS[cut]]), 0);
        assert_eq!(metric(&world.sites.london, "arctic_uplink_up", &[UPLINKS[1 - cut]]), 1);
        wans[cut].heal();
        expect(&world, &["active", "active"]);
    }
    echo(&open);
    let events = operator.ok(&["events", "--type", "uplink.*"]).unwrap();
    assert!(events.contains("uplink.switched") && events.contains("silent"), "{events}");
    let unnamed = world.sites.london.sh("nft list table inet unnamed").unwrap();
    assert!(unnamed.contains("packets 0 "), "an interface that is not named stays unused: {unnamed}");
}

#[test]
fn one_flow_uses_both_uplinks_and_all_traffic_survives_a_silent_cut_of_either() {
    if require(&PRODUCT) {
        bonds_and_fails_over("uplinks", Family::V4);
    }
}

#[test]
fn uplinks_bond_and_fail_over_with_ipv6_too() {
    if require(&PRODUCT) {
        bonds_and_fails_over("uplinks-v6", Family::V6);
    }
}

#[test]
fn a_backup_uplink_takes_over_until_its_allowance_is_used_up_and_the_count_survives_a_restart() {
    if !require(&PRODUCT) {
        return;
    }
    let (mut world, wans) = site("uplinks-backup", 2, Family::V4);
    add(&world, &[SAT]);
    add(&world, &[LTE, "--role", "backup", "--allowance", "1GB"]);
    expect(&world, &["active", "standby"]);
    let open = open_echo(&world);
    wans[0].cut();
    assert!(fetch(&world, &wans)[1] >= FILE_BYTES);
    echo(&open);
    wans[0].heal();
    expect(&world, &["active", "standby"]);

    world.cluster.operator.ok(&["uplinks", "update", LTE, "--allowance", "1MB"]).unwrap();
    expect(&world, &["active", "exhausted"]);
    let settings = world.cluster.london.settings().clone();
    world.cluster.london.stop().unwrap();
    world.cluster.london = Agent::start(&world.sites.london, settings).unwrap();
    let uplinks = expect(&world, &["active", "exhausted"]);
    assert!(uplinks[1]["used_bytes"].as_u64().unwrap() >= FILE_BYTES, "{uplinks:?}");
    wait_until_carried(&world);
}

#[test]
fn an_unusable_uplink_is_explained_and_the_other_one_goes_on() {
    if !require(&PRODUCT) {
        return;
    }
    let (world, mut wans) = site("uplinks-faults", 2, Family::V4);
    let (operator, london) = (&world.cluster.operator, &world.sites.london);
    let refusal =
        |name| Some(operator.run(&["uplinks", "add", name]).unwrap()).filter(|run| run.exit != 0).unwrap().stderr;
    let doctor_says = |text: &str| {
        wait(text, DEADLINE, || {
            let report = operator.run(&["doctor"])?.stdout;
            ensure!(report.split_whitespace().collect::<Vec<_>>().join(" ").contains(text), "{report}");
            Ok(())
        })
    };
    assert!(refusal("wwan9").contains("this host has no interface `wwan9`"));
    london.ip(&format!("route del default dev {LTE}")).unwrap();
    assert!(refusal(LTE).contains("it would cut this host off"));

    [SAT, LTE].into_iter().for_each(|uplink| add(&world, &[uplink]));
    expect(&world, &["active", "no_route"]);
    doctor_says("it has no default route");
    london.ip(&format!("route add default via 192.168.2.1 dev {LTE} metric 2")).unwrap();
    expect(&world, &["active", "active"]);
    london.sysctl(&format!("net/ipv4/conf/{LTE}/rp_filter"), "1").unwrap();
    london.sysctl("net/ipv4/conf/all/rp_filter", "0").unwrap();
    doctor_says("has a strict reverse-path filter");
    london.sysctl(&format!("net/ipv4/conf/{LTE}/rp_filter"), "2").unwrap();

    let open = open_echo(&world);
    drop(wans.remove(0));
    expect(&world, &["missing", "active"]);
    echo(&open);
    wait_until_carried(&world);
    for uplink in [SAT, LTE] {
        operator.ok(&["uplinks", "delete", uplink]).unwrap();
    }
    echo(&open);
    wait_until_carried(&world);
}

#[test]
fn a_compose_file_names_uplinks_and_keeps_a_service_off_the_metered_one() {
    if !require(&PRODUCT) {
        return;
    }
    let (world, wans) = site("uplinks-compose", 2, Family::V4);
    let (operator, london) = (&world.cluster.operator, &world.sites.london);
    let path = world.sites.lab.scratch().join("cluster.yaml");
    let file = path.to_str().unwrap();
    let uplinks = format!("uplinks: [{{ name: {SAT} }}, {{ name: {LTE}, role: backup, allowance: 1GB }}]");
    let exported = operator.ok(&["compose", "export"]).unwrap();
    let edited = exported.replacen("{ name: london,", &format!("{{ name: london, {uplinks},"), 1);
    std::fs::write(file, edited.replace("transport_type: kcp", "transport_type: kcp\n    avoid_metered: true"))
        .unwrap();
    operator.ok(&["compose", "apply", file, "--yes", "--wait"]).unwrap();
    expect(&world, &["active", "standby"]);
    operator.ok(&["compose", "export", "--file", file]).unwrap();
    let exported = std::fs::read_to_string(file).unwrap();
    assert!(exported.contains("allowance: 1GB") && exported.contains("avoid_metered: true"), "{exported}");
    assert!(operator.ok(&["compose", "diff", file]).unwrap().contains("No changes"));

    let mut open = open_echo(&world);
    wans[0].cut();
    expect(&world, &["silent", "active"]);
    let sent = || wans[1].counters(Direction::AToB).delivered_bytes;
    let (before, message) = (sent(), vec![7; 100_000]);
    open.write_all(&message).unwrap();
    let ask = |server| ask_udp(&world.sites.client, at(server, DNS), b"who asks", SHORT).map(drop);
    wait("the other service uses the backup uplink", DEADLINE, || ask(SERVER));
    wait("the tunnel drops the service's datagrams", DEADLINE, || {
        ensure!(ask(SERVER_DIRECT).is_err() && metric(london, "arctic_tunnel_drops_total", &["tunnel_metered"]) > 0);
        Ok(())
    });
    assert!(sent() - before < message.len() as u64, "the message waits for the primary uplink");
    wans[0].heal();
    let mut reply = vec![0; message.len()];
    open.read_exact(&mut reply).unwrap();
    assert!(reply == message);
    wait_until_carried(&world);
}
