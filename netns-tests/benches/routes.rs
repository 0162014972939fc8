//! Compares connection latency and throughput with 10 routes and with 10,000, alternating between the two in one run.
//! It also measures how long the kernel takes to load 10,000 routes.
//!
//! Run it with `cargo bench -p netns-tests --bench routes`. The goal is that 10,000 routes keep 90 % of the performance
//! of 10.

// The benchmark measures real time, so it may use the system clock.
#![allow(clippy::disallowed_methods)]

use std::net::{SocketAddr, TcpStream, UdpSocket};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use arctic::kernel::{Capture, Intercept, Kernel, Ruleset, Tunnel};
use arctic::model::{Rng, ServiceId, UnixTime};
use arctic::os::LinuxKernel;
use netns_tests::api::Client;
use netns_tests::bulk;
use netns_tests::cluster::Cluster;
use netns_tests::datagram::DatagramService;
use netns_tests::lab::{Host, Lab};
use netns_tests::plane::echo_through;
use netns_tests::service::TcpService;
use netns_tests::topology::{LONDON_WAN, Profile, SERVER, SERVER_DIRECT, SERVER_NET, SERVER_NET_V6, TwoSites, at};
use netns_tests::vendor::Grant;
use serde_json::{Value, json};

const ROUNDS: usize = 3;
const ROUTES: usize = 10_000;
const FEW: usize = 10;
const ROUTES_EACH: usize = 999;
const CONNECTS: usize = 500;
const ECHOES: usize = 100;
const DATAGRAMS: usize = 500;
const SETTLE: Duration = Duration::from_secs(2);
/// The pause between connections, so that a new connection does not wait for the CPU while the previous one closes.
const APART: Duration = Duration::from_millis(2);
const WINDOW: Duration = Duration::from_secs(2);
const TIMEOUT: Duration = Duration::from_secs(5);
const GOAL: f64 = 0.9;
const LOAD_GOAL_MS: f64 = 1000.0;

/// The latencies and throughputs measured with one number of routes, with one value per round of the benchmark.
#[derive(Default)]
struct Figures {
    captured_us: Vec<f64>,
    plain_us: Vec<f64>,
    first_answer_us: Vec<f64>,
    datagram_us: Vec<f64>,
    mbps: Vec<f64>,
}

/// Returns the result of the benchmark's best round. A busy machine can only make a round slower, so the best round
/// shows the cost of the routes most accurately.
fn best(of: Vec<f64>, less_is_better: bool) -> f64 {
    let better = if less_is_better { f64::min } else { f64::max };
    of.into_iter().reduce(better).unwrap_or_default()
}

fn median(mut of: Vec<f64>) -> f64 {
    of.sort_by(f64::total_cmp);
    of[of.len() / 2]
}

/// Runs `work` `count` times, and returns the median of the durations that it reports, in µs.
fn p50_us(count: usize, mut work: impl FnMut() -> Result<Duration>) -> Result<f64> {
    let took: Result<Vec<f64>> = (0..count).map(|_| Ok(work()?.as_secs_f64() * 1e6)).collect();
    Ok(median(took?))
}

fn connect_us(client: &Host, dest: SocketAddr) -> Result<f64> {
    client.run(|| {
        p50_us(CONNECTS, || {
            let began = Instant::now();
            let stream = TcpStream::connect_timeout(&dest, TIMEOUT)?;
            let took = began.elapsed();
            drop(stream);
            // Space the connections, so that each one finds idle agents.
            thread::sleep(APART);
            Ok(took)
        })
    })
}

/// Returns the median RTT of a small datagram to a UDP echo server through the IP tunnel, in µs.
fn datagram_us(client: &Host, mirror: SocketAddr) -> Result<f64> {
    client.run(|| {
        let socket = UdpSocket::bind("0.0.0.0:0")?;
        socket.connect(mirror)?;
        socket.set_read_timeout(Some(TIMEOUT))?;
        p50_us(DATAGRAMS, || {
            let began = Instant::now();
            socket.send(b"hello")?;
            socket.recv(&mut [0; 64])?;
            Ok(began.elapsed())
        })
    })
}

