//! The transparent TCP proxy (dataplane.md §1-2).
//!
//! On the source peer, `synack` decides when a client gets its SYN-ACK, based on what `destinations`, `guesses` and
//! `reachability` know. `intercept` accepts the connection, and `source` finds its service and target peer. `choice` picks the
//! transport of an `auto` service. `hedge` decides over which connections to try the stream, `attempt` carries out
//! those decisions, and `opening` buffers the client's bytes in the meantime. `cut_off` finds the targets that cannot
//! reach a service's destinations. `outages` knows which connections may lead to a process that has gone.
//! `moves` takes the busy streams of an `auto` service from `kcp` to `tcp` while they run.
//!
//! On the target peer, `exit` checks the stream and connects to its destination. `copy` then moves the bytes on both
//! peers, and `deliveries` lets flows finish before the engine shuts down. `carrier` adds the stream operations that
//! only TCP connections support. `tickets` recognises a stream that arrives twice. `return_routes` finds the servers
//! whose replies miss this host. On both peers, `admission` admits new flows.

mod admission;
mod attempt;
mod carrier;
mod choice;
mod copy;
mod cut_off;
mod deliveries;
mod destinations;
pub(crate) mod exit;
mod guesses;
mod hedge;
mod intercept;
mod moves;
mod opening;
mod outages;
mod reachability;
mod reported_syns;
mod return_routes;
mod source;
pub(crate) mod synack;
mod tickets;

pub(crate) use choice::Chooser;
pub(crate) use copy::Copier;
pub(crate) use cut_off::Targets;
pub(crate) use destinations::Destinations;
pub(crate) use exit::{Admission, Exit, Feed, burst_header};
pub(crate) use intercept::{Intercept, ListenError};
pub(crate) use moves::Moves;
pub(crate) use outages::Outages;
pub(crate) use reachability::Reachability;
pub(crate) use reported_syns::ReportedSyns;
pub(crate) use return_routes::ReturnRoutes;
pub(crate) use source::Source;
pub(crate) use synack::SynAckGate;

/// Returns the span for the log lines about one flow. It is entered while the flow opens and when it is reset. The copy
/// loop runs outside it, so that an open flow spends neither time nor memory on it. It exists only at the level `debug`,
/// because storing its fields would slow every new connection.
fn flow_span(client: std::net::SocketAddr, destination: std::net::SocketAddr) -> tracing::Span {
    tracing::debug_span!("flow", %client, %destination)
}

/// Which end of a flow this peer is. The source peer opens streams, and the target peer (`Exit`) connects to the server.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Role {
    Source,
    Exit,
}
