//! The parts of the host's own routing to which a route for everything yields.

use super::{Family, Selector};
use arctic_core::routing::NextHop;
use ipnet::IpNet;
use std::net::IpAddr;

#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct HostRouting {
    /// The default and `throw` routes of all tables, and the specific routes that cannot have come from DHCP or a router
    /// advertisement.
    pub routes: Vec<HostRoute>,
    /// The policy rules before that of the main table, unless a [`Selector`] cannot express them.
    pub rules: Vec<HostRule>,
    /// The host's upstream name servers. They may answer only the provider's customers, so queries to them keep plain routing.
    pub name_servers: Vec<IpAddr>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HostRoute {
    pub network: IpNet,
    pub table: u32,
    pub next_hop: Option<NextHop>,
    /// Whether the route ends the lookup in its table, so that the next policy rule decides.
    pub is_throw: bool,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HostRule {
    pub family: Family,
    pub priority: u32,
    pub selector: Selector,
    /// The table to look up, or `None` if the rule refuses its packets.
    pub table: Option<u32>,
    pub suppresses_default: bool,
}
