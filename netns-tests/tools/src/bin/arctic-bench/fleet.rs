//! Measures what a fleet of real agents costs. All sites accept routes, and all but the head office are behind NAT.

use std::thread::{scope, sleep};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use netns_tests::company::{Company, Site, address, up};
use netns_tests::datagram::ask_udp;
use netns_tests::deadline::poll;
use netns_tests::lab::{processor_time, resident_kib};
use netns_tests::service::seen_from;
use netns_tests::topology::at;
use netns_tests::wan::path::Conditions;
use netns_tests::world::{DNS, MIRROR_PORT};

/// The one-way delay of each site's line. A round trip via the relay crosses eight of them.
pub(crate) const LINE_DELAY: Duration = Duration::from_micros(7500);
const MINUTE: Duration = Duration::from_secs(60);
const JOIN_LIMIT: Duration = Duration::from_secs(600);
const SWITCHED_OFF: usize = 5;
const BUSY_LOOPS: usize = 8;

pub(crate) fn run(sizes: &[u8]) -> Result<()> {
    println!("{}", crate::table::machine()?);
    if sizes.is_empty() { &[10, 25, 50] } else { sizes }.iter().try_for_each(|count| measure(*count))
}

fn measure(count: u8) -> Result<()> {
    let mut company = Company::new("fleet")?;
    company.conditions = Some(Conditions { delay: LINE_DELAY, ..Conditions::default() });
    let mut sites = company.fleet(count, 1)?;
    let invitation = sites[0].invite(&["--restricted", "--uses", &count.to_string()])?;
    println!("\n{count} sites join at once.");
    let began = Instant::now();
    for_all(&sites[1..], |site| {
        poll(JOIN_LIMIT, || up(&site.cli, site.n, &["--join", &invitation]).inspect_err(|_| sleep(MINUTE / 20)))?;
        poll(JOIN_LIMIT, || site.reaches(1).inspect_err(|_| sleep(MINUTE / 60))).map(drop)
    })?;
    println!("Every branch reaches the head office after {:.0?}.", began.elapsed());
    for site in &sites {
        poll(JOIN_LIMIT, || has_all_routes(site, count).inspect_err(|_| sleep(MINUTE / 60)))?;
    }
    println!("Every site has a route to every other after {:.0?}.", began.elapsed());
    sleep(3 * MINUTE / 2);
    report_idle_cost("Idle", &mut sites)?;
    report_first_exchanges(&sites)?;

    for line in &company.lines[sites.len() - SWITCHED_OFF..] {
        line.cut();
    }
    sites.drain(sites.len() - SWITCHED_OFF..).try_for_each(|site| site.agent.kill().map(drop))?;
    let end = Instant::now() + MINUTE;
    for_all(&[(); BUSY_LOOPS], |()| {
        while Instant::now() < end {}
        Ok(())
    })?;
    sleep(MINUTE);
    report_idle_cost("With five sites off, in the second minute after a minute beside eight busy loops", &mut sites)
}

pub(crate) fn for_all<T: Sync>(items: &[T], work: impl Fn(&T) -> Result<()> + Sync) -> Result<()> {
    scope(|threads| {
        let running = Vec::from_iter(items.iter().map(|item| threads.spawn(|| work(item))));
        running.into_iter().try_for_each(|thread| thread.join().ok().context("a thread has panicked")?)
    })
}

fn has_all_routes(site: &Site, count: u8) -> Result<()> {
    let rules = site.gateway.sh("nft list ruleset")?;
    let missing = (1..=count).find(|n| *n != site.n && !rules.contains(&format!("10.71.{n}.0")));
    ensure!(missing.is_none(), "site {} has no route to site {missing:?}", site.n);
    Ok(())
}

/// Returns the bytes of the IP packets that the branch with this agent has exchanged with its router.
fn wire_bytes(agent: u32) -> Result<f64> {
    let devices = std::fs::read_to_string(format!("/proc/{agent}/net/dev"))?;
    let (_, counters) = devices
        .lines()
        .filter_map(|line| line.split_once(':'))
        .find(|(name, _)| name.contains("nat"))
        .context("the branch has no uplink")?;
    let counters = counters.split_whitespace().map(str::parse).collect::<Result<Vec<f64>, _>>()?;
    Ok(counters[0] + counters[8] - 14.0 * (counters[1] + counters[9]))
}

fn report_idle_cost(label: &str, sites: &mut [Site]) -> Result<()> {
    let agents = Vec::from_iter(sites.iter_mut().map(|site| site.agent.process().pid()));
    let read = || agents[1..].iter().map(|agent| wire_bytes(*agent)).collect::<Result<Vec<_>>>();
    let (bytes, time) = (read()?, processor_time(&agents)?);
    sleep(MINUTE);
    let cores = (processor_time(&agents)? - time).div_duration_f64(MINUTE);
    let daily = spread(read()?.iter().zip(bytes).map(|(after, before)| (after - before) * 1440.0 / 1e6).collect());
    let [head, branch] = [resident_kib(&agents[..1])? >> 10, resident_kib(&agents[1..2])? >> 10];
    println!(
        "{label}: {daily} MB a day at a branch, {cores:.2} cores in all, {head} MiB at the head office and {branch} MiB at a branch."
    );
    Ok(())
}

fn report_first_exchanges(sites: &[Site]) -> Result<()> {
    for (protocol, distance) in [("TCP", 1), ("UDP", 2)] {
        let exchange = |site: &Site| {
            let (server, began) = (address(site.n + distance, 2), Instant::now());
            match protocol {
                "TCP" => seen_from(&site.host, at(server, MIRROR_PORT))?,
                _ => ask_udp(&site.host, at(server, DNS), b"first", MINUTE / 12)?,
            };
            Ok(began.elapsed().div_duration_f64(8 * LINE_DELAY))
        };
        let round_trips = spread(sites[1..8].iter().map(exchange).collect::<Result<_>>()?);
        println!("A first exchange by {protocol} between two branches takes {round_trips} round trips via the relay.");
    }
    Ok(())
}

fn spread(mut values: Vec<f64>) -> String {
    values.sort_by(f64::total_cmp);
    format!("{:.1} (at most {:.1})", values[values.len() / 2], values[values.len() - 1])
}
