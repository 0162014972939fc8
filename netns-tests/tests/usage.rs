//! Tests that `arctic usage` counts each byte of a connection once.

use std::io::{Read, Write};
use std::net::TcpStream;

use anyhow::ensure;
use netns_tests::agent::{Agent, Cli, http_get};
use netns_tests::datagram::ask_udp;
use netns_tests::topology::{API_PORT, CLIENT, Profile, SERVER, SERVER_DIRECT, at};
use netns_tests::world::{ATTEMPT, DEADLINE, DNS, ECHO_PORT, PRODUCT, World, wait};
use serde_json::{Value, json};

const ROUND_BYTES: usize = 20_000;

/// Opens a connection through the `tcp` service and one through the `kcp` service.
fn connect(world: &World) -> [TcpStream; 2] {
    [SERVER, SERVER_DIRECT]
        .map(|server| world.sites.client.run(|| TcpStream::connect_timeout(&at(server, ECHO_PORT), DEADLINE)).unwrap())
}

fn echo_one_round(streams: &[TcpStream; 2]) {
    for mut stream in streams {
        stream.set_read_timeout(Some(DEADLINE)).unwrap();
        stream.write_all(&[0; ROUND_BYTES]).unwrap();
        stream.read_exact(&mut [0; ROUND_BYTES]).unwrap();
    }
}

/// Waits until the traffic in a host's record has these rows: client, destination, peer, sent and received bytes.
#[track_caller]
fn wait_for_rows(operator: &Cli, host: &str, expected: &[Value]) {
    wait(&format!("{host} has recorded {}", json!(expected)), DEADLINE, || {
        // The default period would end at midnight.
        let report: Vec<Value> =
            operator.json(&["usage", "--since", "1d", "--by", "client,destination,peer", "--peer", host])?;
        let rows = report.iter().filter(|row| row["kind"] != "overhead");
        let keys = ["client", "destination", "peer_name", "bytes_sent", "bytes_received"];
        let rows: Vec<_> = rows.map(|row| json!(keys.map(|key| &row[key]))).collect();
        ensure!(rows.len() == expected.len() && expected.iter().all(|row| rows.contains(row)), "{report:?}");
        Ok(())
    });
}

#[track_caller]
fn wait_for_rounds(world: &World, rounds: usize) {
    let bytes = rounds * ROUND_BYTES;
    for (host, peer) in [("london", "tokyo"), ("tokyo", "london")] {
        let rows = [SERVER, SERVER_DIRECT].map(|server| json!([CLIENT, server, peer, bytes, bytes]));
        wait_for_rows(&world.cluster.operator, host, &rows);
    }
}

#[test]
fn connections_count_while_they_are_open_and_once_across_a_reload() {
    require!(PRODUCT);
    let mut world = World::new("usage-reload", Profile::CLEAN);
    let open = connect(&world);
    echo_one_round(&open);
    wait_for_rounds(&world, 1);

    let mut old = world.cluster.london.reload().unwrap();
    wait_for_rounds(&world, 1);
    echo_one_round(&open);
    echo_one_round(&connect(&world));
    drop(open);
    assert!(old.process().wait(DEADLINE).unwrap().is_some(), "the old process exits");
    wait_for_rounds(&world, 3);
    let log = world.cluster.london.log().unwrap();
    assert!(!log.contains("drift.repaired"), "the old process records, but leaves the kernel to its successor: {log}");
}

#[test]
fn a_restart_loses_nothing_and_a_setting_hides_the_clients() {
    require!(PRODUCT);
    let mut world = World::new("usage-restart", Profile::CLEAN);
    let mut settings = world.cluster.london.settings().clone();
    let open = connect(&world);
    echo_one_round(&open);
    echo_one_round(&connect(&world));
    assert!(world.cluster.london.stop().unwrap().success());
    world.cluster.london = Agent::start(&world.sites.london, settings.clone()).unwrap();
    wait_for_rounds(&world, 2);

    assert!(world.cluster.london.stop().unwrap().success());
    settings.environment.insert("USAGE_CLIENTS".into(), "off".into());
    world.cluster.london = Agent::start(&world.sites.london, settings).unwrap();
    wait_for_rows(&world.cluster.operator, "london", &[json!([null, null, "tokyo", 4 * ROUND_BYTES, 4 * ROUND_BYTES])]);
}

