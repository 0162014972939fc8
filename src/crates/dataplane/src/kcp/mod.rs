//! Drives the `kcp` transport of [`arctic_transport::kcp`] on a UDP socket (dataplane.md §2).
//!
//! `driver` owns the socket and the timers, and `gathering` decides when arriving datagrams wake it. `io` is one stream as a
//! task holds it. `handover` keeps the sessions of a retired process running beside those of its successor.
//! `known_paths` keeps the measured rates of paths over a restart.

mod coalescing;
mod driver;
mod handover;
mod known_paths;
mod stream;

pub(super) use driver::Kcp;
pub(super) use handover::{Retired, greet};
pub(super) use stream::KcpStream;
