//! The IP tunnel as released peers speak it, in WireGuard's wire protocol.
//!
//! | module | job |
//! |---|---|
//! | `wireguard`, `sessions`, `session` | The protocol, the table of peers, and the state of one peer. |
//! | `paths` | Which path leads to a peer. |
//! | `control`, `mtu`, `fragments` | Probes inside the session, path MTU discovery, and packets that exceed the MTU. |
//! | `outbox` | Batches at the UDP socket. |
//! | `repair`, `backoff` | Forward error correction, which pauses while it causes congestion. |
//! | `usage` | The bytes and losses of each peer. |
//! | `mac2` | Handshakes with version 0.1.0. |

mod backoff;
mod control;
mod fragments;
#[cfg(feature = "fuzzing")]
pub mod fuzzing;
mod mac2;
mod mtu;
pub mod outbox;
pub mod paths;
mod repair;
mod session;
pub mod sessions;
#[cfg(test)]
mod tests;
mod usage;
mod wireguard;

pub use outbox::Outbox;
pub use sessions::{Received, Sessions};
