//! Tests the RTT, the loss, the rates and the bytes on the wire that an agent reports for a peer.

use std::net::{IpAddr, SocketAddr};
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use netns_tests::agent::{Agent, http_get};
use netns_tests::api::Client;
use netns_tests::bulk::{fetch_exactly, push_exactly};
use netns_tests::lab::Host;
use netns_tests::service::seen_from;
use netns_tests::topology::{API_PORT, LONDON_WAN, Profile, SERVER, SERVER_DIRECT, at};
use netns_tests::wan::Direction;
use netns_tests::world::{BULK_PORT, DEADLINE, MIRROR_PORT, PRODUCT, World, eventually, metric, wait};
use serde_json::Value;

/// The emulator's devices have neither link-layer headers nor offloads, so they count whole IP packets.
const PATH: Profile =
    Profile { name: "figures", rtt: Duration::from_millis(10), loss: 0.0, in_bursts: false, rate_mbps: Some(50) };
const BULK_BYTES: u64 = 2_000_000;
const TOLERANCE: f64 = 0.03;
/// The agents sample their counters every 2 s.
const SAMPLED_WITHIN: Duration = Duration::from_secs(3);
const KEEPALIVE_BYTES: u64 = 300;

fn tokyo(world: &World) -> Result<Value> {
    world.cluster.operator.json(&["peers", "get", "tokyo"])
}

/// Returns the bytes that a host has sent and received, as its agent and as its WAN interface count them.
fn counters(host: &Host, other: &str) -> Result<[[u64; 2]; 2]> {
    let by_agent = ["sent", "received"].map(|direction| metric(host, "arctic_peer_wire_bytes_total", &[direction]));
    let link: Value = serde_json::from_str(&host.ip(&format!("-j -s link show dev wan-{other}"))?)?;
    Ok([by_agent, ["tx", "rx"].map(|direction| link[0]["stats64"][direction]["bytes"].as_u64().unwrap())])
}

/// Runs `work`, and checks that both agents count as many bytes for it as their interfaces do.
#[allow(clippy::disallowed_methods, reason = "the agents sample in real time")]
fn assert_counted(world: &World, what: &str, work: impl FnOnce()) {
    let ends = [(&world.sites.london, "tokyo"), (&world.sites.tokyo, "london")];
    let read = || ends.map(|(host, other)| counters(host, other).unwrap());
    // An agent's count is as old as its last sample. What has passed since, such as the end of pooled connections,
    // would count as part of `work` for the agent but not for the interface.
    let (mut before, mut quiet_since) = (read(), Instant::now());
    eventually("the agents have sampled all earlier traffic", DEADLINE, || {
        let now = read();
        let mut pairs = now.iter().flatten().flatten().zip(before.iter().flatten().flatten());
        if pairs.any(|(now, before)| now - before > KEEPALIVE_BYTES) {
            (before, quiet_since) = (now, Instant::now());
        }
        quiet_since.elapsed() > SAMPLED_WITHIN
    });
    let before = read();
    work();
    let mut shares = vec![];
    wait(&format!("{what} is counted"), DEADLINE, || {
        shares.clear();
        for (now, before) in read().into_iter().zip(before) {
            let grown = |by: usize, direction: usize| (now[by][direction] - before[by][direction]) as f64;
            shares.extend([0, 1].map(|direction| grown(0, direction) / grown(1, direction)));
        }
        ensure!(shares.iter().all(|share| (share - 1.0).abs() <= TOLERANCE), "{shares:?}");
        Ok(())
    });
    println!("{what}: the agents count {shares:.3?} of what the interfaces count");
}

fn both_ways(world: &World, server: IpAddr) {
    fetch_exactly(&world.sites.client, at(server, BULK_PORT), 1, BULK_BYTES).unwrap();
    push_exactly(&world.sites.client, at(server, BULK_PORT), 2, BULK_BYTES).unwrap();
}

fn ping(world: &World, count: u32, bytes: u32) {
    // Lost pings are no failure.
    world.sites.client.sh(&format!("ping -q -c {count} -i 0.002 -W 1 -s {bytes} {SERVER}; true")).unwrap();
}

fn carrying(name: &str) -> World {
    let world = World::new(name, PATH);
    world.wait_until_carried(DEADLINE);
    world
}

fn set_loss(world: &World, loss: f64) {
    world.sites.wan.as_ref().unwrap().change(|conditions| conditions.loss = loss);
}

fn wait_for_loss(world: &World, percent: std::ops::RangeInclusive<f64>) {
    wait("the loss is shown", DEADLINE, || {
        let (peer, page) = (tokyo(world)?, metrics(world)?);
        let shown = peer["loss_percent"].as_f64().filter(|loss| percent.contains(loss));
        ensure!(shown.is_some(), "{peer}");
        let ratio = page.lines().find(|line| line.starts_with("arctic_peer_loss_ratio{"));
        let ratio = ratio.and_then(|line| line.rsplit(' ').next()?.parse::<f64>().ok());
        ensure!(ratio == shown.map(|loss| loss / 100.0), "the metric is {ratio:?} beside {shown:?} %");
        println!("the agent shows a loss of {shown:?} %");
        Ok(())
    });
}

fn metrics(world: &World) -> Result<String> {
    Ok(http_get(&world.sites.london, SocketAddr::from(([127, 0, 0, 1], API_PORT)), "/metrics")?.1)
}

#[test]
fn the_bytes_of_every_carrier_together_agree_with_the_interface_on_a_lossy_path() {
    require!(PRODUCT);
    let world = carrying("figures-all");
    set_loss(&world, 0.02);
    assert_counted(&world, "everything", || {
        both_ways(&world, SERVER);
        both_ways(&world, SERVER_DIRECT);
        ping(&world, 1000, 1000);
    });
}

