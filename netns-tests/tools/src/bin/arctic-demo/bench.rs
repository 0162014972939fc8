//! Prints the demo's table, which compares one bulk TCP download over a direct connection and through Arctic.

use std::collections::BTreeSet;
use std::thread;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use netns_tests::bulk::{self, Throughput};
use netns_tests::probe::Feature;
use netns_tests::topology::{Profile, SERVER, SERVER_DIRECT, at};

use crate::holder::BULK_PORT;
use crate::steps::SERVICE;
use crate::world::World;

const WINDOW: Duration = Duration::from_secs(10);
/// The speedup over a direct CUBIC flow that the demo must reach. The profiles `clean` and `continent` have no goal,
/// because CUBIC already gets much of their capacity.
const GOAL_FACTOR: f64 = 10.0;
/// The data port of the tcp transport (operations.md §1).
const TRANSPORT_PORT: u16 = 61000;

pub(crate) fn run(world: &World) -> Result<()> {
    let client = world.host("client")?;
    let direct = at(SERVER_DIRECT, BULK_PORT);
    println!("\nThe client now downloads over one TCP connection, for {} s in each row.\n", WINDOW.as_secs());
    println!("{:<16} {:<26} {:>8} {:>8}", "Path", "Congestion control", "Mbit/s", "Speedup");

    let cubic = bulk::download(client, direct, "cubic", WINDOW).context("measuring the direct cubic download")?;
    print_row("without Arctic", "cubic", &cubic, &cubic);
    if Feature::Bbr.probe().is_ok() {
        let bbr = bulk::download(client, direct, "bbr", WINDOW).context("measuring the direct bbr download")?;
        print_row("without Arctic", "bbr", &bbr, &cubic);
    } else {
        println!("{:<16} bbr is not available; load it with `sudo modprobe tcp_bbr`", "without Arctic");
    }
    let (arctic, on_wan) = through_arctic(world).context("measuring the download through Arctic")?;
    print_row("through Arctic", &format!("cubic, {on_wan} on the WAN"), &arctic, &cubic);

    let factor = arctic.mbps / cubic.mbps;
    println!("\nArctic is {factor:.1} times as fast as cubic, the Linux default, with no change to client or server.");
    if !world.has_profile(Profile::CLEAN) && !world.has_profile(Profile::CONTINENT) {
        ensure!(factor >= GOAL_FACTOR, "the speedup is below the expected factor of {GOAL_FACTOR}");
    }
    Ok(())
}

/// Measures a download through Arctic. Also returns what the sending agent used on the WAN: `kcp`, or the name of its
/// TCP congestion control.
fn through_arctic(world: &World) -> Result<(Throughput, String)> {
    let (client, sender, server) = (world.host("client")?, world.host("tokyo")?, at(SERVER, BULK_PORT));
    let service: serde_json::Value = world.operator("london")?.json(&["services", "get", SERVICE])?;
    if service["effective_transport"] == "kcp" {
        return Ok((bulk::download(client, server, "cubic", WINDOW)?, "kcp".to_owned()));
    }
    thread::scope(|scope| {
        let flow = scope.spawn(|| bulk::download(client, server, "cubic", WINDOW));
        thread::sleep(WINDOW / 2);
        let sockets = sender
            .sh(&format!("ss -tinH state established '( sport = :{TRANSPORT_PORT} or dport = :{TRANSPORT_PORT} )'"));
        let flow = flow.join().expect("a download does not panic")?;
        Ok((flow, congestion_controls(&sockets?)))
    })
}

/// Returns the names of the congestion controls that appear in the output of `ss -i`.
fn congestion_controls(sockets: &str) -> String {
    let known = ["bbr", "cubic", "reno"];
    let found: BTreeSet<&str> = sockets.split_whitespace().filter(|word| known.contains(word)).collect();
    if found.is_empty() { "unknown".to_owned() } else { Vec::from_iter(found).join("+") }
}

fn print_row(path: &str, congestion: &str, found: &Throughput, base: &Throughput) {
    println!("{path:<16} {congestion:<26} {:>8.1} {:>7.1}x", found.mbps, found.mbps / base.mbps);
}
