//! The protocol that carries user traffic between two peers. [`session`] has its keys and paths, [`kcp`] turns streams
//! and IP packets into its packets, and [`iptun`] decides which IP packets may pass.
//!
//! This crate does no I/O. Datagrams, time and randomness are arguments, so it can be tested, fuzzed and benchmarked without
//! sockets or a runtime. `arctic-dataplane` drives it on a real host.

#![forbid(unsafe_code)]

pub mod budget;
pub mod coalescing;
mod field;
pub mod iptun;
pub mod kcp;
pub mod noise;
pub mod recent;
pub mod replay;
pub mod session;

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