fn measure(sites: &TwoSites, figures: &mut Figures) -> Result<()> {
    // Wait until the agents have exchanged their state and filled their connection pools.
    thread::sleep(SETTLE);
    let client = &sites.client;
    figures.captured_us.push(connect_us(client, at(SERVER, 7))?);
    figures.plain_us.push(connect_us(client, at(SERVER_DIRECT, 7))?);
    figures.first_answer_us.push(p50_us(ECHOES, || {
        let began = Instant::now();
        echo_through(client, at(SERVER, 7));
        Ok(began.elapsed())
    })?);
    figures.datagram_us.push(datagram_us(client, at(SERVER, 53))?);
    figures.mbps.push(bulk::download(client, at(SERVER, 5001), "cubic", WINDOW)?.mbps);
    Ok(())
}

/// Creates a service with `routes` routes, which only add load: their destination CIDRs have several prefix lengths and
/// match no traffic. Returns the service's id.
fn add_service(api: &mut Client, tokyo: &str, n: usize, routes: usize, wait: bool) -> Result<String> {
    let route = |k: usize| {
        let (index, length) = (n * ROUTES_EACH + k, [24, 32, 28, 30][k % 4]);
        json!({"dest_cidr": format!("11.{}.{}.0/{length}", index / 256, index % 256)})
    };
    let made = api.json("POST", "/v1/services", &json!({"target_peer_id": tokyo}))?;
    let id = made["id"].as_str().context("the service has no id")?.to_owned();
    let routes: Vec<Value> = (0..routes).map(route).collect();
    let path = format!("/v1/services/{id}/routes{}", if wait { "?wait=applied" } else { "" });
    let added = api.json("POST", &path, &json!({ "routes": routes }))?;
    ensure!(!wait || added["applied"] == true, "{}", added["waiting_for"]);
    Ok(id)
}

fn row(name: &str, few: Vec<f64>, many: Vec<f64>, less_is_better: bool) -> bool {
    let (few, many) = (best(few, less_is_better), best(many, less_is_better));
    let ratio = if less_is_better { few / many } else { many / few };
    let verdict = if ratio >= GOAL { "met" } else { "NOT MET" };
    println!("  {name:<44} {few:>10.1} {many:>10.1} {:>7.0} %  at least 90 %: {verdict}", ratio * 100.0);
    ratio >= GOAL
}

/// A function that returns the source and destination CIDRs of the n-th route.
type NetsOf = fn(usize) -> (Option<String>, Option<String>);

/// Measures how long the kernel takes to load the nftables rules of 10,000 routes. Returns true if that time meets the
/// benchmark's goal.
fn load() -> Result<bool> {
    let mut lab = Lab::new("load")?;
    let host = lab.host("london")?;
    host.run(|| {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        runtime.block_on(async {
            let kernel = LinuxKernel::open()?;
            let mut rng = Rng::from_seed([2; 32]);
            let services: Vec<_> = (0..1000).map(|n| ServiceId::mint(UnixTime::from_secs(n), &mut rng)).collect();
            let mut met = true;
            let kinds: [(&str, NetsOf); 3] = [
                ("destinations /24", |n| (None, Some(format!("10.{}.{}.0/24", n / 256, n % 256)))),
                ("destinations /32", |n| (None, Some(format!("10.9.{}.{}/32", n / 256, n % 256)))),
                ("sources /24, destinations /24", |n| {
                    (Some(format!("10.{}.0.0/24", n % 100)), Some(format!("172.{}.{}.0/24", n / 256, n % 256)))
                }),
            ];
            for (name, nets) in kinds {
                let capture = |n: usize| {
                    let (source, dest) = nets(n);
                    let net = |text: Option<String>| text.map(|t| t.parse().expect("the CIDR is valid"));
                    let (route, mark) = (u32::try_from(n % 10 + 1).ok(), u32::try_from(n / 10 + 1).unwrap_or(1));
                    let (source, dest) = (net(source), net(dest));
                    Capture {
                        service: services[n / 10],
                        route,
                        source,
                        dest,
                        interface: None,
                        mark,
                        ports: Default::default(),
                    }
                };
                let ruleset = Ruleset {
                    intercept: Intercept { v4: Some("127.0.0.1:50123".parse()?), v6: None },
                    captures: (0..ROUTES).map(capture).collect(),
                    tunnel: Some(Tunnel { device: "arctic-tun0".into(), index: 1 }),
                    ..Ruleset::default()
                };
                let mut took = Vec::new();
                for _ in 0..5 {
                    let began = Instant::now();
                    kernel.replace_tables(&ruleset).await?;
                    took.push(began.elapsed().as_secs_f64() * 1e3);
                }
                let began = Instant::now();
                let intact = kernel.read_owned().await?.tables == Some(kernel.fingerprint(&ruleset));
                let compared = began.elapsed();
                ensure!(intact, "{name}: the rules read back from the kernel differ from those that were written");
                let took = median(took);
                println!(
                    "  {ROUTES} {name:<34} replaced in {took:>6.0} ms, compared in {:>4} ms",
                    compared.as_millis()
                );
                met &= took < LOAD_GOAL_MS;
            }
            Ok(met)
        })
    })
}

