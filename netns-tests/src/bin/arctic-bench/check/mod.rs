//! `scripts/bench --check` verifies Arctic's claims about throughput and reaction time on a real clock.
//!
//! These claims hold only for a release build on a quiet machine, so no test asserts them. The tests verify the same
//! algorithms in virtual time, and verify in network namespaces that the algorithms are connected to the kernel.

mod limits;
mod memory;
mod operations;
mod perf;
mod reactions;
mod reuse;
mod sites;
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
pub enum Check {
    /// Bandwidth limits are accurate and fair, and keep latency low
    Limits,
    /// A pooled tcp connection finds a higher rate as quickly as a new one
    Reuse,
    /// Routes follow the offers of sites quickly, and a large policy does not slow down new connections
    Sites,
    /// A new connection over a lossy path takes one round trip
    Connections,
    /// auto falls back to tcp quickly when UDP is blocked
    Auto,
    /// The IP tunnel restores lost datagrams
    Parity,
    /// `arctic perf` reports accurate throughput
    Perf,
    /// Outages and recoveries are reported quickly
    Outages,
    /// New flows fail over to a second target peer quickly
    Failover,
    /// Removing a peer resets its flows quickly
    Revocation,
    /// Kernel rules that another program changes are repaired quickly
    Drift,
    /// Changes to services and peers take effect quickly
    Changes,
    /// Traffic recovers quickly from changes to the host's links, settings and addresses
    Host,
    /// An agent stops and starts quickly, and traffic falls back quickly when it dies
    Restarts,
    /// A client learns quickly that its connection has failed
    Errors,
    /// Commands respond quickly, and `arctic ping` reports an accurate RTT
    Commands,
    /// Connections whose receivers never read use little memory
    Memory,
}

impl Check {
    fn run(self, verdicts: &mut Verdicts) -> Result<()> {
        match self {
            Check::Limits => limits::run(verdicts),
            Check::Sites => sites::run(verdicts),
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
            Check::Commands => operations::commands(verdicts),
        }
    }
}

/// Runs the chosen groups of performance checks, or all if none is chosen, one at a time. The error names every
/// performance claim that was missed.
pub fn run(chosen: &[Check]) -> Result<()> {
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
