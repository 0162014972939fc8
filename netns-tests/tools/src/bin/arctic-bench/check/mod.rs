//! `scripts/bench --check` verifies Arctic's claims about throughput and reaction time on a real clock.
//!
//! These claims hold only for a release build on a quiet machine, so no test asserts them. The tests verify the same
//! algorithms in virtual time, and verify in network namespaces that the algorithms are connected to the kernel.

mod internet;
mod limits;
mod memory;
mod operations;
mod perf;
mod reactions;
mod reuse;
mod routes;
mod sites;
mod small_hosts;
mod transports;

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::time::{Duration, Instant};

use anyhow::{Result, anyhow, ensure};
use clap::ValueEnum;
use netns_tests::topology::{Profile, SERVER, at};
use netns_tests::world::{ECHO_PORT, World};

use crate::verdicts::Verdicts;
use crate::{latency, repair, table};

/// A group of performance claims that `scripts/bench --check` can verify separately from the other groups.
#[derive(Debug, Clone, Copy, PartialEq, ValueEnum)]
pub(crate) enum Check {
    /// Rates are 95 to 101 % of a limit, for streams and datagrams together. A change acts within 2 s. Eight flows get
    /// equal shares within 10 %. Under that load, the p99 RTT of an interactive flow grows by at most 20 ms
    Limits,
    /// After the link has become 20 times as fast, a download on a pooled `tcp` connection gets 0.9 of direct BBR
    Reuse,
    /// With 10,000 routes, connections, datagrams and a download take at most 10 % longer than with 10
    Routes,
    /// Routes follow within 5 s when a sixth site joins, leaves or withdraws an offer. A policy of 1,000 rules makes a
    /// new connection at most 5 % slower
    Sites,
    /// At 100 ms and 10 % loss, the median new connection is answered in 1.2 RTTs. Direct TCP takes at least 1.5 times
    /// as long at the 90th percentile
    Connections,
    /// When UDP is blocked on a path of 600 ms, the next connection is answered within 2 s
    Auto,
    /// At 5 % loss, at most 0.1 % of the tunnel's datagrams stay lost, for at most 25 % more bytes
    Parity,
    /// `arctic perf` finds `kcp` three times as fast as Reno on a long, lossy path. On a clean path it reports `--max-
    /// mbps` within 10 %, and no gain
    Perf,
    /// An outage is reported within 5 s, and so is its end
    Outages,
    /// New flows use the second target within 2 s of the first one's death
    Failover,
    /// Removing a peer resets its `kcp` flows within 2 s
    Revocation,
    /// With 1,000 services, another program's change to Arctic's rules or routes is repaired within 5 s
    Drift,
    /// A route enters or leaves the kernel within 2 s, and the other peer knows of a deletion 3 s later. A deleted peer
    /// loses the tunnel within 1 s and its `tcp` flows within 5 s. A new peer is healthy at both ends within 5 s
    Changes,
    /// Traffic is carried again within 5 s of another program's change to a link, a setting or a policy rule, and of a
    /// new address at either end
    Host,
    /// Traffic takes the plain route within 10 s of the agent's freeze or death. A start or a stop takes at most 5 s. A
    /// stop takes at most 2 s if the peer is dead, and 20 s if a reader is stalled
    Restarts,
    /// A connection is reset within 5 s if its port is closed or its target dies, within 13 s if its server is silent,
    /// and within 25 s if the WAN is silent
    Errors,
    /// On a path of 60 ms, `arctic ping` reports at most 100 ms and no loss, and names a closed port within 15 s. Shell
    /// completion takes at most 100 ms, a support bundle 15 s, and a name whose first address is dead 1 s
    Commands,
    /// 500 receivers that never read stay within the documented memory, on a LAN and over `continent`
    Memory,
    /// With five peers, an idle agent of the static program uses at most 25 MiB and writes at most 1 MB a day
    Footprint,
    /// In a cgroup of 128 MiB, that agent carries 90 % of 100 Mbit/s at 150 ms, and survives 2,000 stalled connections
    Cgroup,
    /// With a route for everything over two unequal lines, downloads by TCP and by HTTP/3 get 0.8 of the sum of their rates
    Bonding,
    /// Over those lines, 200 new connections a second all succeed for a minute, with at most 128 MiB of resident memory
    Browsing,
}

