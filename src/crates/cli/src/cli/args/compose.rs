//! The arguments of `arctic compose` (compose.md §2).

use crate::cli::values::parse_confirm_within;
use clap::{Args, Subcommand};
use std::{path::PathBuf, time::Duration};

#[derive(Subcommand, Clone)]
pub enum ComposeCommand {
    /// Write a commented compose file as a starting point, based on the current cluster if there is one
    Init {
        /// Compose file to write, or - for stdout
        #[arg(long, value_name = "FILE", default_value = "cluster.yaml")]
        file: PathBuf,
        /// Overwrite the compose file if it exists
        #[arg(long)]
        force: bool,
    },
    /// Print the cluster's current state as a compose file
    Export {
        /// Write the exported compose file to this path instead of stdout
        #[arg(long, value_name = "FILE")]
        file: Option<PathBuf>,
    },
    /// Print a compose file in canonical order and layout, keeping its comments
    Fmt {
        #[command(flatten)]
        file: FileArg,
        /// Rewrite the compose file in place instead of printing it
        #[arg(long)]
        write: bool,
        /// Only check the formatting, and exit with code 1 if the compose file is not formatted
        #[arg(long, conflicts_with = "write")]
        check: bool,
    },
    /// Check a compose file without contacting an agent
    Validate {
        #[command(flatten)]
        file: FileArg,
        /// Treat warnings about the compose file as errors
        #[arg(long)]
        strict: bool,
        #[command(flatten)]
        env: EnvArg,
    },
    /// Show what `compose apply` would change
    Diff(DiffArgs),
    /// Change the cluster to match a compose file
    Apply(ApplyArgs),
    /// Print the JSON Schema of the compose file, for editors
    Schema,
    /// Print a diagram of a compose file's peers and services for Mermaid, or with -o dot for Graphviz
    Graph {
        #[command(flatten)]
        file: FileArg,
        #[command(flatten)]
        env: EnvArg,
    },
    /// List the backups of the cluster state that were saved before each apply, newest first
    History,
    /// Restore the services, routes, sites and cluster policy of a backup from `compose history`, and delete what the
    /// backup does not list; peers are not changed
    Rollback {
        /// Backup to restore: a number from `compose history`, or a file [default: 1, the newest]
        #[arg(value_name = "N|FILE")]
        backup: Option<String>,
    },
    /// Confirm the changes made by `compose apply --confirm-within`, so that they are not reverted
    Confirm,
}

#[derive(Args, Clone)]
pub struct FileArg {
    /// Compose file to read, or - for stdin
    #[arg(value_name = "FILE", default_value = "cluster.yaml")]
    pub path: PathBuf,
}

#[derive(Args, Default, Clone)]
pub struct EnvArg {
    /// Read the values of ${NAME} in the compose file from this file of NAME=VALUE lines; other values come from the
    /// environment
    #[arg(long, value_name = "FILE")]
    pub env_file: Option<PathBuf>,
}

/// The options that `compose diff` and `compose apply` share.
#[derive(Args, Default, Clone)]
pub struct ReachArgs {
    /// Delete the services, routes, settings of sites and cluster policy that the compose file does not list;
    /// `compose diff` only shows these deletions
    #[arg(long)]
    pub prune: bool,
    /// Skip peers that do not respond, and exit with code 6 if any were skipped
    #[arg(long)]
    pub ignore_unreachable: bool,
    /// Read the credentials of peers that were bootstrapped from another machine from this JSON file: {"PEER":
    /// {"client_id", "client_secret"}}
    #[arg(long, value_name = "FILE")]
    pub credentials_file: Option<PathBuf>,
    #[command(flatten)]
    pub env: EnvArg,
}

#[derive(Args, Clone)]
pub struct DiffArgs {
    #[command(flatten)]
    pub file: FileArg,
    #[command(flatten)]
    pub reach: ReachArgs,
    /// Exit with code 10 if applying the compose file would change the cluster
    #[arg(long)]
    pub exit_code: bool,
    /// Save the planned changes to this file, which `compose apply` can run later
    #[arg(long, value_name = "PLAN")]
    pub out: Option<PathBuf>,
}

#[derive(Args, Clone)]
pub struct ApplyArgs {
    /// Compose file to apply, or a plan saved by `compose diff --out`, or - for stdin
    #[arg(value_name = "FILE|PLAN", default_value = "cluster.yaml")]
    pub path: PathBuf,
    #[command(flatten)]
    pub reach: ReachArgs,
    /// License file to bootstrap new peers with, instead of the one that the compose file names
    #[arg(long, value_name = "FILE")]
    pub license_file: Option<PathBuf>,
    /// Save the compose file's peers and the cluster's credential in the CLI's config file; --save-config=false turns
    /// this off
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true)]
    #[arg(default_value = "true", default_missing_value = "true", action = clap::ArgAction::Set)]
    pub save_config: bool,
    /// Do not show warnings about the compose file
    #[arg(long, conflicts_with = "strict")]
    pub skip_validate: bool,
    /// Refuse a compose file that has warnings
    #[arg(long)]
    pub strict: bool,
    /// Exit with code 6 if a difference remains that compose cannot remove, such as one in a host's own policy
    #[arg(long)]
    pub require_match: bool,
    /// Revert the changes to services, routes, sites and the cluster's policy
    /// unless you run `compose confirm` within this time (5s to 1h)
    #[arg(long, value_name = "TIME", value_parser = parse_confirm_within)]
    pub confirm_within: Option<Duration>,
}
