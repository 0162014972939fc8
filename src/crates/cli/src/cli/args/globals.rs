//! The options that every command accepts.

use crate::cli::values::{parse_duration, parse_filter};
use arctic_cluster::license::TrustRoots;
use clap::{Args, ValueEnum};
use std::{ffi::OsString, path::PathBuf, time::Duration};

#[derive(Args, Default, Clone)]
#[command(next_help_heading = "Global options")]
pub struct Globals {
    /// The keys that may sign licenses. They come from the program, not from the command line.
    #[arg(skip)]
    pub trust_roots: TrustRoots,
    /// Agent to call, for example http://10.0.0.1:8080
    #[arg(long, global = true, env = "ARCTIC_URL", value_name = "URL")]
    pub url: Option<String>,
    /// Cluster of the config file, by id or name
    #[arg(long, global = true, env = "ARCTIC_CLUSTER", value_name = "CLUSTER")]
    pub cluster: Option<String>,
    /// Peer that handles the call; the first agent that answers forwards it
    #[arg(long, global = true, env = "ARCTIC_PEER", value_name = "PEER")]
    pub peer: Option<String>,
    /// Config file [default: ~/.config/arctic/config.yaml]
    #[arg(long, global = true, env = "ARCTIC_CONFIG", value_name = "FILE")]
    pub config: Option<PathBuf>,
    /// Bearer token instead of the stored credential [env: ARCTIC_TOKEN]
    #[arg(long, global = true, value_name = "TOKEN")]
    pub token: Option<String>,
    /// File that holds the bearer token; - is stdin
    #[arg(long, global = true, value_name = "FILE", conflicts_with = "token")]
    pub token_file: Option<PathBuf>,
    /// Recovery token of the agent's host
    #[arg(long, global = true, env = "ARCTIC_RECOVERY_TOKEN", hide_env_values = true, value_name = "TOKEN")]
    pub recovery_token: Option<String>,
    /// File that holds the recovery token; - is stdin
    #[arg(long, global = true, value_name = "FILE")]
    pub recovery_token_file: Option<PathBuf>,
    /// Output format
    #[arg(short, long, global = true, env = "ARCTIC_OUTPUT", value_name = "FORMAT")]
    pub output: Option<Format>,
    /// Same as -o json
    #[arg(short = 'j', long, global = true)]
    pub json: bool,
    /// Columns of tables and CSV, by heading or API key
    #[arg(long, global = true, value_name = "A,B", value_delimiter = ',')]
    pub columns: Vec<String>,
    /// Leave the headings out
    #[arg(long, global = true)]
    pub no_headers: bool,
    /// Sort lists by a column or API key
    #[arg(long, global = true, value_name = "KEY")]
    pub sort_by: Option<String>,
    /// Keep only list entries whose key has this value; may be repeated
    #[arg(long, global = true, value_name = "KEY=VALUE", value_parser = parse_filter)]
    pub filter: Vec<(String, String)>,
    /// Show times as dates in UTC on a terminal too
    #[arg(long, global = true)]
    pub utc: bool,
    /// Longest wait for one answer [default: 30s]
    #[arg(long, global = true, env = "ARCTIC_TIMEOUT", value_name = "TIME", value_parser = parse_duration)]
    pub timeout: Option<Duration>,
    /// Wait until the change is applied at both ends
    #[arg(long, global = true)]
    pub wait: bool,
    /// Longest wait of --wait
    #[arg(long, global = true, value_name = "TIME", value_parser = parse_duration, default_value = "30s")]
    pub wait_timeout: Duration,
    /// Check the change and show what it would be; nothing is changed
    #[arg(long, global = true)]
    pub dry_run: bool,
    /// Skip the confirmation
    #[arg(short, long, global = true)]
    pub yes: bool,
    /// Never ask
    #[arg(long, global = true)]
    pub no_input: bool,
    /// Print every step on stderr
    #[arg(long, global = true)]
    pub debug: bool,
    /// Print the full HTTP exchange on stderr, secrets masked
    #[arg(long, global = true)]
    pub trace: bool,
    /// No hints and no progress
    #[arg(short, long, global = true)]
    pub quiet: bool,
    /// One line on stderr for each request
    #[arg(short, long, global = true)]
    pub verbose: bool,
    /// Colour of errors
    #[arg(long, global = true, value_name = "WHEN", default_value = "auto")]
    pub color: ColorWhen,
    /// Same as --color never
    #[arg(long, global = true)]
    pub no_color: bool,
    /// Variables whose flags were typed.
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
    /// `compose graph` alone knows these two.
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
