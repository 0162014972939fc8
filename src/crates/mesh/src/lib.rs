//! Runs the whole session layer of two sites and two relays in virtual time (docs/internals/session.md).
//!
//! | Module | Job |
//! |---|---|
//! | `line` | An Internet connection with its NAT and its faults. |
//! | `world` | The hosts and their processes, and the driver that moves datagrams between them. |
//! | `traffic` | Streams, calls and datagrams between the two sites, checked byte by byte. |
//! | `chaos` | Random networks and faults from a seed, and the invariants. |

#![forbid(unsafe_code)]

mod chaos;
mod line;
#[cfg(test)]
mod tests;
mod traffic;
mod world;

pub use chaos::{Outcome, run};
