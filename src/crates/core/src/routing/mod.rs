//! Selects the service for a packet by a total order of routes (dataplane.md §6), and defines the forwarding table that
//! the engines read.

mod classes;
mod consent;
mod delay;
mod delivery;
mod egress;
mod explain;
mod fallback;
mod forwarding;
mod index;
mod inherited;
mod inline;
mod kernel_routes;
mod networks;
mod offerers;
mod offers;
mod onward;
mod order;
mod own;
mod own_site;
mod path;
mod public_source;
mod servers;
mod site_map;

pub use classes::ClassTable;
pub use consent::{Consent, NOTHING_AGREED};
pub use delay::is_clearly_shorter;
pub use delivery::{DeliveryLimits, Withheld, is_credible_client};
pub use egress::{Egress, EgressLink};
pub use explain::{Criterion, Mismatch};
pub use fallback::{Fallback, FallbackFacts, PlainRoutes, Proofs};
pub use forwarding::{ForwardedService, Forwarding, PeerPath};
pub use inherited::Inherited;
pub use inline::{InlineHost, InlinePeer, InlineRoute, InlineTable, agent_ports};
pub use kernel_routes::{KernelRoute, NextHop, conflicting_route};
pub use networks::{
    internet, is_default_route, is_link_local, is_part_of, is_private, is_private_or_link_local, is_routable_host,
    is_single_address, is_site_private, overlap, private_ranges, source_prefix, without,
};
pub use offerers::Offerers;
pub use offers::{Declined, Offer, OfferFacts, is_granted_within};
pub use onward::{Bypass, Onward, bypasses};
pub use order::{CompiledRoute, Precedence, sort_routes};
pub use own::{covers_among_others, network_of};
pub use own_site::{HostNetworks, OwnSite};
pub use path::{PathState, Paths, choose};
pub use public_source::PublicSource;
pub use servers::{ServerAddress, shows_alias};
pub use site_map::{Owner, SiteMap};
