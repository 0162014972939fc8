//! Checks that `arctic perf` reports accurate throughput, and that its verdict on the path is correct.

use anyhow::{Context, Result};
use netns_tests::topology::Profile;
use netns_tests::world::{DEADLINE, World};
use serde_json::Value;

use crate::verdicts::Verdicts;

/// The payload of a full TCP segment, in Mbit.
const SEGMENT_MBIT: f64 = 1448.0 * 8e-6;

pub(crate) fn run(verdicts: &mut Verdicts) -> Result<()> {
    lossy_path(verdicts)?;
    clean_path(verdicts)
}

/// Builds two sites whose hosts use TCP Reno, because most real hosts use a loss-based congestion control.
fn with_reno(profile: Profile) -> World {
    // A listening socket keeps the congestion control that it was created with, so set it before the agents start.
    let world = World::prepared("check", profile, |sites| {
        for host in sites.hosts() {
            host.sysctl("net/ipv4/tcp_congestion_control", "reno").expect("every kernel has Reno");
        }
    });
    world.wait_until_carried(DEADLINE);
    world
}

fn compare(world: &World, flags: &[&str]) -> Result<Value> {
    world.cluster.operator.json(&[&["perf", "tokyo", "--compare"], flags].concat())
}

/// Returns the number in the field `name` of the first result for `method` (`direct`, `tcp` or `kcp`) in the JSON
/// output of `arctic perf`. For `direct`, the first result is the one measured with the host's default congestion
/// control.
fn figure(path: &Value, method: &str, name: &str) -> Result<f64> {
    let found = path["ways"].as_array().into_iter().flatten().find(|found| found["way"] == method);
    found
        .and_then(|found| found[name].as_f64())
        .with_context(|| format!("the result for {method} has no {name}: {path}"))
}

fn lossy_path(verdicts: &mut Verdicts) -> Result<()> {
    let world = with_reno(Profile::OCEAN);
    for (direction, flags) in [("download", &[][..]), ("upload", &["--reverse"])] {
        let (path, claim) = (compare(&world, flags)?, format!("{direction} at 150 ms and 0.5 % loss"));
        let direct = figure(&path, "direct", "mbps")?;
        verdicts.at_least(format!("{claim}, kcp / direct Reno"), Some(figure(&path, "kcp", "mbps")? / direct), 3.0);
        verdicts.equal(format!("{claim}, the verdict"), &path["verdict"], "faster");
        // A much smaller segment count would mean that the sender's kernel was queried long before the transfer ended.
        let sent_mbit = figure(&path, "direct", "segments")? * SEGMENT_MBIT;
        let arrived_mbit = direct * path["seconds"].as_f64().context("the result has no seconds")?;
        verdicts.at_least(
            format!("{claim}, reported segments / received segments"),
            Some(sent_mbit / arrived_mbit),
            0.5,
        );
    }
    Ok(())
}

fn clean_path(verdicts: &mut Verdicts) -> Result<()> {
    let path = compare(&with_reno(Profile::CLEAN), &["--seconds", "1", "--max-mbps", "20"])?;
    verdicts.equal("a clean path, the verdict", &path["verdict"], "same");
    for method in ["direct", "tcp", "kcp"] {
        let error = (figure(&path, method, "mbps")? - 20.0).abs();
        verdicts.at_most(format!("a clean path, {method}: deviation from --max-mbps 20, Mbit/s"), Some(error), 2.0);
    }
    Ok(())
}
