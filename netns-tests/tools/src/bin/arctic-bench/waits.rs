//! `--waits`: plants bottlenecks on generated links, and counts how often `arctic flows` names them.
//!
//! Each link first carries a transfer that only the link holds back. Its rate and processor time then size a second
//! bottleneck, so that it is certain to be the narrower one.

use std::thread;
use std::time::Duration;

use anyhow::Result;
use netns_tests::bottleneck::{Bottleneck, Case, explained};
use netns_tests::lab::{Lab, processor_time};
use netns_tests::topology::{Profile, TwoSites};
use netns_tests::world::{DEADLINE, World};
use serde_json::Value;

use crate::links::Link;
use crate::plan::Plan;
use crate::verdicts::Verdicts;
use crate::{schedule, table};

/// How long each flow runs before its verdict is read, once.
const OBSERVED_FOR: Duration = Duration::from_secs(15);
/// On a faster link, the processors of the benchmark's machine could be the bottleneck.
const LINK_MBPS_MAX: f64 = 100.0;
/// A planted bottleneck allows this share of what the link has carried.
const PLANTED_SHARE: f64 = 0.25;
/// With less processor time, an agent does not respond to its API in time.
const PROCESSOR_PERCENT_MIN: u32 = 4;
/// The processors that one link is expected to use.
const LOAD: f64 = 0.35;
const RIGHT_SHARE_MIN: f64 = 0.9;

/// Returns the number of measurements that failed.
pub(crate) fn run(count: u32, plan: &Plan) -> Result<usize> {
    let fits = |link: &Link| link.rate_mbps().is_some_and(|mbps| mbps <= LINK_MBPS_MAX);
    let links = (u64::from(plan.seed)..).map(Link::generated).filter(fits);
    let jobs = Vec::from_iter(links.take(count as usize).enumerate());
    println!("{}; seed {}", table::machine()?, plan.seed);
    let results = schedule::run(&jobs, plan.processors(), |_| LOAD, |(number, link)| measure(*number, link));
    let (mut verdicts, [mut right, mut unsure, mut wrong]) = (Verdicts::default(), [0_u32; 3]);
    for ((_, link), result) in jobs.iter().zip(results) {
        link.print_heading();
        verdicts.attempt(link.name(), |_| {
            for (case, flow) in result? {
                let (outcome, counter) = match flow["waits_for"].as_str() {
                    Some(found) if found == case.bottleneck.verdict() => ("right", &mut right),
                    Some("unsure") | None => ("unsure", &mut unsure),
                    Some(_) => ("wrong", &mut wrong),
                };
                *counter += 1;
                println!("- {outcome}: {}", describe(case, &flow));
            }
            Ok(())
        });
    }
    println!("\n{right} verdicts were right, {unsure} unsure and {wrong} wrong.");
    let all = f64::from(right + unsure + wrong);
    verdicts.at_least("share of right verdicts", Some(f64::from(right) / all), RIGHT_SHARE_MIN);
    verdicts.none("wrong verdicts", Some(wrong.into()));
    verdicts.print();
    Ok(verdicts.failures)
}

fn describe(case: Case, flow: &Value) -> String {
    let shares = flow["waits"].as_array().into_iter().flatten();
    let shares = shares.map(|share| format!("{} {} %", share["cause"].as_str().unwrap_or_default(), share["percent"]));
    format!(
        "{} by {} at {:.1} Mbit/s, planted {}, found {}{}",
        if case.is_download { "download" } else { "upload" },
        if case.is_kcp { "kcp" } else { "tcp" },
        mbps(flow),
        case.bottleneck.verdict(),
        Vec::from_iter(shares).join(", "),
        if flow["caveat"].is_null() { "" } else { " (by one agent)" },
    )
}

fn mbps(flow: &Value) -> f64 {
    ["bps_to_target", "bps_to_source"].iter().filter_map(|key| flow[key].as_f64()).sum::<f64>() / 1e6
}

fn measure(number: usize, link: &Link) -> Result<[(Case, Value); 2]> {
    // The cluster forms before the link loses packets, which saves time.
    let clean = Profile { rate_mbps: Some(100), ..Profile::CLEAN };
    let mut world = World::on(TwoSites::build(Lab::new("waits")?, clean, link.seed)?);
    world.wait_until_carried(DEADLINE);
    world.sites.wan.iter().for_each(|wan| wan.set_link(&link.emulated));
    let case = Case { bottleneck: Bottleneck::Path, is_download: number % 4 < 2, is_kcp: number.is_multiple_of(2) };
    let agents = [world.cluster.london.process().pid(), world.cluster.tokyo.process().pid()];
    let used = || -> Result<[Duration; 2]> { Ok([processor_time(&agents[..1])?, processor_time(&agents[1..])?]) };
    let (before, unhindered, after) = (used()?, observe(&mut world, case)?, used()?);
    let percent =
        [0, 1].map(|at| ((after[at] - before[at]).div_duration_f64(OBSERVED_FOR) * PLANTED_SHARE * 100.0) as u32);
    // The last seconds may have been an outage, and the first a policer's burst, so the lower rate counts unless it is zero.
    let bytes = ["bytes_to_target", "bytes_to_source"].iter().filter_map(|key| unhindered[key].as_f64()).sum::<f64>();
    let mean = bytes * 8e-6 / OBSERVED_FOR.as_secs_f64();
    let rate = PLANTED_SHARE * mbps(&unhindered).clamp(mean / 4.0, mean);
    let possible = [
        Some(Bottleneck::Client(rate)),
        (percent[0] >= PROCESSOR_PERCENT_MIN).then_some(Bottleneck::SourceProcessor(percent[0])),
        (rate >= 1.0).then_some(Bottleneck::Limit(rate as u32)),
        Some(Bottleneck::Server(rate)),
        (percent[1] >= PROCESSOR_PERCENT_MIN).then_some(Bottleneck::TargetProcessor(percent[1])),
        Some(Bottleneck::RoundTrips),
    ];
    // The kinds take turns. Each begins with another direction and transport in each round.
    let mut kinds = possible.into_iter().cycle().skip(number + number / 12).flatten();
    let second = Case { bottleneck: kinds.next().expect("a client can always be slow"), ..case };
    Ok([(case, unhindered), (second, observe(&mut world, second)?)])
}

fn observe(world: &mut World, case: Case) -> Result<Value> {
    let planted = case.plant(world)?;
    thread::sleep(OBSERVED_FOR);
    explained(&world.cluster.operator, &planted.client, "london")
}
