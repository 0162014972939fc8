//! The IP tunnel, which carries all traffic other than TCP in WireGuard's wire protocol (dataplane.md §3).
//!
//! | module | job |
//! |---|---|
//! | `wireguard`, `sessions`, `session` | The protocol, the table of peers, and the state of one peer. |
//! | `paths` | Which path leads to a peer. |
//! | `control`, `mtu`, `fragments` | Probes inside the session, path MTU discovery, and packets that exceed the MTU. |
//! | `gate`, `flows`, `packet` | Which packets may pass, and how their addresses are translated. |
//! | `train`, `outbox` | Segmentation and coalescing at the TUN device, and batches at the UDP socket. |
//! | `repair`, `parity`, `backoff` | Forward error correction, which pauses while it causes congestion. |
//! | `usage` | The bytes and losses of each peer. |
//! | `compat` | Handshakes with earlier releases. |
//!
//! The data plane and the simulator drive [`Gate`] and [`Sessions`] in the same way.

mod backoff;
mod compat;
mod control;
pub mod flows;
mod fragments;
#[cfg(feature = "fuzzing")]
pub mod fuzzing;
pub mod gate;
mod mtu;
pub mod outbox;
pub mod packet;
pub mod parity;
pub mod paths;
mod repair;
mod session;
pub mod sessions;
#[cfg(test)]
mod tests;
pub mod train;
mod usage;
mod wireguard;

pub use gate::{Denied, Gate, Passed, Stop, TunnelRefusal};
pub use outbox::Outbox;
pub use sessions::{Received, Sessions};

/// The largest IP packet inside the tunnel, in bytes (dataplane.md §10).
pub const INNER_MTU: u16 = 1420;