#[test]
fn the_loss_of_each_carrier_is_measured() {
    require!(PRODUCT);
    for (carrier, server) in [("tcp", Some(SERVER)), ("kcp", Some(SERVER_DIRECT)), ("tunnel", None)] {
        let world = carrying(&format!("figures-{carrier}"));
        set_loss(&world, 0.05);
        match server {
            Some(server) => push_exactly(&world.sites.client, at(server, BULK_PORT), 1, BULK_BYTES).unwrap(),
            None => ping(&world, 1500, 100),
        }
        // A transfer also overflows the queue. The tunnel sees the loss of the packets that it receives.
        let direction = if server.is_some() { Direction::AToB } else { Direction::BToA };
        let counted = world.sites.wan.as_ref().unwrap().counters(direction);
        let percent = 100.0 * (1.0 - counted.delivered as f64 / counted.offered as f64);
        println!("{carrier}: the emulator dropped {percent:.2} %");
        assert!(percent >= 2.5, "the link must be lossy, or a reported loss of zero would pass");
        wait_for_loss(&world, 0.7 * percent..=1.3 * percent);
    }
}

#[test]
fn the_history_of_a_clean_path_survives_a_restart() {
    require!(PRODUCT);
    let world = carrying("figures-history");
    push_exactly(&world.sites.client, at(SERVER_DIRECT, BULK_PORT), 1, BULK_BYTES).unwrap();
    wait("the transfer is counted", DEADLINE, || {
        let peer = tokyo(&world)?;
        ensure!(peer["bytes_sent"].as_u64() > Some(BULK_BYTES) && peer["loss_percent"].is_number(), "{peer}");
        Ok(())
    });
    let path = format!("/v1/peers/{}/history", tokyo(&world).unwrap()["id"].as_str().unwrap());
    let settings = world.cluster.london.settings().clone();
    world.cluster.london.stop().unwrap();
    let _london = Agent::start(&world.sites.london, settings).unwrap();
    let history: Value = world.cluster.operator.json(&["api", "GET", &path]).unwrap();
    let first = &history["intervals"][0];
    assert!(first["bytes_sent"].as_u64() > Some(BULK_BYTES) && first["bps_sent"].as_u64() > Some(0), "{history}");
    assert!(first["rtt_ms"].as_f64() >= Some(10.0) && first["loss_percent"].is_number(), "{history}");
}

#[test]
fn the_first_status_after_an_outage_of_an_idle_service_reports_it() {
    require!(PRODUCT);
    let world = World::new("figures-probe", PATH);
    let (wan, operator) = (world.sites.wan.as_ref().unwrap(), &world.cluster.operator);
    let wait_until_ready = || wait("the cluster is ready", DEADLINE, || operator.ok(&["status"]).map(drop));
    wait_until_ready();
    assert_eq!(tokyo(&world).unwrap()["responds"], true);
    wan.cut();
    let status = operator.run(&["status"]).unwrap();
    assert!(status.exit == 6 && status.stdout.contains("0 of 2 active"), "{}", status.stdout);
    wan.heal();
    wait_until_ready();
    wan.cut();
    assert_eq!(tokyo(&world).unwrap()["responds"], false);
}

#[test]
fn reading_the_figures_sends_nothing_to_the_peer() {
    require!(PRODUCT);
    const READS: u64 = 100;
    let world = World::new("figures-quiet", PATH);
    let id = tokyo(&world).unwrap()["id"].as_str().unwrap().to_owned();
    let sent = || {
        world.sites.london.sh("cat /proc/net/dev").map(|table| {
            let line = table.lines().find_map(|line| line.trim().strip_prefix("wan-tokyo:")).unwrap();
            line.split_whitespace().nth(9).unwrap().parse::<u64>().unwrap()
        })
    };
    // The reads must be over before the keepalives add up, so they do not start a process each.
    let mut api = Client::log_in(&world.sites.london, LONDON_WAN, &world.cluster.operator).unwrap();
    let before = sent().unwrap();
    for path in ["/v1/peers", &format!("/v1/peers/{id}"), &format!("/v1/peers/{id}/history")] {
        (0..READS).for_each(|_| drop(api.json("GET", path, &Value::Null).unwrap()));
    }
    (0..READS).for_each(|_| drop(metrics(&world).unwrap()));
    let packets = sent().unwrap() - before;
    assert!(packets < READS, "{packets} packets were sent");
}

mod slow {
    use super::*;

    #[test]
    fn the_bytes_of_each_carrier_agree_with_the_interface() {
        require!(PRODUCT);
        let world = carrying("figures-each");
        let (client, operator) = (&world.sites.client, &world.cluster.operator);
        assert_counted(&world, "tcp", || both_ways(&world, SERVER));
        assert_counted(&world, "kcp", || both_ways(&world, SERVER_DIRECT));
        assert_counted(&world, "small packets in the tunnel", || ping(&world, 2000, 16));
        assert_counted(&world, "short connections", || {
            for _ in 0..500 {
                seen_from(client, at(SERVER, MIRROR_PORT)).unwrap();
            }
        });
        assert_counted(&world, "calls on the channel", || {
            (0..100).for_each(|_| drop(operator.ok(&["services", "list", "--peer", "tokyo"]).unwrap()));
        });
        let wall = "nft 'table inet wall { chain out { type filter hook output priority 0; \
                    oifname wan-tokyo udp dport { 61000, 51840 } drop; }; }'";
        world.sites.london.sh(wall).unwrap();
        world.wait_until_carried(DEADLINE);
        assert_counted(&world, "kcp over a bridge", || both_ways(&world, SERVER_DIRECT));
    }
}
