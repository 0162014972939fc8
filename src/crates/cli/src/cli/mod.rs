//! The operator's commands (cli.md). Each one parses its arguments, sends requests to an agent and prints the result.
//!
//! | Modules | Job |
//! |---|---|
//! | `args`, `values` | Define the command line and parse the values of its flags. |
//! | `commands` | Runs the commands. All other modules are shared among them. |
//! | `session` | Combines flags, environment and config file into the context of one run. |
//! | `client` | Chooses an agent, checks its key, and sends it authenticated HTTP requests. |
//! | `output` | Formats data for stdout, and writes warnings and prompts to stderr. |
//! | `errors` | Defines the exit codes and the format of errors. |
//! | `config`, `files` | Read the config file, and write private files atomically. |
//! | `names` | Resolves an argument to an object, such as a peer or a service. |
//!
//! Commands read responses as the types of `arctic-api-types`. `Received` keeps their original JSON, which is what `--json`
//! and the other structured formats print, so fields that this version does not know are shown too.
//! Data goes to stdout and everything else to stderr. The program itself starts `agent run`, not this module.

pub mod args;
mod client;
mod commands;
mod config;
mod errors;
mod files;
mod names;
mod output;
mod session;
mod values;
mod zone;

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
    let args = commands::peers::invitations::rejoin(args.into_iter().collect());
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
            let error = CliError::internal(format!("cannot start the runtime: {e}"));
            return report(&error, cli.globals.json, false);
        }
    };
    match runtime.block_on(commands::dispatch(&Globals { trust_roots, ..cli.globals.clone() }, &cli.command)) {
        Ok(()) => ExitCode::from(Exit::Done as u8),
        Err(e) => report(&e, wants_error_object(&cli.globals), wants_color(&cli.globals)),
    }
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
    output::log::Log::new(globals, config.and_then(|config| config.preferences?.color)).color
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
    texts.iter().any(|a| matches!(*a, "-j" | "--json"))
        || matches!(format.map(str::to_ascii_lowercase).as_deref(), Some("json" | "jsonl"))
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
    // These words resemble the wrong commands, such as `top` and `events`.
    let suggestion = match e.get(ContextKind::InvalidSubcommand).map(ToString::to_string).as_deref() {
        Some("stop" | "pause") => Some("`arctic down`".to_owned()),
        Some("start" | "resume") => Some("`arctic up`".to_owned()),
        Some("leave") => Some("`arctic remove-self`".to_owned()),
        // Whoever types only the verb probably means another host.
        Some(verb) if verb.len() <= "remove-".len() && suggestion.as_deref() == Some("remove-self") => {
            Some("`arctic peers delete PEER`".to_owned())
        }
        _ => suggestion,
    };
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
