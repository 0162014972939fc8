//! The `tcp` transport: TLS connections between peers (dataplane.md §2).
//!
//! `tls` authenticates the peers and encrypts their bytes. `stream` carries consecutive streams on a connection, and
//! `frames` marks where each stream ends. `pool` keeps connections ready for each target peer. `dead_connections`
//! resets connections that have lost an address.
//!
//! Congestion control is left to the kernel's BBR.

mod dead_connections;
pub(crate) mod frames;
mod pool;
mod stream;
pub(crate) mod tls;

pub(crate) use dead_connections::{Connections, Origin};
pub(crate) use pool::{DialError, Given, Pools, Target};
pub(crate) use stream::TlsStream;
