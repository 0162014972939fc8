//! The options that every command accepts.

use crate::cli::values::{parse_duration, parse_filter};
use arctic_cluster::license::TrustRoots;
use arctic_core::model::PublicKey;
use clap::{Args, ValueEnum};
use std::{ffi::OsString, path::PathBuf, time::Duration};

#[derive(Args, Default, Clone)]
#[command(next_help_heading = "Global options")]
pub struct Globals {
    /// The public keys that may sign licenses. They are built into the program and are not a command-line option.
    #[arg(skip)]
    pub trust_roots: TrustRoots,
    /// Agent to connect to, for example http://10.0.0.1:8080
    #[arg(long, global = true, env = "ARCTIC_URL", value_name = "URL")]
    pub url: Option<String>,
    /// Identity key that the agent must prove over TLS, instead of the key pinned in the config file
    #[arg(long, global = true, env = "ARCTIC_AGENT_KEY", value_name = "KEY")]
    pub agent_key: Option<PublicKey>,
    /// Send secrets unencrypted if the agent does not offer TLS, even though keys are pinned
    #[arg(long, global = true)]
    pub allow_http: bool,
    /// Whether the command pins the key of the agent that it calls.
    #[arg(skip)]
    pub is_pinning: bool,
    /// Cluster from the config file to use, by name or id
    #[arg(long, global = true, env = "ARCTIC_CLUSTER", value_name = "CLUSTER")]
    pub cluster: Option<String>,
    /// Peer that should handle the request; the agent you are connected to proxies the request to that peer
    #[arg(long, global = true, env = "ARCTIC_PEER", value_name = "PEER")]
    pub peer: Option<String>,
    /// Path of the CLI's config file [default: ~/.config/arctic/config.yaml]
    #[arg(long, global = true, env = "ARCTIC_CONFIG", value_name = "FILE")]
    pub config: Option<PathBuf>,
    /// Access token to use instead of the saved credential [env: ARCTIC_TOKEN]
    #[arg(long, global = true, value_name = "TOKEN")]
    pub token: Option<String>,
    /// File to read the access token from, or - for stdin
    #[arg(long, global = true, value_name = "FILE", conflicts_with = "token")]
    pub token_file: Option<PathBuf>,
    /// Recovery token of the agent's host, for access without a credential
    #[arg(long, global = true, env = "ARCTIC_RECOVERY_TOKEN", hide_env_values = true, value_name = "TOKEN")]
    pub recovery_token: Option<String>,
    /// File to read the recovery token from, or - for stdin
    #[arg(long, global = true, value_name = "FILE")]
    pub recovery_token_file: Option<PathBuf>,
    /// Output format
    #[arg(short, long, global = true, env = "ARCTIC_OUTPUT", value_name = "FORMAT")]
    pub output: Option<Format>,
    /// Same as -o json
    #[arg(short = 'j', long, global = true)]
    pub json: bool,
    /// Columns to show in tables and CSV, by heading or JSON key
    #[arg(long, global = true, value_name = "A,B", value_delimiter = ',')]
    pub columns: Vec<String>,
    /// Omit the headings of tables and CSV
    #[arg(long, global = true)]
    pub no_headers: bool,
    /// Sort lists by this column heading or JSON key
    #[arg(long, global = true, value_name = "KEY")]
    pub sort_by: Option<String>,
    /// List only entries whose column or JSON key KEY has the value VALUE; may be repeated
    #[arg(long, global = true, value_name = "KEY=VALUE", value_parser = parse_filter)]
    pub filter: Vec<(String, String)>,
    /// Show times as UTC dates, even on a terminal, which otherwise shows them as ages or in local time
    #[arg(long, global = true)]
    pub utc: bool,
    /// Time to wait for each API response [default: 30s, or longer for slow requests such as a cluster sync]
    #[arg(long, global = true, env = "ARCTIC_TIMEOUT", value_name = "TIME", value_parser = parse_duration)]
    pub timeout: Option<Duration>,
    /// After a change to a service, a route or a peer's settings, wait until the affected peers have applied it
    #[arg(long, global = true)]
    pub wait: bool,
    /// Maximum time to wait with --wait
    #[arg(long, global = true, value_name = "TIME", value_parser = parse_duration, default_value = "30s")]
    pub wait_timeout: Duration,
    /// Validate and show the change without making it
    #[arg(long, global = true)]
    pub dry_run: bool,
    /// Do not ask for confirmation
    #[arg(short, long, global = true)]
    pub yes: bool,
    /// Never prompt for input
    #[arg(long, global = true)]
    pub no_input: bool,
    /// Print each step that the CLI takes to stderr
    #[arg(long, global = true)]
    pub debug: bool,
    /// Print the full HTTP exchange to stderr, with secrets masked
    #[arg(long, global = true)]
    pub trace: bool,
    /// Do not print hints or progress
    #[arg(short, long, global = true)]
    pub quiet: bool,
    /// Print one line to stderr for each API request
    #[arg(short, long, global = true)]
    pub verbose: bool,
    /// When to print errors in color
    #[arg(long, global = true, value_name = "WHEN", default_value = "auto")]
    pub color: ColorWhen,
    /// Same as --color never
    #[arg(long, global = true)]
    pub no_color: bool,
    /// The environment variables that a flag on the command line overrides.
    #[arg(skip)]
    pub overridden: Vec<OsString>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, ValueEnum)]
pub enum Format {
    Table,
    Wide,
    Json,
    Jsonl,
    Yaml,
    Name,
    Csv,
    /// Only `compose graph` supports the formats `dot` and `mermaid`.
    #[value(hide = true)]
    Dot,
    #[value(hide = true)]
    Mermaid,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, ValueEnum)]
pub enum ColorWhen {
    #[default]
    Auto,
    Always,
    Never,
}
