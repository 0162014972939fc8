//! The operator's commands (cli.md). Each one parses its arguments, sends requests to an agent and prints the result.
//!
//! Most commands have a module of the same name. These modules are shared:
//!
//! | Modules | Job |
//! |---|---|
//! | `args`, `values` | Define the command line and parse the values of its flags. |
//! | `session` | Combines flags, environment and config file into the context of one run. |
//! | `client`, `exchange`, `tokens` | Choose an agent, make HTTP requests and cache access tokens. |
//! | `trust` | Chooses between TLS and plain HTTP, and checks the keys of agents against their pins. |
//! | `config`, `files` | Read the config file, and write private files atomically. |
//! | `output`, `amounts`, `screen` | Format data for stdout, and draw full-screen views. |
//! | `errors`, `log`, `prompt` | Write errors, warnings and confirmation prompts to stderr. |
//! | `names`, `route_choice` | Resolve an argument to a peer, service or route. |
//! | `this_host` | Finds the local agent's address and recovery token. |
//! | `compat` | Supports agents of earlier releases. |
//!
//! Commands read responses as the types of `api::responses`. Each of those keeps its original JSON, which is what `--json`
//! and the other structured formats print, so fields that this version does not know are shown too.
//! Data goes to stdout and everything else to stderr. The program itself starts `agent run`, not this module.

mod access;
mod amounts;
pub mod args;
mod ask;
mod backup;
mod boot_guard;
mod bootstrap;
mod cache;
mod capture;
mod check;
mod client;
mod cluster;
mod compat;
mod completion;
mod compose;
mod config;
mod config_command;
mod credentials;
mod dashboard;
mod doctor;
mod errors;
mod events;
mod exchange;
mod fields;
mod files;
mod flows;
mod health;
mod help_topics;
mod hosts;
mod install;
mod invitations;
mod license;
mod license_create;
mod log;
mod logs;
mod manual;
mod names;
mod notifications;
mod output;
mod peers;
mod perf_call;
mod policy;
mod prompt;
mod raw_api;
mod route_choice;
mod routes;
mod running;
mod screen;
mod service_user;
mod services;
mod session;
mod sites;
mod sorting;
mod status;
mod subscription;
mod support;
mod systemd;
mod this_host;
mod together;
mod tokens;
mod top;
mod trust;
mod typed;
mod up;
mod uplinks;
mod usage;
mod values;
mod via;

#[cfg(test)]
mod tests;

pub use args::{AgentCommand, Cli, Command, command};

use arctic_cluster::license::TrustRoots;
use args::{Format, Globals};
use clap::{error::ContextKind, error::ContextValue, error::ErrorKind};
use errors::{CliError, Exit};
use std::{
    ffi::OsString,
    io::{self, Write},
    pin::Pin,
    process::ExitCode,
};

/// A future whose code is compiled once. That of an `async fn` is copied into the functions that await or drop it.
type Boxed<'a, T> = Pin<Box<dyn Future<Output = Result<T, CliError>> + 'a>>;

/// Parses the command line. After printing help or a usage error, it returns the exit code as the error.
pub fn parse(args: impl IntoIterator<Item = OsString>) -> Result<Cli, ExitCode> {
    let args = invitations::rejoin(args.into_iter().collect());
    let wants_json = asks_for_json(&args);
    Cli::try_parse_args(args).map_err(|e| {
        if !e.use_stderr() {
            session::print(&e.render().to_string());
            return ExitCode::from(Exit::Done as u8);
        }
        if e.kind() == ErrorKind::DisplayHelpOnMissingArgumentOrSubcommand {
            let _ = write!(io::stderr(), "{}", e.render());
            return ExitCode::from(Exit::Usage as u8);
        }
        report(&usage_error(&e), wants_json, false)
    })
}

