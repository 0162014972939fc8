//! The protocol that carries user traffic between two peers.
//!
//! | Module | Job |
//! |---|---|
//! | [`session`] | The keys and the paths of the session with one peer. |
//! | [`multiplexer`] | Builds and processes a session's packets, with the help of the next four modules. |
//! | [`streams`] | Ordered byte streams, which carry TCP connections. |
//! | [`datagrams`] | Queues, repairs and reorders the IP packets of all other traffic. |
//! | [`packet`] | The frames of a packet, loss detection, parity and MTU discovery. |
//! | [`congestion`] | Decides how fast a path sends. |
//! | [`other_traffic`] | Finds the traffic of other people in an uplink's counters. |
//! | [`iptun`] | Decides which IP packets may pass, and translates their addresses. |
//! | [`inline`] | Decides which packets between two inline servers are carried, and which are acknowledged early. |
//!
//! This crate does no I/O. Datagrams, time and randomness are arguments, so it can be tested, fuzzed and benchmarked without
//! sockets or a runtime. `arctic-dataplane` drives it on a real host.

#![forbid(unsafe_code)]

pub mod budget;
pub mod coalescing;
pub mod congestion;
pub mod datagrams;
mod field;
pub mod inline;
pub mod iptun;
pub mod multiplexer;
pub mod noise;
pub mod other_traffic;
pub mod packet;
pub mod processor;
pub mod recent;
pub mod replay;
pub mod session;
pub mod streams;

pub use arctic_core::model::Way;

/// The random ID of one agent process. Only the process that received a stream can recognise a second copy of it, so a
/// target peer names its instance on every connection and in every kcp handshake.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Instance(pub [u8; Instance::BYTES]);

impl Instance {
    pub const BYTES: usize = 8;
}
