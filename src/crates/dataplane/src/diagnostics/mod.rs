//! Probes of peers and requests to their API, over the same transports that services use.
//!
//! `echo` sends probes and opens the streams for requests, and `measurement` prepares a connection for `arctic perf`.

mod echo;
pub(crate) mod measurement;

pub(crate) use echo::Prober;