impl Check {
    fn run(self, verdicts: &mut Verdicts) -> Result<()> {
        match self {
            Check::Limits => limits::run(verdicts),
            Check::Sites => sites::run(verdicts),
            Check::Routes => routes::run(verdicts),
            Check::Reuse => reuse::run(verdicts),
            Check::Connections => transports::new_connections(verdicts),
            Check::Auto => transports::fallback(verdicts),
            Check::Parity => repair::measure(verdicts),
            Check::Perf => perf::run(verdicts),
            Check::Outages => reactions::outages(verdicts),
            Check::Failover => reactions::failover(verdicts),
            Check::Revocation => reactions::revocation(verdicts),
            Check::Drift => reactions::drift(verdicts),
            Check::Changes => operations::changes(verdicts),
            Check::Host => operations::host(verdicts),
            Check::Restarts => operations::restarts(verdicts),
            Check::Errors => operations::errors(verdicts),
            Check::Memory => memory::run(verdicts),
            Check::Footprint => small_hosts::footprint(verdicts),
            Check::Cgroup => small_hosts::in_a_cgroup(verdicts),
            Check::Bonding => internet::downloads(verdicts),
            Check::Browsing => internet::connections(verdicts),
            Check::Commands => operations::commands(verdicts),
        }
    }
}

/// Runs the chosen groups of performance checks, or all if none is chosen, one at a time. The error names every
/// performance claim that was missed.
pub(crate) fn run(chosen: &[Check]) -> Result<()> {
    println!("{}", table::machine()?);
    let mut missed = vec![];
    for check in Check::value_variants().iter().filter(|check| chosen.is_empty() || chosen.contains(check)) {
        let name = format!("{check:?}").to_lowercase();
        println!("\n## {name}");
        let (mut verdicts, started) = (Verdicts::default(), Instant::now());
        verdicts.attempt(&name, |verdicts| {
            // The harness panics when a wait times out. Catch the panic so that the remaining checks still run.
            let outcome = catch_unwind(AssertUnwindSafe(|| check.run(verdicts)));
            outcome.unwrap_or_else(|_| Err(anyhow!("the check panicked with the message above")))
        });
        verdicts.print();
        println!("\nThis took {} s.", started.elapsed().as_secs());
        missed.extend(verdicts.unmet().map(str::to_owned));
    }
    ensure!(missed.is_empty(), "these claims were missed or could not be measured:\n- {}", missed.join("\n- "));
    println!("\nEvery claim holds.");
    Ok(())
}

/// Builds the standard two-site test cluster, deletes its `kcp` service, and runs `services update` with `flags` on the
/// remaining service, `World::tcp`. Traffic to the address `SERVER_DIRECT` then bypasses Arctic.
fn one_service(profile: Profile, flags: &[&str]) -> Result<World> {
    let world = World::new("check", profile);
    world.cluster.operator.ok(&["services", "delete", &world.kcp, "--yes"])?;
    update(&world, flags)?;
    // After this first flow, the kcp session or the connection pool is certain to exist.
    latency::once(&world.sites.client, at(SERVER, ECHO_PORT))?;
    Ok(world)
}

fn update(world: &World, flags: &[&str]) -> Result<()> {
    world.cluster.operator.ok(&[&["services", "update", &world.tcp, "--wait"], flags].concat()).map(drop)
}

fn millis(time: Duration) -> f64 {
    time.as_secs_f64() * 1e3
}

/// Runs `count` copies of a measurement at the same time.
fn in_parallel<T: Send>(count: usize, measure: impl Fn() -> Result<T> + Sync) -> Result<Vec<T>> {
    std::thread::scope(|scope| {
        let running: Vec<_> = (0..count).map(|_| scope.spawn(&measure)).collect();
        running.into_iter().map(|one| one.join().expect("a measurement does not panic")).collect()
    })
}

/// Runs two measurements at the same time.
fn both<A: Send, B>(first: impl FnOnce() -> Result<A> + Send, second: impl FnOnce() -> Result<B>) -> Result<(A, B)> {
    std::thread::scope(|scope| {
        let (first, second) = (scope.spawn(first), second());
        Ok((first.join().expect("a measurement does not panic")?, second?))
    })
}
