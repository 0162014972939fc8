//! `arctic perf` reports true rates and draws the right conclusion from them.

use anyhow::{Context, Result};
use netns_tests::topology::Profile;
use netns_tests::world::{PATIENCE, World};
use serde_json::Value;

use crate::verdicts::Verdicts;

/// The payload of a full TCP segment.
const SEGMENT_MBIT: f64 = 1448.0 * 8e-6;

pub fn run(verdicts: &mut Verdicts) -> Result<()> {
    lossy_path(verdicts)?;
    clean_path(verdicts)
}

/// Two sites whose hosts use a loss-based congestion control, as most hosts do.
fn with_reno(profile: Profile) -> World {
    // A listening socket keeps the algorithm that it was created with, so this must precede the agents.
    let world = World::prepared("check", profile, |sites| {
        for host in sites.hosts() {
            host.sysctl("net/ipv4/tcp_congestion_control", "reno").expect("every kernel has Reno");
        }
    });
    world.wait_until_carried(PATIENCE);
    world
}

fn compare(world: &World, flags: &[&str]) -> Result<Value> {
    world.cluster.operator.json(&[&["perf", "tokyo", "--compare"], flags].concat())
}

/// A figure of the first way with this name. The first direct way uses the host's congestion control.
fn figure(path: &Value, way: &str, name: &str) -> Result<f64> {
    let found = path["ways"].as_array().into_iter().flatten().find(|found| found["way"] == way);
    found.and_then(|found| found[name].as_f64()).with_context(|| format!("the way {way} has no {name}: {path}"))
}

fn lossy_path(verdicts: &mut Verdicts) -> Result<()> {
    let world = with_reno(Profile::OCEAN);
    for (direction, flags) in [("download", &[][..]), ("upload", &["--reverse"])] {
        let (path, claim) = (compare(&world, flags)?, format!("{direction} at 150 ms and 0.5 % loss"));
        let direct = figure(&path, "direct", "mbps")?;
        verdicts.at_least(format!("{claim}, kcp / direct Reno"), Some(figure(&path, "kcp", "mbps")? / direct), 3.0);
        verdicts.equal(format!("{claim}, the verdict"), &path["verdict"], "faster");
        // A much smaller count would mean that the sender's kernel was asked long before the end.
        let sent_mbit = figure(&path, "direct", "segments")? * SEGMENT_MBIT;
        let arrived_mbit = direct * path["seconds"].as_f64().context("the result has no seconds")?;
        verdicts.at_least(
            format!("{claim}, reported segments / those that arrived"),
            Some(sent_mbit / arrived_mbit),
            0.5,
        );
    }
    Ok(())
}

fn clean_path(verdicts: &mut Verdicts) -> Result<()> {
    let path = compare(&with_reno(Profile::CLEAN), &["--seconds", "1", "--max-mbps", "20"])?;
    verdicts.equal("a clean path, the verdict", &path["verdict"], "same");
    for way in ["direct", "tcp", "kcp"] {
        let error = (figure(&path, way, "mbps")? - 20.0).abs();
        verdicts.at_most(format!("a clean path, {way}: the distance from --max-mbps 20, Mbit/s"), Some(error), 2.0);
    }
    Ok(())
}
