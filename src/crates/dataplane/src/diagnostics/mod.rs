//! Probes of peers and calls to their API, over the same transports that services use.
//!
//! `echo` sends probes and opens calls, `call` is the stream of a call, and `measurement` prepares a connection for
//! `arctic perf`. `compat` recognises peers that support neither probes nor calls.

mod call;
mod compat;
mod echo;
pub(crate) mod measurement;

pub use call::Called;
pub(crate) use echo::Prober;
