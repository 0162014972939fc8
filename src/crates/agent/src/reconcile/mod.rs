//! From the store to the kernel and the engines: level-triggered, idempotent, owning only our own (operations.md §2).
//!
//! ```text
//! store revision | license | kernel hint | 60 s ──> Desired ──compile──> Compiled ──plan──> steps ──apply──> kernel
//!                                                     (pure)             (pure)            engines (Forwarding)
//! ```
//!
//! `network` owns the interfaces of services and what the host must do for them, `tproxy` publishes what the engines
//! need, `firewall` owns the two tables and the policy routing, `neighbours` fits them to what others have, `iptun` puts
//! the tunnel's device into them and lets the host forward. One loop (`run`) runs them all in one pass (`run/pass`),
//! because their order matters: an engine knows a service before packets reach it, and until no packet reaches it.

mod bindings;
mod conditions;
mod desired;
mod explain;
mod firewall;
mod iptun;
mod lease;
mod neighbours;
mod network;
mod pace;
mod probe;
mod report;
mod run;
mod status;
mod tproxy;

#[cfg(test)]
mod tests;

pub use bindings::bound_to_tunnel;
pub use desired::{Change, Compiled, Desired, Marks, Source, StoreSource, TARGET_UNREACHABLE, compile};
pub use explain::{Candidate, CaptureVerdict, Explanation, FirstPacket, Plane, Reason, explain};
pub use firewall::{FirewallStep, plan};
pub use neighbours::lacking;
pub use network::{InterfacePlan, InterfaceSpec, InterfaceStep, interface_specs, plan_interfaces, remove_interfaces};
pub use pace::Pace;
pub use run::{Reconcile, Settings};
pub use status::{Condition, ConditionStatus, InterfaceFacts, PEER_UNREACHABLE, Reconciler, ReconcilerStatus, Status};
pub use tproxy::{EngineState, Publisher};
