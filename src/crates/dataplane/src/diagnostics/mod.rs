//! Probes of peers and calls to their API, over the same transports that services use.
//!
//! `echo` sends probes and opens calls, and `measurement` prepares a connection for
//! `arctic perf`. `compat` recognises peers that support neither probes nor calls.

mod compat;
mod echo;
pub(crate) mod measurement;

pub(crate) use echo::Prober;