/// Runs a command. `trust_roots` are the public keys that this build accepts as signers of licenses.
pub fn run(cli: &Cli, trust_roots: TrustRoots) -> ExitCode {
    let runtime = match tokio::runtime::Builder::new_current_thread().enable_all().build() {
        Ok(runtime) => runtime,
        Err(e) => {
            let error = CliError::new(Exit::General, "INTERNAL", format!("cannot start the runtime: {e}"));
            return report(&error, cli.globals.json, false);
        }
    };
    match runtime.block_on(dispatch(&Globals { trust_roots, ..cli.globals.clone() }, &cli.command)) {
        Ok(()) => ExitCode::from(Exit::Done as u8),
        Err(e) => report(&e, wants_error_object(&cli.globals), wants_color(&cli.globals)),
    }
}

async fn dispatch(globals: &Globals, command: &Command) -> Result<(), CliError> {
    let running: Boxed<'_, ()> = match command {
        Command::Up(args) => Box::pin(up::run(globals, args)),
        Command::Bootstrap(args) => Box::pin(bootstrap::run(globals, args)),
        Command::Login(args) => Box::pin(access::login(globals, args)),
        Command::Peers(command) => Box::pin(peers::run(globals, command)),
        Command::RemoveSelf => Box::pin(peers::remove_self(globals)),
        Command::Services(command) => Box::pin(services::run(globals, command)),
        Command::Routes(command) => Box::pin(routes::run(globals, command)),
        Command::Sites(command) => Box::pin(sites::run(globals, command)),
        Command::Policy(command) => Box::pin(policy::run(globals, command)),
        Command::Uplinks(command) => Box::pin(uplinks::run(globals, command)),
        Command::Credentials(command) => Box::pin(credentials::run(globals, command)),
        Command::Config(command) => Box::pin(config_command::run(globals, command)),
        Command::Cache(command) => Box::pin(cache::run(globals, command)),
        Command::Status => Box::pin(status::run(globals)),
        Command::Dashboard { no_open } => Box::pin(dashboard::run(globals, *no_open)),
        Command::Doctor { all: false } => Box::pin(doctor::run(globals)),
        Command::Doctor { all: true } => Box::pin(doctor::run_for_all(globals)),
        Command::Notifications(command) => Box::pin(notifications::run(globals, command)),
        Command::Capture(command) => Box::pin(capture::run(globals, command)),
        Command::Ping(args) => Box::pin(ask::ping(globals, args)),
        Command::Perf(args) if args.call => Box::pin(perf_call::run(globals, args)),
        Command::Perf(args) => Box::pin(ask::perf(globals, args)),
        Command::Test(args) => Box::pin(ask::test(globals, args)),
        Command::Events(args) => Box::pin(events::events(globals, args)),
        Command::Logs(args) => Box::pin(logs::run(globals, args)),
        Command::Usage(args) => Box::pin(usage::run(globals, args)),
        Command::Flows(args) => Box::pin(flows::run(globals, args)),
        Command::Top => Box::pin(top::run(globals)),
        Command::Audit(command) => Box::pin(events::audit(globals, command)),
        Command::Explain { field } => return fields::run(globals, field),
        Command::Api(args) => Box::pin(raw_api::run(globals, args)),
        Command::Completion { shell } => return session::print_text(globals, completion::script(*shell)),
        Command::Complete(args) => {
            completion::complete(args);
            return Ok(());
        }
        Command::Man { dir } => return manual::run(globals, dir.as_deref()),
        Command::Help { topic } => return session::print_text(globals, &help_topics::help(topic)?),
        Command::Compose(command) => Box::pin(compose::run(globals, command)),
        Command::Cluster(command) => Box::pin(cluster::run(globals, command)),
        Command::License(command) => Box::pin(license::run(globals, command)),
        Command::Health { readyz } => Box::pin(health::health(globals, *readyz)),
        Command::Version => Box::pin(health::version(globals)),
        Command::Support(command) => Box::pin(support::run(globals, command)),
        Command::Backup(command) => return backup::run(globals, command),
        Command::Agent(AgentCommand::Check) => Box::pin(check::run(globals)),
        Command::Agent(AgentCommand::Install { env }) => return install::install(globals, env),
        Command::Agent(AgentCommand::Upgrade { from }) => Box::pin(install::upgrade(globals, from.as_deref())),
        Command::Agent(AgentCommand::Uninstall { purge }) => Box::pin(install::uninstall(globals, *purge)),
        Command::Agent(AgentCommand::Reload) => Box::pin(running::reload(globals)),
        Command::Agent(AgentCommand::Supervise { syslog }) => Box::pin(running::supervise(globals, *syslog)),
        Command::Agent(AgentCommand::Prepare) => return install::prepare(globals),
        Command::Agent(AgentCommand::Clear) => Box::pin(install::clear(globals)),
        Command::Agent(AgentCommand::Guard) => Box::pin(boot_guard::guard(globals)),
        Command::Agent(AgentCommand::PrepareDowngrade) => Box::pin(boot_guard::prepare_downgrade(globals)),
        Command::Agent(AgentCommand::Run { .. }) => {
            return Err(CliError::usage("only the arctic program itself can start `agent run`"));
        }
    };
    running.await
}

