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
pub mod traversal;

pub use arctic_core::model::Way;

use serde::{Deserialize, Serialize};

/// Which end of a flow this peer is. The source peer opens sessions and streams, and the target peer (`Exit`) connects
/// to the server.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Role {
    Source,
    Exit,
}
