//! The arguments of `arctic sites` and `arctic policy`.

use arctic_core::model::{CidrError, Ports, parse_offer};
use clap::{ArgAction, Args, Subcommand};
use ipnet::IpNet;
use std::path::PathBuf;

pub(super) fn parse_network(text: &str) -> Result<IpNet, CidrError> {
    parse_offer(text.trim())
}

#[derive(Subcommand)]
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
    /// Change the options of the routes for accepted offers
    Update(super::OffersFailClosed),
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

#[derive(Args)]
pub struct NetworksArgument {
    /// Networks such as 10.71.2.0/24
    #[arg(value_name = "NETWORK", required = true, value_delimiter = ',', value_parser = parse_network)]
    pub networks: Vec<IpNet>,
}

#[derive(Subcommand)]
pub enum PolicyCommand {
    /// List the rules, with the number of flows that each has refused
    #[command(visible_aliases = ["ls", "show"])]
    List,
    /// Add a rule that allows traffic; once a host has a policy, it refuses everything that no rule allows
    ///
    /// Only root on the agent's host can change its policy.
    Allow(RuleArgs),
    /// Add a rule that refuses traffic, even if another rule allows it
    Deny(RuleArgs),
    /// Delete one rule; a policy without rules refuses everything
    #[command(visible_alias = "rm")]
    Delete {
        /// Number of the rule, as `arctic policy list` shows it
        #[arg(value_name = "NUMBER")]
        number: usize,
    },
    /// Replace the policy with the rules in a file
    ///
    /// Each line has the form `allow|deny [from PEERS] [to NETWORKS] [ports PORTS]`, and `#` begins a comment.
    Set {
        /// File with one rule on each line, or - for stdin
        #[arg(value_name = "FILE")]
        file: PathBuf,
    },
    /// Remove the policy, so that this host delivers everywhere
    Clear,
}

#[derive(Args)]
pub struct RuleArgs {
    /// Peers that send the traffic, separated by commas; if a name has a comma, put each in double quotes [default:
    /// every peer]
    #[arg(long, value_name = "PEER")]
    pub from: Vec<String>,
    /// Destination networks or addresses, separated by commas [default: every destination]
    #[arg(long, value_name = "NETWORK", value_delimiter = ',')]
    pub to: Vec<String>,
    /// Protocols and destination ports, such as tcp/443,udp/53,icmp [default: all traffic]
    #[arg(long, value_name = "PORTS")]
    pub ports: Option<Ports>,
}
