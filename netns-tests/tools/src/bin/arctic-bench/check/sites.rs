//! Checks how quickly routes follow offers, and what a large policy costs each new connection.

use std::time::Duration;

use anyhow::{Context, Result};
use netns_tests::agent::Cli;
use netns_tests::company::{Company, Site};
use netns_tests::topology::{Profile, SERVER, at};
use netns_tests::world::{DEADLINE, ECHO_PORT, eventually};

use super::{millis, one_service};
use crate::latency;
use crate::verdicts::Verdicts;

const RULES: usize = 1000;
const PAIRS: usize = 15;
const WINDOW: Duration = Duration::from_secs(1);
const INTERVAL: Duration = Duration::from_millis(4);

pub(crate) fn run(verdicts: &mut Verdicts) -> Result<()> {
    offers(verdicts)?;
    large_policy(verdicts)
}

fn offers(verdicts: &mut Verdicts) -> Result<()> {
    let mut company = Company::new("offers")?;
    let sites = (1..=6).map(|n| company.site(n, n == 4 || n == 5)).collect::<Result<Vec<Site>>>()?;
    company.found(&sites[0])?;
    sites[1..5].iter().try_for_each(|site| site.join(&sites[0], &[]))?;
    let until = |at: &[Site], n: u8, is_routed: bool| {
        eventually("the routes follow", DEADLINE, || {
            at.iter().all(|site| site.n == n || site.routes(n).is_ok_and(|r| r == is_routed))
        })
    };
    for n in 1..=5 {
        until(&sites[..5], n, true);
    }
    sites[5].join(&sites[0], &[])?;
    let took = until(&sites, 6, true) + (1..=5).map(|n| until(&sites[5..], n, true)).sum::<Duration>();
    verdicts.at_most("ms until a sixth site has all routes, and all have its route", Some(millis(took)), 5000.0);
    sites[5].cli.ok(&["remove-self", "--yes"])?;
    verdicts.at_most(
        "ms until the route of a site that left is gone",
        Some(millis(until(&sites[..5], 6, false))),
        5000.0,
    );
    sites[3].cli.ok(&["sites", "withdraw", "10.71.4.0/24"])?;
    verdicts.at_most(
        "ms until the route of a withdrawn offer is gone",
        Some(millis(until(&sites[..5], 4, false))),
        5000.0,
    );
    Ok(())
}

/// Every rule covers the server, and only the last one has its port, so that no rule can be skipped.
fn large_policy(verdicts: &mut Verdicts) -> Result<()> {
    let world = one_service(Profile::CLEAN, &["--transport", "tcp"])?;
    let (file, token) = (world.sites.lab.scratch().join("policy.txt"), world.cluster.tokyo.settings().recovery_token());
    let ports = (10_001..10_000 + RULES as u16).chain([ECHO_PORT]);
    std::fs::write(
        &file,
        ports.map(|port| format!("allow from london to 10.71.2.0/24 ports tcp/{port}\n")).collect::<String>(),
    )?;
    let (file, token) = file.to_str().zip(token.to_str()).context("a path is not UTF-8")?;
    let root = Cli::new(&world.sites.tokyo, &world.sites.lab.scratch().join("root"))?;
    let median_after = |command: &[&str]| -> Result<f64> {
        root.ok(&[command, &["--wait", "--url", "http://127.0.0.1:8080", "--recovery-token-file", token]].concat())?;
        Ok(latency::new_connections(&world.sites.client, at(SERVER, ECHO_PORT), WINDOW, INTERVAL).all_answered()?.p50)
    };
    let pair = |_| Ok(median_after(&["policy", "set", file])? / median_after(&["policy", "clear", "--yes"])?);
    let mut ratios = (0..PAIRS).map(pair).collect::<Result<Vec<f64>>>()?;
    ratios.sort_by(f64::total_cmp);
    verdicts.at_most("time of a new connection on a LAN, 1,000 rules / no policy", Some(ratios[PAIRS / 2]), 1.05);
    Ok(())
}
