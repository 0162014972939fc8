//! Checks that traffic is nearly as fast with 10,000 routes as with 10.

use std::net::{TcpStream, UdpSocket};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use netns_tests::api::Client;
use netns_tests::bulk;
use netns_tests::lab::Host;
use netns_tests::topology::{LONDON_WAN, Profile, SERVER, SERVER_DIRECT, at};
use netns_tests::world::{BULK_PORT, DEADLINE, DNS, ECHO_PORT, World};
use serde_json::{Value, json};

use super::one_service;
use crate::latency;
use crate::verdicts::Verdicts;

const ROUNDS: usize = 3;
const SAMPLES: usize = 500;
const WINDOW: Duration = Duration::from_secs(2);
const TIMES: [&str; 5] =
    ["a captured connect", "a connect without a route", "a first response", "a datagram's echo", "a download"];

pub(crate) fn run(verdicts: &mut Verdicts) -> Result<()> {
    let world = one_service(Profile::CLEAN, &["--transport", "tcp"])?;
    add_service(&world, 0, 8)?;
    let [mut few, mut many] = [[f64::INFINITY; TIMES.len()]; 2];
    for _ in 0..ROUNDS {
        keep_best(&world.sites.client, &mut few)?;
        let added = (1..=10).map(|n| add_service(&world, n, 999)).collect::<Result<Vec<_>>>()?;
        keep_best(&world.sites.client, &mut many)?;
        for id in added {
            world.cluster.operator.ok(&["services", "delete", &id, "--yes", "--wait"])?;
        }
    }
    for (n, what) in TIMES.iter().enumerate() {
        verdicts.at_most(format!("time of {what}, 10,000 routes / 10 routes"), Some(many[n] / few[n]), 1.1);
    }
    Ok(())
}

/// Creates a service whose routes have several prefix lengths and match no traffic, and returns its id.
fn add_service(world: &World, n: usize, routes: usize) -> Result<String> {
    let made: Value = world.cluster.operator.json(&["services", "create", "--target-peer", "tokyo"])?;
    let id = made["id"].as_str().context("the service has no id")?;
    let route = |k: usize| json!({"dest_cidr": format!("11.{}.{}.0/{}", k / 256, k % 256, [24, 32, 28, 30][k % 4])});
    let body = json!({"routes": Vec::from_iter((n * 1000..).take(routes).map(route))});
    let mut api = Client::log_in(&world.sites.london, LONDON_WAN, &world.cluster.operator)?;
    let added = api.json("POST", &format!("/v1/services/{id}/routes?wait=applied&timeout_s=120"), &body)?;
    ensure!(added["applied"] == true, "{}", added["waiting_for"]);
    Ok(id.to_owned())
}

/// Measures [`TIMES`], and keeps the lowest of each, because other work on the machine can only raise them.
fn keep_best(client: &Host, best: &mut [f64]) -> Result<()> {
    // The agents are still exchanging their state.
    std::thread::sleep(WINDOW);
    let socket = client.run(|| UdpSocket::bind("0.0.0.0:0"))?;
    socket.set_read_timeout(Some(DEADLINE))?;
    let connect = |ip| client.run(|| median(|| Ok(TcpStream::connect_timeout(&at(ip, ECHO_PORT), DEADLINE)?)));
    let found = [
        connect(SERVER)?,
        connect(SERVER_DIRECT)?,
        median(|| latency::once(client, at(SERVER, ECHO_PORT)))?,
        median(|| Ok((socket.send_to(b"hello", at(SERVER, DNS))?, socket.recv(&mut [0; 64])?)))?,
        bulk::download(client, at(SERVER, BULK_PORT), "cubic", WINDOW)?.mbps.recip(),
    ];
    best.iter_mut().zip(found).for_each(|(best, found)| *best = best.min(found));
    Ok(())
}

/// Returns the median time of `work` in seconds. A pause before each sample lets it find idle agents.
fn median<T>(work: impl Fn() -> Result<T>) -> Result<f64> {
    let sample = |_| {
        std::thread::sleep(Duration::from_millis(2));
        let began = Instant::now();
        work().map(|_open| began.elapsed())
    };
    let mut times = (0..SAMPLES).map(sample).collect::<Result<Vec<_>>>()?;
    times.sort();
    Ok(times[SAMPLES / 2].as_secs_f64())
}
