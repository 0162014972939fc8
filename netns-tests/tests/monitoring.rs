//! Tests that every Prometheus query in `docs/monitoring` returns data in a cluster that carries traffic.

use std::fs;
use std::io::Write;
use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::process::Stdio;

use anyhow::{Result, ensure};
use netns_tests::agent::http_get;
use netns_tests::lab::Host;
use netns_tests::topology::{API_PORT, SERVER, at};
use netns_tests::uplinks::{Family, UPLINKS};
use netns_tests::world::{DEADLINE, PRODUCT, wait};
use serde_json::Value;

const CLOSED_PORT: u16 = 81;
/// Only inline servers have the metrics whose names begin with this.
const INLINE_METRICS: &str = "arctic_inline_";

fn documents() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../docs/monitoring")
}

/// Returns the path of a program in the directory that the environment variable `PROMETHEUS` names.
fn program(name: &str) -> PathBuf {
    Path::new(&std::env::var("PROMETHEUS").expect("scripts/monitoring-check runs this")).join(name)
}

/// Returns the left side of the comparison in a Prometheus alert expression. The test queries only that side, because
/// the whole expression returns no data while the cluster is healthy.
fn compared(alert: &str) -> &str {
    let operators = [" == ", " > ", " < "];
    let end = operators.iter().filter_map(|operator| alert.rfind(operator)).max();
    &alert[..end.unwrap_or_else(|| panic!("{alert} compares nothing"))]
}

fn queries() -> Vec<String> {
    let rules = fs::read_to_string(documents().join("arctic-alerts.yml")).unwrap();
    let rules: Value = serde_saphyr::from_str(&rules).unwrap();
    let alerts = rules["groups"].as_array().unwrap().iter().flat_map(|group| group["rules"].as_array().unwrap());
    let mut all: Vec<String> = alerts.map(|alert| compared(alert["expr"].as_str().unwrap()).to_owned()).collect();
    let board: Value = serde_json::from_slice(&fs::read(documents().join("arctic-dashboard.json")).unwrap()).unwrap();
    for target in board["panels"].as_array().unwrap().iter().flat_map(|panel| panel["targets"].as_array().unwrap()) {
        let query = target["expr"].as_str().unwrap();
        let values = [("$__rate_interval", "10s"), ("$instance", ".*"), ("$service", ".*")];
        all.push(values.iter().fold(query.to_owned(), |query, (name, value)| query.replace(name, value)));
    }
    all
}

fn ask(host: &Host, query: &str) -> Result<()> {
    let mut promtool = host.command(program("promtool"));
    let answer = promtool.args(["query", "instant", "http://127.0.0.1:9090", query]).output()?;
    ensure!(answer.status.success(), "{query}: {}", String::from_utf8_lossy(&answer.stderr));
    ensure!(!answer.stdout.trim_ascii().is_empty(), "{query} has no data");
    Ok(())
}

fn lint_metrics(host: &Host) {
    let (_, page) = http_get(host, ([127, 0, 0, 1], API_PORT).into(), "/metrics").unwrap();
    let mut lint = host.command(program("promtool"));
    lint.args(["check", "metrics"]).stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut lint = lint.spawn().unwrap();
    lint.stdin.take().unwrap().write_all(page.as_bytes()).unwrap();
    let lint = lint.wait_with_output().unwrap();
    let said = [lint.stdout, lint.stderr].map(|text| String::from_utf8_lossy(&text).into_owned()).concat();
    assert!(lint.status.success() && said.is_empty(), "{said}");
}

/// Starts a Prometheus that scrapes every member through `host`, until the result is dropped.
fn start_prometheus(host: &Host, scratch: &Path) -> impl Sized + use<> {
    let directory = scratch.join("prometheus");
    fs::create_dir(&directory).unwrap();
    let config = format!(
        "global: {{ scrape_interval: 1s, evaluation_interval: 1s }}\nrule_files: ['{}']\nscrape_configs:\n  \
         - job_name: arctic\n    http_sd_configs: [{{ url: 'http://127.0.0.1:{API_PORT}/metrics/targets' }}]\n",
        documents().join("arctic-alerts.yml").display()
    );
    fs::write(directory.join("prometheus.yml"), config).unwrap();

    let mut prometheus = host.command(program("prometheus"));
    prometheus.arg(format!("--config.file={}", directory.join("prometheus.yml").display()));
    prometheus.arg(format!("--storage.tsdb.path={}", directory.join("data").display()));
    prometheus.args(["--web.listen-address=127.0.0.1:9090", "--log.level=warn"]);
    host.spawn(prometheus).unwrap()
}

// accepts: 128-1
#[test]
#[ignore = "needs Prometheus: scripts/monitoring-check"]
fn the_queries_about_inline_servers_have_data_and_an_alert_follows_a_stopped_agent() {
    require!(PRODUCT);
    let mut way = crate::inline::inline_pair();
    let london = crate::inline::host(&way, "london");
    lint_metrics(&london);
    let scratch = tempfile::tempdir().unwrap();
    let _prometheus = start_prometheus(&london, scratch.path());

    let queries = Vec::from_iter(queries().into_iter().filter(|query| query.contains(INLINE_METRICS)));
    assert!(!queries.is_empty());
    for query in &queries {
        wait(query, DEADLINE, || ask(&london, query));
    }

    way.agent("tokyo").process().stop(DEADLINE).unwrap();
    let alert = r#"ALERTS{alertname="ArcticInlineFailed", instance="london", name="tokyo"}"#;
    wait("an alert", DEADLINE, || ask(&london, alert));
}

#[test]
#[ignore = "needs Prometheus: scripts/monitoring-check"]
fn every_query_has_data_and_metric_names_pass_promtool() {
    require!(PRODUCT);
    // Prometheus runs at tokyo, and cannot connect to london, which is behind NAT.
    let (world, wans) = crate::uplinks::site("monitoring", 2, Family::V4);
    let (london, operator) = (&world.sites.london, &world.cluster.operator);
    operator.ok(&["services", "update", &world.tcp, "--bandwidth-limit", "100"]).unwrap();
    let tokyo = &world.sites.tokyo;
    operator.ok(&["uplinks", "add", UPLINKS[0]]).unwrap();
    operator.ok(&["uplinks", "add", UPLINKS[1], "--role", "backup", "--allowance", "1GB"]).unwrap();
    world.wait_until_carried(DEADLINE);

    lint_metrics(london);
    let _prometheus = start_prometheus(tokyo, world.sites.lab.scratch());
    let queries = Vec::from_iter(queries().into_iter().filter(|query| !query.contains(INLINE_METRICS)));
    for query in &queries {
        wait(query, DEADLINE, || {
            world.wait_until_carried(DEADLINE);
            // The connection is refused, or reset on the first attempt.
            let _ = world.sites.client.run(|| TcpStream::connect(at(SERVER, CLOSED_PORT)));
            ask(tokyo, query)
        });
    }
    println!("{} queries have data", queries.len());
    wans[0].cut();
    let firing = r#"ALERTS{alertname="ArcticUplinkDown", alertstate="firing", instance="london", uplink="wan-sat"}"#;
    wait("the alert about the uplink fires", 3 * DEADLINE, || ask(tokyo, firing));
    world.cluster.london.stop().unwrap();
    wait("an alert", DEADLINE, || ask(tokyo, "ALERTS{alertname=\"ArcticAgentDown\"}"));
}