/// Prints a failure on stderr in the style of cli.md §2.
fn report(error: &CliError, as_object: bool, color: bool) -> ExitCode {
    let text = if as_object { error.render_object().to_string() } else { error.render_text(color) };
    let _ = writeln!(io::stderr().lock(), "{text}");
    ExitCode::from(error.exit as u8)
}

/// Returns whether errors are printed as JSON objects.
fn wants_error_object(globals: &Globals) -> bool {
    globals.json || matches!(globals.output, Some(Format::Json | Format::Jsonl))
}

fn wants_color(globals: &Globals) -> bool {
    let path = config::path_or_default(globals.config.as_ref()).ok().filter(|path| path.as_os_str() != "-");
    let config = path.and_then(|path| config::Config::read(&path).ok().flatten());
    log::Log::new(globals, config.and_then(|config| config.preferences?.color)).color
}

/// Returns whether the arguments ask for JSON output, even if they cannot be parsed.
fn asks_for_json(args: &[OsString]) -> bool {
    let texts: Vec<&str> = args.iter().skip(1).map_while(|a| a.to_str()).take_while(|a| *a != "--").collect();
    let format_at = |n: usize| match texts[n] {
        "-o" | "--output" => texts.get(n + 1).copied(),
        text => ["--output=", "-o=", "-o"].iter().find_map(|flag| text.strip_prefix(flag)),
    };
    let by_variable = std::env::var("ARCTIC_OUTPUT").ok();
    let format = (0..texts.len()).rev().find_map(format_at).or(by_variable.as_deref());
    texts.iter().any(|a| matches!(*a, "-j" | "--json")) || matches!(format, Some("json" | "jsonl"))
}

/// Converts Clap's error to our format: its first sentence, followed by its suggestion or the usage line.
fn usage_error(e: &clap::Error) -> CliError {
    let rendered = e.render().to_string();
    let sentence: Vec<&str> = rendered.lines().map(str::trim).take_while(|l| !l.is_empty()).collect();
    let sentence = sentence.join(" ");
    let error = CliError::usage(sentence.strip_prefix("error: ").unwrap_or(&sentence));
    let suggested = [ContextKind::SuggestedSubcommand, ContextKind::SuggestedArg, ContextKind::SuggestedValue];
    let suggestion = suggested.into_iter().find_map(|kind| match e.get(kind) {
        Some(ContextValue::String(s)) => Some(s.clone()),
        // Clap sorts its suggestions by similarity, with the best one last.
        Some(ContextValue::Strings(all)) => all.last().cloned(),
        _ => None,
    });
    let line = |start: &str| rendered.lines().find_map(|l| l.trim_start().strip_prefix(start));
    match (suggestion, line("Usage: ")) {
        (Some(s), _) => error.with_hint(format!("did you mean {s}?")),
        (None, Some(usage)) => {
            let error = error.with_fact("usage", usage);
            // Clap's tip explains how to pass a name that begins with a dash.
            match line("tip: ") {
                Some(tip) => error.with_hint(tip),
                None => error,
            }
        }
        (None, None) => error,
    }
}
