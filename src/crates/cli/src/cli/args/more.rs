//! The arguments of the commands for credentials, the config file, the cache, notifications, capture and diagnostics.

use crate::cli::values::{parse_rate_mbps, parse_since};
use arctic_core::model::Endpoint;
use arctic_core::{
    model::{FlowState, TcpCapture, UnixTime},
    wire::perf::SECONDS_MAX,
};
use clap::{Args, Subcommand, ValueEnum, builder::PossibleValuesParser};
use std::path::PathBuf;

#[derive(Subcommand, Clone)]
pub enum CredentialsCommand {
    /// List the cluster's credentials, without their secrets
    #[command(visible_alias = "ls")]
    List,
    /// Create a credential; its secret is shown only once
    Create {
        /// Scopes of the new credential: any of admin, peers.read, peers.write, services.read, services.write,
        /// credentials.read and credentials.write [default: your own scopes]
        #[arg(long, value_name = "A,B", value_delimiter = ',')]
        scopes: Vec<String>,
        /// What the credential is used for
        #[arg(long, value_name = "TEXT")]
        description: Option<String>,
    },
    /// Revoke a credential and all of its access tokens immediately
    #[command(visible_aliases = ["rm", "delete"])]
    Revoke {
        /// Client id of the credential
        #[arg(value_name = "ID")]
        id: String,
    },
    /// Give the cluster's shared credential a new secret; the old secret stays valid for 24 hours
    Rotate {
        /// Store the shared credential with its new secret in the config file, in place of the credential stored there
        #[arg(long)]
        update_config: bool,
    },
    /// Replace the credential in your config file after a leak: save a new one, then revoke the old one and its tokens
    Replace,
}

#[derive(Args, Clone)]
pub struct UpArgs {
    /// Name to give the agent [default: the host name]
    #[arg(long, value_name = "NAME")]
    pub name: Option<String>,
    /// Join a cluster with the invitation that `arctic up` or `arctic peers invite` printed on one of its hosts
    #[arg(long, value_name = "INVITATION", conflicts_with = "license_file")]
    pub join: Option<String>,
    /// License file for a new cluster, or - for stdin [default: a self-signed license, unless the build has a vendor's
    /// keys]
    #[arg(long, value_name = "FILE")]
    pub license_file: Option<PathBuf>,
    /// Address at which other hosts reach this one, if it is not on an interface, as on a cloud host behind 1:1 NAT;
    /// may be repeated
    #[arg(long, value_name = "HOST[:PORT]", value_parser = Endpoint::of_peer)]
    pub public_address: Vec<Endpoint>,
    /// Networks at this site to offer to the other hosts, separated by commas; they replace earlier offers
    #[arg(long, value_name = "NETWORK", value_delimiter = ',', value_parser = super::sites::parse_network)]
    pub advertise: Vec<ipnet::IpNet>,
    /// Route the networks that other hosts offer through those hosts
    #[arg(long)]
    pub accept_routes: bool,
    /// Network interfaces to name as uplinks, separated by commas; see `arctic uplinks add`
    #[arg(long, value_name = "INTERFACE", value_delimiter = ',')]
    pub uplinks: Vec<String>,
    #[command(flatten)]
    pub fail_closed: super::OffersFailClosed,
    #[command(flatten)]
    pub keep_addresses: super::KeepAddresses,
}

#[derive(Args, Clone)]
pub struct LoginArgs {
    /// Client id of an existing credential; without it, a new credential is created with the recovery token
    #[arg(long, value_name = "ID", requires = "client_secret_file")]
    pub client_id: Option<String>,
    /// File to read the credential's secret from, or - for stdin
    #[arg(long, value_name = "FILE", requires = "client_id")]
    pub client_secret_file: Option<PathBuf>,
}

#[derive(Subcommand, Clone)]
pub enum ConfigCommand {
    /// Show the CLI's config file, with secrets masked
    View {
        /// Show whether each CLI setting comes from a flag, the environment, the config file or a default
        #[arg(long)]
        show_origin: bool,
    },
    /// Print the path of the config file
    Path,
    /// List the clusters in the config file
    #[command(visible_alias = "ls")]
    List,
    /// Make a cluster from the config file the current one, which commands act on by default
    UseCluster {
        /// Name or id of the cluster
        #[arg(id = "cluster_argument", value_name = "CLUSTER")]
        cluster: String,
    },
    /// Rename a cluster in the config file
    RenameCluster {
        /// Name or id of the cluster
        #[arg(id = "cluster_argument", value_name = "CLUSTER")]
        cluster: String,
        /// New name of the cluster
        #[arg(value_name = "NAME")]
        name: String,
    },
    /// Remove a cluster and its credential from the config file
    DeleteCluster {
        /// Name or id of the cluster
        #[arg(id = "cluster_argument", value_name = "CLUSTER")]
        cluster: String,
    },
    /// Add the addresses of one of the current cluster's peers to the config file
    AddPeer {
        /// Addresses of the agent, tried in this order
        #[arg(required = true, value_name = "URL")]
        endpoints: Vec<String>,
        /// Name of the peer in the config file
        #[arg(long, value_name = "NAME")]
        name: Option<String>,
    },
    /// Remove a peer from the config file; it stays in the cluster
    DeletePeer(super::PeerArgument),
    /// Set the current cluster, the default peer or a preference in the config file
    Set {
        /// Setting to change: current_cluster, default_peer, output_format, timeout, cache_ttl, backup_retention or
        /// color
        #[arg(value_name = "KEY")]
        key: String,
        /// New value of the setting
        #[arg(value_name = "VALUE")]
        value: String,
    },
}

