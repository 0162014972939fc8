//! The two protocols that carry user traffic over UDP: [`kcp`] for TCP streams, and [`iptun`] for all other packets.
//! [`traversal`] finds a UDP path for both between two peers that are behind NAT.
//!
//! This crate does no I/O. Datagrams, time and randomness are arguments, so it can be tested, fuzzed and benchmarked without
//! sockets or a runtime. `arctic-dataplane` drives it on a real host.

#![forbid(unsafe_code)]

pub mod budget;
mod handshake_filter;
pub mod iptun;
pub mod kcp;
mod liveness;
pub mod noise;
pub mod recent;
mod replay;
pub mod session;
pub mod traversal;

pub use arctic_core::model::Way;

use serde::{Deserialize, Serialize};

/// The random ID of one agent process. Only the process that received a stream can recognise a second copy of it, so a
/// target peer names its instance on every connection and in every kcp handshake.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Instance(pub [u8; Instance::BYTES]);

impl Instance {
    pub const BYTES: usize = 8;
}

/// Which end of a flow this peer is. The source peer opens sessions and streams, and the target peer (`Exit`) connects
/// to the server.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Role {
    Source,
    Exit,
}
