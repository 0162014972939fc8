//! Verbs around the nouns: credentials, config, cache, help, events.

use crate::cli::values::{parse_rate_mbps, parse_since};
use arctic_core::{
    model::{FlowState, UnixTime},
    wire::perf::SECONDS_MAX,
};
use clap::{Args, Subcommand, ValueEnum, builder::PossibleValuesParser};
use std::path::PathBuf;

#[derive(Subcommand)]
pub enum CredentialsCommand {
    /// All credentials of the cluster; never their secrets
    #[command(visible_alias = "ls")]
    List,
    /// Make a credential; its secret is printed this once
    Create {
        /// admin, peers.read, peers.write, services.read, services.write, credentials.read, credentials.write
        /// [default: those of the caller]
        #[arg(long, value_name = "A,B", value_delimiter = ',')]
        scopes: Vec<String>,
        /// What it is for
        #[arg(long, value_name = "TEXT")]
        description: Option<String>,
    },
    /// End a credential and all its tokens at once
    #[command(visible_aliases = ["rm", "delete"])]
    Revoke {
        /// Client id
        #[arg(value_name = "ID")]
        id: String,
    },
    /// A new secret for the cluster's shared credential; the old one works for 24 h
    Rotate {
        /// Write the new secret to the config file
        #[arg(long)]
        update_config: bool,
    },
    /// For a secret that leaked: store another credential, then end the old one and its tokens at once
    Replace,
}

#[derive(Args)]
pub struct UpArgs {
    /// Name of the agent [default: that of its host]
    #[arg(long, value_name = "NAME")]
    pub name: Option<String>,
    /// What a member printed for this host
    #[arg(long, value_name = "INVITATION", conflicts_with = "license_file")]
    pub join: Option<String>,
    /// License for the first member; - is stdin [default: one of your own, in a build without a vendor's keys]
    #[arg(long, value_name = "FILE")]
    pub license_file: Option<PathBuf>,
}

#[derive(Args)]
pub struct LoginArgs {
    /// An existing credential; without it a new one is made, which needs the recovery token
    #[arg(long, value_name = "ID", requires = "client_secret_file")]
    pub client_id: Option<String>,
    /// File that holds its secret; - is stdin
    #[arg(long, value_name = "FILE", requires = "client_id")]
    pub client_secret_file: Option<PathBuf>,
}

#[derive(Subcommand)]
pub enum ConfigCommand {
    /// The configuration, secrets masked
    View {
        /// Where each value in use comes from: flag, environment, file or default
        #[arg(long)]
        show_origin: bool,
    },
    /// Where the config file is
    Path,
    /// The clusters of the config file
    #[command(visible_alias = "ls")]
    List,
    /// Make a cluster the current one
    UseCluster {
        /// Id or name
        #[arg(id = "cluster_argument", value_name = "CLUSTER")]
        cluster: String,
    },
    /// Give a cluster a name
    RenameCluster {
        /// Id or name
        #[arg(id = "cluster_argument", value_name = "CLUSTER")]
        cluster: String,
        #[arg(value_name = "NAME")]
        name: String,
    },
    /// Forget a cluster and its credential
    DeleteCluster {
        /// Id or name
        #[arg(id = "cluster_argument", value_name = "CLUSTER")]
        cluster: String,
    },
    /// List an agent that is a peer of the current cluster
    AddPeer {
        /// Addresses of the agent, in the order they are tried
        #[arg(required = true, value_name = "URL")]
        endpoints: Vec<String>,
        #[arg(long, value_name = "NAME")]
        name: Option<String>,
    },
    /// Forget a peer of the current cluster; the peer itself stays
    DeletePeer(super::PeerArgument),
    /// Set current_cluster, default_peer or a preference
    Set {
        /// current_cluster, default_peer, output_format, timeout, cache_ttl, backup_retention, color
        #[arg(value_name = "KEY")]
        key: String,
        #[arg(value_name = "VALUE")]
        value: String,
    },
}

#[derive(Subcommand)]
pub enum CacheCommand {
    /// Fetch peers and services of all clusters for completions
    Refresh,
    /// Where the cache is, and how old
    Status,
    /// Remove the cache and the cached tokens
    Clear,
}

#[derive(Args)]
pub struct EventsArgs {
    /// Go on with what comes
    #[arg(short, long)]
    pub follow: bool,
    /// Only events from then on: 30m, 1d, 2026-01-31 (UTC) or 2026-01-31T08:00:00Z
    #[arg(long, value_name = "TIME", value_parser = parse_since)]
    pub since: Option<UnixTime>,
    /// Only this type, for example peer.unhealthy or peer.*
    #[arg(long = "type", value_name = "TYPE")]
    pub kind: Option<String>,
}

#[derive(Args)]
pub struct LogsArgs {
    /// Go on with what comes
    #[arg(short, long)]
    pub follow: bool,
    /// Only lines from then on: 30m, 1d, 2026-01-31 (UTC) or 2026-01-31T08:00:00Z
    #[arg(long, value_name = "TIME", value_parser = parse_since)]
    pub since: Option<UnixTime>,
    /// Lines of this level and above; with -f also more than the agent's log holds, as long as this command runs
    #[arg(long, value_name = "LEVEL", ignore_case = true, value_parser = ["error", "warn", "info", "debug", "trace"])]
    pub level: Option<String>,
}

