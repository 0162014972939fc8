//! Reaches the agents of version 0.2.0 and earlier. Like `arctic-compat`, this module is frozen. Without the feature
//! `compat`, `unsupported.rs` takes its place.
//!
//! | Module | Job | Needed by |
//! |---|---|---|
//! | `requests` | Finds a connection for each signed request in plain HTTP. | 0.1.0 |
//! | `reverse` | Keeps and holds spare reverse connections. | 0.1.0 |
//! | `monitor`, `path_monitor` | Watches a target with `GET /livez`. | 0.1.0 |
//! | `bridges` | Carries datagrams over TCP, by way of a loopback socket. | 0.1.0 and 0.2.0 |

mod bridges;
mod monitor;
mod path_monitor;
mod requests;
mod reverse;

pub use monitor::Line;
pub use path_monitor::PathMonitor;

use super::{
    Reachability,
    peer_client::{Connection, PeerAnswer, PeerRequest, RequestError, Via},
    relay::Purpose,
    requests::unreachable,
    switched::Switched,
};
use crate::node::state::peers;
use arctic_cluster::membership::Detour;
use arctic_core::{
    model::{Code, Endpoint, PeerId, Refused},
    routing::PathState,
    wire::detour::{DATAGRAMS_PATH, DatagramPort, Datagrams, HEADER_CALL_BACK, READY, REVERSE_PATH},
};
use arctic_host::env::BoxStream;
use requests::{Answered, Unanswered};
use std::{io, net::SocketAddr, sync::Arc, time::Duration};
use tokio::io::AsyncWriteExt;
use tokio_util::sync::CancellationToken;

/// The state that an agent keeps for its released peers.
#[derive(Default)]
pub struct Control {
    pub(super) reverse: reverse::Reverse,
    bridges: bridges::Bridges,
}

impl Reachability {
    /// Sends a request to a peer that has no link. `changes` says whether it may change something there.
    pub(super) async fn ask_in_plain_http<T, F>(
        self: &Arc<Self>,
        peer: PeerId,
        changes: bool,
        ask: impl Fn(Via) -> F,
    ) -> Result<(PeerAnswer, T), Refused>
    where
        F: Future<Output = Result<(PeerAnswer, T), RequestError>>,
    {
        let ask = |stream, host| {
            let asked = ask(Via::Plain(Connection { stream, host }));
            async move {
                let failed = |e: RequestError| Unanswered {
                    reason: e.to_string(),
                    may_have_acted: changes && e.may_have_been_sent(),
                };
                let answer = asked.await.map_err(failed)?;
                let wants_reverse = answer.0.headers.contains_key(HEADER_CALL_BACK);
                Ok(Answered { round_trip: answer.0.round_trip, wants_reverse, answer })
            }
        };
        requests::send(self, peer, ask).await.map_err(|e| unreachable(peer, &e.reason, e.may_have_acted))
    }

    pub async fn probe_in_plain_http(
        self: &Arc<Self>,
        peer: PeerId,
        line: &mut Option<Line>,
    ) -> io::Result<(Duration, String)> {
        monitor::probe(self, peer, line).await
    }

    pub(super) async fn prove_in_plain_http(&self, peer: PeerId, endpoint: &Endpoint, stream: BoxStream) -> bool {
        let Some(this) = self.this.upgrade() else { return false };
        monitor::leads_to(this, peer, endpoint, stream).await
    }

    pub(super) async fn poll_target(self: &Arc<Self>, peer: PeerId, publish: impl Fn(PathState)) {
        monitor::poll_target(self, peer, publish).await;
    }

    pub async fn drive_reverse(self: Arc<Self>, stop: CancellationToken) {
        reverse::drive(self, stop).await;
    }

    /// Handles `POST /v1/gossip/reverse`, which offers a connection for requests to the peer.
    pub fn hold_reverse(self: &Arc<Self>, peer: PeerId, switched: Switched) {
        let this = self.clone();
        tokio::spawn(async move {
            match switched.ready().await {
                Ok(stream) => this.released.reverse.put(peer, stream, this.clock.mono()),
                Err(e) => tracing::debug!(%peer, error = %e, "cannot accept a reverse connection"),
            }
        });
    }

    pub(super) async fn take_reverse(&self, peer: PeerId) -> Option<BoxStream> {
        reverse::take(self, peer).await
    }

