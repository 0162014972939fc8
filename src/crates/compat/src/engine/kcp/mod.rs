//! Drives the `kcp` transport of [`crate::kcp`] on a UDP socket.
//!
//! `sessions` decides which peers have sessions, and `stream` is a task's handle to one stream. `driver` moves
//! datagrams between the `socket` and the endpoint in `shared`, and `Coalescing` decides when arriving datagrams wake
//! the driver. `handover` keeps the old process's sessions running during a reload, using the messages in `processes`.
//! `bridges` lets sessions go over TCP while UDP is blocked, and `known_paths` saves the bandwidth estimates of paths
//! across restarts. `uplinks` tells the sessions about the host's uplinks.

mod bridges;
mod driver;
mod handover;
mod known_paths;
mod processes;
mod relayed;
mod sessions;
mod shared;
mod socket;
mod stream;
mod uplinks;

pub use handover::{Retired, greet};
pub(super) use sessions::Kcp;
pub use sessions::{OpenError, UdpPath};
pub use stream::{Interest, Stream, StreamView};
