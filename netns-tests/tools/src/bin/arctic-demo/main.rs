//! `scripts/demo` runs two agents with an emulated WAN between them on one machine, and measures the speedup.
//!
//! A holder process owns the namespaces, the WAN, the agents and the server, and they all end with it. The holder
//! listens on an abstract socket, so there is no state file that could go stale. It keeps its files on a tmpfs that
//! only it and its children see, so nothing is left behind even after `kill -9`. Unless it is told to stay, the holder
//! exits with the command that started it.

// The demo measures real time, so it may use the system clock.
#![allow(clippy::disallowed_methods)]

mod bench;
mod call;
mod holder;
mod steps;
mod uplinks;
mod world;

use std::process::ExitCode;

use anyhow::{Result, ensure};
use clap::{Parser, Subcommand};
use netns_tests::topology::Profile;
use world::World;

#[derive(Parser)]
#[command(
    about = "Run two Arctic agents with an emulated long-distance link between them, in network namespaces on this machine"
)]
struct Arguments {
    #[command(subcommand)]
    command: Option<Step>,
    /// WAN profile: clean, continent, ocean, lossy, satellite or bursty
    #[arg(long, global = true, default_value = "ocean", value_parser = profile)]
    profile: Profile,
    /// Random seed for the WAN's packet loss
    #[arg(long, global = true, default_value_t = 1)]
    seed: u64,
}

#[derive(Subcommand)]
enum Step {
    /// Run up, bench and down in sequence (the default)
    All,
    /// Start the demo and leave it running
    Up,
    /// Compare the throughput of a direct connection with that through Arctic
    Bench,
    /// Open a shell, or run one command, on a demo host: client, london, tokyo or server
    Shell {
        host: String,
        #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
        command: Vec<String>,
    },
    /// Stop the demo and remove everything that it created
    Down,
    /// Download over two unequal uplinks, cut one in the middle, and show the rate over time
    Uplinks {
        /// Also draw the rate as an SVG chart in this file
        #[arg(long, value_name = "FILE")]
        chart: Option<std::path::PathBuf>,
    },
    /// Make a call on a DSL line that transfers fill, and compare its delay with and without Arctic
    Call,
    #[command(hide = true)]
    Hold,
}

fn profile(name: &str) -> Result<Profile, String> {
    let names = || Profile::ALL.map(|profile| profile.name).join(", ");
    Profile::named(name).ok_or_else(|| format!("the profile must be one of {}", names()))
}

fn main() -> ExitCode {
    let arguments = Arguments::parse();
    match run(&arguments) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("Error: {error:#}");
            ExitCode::FAILURE
        }
    }
}

fn run(arguments: &Arguments) -> Result<()> {
    match arguments.command.as_ref().unwrap_or(&Step::All) {
        Step::All => {
            let mut world = up(arguments)?;
            let benched = bench::run(&world);
            world.down()?;
            benched
        }
        Step::Up => {
            let mut world = up(arguments)?;
            world.stay()?;
            println!(
                "The demo is running. Try `scripts/demo bench` or `scripts/demo shell london`, and stop it with \
                 `scripts/demo down`."
            );
            Ok(())
        }
        Step::Bench => bench::run(&World::find()?),
        Step::Shell { host, command } => World::find()?.shell(host, command),
        Step::Down => match World::find_if_up()? {
            Some(mut world) => world.down(),
            None => {
                println!("No demo is running.");
                Ok(())
            }
        },
        Step::Uplinks { chart } => uplinks::run(chart.as_deref()),
        Step::Call => call::run(),
        Step::Hold => holder::run(arguments.profile, arguments.seed),
    }
}

fn up(arguments: &Arguments) -> Result<World> {
    ensure!(!holder::is_up()?, "a demo is already running; stop it with `scripts/demo down`");
    let world = World::make(arguments.profile, arguments.seed)?;
    steps::run(&world).inspect_err(|_| world.print_log_tails())?;
    Ok(world)
}

/// Prints one line of progress.
fn print_step(what: &str, text: &str) {
    println!("{what:<9} {text}");
}
