//! Measures one flow over the `kcp` transport in each direction, on each WAN profile. It reports the throughput, the
//! CPU time of both agents and the bytes sent on the WAN.
//!
//! Run it with `cargo bench -p netns-tests --bench kcp [PROFILE…]`; the default is all profiles. The goal is 0.85 of
//! the link's rate with 1.2 bytes on the WAN per byte delivered, and at most 1.35.

// The benchmark measures real time, so it may use the system clock.
#![allow(clippy::disallowed_methods)]

use std::fs;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use netns_tests::bulk::{self, Throughput};
use netns_tests::lab::{Host, processor_time};
use netns_tests::topology::{Profile, SERVER, SERVER_DIRECT, at};
use netns_tests::world::{BULK_PORT, World};

const WINDOW: Duration = Duration::from_secs(8);
/// The pause between measurements, in which the data of the previous flow drains.
const REST: Duration = Duration::from_secs(2);
/// Sets the size of the transfer that measures how many bytes are sent on the WAN per byte delivered. The transfer has
/// as many bytes as the link can carry in this time.
const COUNTED: Duration = Duration::from_secs(6);
/// The size of the transfer that measures the WAN overhead (bytes sent per byte delivered), if the link has no rate
/// limit.
const COUNTED_BYTES: u64 = 500_000_000;

fn main() -> Result<()> {
    let named: Vec<Profile> = std::env::args().skip(1).filter_map(|word| Profile::named(&word)).collect();
    let profiles = if named.is_empty() { Profile::ALL.to_vec() } else { named };
    println!(
        "{:<10} {:<9} {:<9} {:>10} {:>12} {:>12} {:>9} {:>12} {:>14}",
        "profile",
        "transport",
        "direction",
        "Mbit/s",
        "second half",
        "link share",
        "CPU s/GB",
        "file Mbit/s",
        "WAN bytes/byte"
    );
    profiles.into_iter().try_for_each(measure)
}

fn measure(profile: Profile) -> Result<()> {
    let mut world = World::new("kcp-speed", profile);
    let agents = [&mut world.cluster.london, &mut world.cluster.tokyo].map(|agent| agent.process().pid());
    let transports = if profile.rate_mbps.is_none() {
        &[("tcp", SERVER), ("kcp", SERVER_DIRECT)][..]
    } else {
        &[("kcp", SERVER_DIRECT)]
    };
    for &(transport, address) in transports {
        let server = at(address, BULK_PORT);
        for direction in ["down", "up"] {
            // Let the previous transfer leave the queues.
            std::thread::sleep(REST);
            let before = processor_time(&agents)?;
            let client = &world.sites.client;
            let found = match direction {
                "down" => bulk::download(client, server, "cubic", WINDOW)?,
                _ => bulk::upload(client, server, "cubic", WINDOW)?,
            };
            let spent = processor_time(&agents)? - before;
            // Let the measured transfer leave the queues before the counted one starts.
            std::thread::sleep(REST);
            let counted = count(&world, server, direction)?;
            print_row(profile, transport, direction, &found, spent, &counted);
        }
    }
    Ok(())
}

fn print_row(
    profile: Profile,
    transport: &str,
    direction: &str,
    found: &Throughput,
    spent: Duration,
    counted: &Counted,
) {
    let part = profile.rate_mbps.map_or("-".to_owned(), |rate| format!("{:.2}", found.mbps / rate as f64));
    let cost = spent.as_secs_f64() / (found.bytes as f64 / 1e9);
    println!(
        "{:<10} {transport:<9} {direction:<9} {:>10.1} {:>12.1} {part:>12} {cost:>9.2} {:>12.1} {:>14.3}",
        profile.name, found.mbps, found.second_half_mbps, counted.mbps, counted.wire
    );
}

/// The throughput and the WAN overhead of one complete TCP transfer of a known size through a `kcp` service.
struct Counted {
    mbps: f64,
    /// The bytes that the sending agent put on the WAN per byte delivered.
    wire: f64,
}

fn count(world: &World, server: std::net::SocketAddr, direction: &str) -> Result<Counted> {
    let sites = &world.sites;
    let bytes = sites.profile.rate_mbps.map_or(COUNTED_BYTES, |rate| rate * 125_000 * COUNTED.as_secs());
    let (sender, peer) =
        if direction == "down" { (&sites.tokyo, &sites.london) } else { (&sites.london, &sites.tokyo) };
    let device = format!("{}-{peer}", if sites.wan.is_some() { "wan" } else { "to" });
    let (start, before) = (Instant::now(), sent_bytes(sender, &device)?);
    match direction {
        "down" => bulk::fetch_exactly(&sites.client, server, 1, bytes)?,
        _ => bulk::push_exactly(&sites.client, server, 1, bytes)?,
    }
    let wire = (sent_bytes(sender, &device)? - before) as f64 / bytes as f64;
    Ok(Counted { mbps: bytes as f64 * 8e-6 / start.elapsed().as_secs_f64(), wire })
}

fn sent_bytes(host: &Host, device: &str) -> Result<u64> {
    const SENT: usize = 8;
    let table = host.run(|| fs::read_to_string("/proc/thread-self/net/dev"))?;
    let row = table.lines().find_map(|line| line.trim().strip_prefix(device)?.strip_prefix(':'));
    let sent =
        row.and_then(|row| row.split_whitespace().nth(SENT)).context("the device is missing from /proc/net/dev")?;
    Ok(sent.parse()?)
}
