//! The `tcp` transport: TLS connections between peers (dataplane.md §2).
//!
//! `tls` authenticates the peers and encrypts their bytes. `stream` carries consecutive streams on a connection, and
//! `frames` marks where each stream ends. `pool` keeps connections ready for each target peer. `tuning` adjusts a
//! connection to its path, with `pacing` for bulk flows and `duplication` for small segments. `compat` lists the older
//! variants of the protocol.

mod compat;
mod duplication;
pub(crate) mod frames;
mod pacing;
mod pool;
mod stream;
pub(crate) mod tls;
mod tuning;

pub(crate) use pacing::Pace;
pub(crate) use pool::{DialError, Given, Pools, Target};
pub(crate) use stream::TlsStream;
pub(crate) use tuning::Tuning;
