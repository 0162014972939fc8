//! Probes and calls to peers.

pub(crate) mod call;
pub(crate) mod echo;
pub(crate) mod measurement;
