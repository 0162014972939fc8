//! Selects the service for a packet by a total order of routes (dataplane.md §6), and defines the forwarding table that
//! the engines read.

mod classes;
mod egress;
mod explain;
mod forwarding;
mod index;
mod kernel_routes;
mod offers;
mod onward;
mod order;
mod own;
mod path;
mod site_map;

pub use classes::ClassTable;
pub use egress::{Egress, EgressLink};
pub use explain::{Criterion, Mismatch};
pub use forwarding::{ForwardedService, Forwarding, PeerPath};
pub use kernel_routes::{KernelRoute, NextHop, conflicting_route};
pub use offers::{Declined, Offer, is_default_route, judge_granted_offers, judge_offers, overlap, private_ranges};
pub use onward::{Bypass, Onward, bypasses};
pub use order::{CompiledRoute, sort_routes};
pub use own::{covers_among_others, network_of};
pub use path::{PathState, Paths, choose};
pub use site_map::{Owner, SiteMap};
