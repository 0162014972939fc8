//! The reconcilers, which apply the store's contents to the kernel and the engines. They are level-triggered and
//! idempotent, and they touch only kernel objects that Arctic owns (operations.md §2).
//!
//! ```text
//! store, license, engines, kernel ──observe──> Observed ──plan──> Plan ──apply──> kernel, engines
//!                                 (run/observe)       (planning, pure)  (run/pass)
//! ```
//!
//! - `network` owns the service interfaces and the host settings that they need.
//! - `tproxy` publishes the configuration that the engines read.
//! - `firewall` owns the two nftables tables, the policy routing and the routing lock.
//! - `plain_flows` ends the connections that have escaped those rules.
//! - `neighbours` adapts the firewall rules to other software on the host.
//! - `adaptation` lets wide routes yield to direct routes and to the host's own routing.
//! - `fallback` finds the private destinations that must not take the default route.
//! - `strangers` keeps the neighbours on an uplink from using the host.
//! - `guests` decides which networks stay outside a route for everything.
//! - `iptun` finds the tunnel device for the rules and enables IP forwarding.
//! - `tcp_entry` sends the SYNs of clients through that device.
//! - `tcp_packets` decides whether TCP crosses the tunnel as packets.
//!
//! One loop (`run`) runs them all in a single pass (`run/pass`), because their order matters. An engine must know a
//! service before its first packet arrives and until its last packet has arrived (docs/internals/reconciliation.md).

#![forbid(unsafe_code)]

mod adaptation;
mod bindings;
mod capture;
mod conditions;
mod desired;
mod effect;
pub mod explain;
mod fallback;
mod features;
mod firewall;
mod guests;
mod held;
mod inline;
mod iptun;
mod lease;
mod neighbours;
mod network;
mod pace;
mod plain_flows;
mod planning;
mod probe;
mod report;
mod run;
pub mod samples;
mod source;
mod status;
mod strangers;
mod tcp_entry;
mod tcp_packets;
mod tproxy;

#[cfg(test)]
mod tests;

pub use adaptation::yields_to_endpoint;
pub use bindings::bound_to_tunnel;
pub use capture::CaptureSetting;
pub(crate) use desired::RouteSet;
pub use desired::{Compiled, Desired, Marks, Skipped, TARGET_UNREACHABLE, compile};
pub use effect::Effect;
pub use fallback::read_plain_routes;
pub use features::{ESSENTIAL_FEATURE, OPTIONAL_FEATURE, examine_kernel, lacking};
pub use firewall::install_guards;
pub use firewall::{install_tables, shrunk};
pub(crate) use held::id as held_service_id;
pub use held::stored_ruleset;
pub use inline::{inline_peer_of, is_between_servers, tunnelled_servers};
pub use network::remove_interfaces;
#[cfg(test)]
pub(crate) use network::{InterfacePlan, InterfaceSpec, InterfaceStep, interface_specs, plan_interfaces};
pub use pace::Pace;
pub use plain_flows::{describe_escaped, plain_connections};
pub use run::{Reconcile, Settings};
pub use source::{Change, Source, StoreSource};
pub use status::PAUSED;
pub use status::{Condition, ConditionStatus, PEER_UNREACHABLE, Reconciler, ReconcilerStatus, Status};
pub use strangers::public_uplinks;
pub use tproxy::{EngineState, Publisher};