// accepts: 128-2
#[test]
fn both_hosts_tell_the_ports_of_one_server_apart() {
    require!(PRODUCT);
    let world = World::new("usage-ports", Profile::CLEAN);
    echo_one_round(&connect(&world));
    wait("the datagram gets a response", DEADLINE, || {
        ask_udp(&world.sites.client, at(SERVER, DNS), b"?", ATTEMPT).map(drop)
    });

    for host in ["london", "tokyo"] {
        wait(&format!("{host} has recorded both ports"), DEADLINE, || {
            let report: Vec<Value> =
                world.cluster.operator.json(&["usage", "--since", "1d", "--by", "port", "--peer", host])?;
            let rows = Vec::from_iter(report.iter().filter(|row| row["kind"] != "overhead"));
            ensure!(rows.len() == 2 && rows[0]["port"] == "tcp/7" && rows[1]["port"] == "udp/53", "{report:?}");
            ensure!(rows[0]["bytes"] == 4 * ROUND_BYTES && rows[1]["bytes_received"] != 0, "{report:?}");
            Ok(())
        });
    }
}

/// Returns the sum of the samples of one of london's metrics.
fn metric(world: &World, name: &str) -> anyhow::Result<usize> {
    let (_, page) = http_get(&world.sites.london, ([127, 0, 0, 1], API_PORT).into(), "/metrics")?;
    let samples = page.lines().filter(|line| line.starts_with(&format!("arctic_{name}{{")));
    samples.map(|line| Ok(line.rsplit(' ').next().unwrap_or_default().parse::<usize>()?)).sum()
}

/// Waits until london has this many open connections, in the list of flows and in the metrics, and returns their IDs.
#[track_caller]
fn wait_for_connections(world: &World, count: usize) -> Vec<String> {
    let mut ids = vec![];
    wait(&format!("london shows {count} connections"), DEADLINE, || {
        let flows: Vec<Value> = world.cluster.operator.json(&["flows", "--state", "open", "--peer", "london"])?;
        ensure!(flows.len() == count && metric(world, "service_connections")? == count, "{flows:?}");
        ensure!(flows.iter().all(|flow| flow["caveat"].is_null()), "tokyo has not contributed: {flows:?}");
        ids = flows.iter().map(|flow| flow["id"].to_string()).collect();
        Ok(())
    });
    ids.sort();
    ids
}

// accepts: 128-2
#[test]
fn connections_that_outlast_reloads_stay_in_the_flows_the_usage_and_the_metrics() {
    require!(PRODUCT);
    let mut world = World::new("usage-draining", Profile::CLEAN);
    let first = connect(&world);
    echo_one_round(&first);
    let first_ids = wait_for_connections(&world, 2);

    let _old = [world.cluster.london.reload().unwrap(), world.cluster.tokyo.reload().unwrap()];
    assert_eq!(wait_for_connections(&world, 2), first_ids);
    let second = connect(&world);
    echo_one_round(&second);
    let _middle = world.cluster.london.reload().unwrap();
    wait_for_connections(&world, 4);
    let busiest: Value = world.cluster.operator.json(&["api", "GET", "/v1/flows?busiest=true&limit=3"]).unwrap();
    assert_eq!((busiest["flows"].as_array().unwrap().len(), &busiest["open"]), (3, &json!(4)));

    let wait_for_metrics = |rounds: usize| {
        // Each round sends its bytes both ways on two connections.
        let payload = rounds * 4 * ROUND_BYTES;
        wait("the metrics count the bytes since the last reload", DEADLINE, || {
            let counted = [metric(&world, "service_bytes_total")?, metric(&world, "peer_wire_bytes_total")?];
            ensure!(counted[0] == payload && counted[1] > payload, "{counted:?}");
            Ok(())
        });
    };
    (0..10).for_each(|_| [&first, &second].into_iter().for_each(echo_one_round));
    wait_for_metrics(20);
    wait_for_rounds(&world, 22);

    // The old processes exit before their next periodic report.
    [first, second].iter().for_each(echo_one_round);
    wait_for_connections(&world, 0);
    wait_for_metrics(22);
    wait_for_rounds(&world, 24);
}