#[derive(Subcommand, Clone)]
pub enum CacheCommand {
    /// Fetch the peer and service names of every cluster in the config file, for shell completion
    Refresh,
    /// Show the location and age of the shell completion cache
    Status,
    /// Delete the completion cache and the cached access tokens
    Clear,
}

#[derive(Args, Clone)]
pub struct EventsArgs {
    /// Keep printing new events
    #[arg(short, long)]
    pub follow: bool,
    /// Show only events since this time, such as 30m, 1d, 2026-01-31 (UTC) or 2026-01-31T08:00:00Z
    #[arg(long, value_name = "TIME", value_parser = parse_since)]
    pub since: Option<UnixTime>,
    /// Show only events of this type, for example peer.unhealthy or peer.*
    #[arg(long = "type", value_name = "TYPE")]
    pub kind: Option<String>,
}

#[derive(Args, Clone)]
pub struct LogsArgs {
    /// Keep printing new log lines
    #[arg(short, long)]
    pub follow: bool,
    /// Show only lines since this time, such as 30m, 1d, 2026-01-31 (UTC) or 2026-01-31T08:00:00Z
    #[arg(long, value_name = "TIME", value_parser = parse_since)]
    pub since: Option<UnixTime>,
    /// Lowest log level to show; with -f, this may be more detailed than the agent's own log level
    #[arg(long, value_name = "LEVEL", ignore_case = true, value_parser = ["error", "warn", "info", "debug", "trace"])]
    pub level: Option<String>,
}

#[derive(Subcommand, Clone)]
pub enum SupportCommand {
    /// Save state, events, logs and Arctic's kernel rules to one file, without secrets; nothing is uploaded
    Bundle {
        /// File to write the support bundle to, or - for stdout [default: arctic-support-TIME.tar.gz]
        #[arg(value_name = "FILE")]
        file: Option<PathBuf>,
    },
}

#[derive(Args, Clone)]
pub struct PingArgs {
    /// Name, id or id prefix of the peer
    #[arg(id = "peer_argument", value_name = "PEER")]
    pub peer: String,
    /// Number of probes to send over each of the API, TCP, kcp and the IP tunnel
    #[arg(short, long, value_name = "N", default_value_t = 5, value_parser = clap::value_parser!(u32).range(1..=100))]
    pub count: u32,
}

#[derive(Args, Clone)]
pub struct PerfArgs {
    /// Name, id or id prefix of the peer
    #[arg(id = "peer_argument", value_name = "PEER")]
    pub peer: String,
    /// Measure both tcp and kcp, and compare them with direct connections that bypass Arctic
    #[arg(long)]
    pub compare: bool,
    /// Measure the upload to the peer instead of the download from it
    #[arg(long)]
    pub reverse: bool,
    /// Measure a voice call on the idle link, beside a download and beside an upload, with and without Arctic. Delays are
    /// one-way. The score runs from 1 to 4.4, and a call sounds good from 4.0
    #[arg(long, conflicts_with_all = ["compare", "reverse"])]
    pub call: bool,
    /// Duration of each throughput measurement in seconds, after a 2-second warm-up
    #[arg(long, value_name = "N", default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..=i64::from(SECONDS_MAX)))]
    pub seconds: u32,
    /// Maximum sending rate of the throughput test
    #[arg(long, value_name = "MBIT/S", default_value = "250", value_parser = parse_rate_mbps)]
    pub max_mbps: u32,
}

#[derive(Args, Clone)]
pub struct TestArgs {
    /// Server to connect to, given by the address that its clients use
    #[arg(value_name = "HOST:PORT")]
    pub dest: String,
    /// Client address that the test connection appears to come from [default: the address of the connected agent's
    /// host]
    #[arg(long, value_name = "IP")]
    pub src: Option<std::net::IpAddr>,
}

#[derive(Args, Clone)]
pub struct FlowsArgs {
    /// List only the flows of this service
    #[arg(value_name = "SERVICE")]
    pub service: Option<String>,
    /// Keep printing flows as they open, end or are refused
    #[arg(short, long)]
    pub follow: bool,
    /// List only flows in this state
    #[arg(long, value_name = "STATE", ignore_case = true, value_parser = PossibleValuesParser::new(FlowState::ALL.iter().map(|s| s.text())))]
    pub state: Option<String>,
    /// Maximum number of flows to list; if there are more, the newest are shown
    #[arg(long, value_name = "N", default_value_t = 1000, value_parser = clap::value_parser!(u32).range(1..=10_000))]
    pub limit: u32,
}

