//! Drives the `kcp` transport of [`arctic_transport::kcp`] on a UDP socket (dataplane.md §2).
//!
//! `sessions` decides with which peers there are sessions, and `stream` is one stream as a task holds it. `driver` moves
//! datagrams between the `socket` and the endpoint in `shared`, and `coalescing` decides when arriving datagrams wake it.
//! `handover` keeps the sessions of a retired process running beside those of its successor, with the messages of `processes`.
//! `known_paths` keeps the measured rates of paths over a restart.

mod coalescing;
mod driver;
mod handover;
mod known_paths;
mod processes;
mod sessions;
mod shared;
mod socket;
mod stream;

pub(crate) use handover::{Retired, greet};
pub(crate) use sessions::{Kcp, UdpPath};
pub(crate) use stream::KcpStream;
