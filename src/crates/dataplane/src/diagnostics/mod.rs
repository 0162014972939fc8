//! Probes of peers and requests to their API, over the same transports that services use.
//!
//! `echo` sends probes and opens the streams for requests, and `measurement` prepares a connection for `arctic perf`.
//! `compat` recognises peers that support neither probes nor such streams.

mod compat;
mod delivery;
mod echo;
pub(crate) mod measurement;

pub(crate) use echo::Prober;
