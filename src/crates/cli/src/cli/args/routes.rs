//! The arguments of `arctic routes`.

use super::{ClassArg, switches};
use crate::cli::values::parse_priority;
use arctic_core::model::{Ports, default_priority};
use clap::{Args, Subcommand};

#[derive(Subcommand, Clone)]
pub enum RoutesCommand {
    /// List routes in the order in which they are evaluated
    #[command(visible_alias = "ls")]
    List {
        /// List only the routes of this service
        #[arg(long, value_name = "SERVICE")]
        service: Option<String>,
    },
    /// Add a route to a service
    Add(RoutesAddArgs),
    /// Change the networks, the priority or the class of a route
    Update(RoutesUpdateArgs),
    /// Show which service would carry a packet, and why
    Explain(RoutesExplainArgs),
    /// Delete a route, selected by the networks that it matches or by its id
    #[command(visible_aliases = ["rm", "remove"])]
    Delete(RoutesDeleteArgs),
}

#[derive(Args, Clone)]
pub struct RoutesAddArgs {
    /// Destination network that the route matches, like --dest-cidr; `default` adds routes for all of IPv4 and IPv6
    #[arg(value_name = "NETWORK", conflicts_with = "dest_cidr")]
    pub network: Option<String>,
    /// Service to add the route to, which then carries the matching traffic
    #[arg(long, value_name = "SERVICE")]
    pub service: Option<String>,
    /// Add the route to the service from the connected agent to this peer, and create that service if there is none
    #[arg(long, value_name = "PEER", conflicts_with = "service")]
    pub via: Option<String>,
    /// Source network that the route matches [default: any source]
    #[arg(long, value_name = "CIDR")]
    pub source_cidr: Option<String>,
    /// Destination network that the route matches [default: any destination]
    #[arg(long, value_name = "CIDR")]
    pub dest_cidr: Option<String>,
    /// Protocols and destination ports that the route matches, such as tcp/873,udp/5000-5100 [default: all traffic]
    #[arg(long, value_name = "PORTS")]
    pub ports: Option<Ports>,
    /// Priority among equally specific routes; the higher value wins
    #[arg(long, value_name = "0-65535", value_parser = parse_priority, default_value_t = default_priority())]
    pub priority: u16,
    #[command(flatten)]
    pub class: ClassArg,
    #[command(flatten)]
    pub direct: switches::Direct,
    #[command(flatten)]
    pub yields: switches::Yields,
    #[command(flatten)]
    pub fail_open: switches::FailOpen,
    #[command(flatten)]
    pub answer_early: switches::AnswerEarly,
    /// With --via, use or create a service that carries TCP as packets, as a plain tunnel does, instead of through the proxy
    #[arg(long, requires = "via", conflicts_with = "service")]
    pub tcp_as_packets: bool,
}

#[derive(Args, Clone)]
pub struct RoutesUpdateArgs {
    /// Service whose route is changed
    #[arg(long, value_name = "SERVICE")]
    pub service: Option<String>,
    /// Id of the route within its service
    #[arg(long, value_name = "ID")]
    pub route: Option<u32>,
    /// New source network of the route, or "" for any source
    #[arg(long, value_name = "CIDR")]
    pub source_cidr: Option<String>,
    /// New destination network of the route, or "" for any destination
    #[arg(long, value_name = "CIDR")]
    pub dest_cidr: Option<String>,
    /// New protocols and destination ports of the route, such as tcp/873, or "any" for all traffic
    #[arg(long, value_name = "PORTS")]
    pub ports: Option<Ports>,
    /// Priority among equally specific routes; the higher value wins
    #[arg(long, value_name = "0-65535", value_parser = parse_priority)]
    pub priority: Option<u16>,
    #[command(flatten)]
    pub class: ClassArg,
    #[command(flatten)]
    pub direct: switches::Direct,
    #[command(flatten)]
    pub yields: switches::Yields,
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
    pub ports: Option<Ports>,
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