#[derive(Subcommand)]
pub enum SupportCommand {
    /// Collect state, events, logs and the agent's own kernel rules in one file, without secrets; nothing is sent
    Bundle {
        /// The file to write; - is stdout [default: arctic-support-TIME.tar.gz]
        #[arg(value_name = "FILE")]
        file: Option<PathBuf>,
    },
}

#[derive(Args)]
pub struct PingArgs {
    /// Id, id prefix or name
    #[arg(id = "peer_argument", value_name = "PEER")]
    pub peer: String,
    /// Questions by each way
    #[arg(short, long, value_name = "N", default_value_t = 5, value_parser = clap::value_parser!(u32).range(1..=100))]
    pub count: u32,
}

#[derive(Args)]
pub struct PerfArgs {
    /// Id, id prefix or name
    #[arg(id = "peer_argument", value_name = "PEER")]
    pub peer: String,
    /// Also over a direct connection and by the other transport, one after the other
    #[arg(long)]
    pub compare: bool,
    /// Send from here to the peer
    #[arg(long)]
    pub reverse: bool,
    /// How long each way is measured, behind a start of 2 s
    #[arg(long, value_name = "N", default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..=i64::from(SECONDS_MAX)))]
    pub seconds: u32,
    /// Send no faster than this
    #[arg(long, value_name = "MBIT/S", default_value = "250", value_parser = parse_rate_mbps)]
    pub max_mbps: u32,
}

#[derive(Args)]
pub struct TestArgs {
    /// The server, as its clients name it
    #[arg(value_name = "HOST:PORT")]
    pub dest: String,
    /// Address of the client [default: that of the called agent's host]
    #[arg(long, value_name = "IP")]
    pub src: Option<std::net::IpAddr>,
}

#[derive(Args)]
pub struct FlowsArgs {
    /// Only those of this service
    #[arg(value_name = "SERVICE")]
    pub service: Option<String>,
    /// Print each one that opens, ends or is refused from now on
    #[arg(short, long)]
    pub follow: bool,
    /// Only those that are open, that ended, or that were refused
    #[arg(long, value_name = "STATE", ignore_case = true, value_parser = PossibleValuesParser::new(FlowState::ALL.iter().map(|s| s.text())))]
    pub state: Option<String>,
    /// The newest ones only
    #[arg(long, value_name = "N", default_value_t = 1000, value_parser = clap::value_parser!(u32).range(1..=10_000))]
    pub limit: u32,
}

#[derive(Subcommand)]
pub enum AuditCommand {
    /// Changes that were asked for: when, by whom, what, with which result
    #[command(visible_alias = "ls")]
    List {
        /// The newest ones only
        #[arg(long, value_name = "N", default_value_t = 1000, value_parser = clap::value_parser!(u32).range(1..=10_000))]
        limit: u32,
    },
}

#[derive(Args)]
pub struct ApiArgs {
    /// GET, POST, PUT or DELETE
    #[arg(value_name = "METHOD")]
    pub method: String,
    /// For example /v1/peers
    #[arg(value_name = "PATH")]
    pub path: String,
    /// JSON body; @FILE reads a file, @- stdin
    #[arg(short, long, value_name = "JSON")]
    pub data: Option<String>,
}

#[derive(Args)]
pub struct RoutesExplainArgs {
    /// Source address
    #[arg(long, value_name = "IP")]
    pub src: Option<std::net::IpAddr>,
    /// Destination address
    #[arg(long, value_name = "IP")]
    pub dst: Option<std::net::IpAddr>,
    /// tcp, udp, icmp, icmpv6 or a number
    #[arg(long, value_name = "PROTO", default_value = "tcp")]
    pub proto: String,
    /// Destination port
    #[arg(long, value_name = "PORT")]
    pub dport: Option<u16>,
    /// Interface that the packet enters by
    #[arg(long, value_name = "NAME")]
    pub iface: Option<String>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, ValueEnum)]
pub enum Shell {
    Bash,
    Zsh,
    Fish,
}

#[derive(Args)]
pub struct CompleteArgs {
    /// The line of bash up to the cursor, instead of words
    #[arg(long)]
    pub line: Option<String>,
    /// COMP_WORDBREAKS of bash
    #[arg(long, default_value = "")]
    pub breaks: String,
    /// The words of the command line after `arctic`; the last one is being typed
    #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
    pub words: Vec<String>,
}

#[derive(Args)]
pub struct RoutesDeleteArgs {
    /// Destination network of the route; the same as --dest-cidr
    #[arg(value_name = "NETWORK", conflicts_with_all = ["dest_cidr", "route"])]
    pub network: Option<String>,
    /// Service that has the route [default with a network: any service that begins at the called agent]
    #[arg(long, value_name = "SERVICE")]
    pub service: Option<String>,
    /// Id of the route in its service
    #[arg(long, value_name = "ID")]
    pub route: Option<u32>,
    /// Instead of a service: the peer that the route leads to
    #[arg(long, value_name = "PEER", conflicts_with_all = ["service", "route"])]
    pub via: Option<String>,
    /// Source network of the route, if it has one
    #[arg(long, value_name = "CIDR", conflicts_with = "route")]
    pub source_cidr: Option<String>,
    /// Destination network of the route, if it has one
    #[arg(long, value_name = "CIDR", conflicts_with = "route")]
    pub dest_cidr: Option<String>,
}
