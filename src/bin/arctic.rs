//! The `arctic` program: the CLI, and the agent behind `arctic agent run`.

use anyhow::Context;
use arctic_cli::{
    cli::{self, AgentCommand, Command},
    daemon,
};
use arctic_host::log;
use std::process::ExitCode;

#[cfg(target_env = "musl")]
#[global_allocator]
static ALLOCATOR: arctic_linux::musl::Allocator = arctic_linux::musl::Allocator;

fn main() -> ExitCode {
    arctic_core::model::set_build(env!("ARCTIC_BUILD"));
    let cli = match cli::parse(std::env::args_os()) {
        Ok(cli) => cli,
        Err(exit) => return exit,
    };
    match cli.command {
        Command::Agent(AgentCommand::Run { replace }) => match run_agent(replace) {
            Ok(()) => ExitCode::SUCCESS,
            Err(e) => {
                eprintln!("Error: {e:#}");
                ExitCode::FAILURE
            }
        },
        _ => cli::run(&cli, arctic::embedded_trust_roots()),
    }
}

/// Runs the daemon until it receives a stop signal.
fn run_agent(replaces: Option<u32>) -> anyhow::Result<()> {
    let mut runtime = tokio::runtime::Builder::new_multi_thread();
    // A bulk flow keeps its thread busy for a millisecond per poll. With tokio's default of 61 polls between checks for I/O,
    // other flows would wait too long.
    runtime.enable_all().event_interval(3);
    let runtime = runtime.build().context("cannot start the runtime")?;
    let outcome = runtime.block_on(daemon::run(replaces, arctic::embedded_trust_roots()));
    drop(runtime);
    log::flush();
    Ok(outcome?)
}