/// Returns the agent's most recent log line about applying all the routes.
fn applied_line(log: &str) -> &str {
    let wanted = format!("applied {ROUTES} capture routes");
    log.lines()
        .rev()
        .find_map(|line| line.find(&wanted).map(|at| &line[at..]))
        .unwrap_or("the agent did not log that it applied all routes")
}

fn main() -> Result<()> {
    println!("replacing both nftables tables in one transaction");
    let loaded = load()?;
    let sites = TwoSites::build(Lab::new("routes")?, Profile::CLEAN, 1)?;
    let cluster = Cluster::form(&sites, &Grant::default())?;
    let _echoes = [SERVER, SERVER_DIRECT].map(|ip| TcpService::echo(&sites.server, at(ip, 7)));
    let _bulk = bulk::server(&sites.server, at(SERVER, 5001))?;
    let _mirror = DatagramService::udp_mirror(&sites.server, at(SERVER, 53))?;
    let mut api = Client::log_in(&sites.london, LONDON_WAN, &cluster.operator)?;
    let tokyo: Value = cluster.operator.json(&["peers", "get", "tokyo"])?;
    let tokyo = tokyo["id"].as_str().context("the peer has no id")?;
    let served = add_service(&mut api, tokyo, 0, FEW - 2, false)?;
    let routes = json!({"routes": [{"dest_cidr": SERVER_NET}, {"dest_cidr": SERVER_NET_V6}]});
    api.json("POST", &format!("/v1/services/{served}/routes?wait=applied"), &routes)?;
    let (mut few, mut many) = (Figures::default(), Figures::default());
    measure(&sites, &mut Figures::default())?;
    for _ in 0..ROUNDS {
        measure(&sites, &mut few)?;
        // Reconnect, because the agent has closed the idle connection.
        api = Client::log_in(&sites.london, LONDON_WAN, &cluster.operator)?;
        let more = (ROUTES - FEW).div_ceil(ROUTES_EACH);
        let began = Instant::now();
        let added: Result<Vec<String>> =
            (1..=more).map(|n| add_service(&mut api, tokyo, n, ROUTES_EACH, n == more)).collect();
        println!("{} routes added and applied in {:.1} s", more * ROUTES_EACH, began.elapsed().as_secs_f64());
        measure(&sites, &mut many)?;
        api = Client::log_in(&sites.london, LONDON_WAN, &cluster.operator)?;
        for id in added? {
            api.json("DELETE", &format!("/v1/services/{id}?wait=applied"), &Value::Null)?;
        }
    }
    println!("  {:<44} {:>10} {:>10}", "best round", "10 routes", "10,000");
    println!("{}", applied_line(&cluster.london.log()?));
    let met = [
        loaded,
        row("intercepted connect, p50, µs", few.captured_us, many.captured_us, true),
        row("connect that matches no route, p50, µs", few.plain_us, many.plain_us, true),
        row("connect, request and response, p50, µs", few.first_answer_us, many.first_answer_us, true),
        row("datagram RTT through the IP tunnel, p50, µs", few.datagram_us, many.datagram_us, true),
        row("one TCP flow, Mbit/s", few.mbps, many.mbps, false),
    ];
    ensure!(met.iter().all(|met| *met), "a goal is not met");
    Ok(())
}
