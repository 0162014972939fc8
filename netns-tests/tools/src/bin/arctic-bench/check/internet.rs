//! Checks a site that sends all of its traffic through one server, over two unequal lines.

use std::fs;
use std::time::Duration;

use anyhow::{Context, Result};
use netns_tests::cluster::Cluster;
use netns_tests::lab::Lab;
use netns_tests::service::TcpService;
use netns_tests::topology::{SERVER, TwoSites, at};
use netns_tests::uplinks::{self, Family, UPLINKS};
use netns_tests::vendor::default_license;
use netns_tests::world::ECHO_PORT;

use crate::figures::Runs;
use crate::programs::{Program, downloads};
use crate::tunnel::wait_until_tunnelled;
use crate::uplinks::constant;
use crate::verdicts::Verdicts;
use crate::{latency, table};

/// The rate of each line in Mbit/s, and its RTT in ms.
const LINES: [(f64, u64); 2] = [(12.0, 30), (6.0, 70)];
const RUNS: usize = 3;
const PER_SECOND: u32 = 200;
const WINDOW: Duration = Duration::from_secs(60);

pub(crate) fn downloads(verdicts: &mut Verdicts) -> Result<()> {
    let sum: f64 = LINES.iter().map(|(mbps, _)| mbps).sum();
    for program in [Program::Https, Program::Ngtcp2, Program::QuicGo] {
        let mut mbps = Runs::default();
        for _ in 0..RUNS {
            let seconds = bonded(|sites, _| downloads::seconds(program, sites, WINDOW))?;
            mbps.add(downloads::FILE_BYTES as f64 * 8e-6 / seconds);
        }
        let claim = format!("throughput of {} / the sum of both lines' rates", program.name());
        verdicts.at_least(claim, Some(mbps.median() / sum), 0.8);
        verdicts.remark(format!("{} Mbit/s", table::with_spread(&mbps)));
    }
    Ok(())
}

pub(crate) fn connections(verdicts: &mut Verdicts) -> Result<()> {
    bonded(|sites, cluster| {
        let echo = TcpService::echo(&sites.server, at(SERVER, ECHO_PORT))?;
        let found =
            latency::new_connections(&sites.client, echo.address(), WINDOW, Duration::from_secs(1) / PER_SECOND);
        verdicts.none(format!("failures at {PER_SECOND} new connections a second"), Some(found.failed as f64));
        verdicts.remark(format!("p50 {:.0} ms, p99 {:.0} ms", found.p50, found.p99));
        for agent in [&mut cluster.london, &mut cluster.tokyo] {
            let status = fs::read_to_string(format!("/proc/{}/status", agent.process().pid()))?;
            let peak = status.lines().find_map(|line| line.strip_prefix("VmHWM:")?.strip_suffix("kB"));
            let kib: f64 = peak.context("the agent has ended")?.trim().parse()?;
            verdicts.at_most(format!("peak resident memory on {}, MiB", agent.host()), Some(kib / 1024.0), 128.0);
        }
        Ok(())
    })
}

/// Runs a measurement on new hosts.
fn bonded<T>(measure: impl FnOnce(&TwoSites, &mut Cluster) -> Result<T>) -> Result<T> {
    let (sites, _wans) = uplinks::build(Lab::new("check")?, &LINES.map(constant), Family::V4)?;
    let mut cluster = uplinks::form_cluster(&sites, &default_license(sites.lab.scratch()))?;
    for uplink in &UPLINKS[..LINES.len()] {
        cluster.operator.ok(&["uplinks", "add", uplink])?;
    }
    cluster.operator.ok(&["routes", "add", "default", "--via", "tokyo"])?;
    uplinks::wait_for_states(&cluster.operator, &LINES.map(|_| "active"))?;
    wait_until_tunnelled(&sites)?;
    measure(&sites, &mut cluster)
}
