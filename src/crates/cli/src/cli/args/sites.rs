//! The arguments of `arctic sites` and `arctic policy`.

use crate::cli::values::{parse_rate_mbps, parse_transport};
use arctic_core::model::{CidrError, Ports, Transport, parse_offer};
use clap::{ArgAction, Args, Subcommand};
use ipnet::IpNet;
use std::{ffi::OsString, path::PathBuf};

pub(super) fn parse_network(text: &str) -> Result<IpNet, CidrError> {
    parse_offer(text.trim())
}

#[derive(Subcommand, Clone)]
pub enum SitesCommand {
    /// List the offered networks, and whether the connected agent has a route for each
    #[command(visible_alias = "ls")]
    List,
    /// Show what a peer offers, what it may offer, and how it accepts offers
    #[command(visible_alias = "show")]
    Get {
        /// Name or id of the peer [default: the connected agent]
        #[arg(value_name = "PEER")]
        member: Option<String>,
    },
    /// Offer networks at this site to the other hosts
    Advertise(NetworksArgument),
    /// Stop offering networks
    Withdraw(NetworksArgument),
    /// Route the networks that other hosts offer through those hosts, or stop doing so
    AcceptRoutes {
        /// Whether to accept the offers
        #[arg(value_name = "true|false", action = ArgAction::Set, default_value_t = true)]
        enabled: bool,
    },
    /// Change how this host carries the traffic for accepted offers, and which addresses its servers see
    Update(SitesUpdateArgs),
    /// Stop dropping the traffic for fail-closed networks that have lost their route
    Forget(NetworksArgument),
    /// Set the networks that a restricted member may offer; they replace its earlier grant
    Grant {
        /// Name or id of the restricted member
        #[arg(value_name = "PEER")]
        member: String,
        /// Networks such as 10.71.2.0/24
        #[arg(value_name = "NETWORK", required_unless_present = "clear", value_delimiter = ',', value_parser = parse_network)]
        networks: Vec<IpNet>,
        /// Remove the grant, so that the member may offer any private network that is not in use elsewhere
        #[arg(long, conflicts_with = "networks")]
        clear: bool,
    },
}

#[derive(Args, Clone)]
pub struct SitesUpdateArgs {
    #[command(flatten)]
    pub fail_closed: super::OffersFailClosed,
    #[command(flatten)]
    pub fail_open: super::switches::OffersFailOpen,
    #[command(flatten)]
    pub keep_addresses: super::KeepAddresses,
    /// Transport for the TCP connections to other sites: tcp, kcp or auto
    #[arg(long, value_name = "TRANSPORT", value_parser = parse_transport)]
    pub transport: Option<Transport>,
    /// Bandwidth limit towards each other site in Mbit/s, or with a unit such as 500Mbit or 1.5G; 0 means unlimited
    #[arg(long, value_name = "RATE", value_parser = parse_rate_mbps)]
    pub bandwidth_limit: Option<u32>,
    #[command(flatten)]
    pub class: super::ClassArg,
    #[command(flatten)]
    pub avoid_metered: super::AvoidMetered,
    #[command(flatten)]
    pub inline: super::Inline,
    #[command(flatten)]
    pub short_cut: super::ShortCut,
    #[command(flatten)]
    pub managed: super::switches::Managed,
    #[command(flatten)]
    pub carry_near: super::switches::CarryNear,
}

#[derive(Args, Clone)]
pub struct NetworksArgument {
    /// Networks such as 10.71.2.0/24
    #[arg(value_name = "NETWORK", required = true, value_delimiter = ',', value_parser = parse_network)]
    pub networks: Vec<IpNet>,
}

#[derive(Subcommand, Clone)]
pub enum PolicyCommand {
    /// List the rules, with the number of flows that each has refused
    #[command(visible_aliases = ["ls", "show"])]
    List(PolicyScope),
    /// Add a rule that allows traffic; once a host has a policy, it refuses everything that no rule allows
    ///
    /// Only root on the agent's host can change its policy, and only an administrator that of the cluster.
    Allow(RuleArgs),
    /// Add a rule that refuses traffic, even if another rule allows it
    Deny(RuleArgs),
    /// Delete one rule; a policy without rules refuses everything
    #[command(visible_aliases = ["rm", "remove"])]
    Delete {
        /// Number of the rule, as `arctic policy list` shows it
        #[arg(value_name = "NUMBER")]
        number: usize,
        #[command(flatten)]
        scope: PolicyScope,
    },
    /// Replace the policy with the rules in a file
    ///
    /// Each line has the form `allow|deny [from PEERS|NETWORKS] [to NETWORKS] [ports PORTS]`, and `#` begins a comment.
    Set {
        /// File with one rule on each line, or - for stdin
        #[arg(value_name = "FILE")]
        file: PathBuf,
        #[command(flatten)]
        scope: PolicyScope,
    },
    /// Remove the policy, so that it no longer limits what is delivered
    Clear(PolicyScope),
}

#[derive(Args, Clone)]
pub struct PolicyScope {
    /// Use the policy that every host enforces besides its own; --cluster without a cluster's name means the same
    #[arg(long)]
    cluster_wide: bool,
}

impl PolicyCommand {
    pub(crate) fn is_cluster_wide(&self) -> bool {
        match self {
            Self::List(scope) | Self::Clear(scope) | Self::Delete { scope, .. } | Self::Set { scope, .. } => {
                scope.cluster_wide
            }
            Self::Allow(rule) | Self::Deny(rule) => rule.scope.cluster_wide,
        }
    }
}

/// Returns the arguments of a `policy` command with the last `--cluster` read as `--cluster-wide`. Use this only if they
/// make no sense otherwise, because the global option `--cluster NAME` has the same spelling.
pub(super) fn as_cluster_wide(args: &[OsString]) -> Option<Vec<OsString>> {
    let place = args.iter().rposition(|arg| arg == "--cluster")?;
    let mut args = args.to_vec();
    args[place] = "--cluster-wide".into();
    args[..place].iter().any(|arg| arg == "policy").then_some(args)
}

#[derive(Args, Clone)]
pub struct RuleArgs {
    /// Peers or networks that send the traffic, separated by commas; if a name has a comma, put each in double quotes [default:
    /// every peer]
    #[arg(long, value_name = "PEER|NETWORK")]
    pub from: Vec<String>,
    /// Destination networks or addresses, separated by commas; `internet` stands for all public addresses
    /// [default: every destination]
    #[arg(long, value_name = "NETWORK", value_delimiter = ',')]
    pub to: Vec<String>,
    /// Protocols and destination ports, such as tcp/443,udp/53,icmp [default: all traffic]
    #[arg(long, value_name = "PORTS")]
    pub ports: Option<Ports>,
    #[command(flatten)]
    scope: PolicyScope,
}
