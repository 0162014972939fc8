//! The data plane that Arctic needs only to work with agents of version 0.2.0 and earlier, which are called released peers.
//!
//! This crate is frozen: it gets fixes for harm, and no improvements. The Cargo feature `compat` includes it, and is on
//! by default. Its README.md describes the seams and the protocols.
//!
//! | Module | Job |
//! |---|---|
//! | [`kcp`] | Streams on 61000/udp, with their own handshake and path search. |
//! | [`iptun`] | IP packets in WireGuard's format. |
//! | [`traversal`] | NAT traversal and the UDP relay for both. |
//! | `engine` | Runs these three, which do no I/O, on sockets. The data plane sees only its type `Released`. |

#![forbid(unsafe_code)]

#[cfg(feature = "engines")]
mod engine;
mod handshake_filter;
pub mod iptun;
pub mod kcp;
mod liveness;
pub mod traversal;

#[cfg(feature = "engines")]
pub use engine::{
    Bound, DataPlane, Interest, OpenError, Packet, Refused, Released, Retired, Setup, Stream, StreamView, UdpPath,
    greet,
};
