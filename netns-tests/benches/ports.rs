//! Measures one flow on the `ocean` profile (150 ms, 0.5 % loss, 200 Mbit/s), first with the dedicated data port 61000
//! open, and then with only the two required ports open.
//!
//! Run it with `cargo bench -p netns-tests --bench ports`. Both cases should reach the same throughput.

use std::time::Duration;

use anyhow::Result;
use netns_tests::bulk;
use netns_tests::topology::{Profile, SERVER, SERVER_DIRECT, at};
use netns_tests::world::{BULK_PORT, DEADLINE, World};

const WINDOW: Duration = Duration::from_secs(10);
const RUNS: usize = 3;
const CLOSED: &str = "table inet closed { chain input { type filter hook input priority 0; \
    ct state established,related accept; tcp dport 61000 reject with tcp reset; udp dport 61000 drop; }; }";

fn main() -> Result<()> {
    println!("{}\n{:<24} {:>12} {:>12}  Mbit/s, median of {RUNS}", Profile::OCEAN, "open ports", "tcp", "kcp");
    for (name, closed) in [("8080, 51840 and 61000", None), ("8080 and 51840 only", Some(CLOSED))] {
        let world = World::prepared("by-ports", Profile::OCEAN, |sites| {
            for host in closed.iter().flat_map(|_| [&sites.london, &sites.tokyo]) {
                host.sh(&format!("nft '{CLOSED}'")).expect("the firewall rules load");
            }
        });
        world.wait_until_carried(DEADLINE);
        let flow = |ip| -> Result<f64> {
            let runs = (0..RUNS).map(|_| bulk::download(&world.sites.client, at(ip, BULK_PORT), "cubic", WINDOW));
            let mut found: Vec<f64> = runs.map(|run| Ok(run?.mbps)).collect::<Result<_>>()?;
            found.sort_by(f64::total_cmp);
            Ok(found[RUNS / 2])
        };
        println!("{name:<24} {:>12.0} {:>12.0}", flow(SERVER)?, flow(SERVER_DIRECT)?);
    }
    Ok(())
}
