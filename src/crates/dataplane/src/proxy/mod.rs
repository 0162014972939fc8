//! The transparent TCP proxy (dataplane.md §1-2).
//!
//! At the source, `synack` decides when a client learns that its captured connection is open, from what `destinations` and
//! `reachability` know. `intercept` accepts the connection, and `source` finds its service and target. `choice` picks the
//! transport of an `auto` service. `hedge` decides over which carriers the stream is tried, `attempt` does that, and `opening`
//! holds the client's bytes meanwhile.
//!
//! At the other end, `exit` checks the stream and dials its destination. `copy` then moves the bytes on both gateways, and
//! `deliveries` lets it finish before the engine stops. `carrier` adds to a stream what only a TCP connection can do.

mod attempt;
mod carrier;
pub(crate) mod choice;
mod copy;
mod deliveries;
mod destinations;
pub(crate) mod exit;
mod hedge;
mod intercept;
mod opening;
mod reachability;
mod source;
pub(crate) mod synack;

pub(crate) use copy::Copier;
pub(crate) use destinations::Destinations;
pub(crate) use exit::{Admission, Exit};
pub(crate) use intercept::{Intercept, ListenError};
pub(crate) use reachability::Reachability;
pub(crate) use source::Source;
pub(crate) use synack::SynAckGate;
