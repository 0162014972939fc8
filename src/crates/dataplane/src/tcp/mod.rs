//! The `tcp` transport: TLS connections between peers (dataplane.md §2).
//!
//! `tls` authenticates the peers and encrypts their bytes. `stream` carries consecutive streams on a connection, and
//! `frames` marks where each stream ends. `pool` keeps connections ready for each target peer. `stranded` resets
//! connections that have lost an address. `compat` lists the older variants of the protocol.
//!
//! Congestion control is left to the kernel's BBR.

mod compat;
pub(crate) mod frames;
mod pool;
mod stranded;
mod stream;
pub(crate) mod tls;

pub(crate) use pool::{DialError, Given, Pools, Target};
pub(crate) use stranded::{Connections, Origin};
pub(crate) use stream::TlsStream;