    /// Returns where the older engines send datagrams if the peer's listed endpoints do not lead to it: to its address in
    /// a shared network, or to a bridge if it is relayed.
    pub(super) fn datagram_address(&self, peer: PeerId, port: DatagramPort) -> Option<SocketAddr> {
        if let Some(neighbour) = self.neighbour(peer) {
            let ports = self.store.read(|v| v.peer(peer)).ok()??.body?.data_ports;
            return Some(SocketAddr::new(neighbour, bridges::port_of(ports, port)));
        }
        matches!(self.view(peer).detour, Some(Detour::Relay(_))).then(|| self.open_bridge(peer, port))?
    }

    pub(super) fn open_bridge(&self, peer: PeerId, port: DatagramPort) -> Option<SocketAddr> {
        bridges::open(&self.this.upgrade()?, peer, port)
    }

    /// Handles `POST /v1/gossip/datagrams`, which joins a peer's bridge to an engine of this agent.
    pub fn take_datagrams(&self, from: PeerId, port: DatagramPort, switched: Switched) -> Result<(), Refused> {
        let (permit, meter) = (self.relayed.take(Purpose::Flow, from, None)?, self.meter.clone());
        let connection = async move {
            let mut connection = switched.connection().await?;
            meter.count(from, &mut connection.stream);
            Ok(connection)
        };
        let carrying =
            bridges::accept(from, bridges::port_of(self.config.data_ports, port), connection).map_err(|e| {
                Refused::new(Code::Internal, format!("cannot open a local UDP port for relayed datagrams: {e}"))
            })?;
        tokio::spawn(async move {
            carrying.await;
            drop(permit);
        });
        Ok(())
    }

    /// Returns the peer's endpoints in the order in which to try them.
    fn endpoints(&self, peer: PeerId) -> Vec<Endpoint> {
        match self.row(peer) {
            Some(row) => self.reached().in_order(peer, row.all_endpoints(), self.clock.mono()),
            // A peer that was just removed must still be told of its removal, so use the endpoint at which it last responded.
            None => self.reached().endpoint(peer).into_iter().collect(),
        }
    }

    fn is_trusted(&self, peer: PeerId) -> bool {
        peers::is_trusted(&self.store, peer)
    }

    async fn dial_endpoint(&self, endpoint: &Endpoint) -> io::Result<BoxStream> {
        Ok(self.client.connect(endpoint).await.map_err(io::Error::other)?.stream)
    }

    /// Connects over a reverse connection or via a relay.
    async fn dial_around(self: &Arc<Self>, peer: PeerId) -> io::Result<(BoxStream, Detour)> {
        let (connection, detour) = self.connect_around(peer, Purpose::Request).await.map_err(io::Error::other)?;
        Ok((connection.stream, detour))
    }

    /// Opens a spare reverse connection, and returns whether the peer used it in time.
    async fn open_reverse(&self, peer: PeerId, within: Duration) -> io::Result<bool> {
        let identity = self.local.identity().ok_or(io::ErrorKind::NotConnected)?;
        let connection = self.connect_to_endpoint(peer, false).await.map_err(io::Error::other)?;
        let request = PeerRequest::post(REVERSE_PATH, "");
        let mut stream =
            self.client.switch(Some((&identity, peer)), connection, &request).await.map_err(io::Error::other)?;
        stream.write_all(&[READY]).await?;
        self.serve_dialled(stream, within).await.map_err(io::Error::other)
    }

    /// Opens a connection that the peer joins to one of its engines.
    async fn open_datagrams(self: Arc<Self>, peer: PeerId, port: DatagramPort) -> io::Result<BoxStream> {
        let request = PeerRequest::post(DATAGRAMS_PATH, serde_json::to_vec(&Datagrams { port })?);
        let opened = async { self.switch(peer, self.open_connection(peer, Purpose::Request).await?, request).await };
        let mut stream = opened.await.map_err(io::Error::other)?;
        self.meter.count(peer, &mut stream);
        Ok(stream)
    }

    /// Waits until the peer's link has replaced its channel, without keeping the agent alive.
    async fn channel_replaced(self: Arc<Self>, peer: PeerId) {
        let link = self.link(peer);
        drop(self);
        let Some(link) = link else { return std::future::pending().await };
        let other_than =
            |old| link.until(move |state| state.machine.chosen().map(|(id, _)| id).filter(|id| Some(*id) != old));
        other_than(Some(other_than(None).await)).await;
    }
}
