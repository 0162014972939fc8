//! Probes of peers and calls to their API, over the same transports that services use.
//!
//! `echo` sends them, `call` is the stream of such a call, and `measurement` prepares a connection for `arctic perf`. `compat`
//! recognises peers that do not support them.

mod call;
mod compat;
mod echo;
pub(crate) mod measurement;

pub use call::Called;
pub(crate) use echo::Prober;