#[derive(Subcommand, Clone)]
pub enum AuditCommand {
    /// List the API write requests that the agent has received, with their time, author and result
    #[command(visible_alias = "ls")]
    List {
        /// Maximum number of audit log entries to list; if there are more, the newest are shown
        #[arg(long, value_name = "N", default_value_t = 1000, value_parser = clap::value_parser!(u32).range(1..=10_000))]
        limit: u32,
    },
}

#[derive(Args, Clone)]
pub struct ApiArgs {
    /// HTTP method: GET, POST, PUT or DELETE
    #[arg(value_name = "METHOD")]
    pub method: String,
    /// Request path, for example /v1/peers
    #[arg(value_name = "PATH")]
    pub path: String,
    /// JSON body of the request, or @FILE to read it from a file, or @- to read it from stdin
    #[arg(short, long, value_name = "JSON")]
    pub data: Option<String>,
}

#[derive(Args, Clone)]
pub struct RoutesExplainArgs {
    /// Source address of the packet to look up
    #[arg(long, value_name = "IP")]
    pub src: Option<std::net::IpAddr>,
    /// Destination address of the packet to look up
    #[arg(long, value_name = "IP")]
    pub dst: Option<std::net::IpAddr>,
    /// Protocol of the packet to look up: tcp, udp, icmp, icmpv6 or a number
    #[arg(long, value_name = "PROTO", default_value = "tcp")]
    pub proto: String,
    /// Destination port of the packet to look up
    #[arg(long, value_name = "PORT")]
    pub dport: Option<u16>,
    /// Network interface on which the packet to look up arrives
    #[arg(long, value_name = "NAME")]
    pub iface: Option<String>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, ValueEnum)]
pub enum Shell {
    Bash,
    Zsh,
    Fish,
}

#[derive(Args, Clone)]
pub struct CompleteArgs {
    /// Bash's command line up to the cursor, which is completed instead of a list of words
    #[arg(long)]
    pub line: Option<String>,
    /// The characters at which Bash splits words for completion (COMP_WORDBREAKS)
    #[arg(long, default_value = "")]
    pub breaks: String,
    /// The words of the command line after `arctic`; the last one is being typed
    #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
    pub words: Vec<String>,
}

#[derive(Args, Clone)]
pub struct RoutesDeleteArgs {
    /// Select the route with exactly this destination network; the same as --dest-cidr
    #[arg(value_name = "NETWORK", conflicts_with_all = ["dest_cidr", "route"])]
    pub network: Option<String>,
    /// Service whose route is deleted [default if a network is given: any service whose source is the connected agent]
    #[arg(long, value_name = "SERVICE")]
    pub service: Option<String>,
    /// Id of the route within its service
    #[arg(long, value_name = "ID")]
    pub route: Option<u32>,
    /// Select the route with exactly these protocols and ports [default: the route for all traffic]
    #[arg(long, value_name = "PORTS", conflicts_with = "route")]
    pub ports: Option<arctic_core::model::Ports>,
    /// Select the route to delete by the target peer of its service, instead of with --service
    #[arg(long, value_name = "PEER", conflicts_with_all = ["service", "route"])]
    pub via: Option<String>,
    /// Select the route with exactly this source network; if only a destination network is given, the route must have
    /// no source network
    #[arg(long, value_name = "CIDR", conflicts_with = "route")]
    pub source_cidr: Option<String>,
    /// Select the route with exactly this destination network; if only a source network is given, the route must have
    /// no destination network
    #[arg(long, value_name = "CIDR", conflicts_with = "route")]
    pub dest_cidr: Option<String>,
}

#[derive(Subcommand, Clone)]
pub enum CaptureCommand {
    /// Show the host's capture mode, and the rules that its firewall lacks
    Get,
    /// Set the host's capture mode
    ///
    /// With forward, the host's forward rules decide which clients may connect, as they do for UDP. With input, those
    /// rules do not apply to TCP, and the input chain must accept it. Use --dry-run first to see the missing rules.
    Set {
        /// Hook at which the firewall judges a client's new connection
        #[arg(value_name = "MODE", value_parser = PossibleValuesParser::new(TcpCapture::ALL.map(TcpCapture::text)))]
        mode: String,
    },
}

#[derive(Subcommand, Clone)]
pub enum NotificationsCommand {
    /// List the webhooks, without the secret part of their URLs
    #[command(visible_alias = "ls")]
    List,
    /// Post to a URL whenever a problem begins or ends on any host
    ///
    /// One administrator posts for the whole cluster. The body is JSON with the field `text`.
    Add {
        /// URL of the webhook, or - to read it from stdin
        #[arg(value_name = "URL")]
        webhook_url: String,
    },
    /// Post a test message from the connected agent
    ///
    /// The exit code is 6 if a webhook does not accept it.
    Test {
        /// Id of the webhook [default: all]
        id: Option<String>,
    },
    /// Stop posting to a webhook
    #[command(visible_alias = "rm")]
    Delete {
        /// Id of the webhook
        id: String,
    },
}
