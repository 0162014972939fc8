//! Selects the service for a packet by a total order of routes (dataplane.md §6), and defines the forwarding table that
//! the engines read.

mod egress;
mod explain;
mod forwarding;
mod index;
mod offers;
mod onward;
mod order;
mod own;
mod path;

pub use egress::{Egress, EgressLink};
pub use explain::{Criterion, Mismatch};
pub use forwarding::{ForwardedService, Forwarding, PeerPath};
pub use offers::{Declined, Offer, judge_offers};
pub use onward::{Bypass, Onward, bypasses};
pub use order::{CompiledRoute, sort_routes};
pub use own::{covers_among_others, network_of};
pub use path::{PathMonitor, PathState, Paths, choose};
