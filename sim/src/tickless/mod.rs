//! Harness A (simulation.md §1) runs the production state machines of many nodes on one event queue in virtual time. It
//! has no periodic tick, tasks or threads, and a seed determines the whole run.
//!
//! ```text
//! faults, work ─┐                              ┌─ node: Gossip, Responder, Initiators, license ── Disk ── FakeKernel
//!               ├─> World: (time, seq, event) ─┤        wired as in `node`, with decisions by `membership`
//! requests ─────┘        │                     └─ node …
//!                        └─ InvariantChecker: runs after each event, after convergence, and over the run
//! ```

mod chaos;
pub mod faults;
mod hostile;
mod impersonate;
pub mod invariants;
pub mod ledger;
mod lifecycle;
pub mod marks;
mod member;
mod message;
pub mod network;
pub mod node;
mod reached;
mod reconcile;
pub mod report;
mod requests;
mod runs;
pub mod scenarios;
mod serve;
pub mod shrink;
mod spec;
#[cfg(test)]
mod tests;
pub mod trace;
pub mod workload;
pub mod world;

pub use invariants::{CONVERGENCE_BOUND, Violation};
pub use message::Encoding;
pub(crate) use runs::panic_text;
pub use runs::{CHAOS_END, Plan, Run, plan, run, run_plan};
pub use world::{Options, World};

/// Selects the signature scheme of this thread: Ed25519 if `real` is true, and otherwise a faster keyed hash. A release
/// build always uses Ed25519.
#[allow(clippy::disallowed_methods, reason = "simulated nodes protect nothing")]
pub fn use_crypto(real: bool) {
    #[cfg(debug_assertions)]
    arctic_core::model::stub::switch(!real);
    let _without_stubs_it_is_always_real = real;
}
