//! The state machines that make hosts a cluster: the handshake, links, gossip, membership, the cluster lock and the
//! license.
//!
//! This crate does no I/O. Time and randomness are arguments, so the simulator runs the same code as the agent.

#![forbid(unsafe_code)]

pub mod gossip;
pub mod handshake;
pub mod license;
pub mod link;
pub mod lock;
pub mod membership;
pub mod policy;
