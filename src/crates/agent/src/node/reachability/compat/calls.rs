//! Sends signed requests in plain HTTP, each on a connection of its own.

use crate::node::reachability::{
    Reachability,
    calls::unreachable,
    peer_client::{CallError, Connection, PeerAnswer, Via},
    relay::Purpose,
};
use arctic_cluster::membership::Detour;
use arctic_core::model::{PeerId, Refused};
use arctic_host::race::first;
use std::{sync::Arc, time::Duration};
use tokio::time::timeout;

/// How long one relay is asked alone.
const RELAY_HEAD_START: Duration = Duration::from_millis(250);
const RELAY_TIMEOUT: Duration = Duration::from_secs(5);

impl Reachability {
    /// Sends a request to a peer over the first path that reaches it. If the request may change something at the peer
    /// (`changes`), it is not repeated over another path once it may have arrived.
    pub async fn ask_in_plain_http<T, F>(
        self: &Arc<Self>,
        peer: PeerId,
        changes: bool,
        ask: impl Fn(Via) -> F,
    ) -> Result<(PeerAnswer, T), Refused>
    where
        F: Future<Output = Result<(PeerAnswer, T), CallError>>,
    {
        let endpoints = match self.store.read(|v| v.peer(peer))? {
            Some(row) => row.all_endpoints(),
            None => self.reached().endpoint(peer).into_iter().collect(),
        };
        let (mut reason, mut sent) = ("no endpoint is known".to_owned(), false);
        let clock = &self.clock;
        if !self.reached().is_called_around(peer, clock.mono()) {
            let endpoints = self.reached().in_order(peer, endpoints, clock.mono());
            for endpoint in endpoints {
                let answered = async { ask(Via::Plain(self.client().connect(&endpoint).await?)).await };
                match answered.await {
                    Ok((answer, rest)) => {
                        self.reached().handle_answer(peer, endpoint, answer.round_trip, clock.mono());
                        self.note_call_back(peer, &answer);
                        return Ok((answer, rest));
                    }
                    Err(e) => {
                        sent = changes && e.may_have_been_sent();
                        reason = format!("{endpoint}: {e}");
                        if sent {
                            break;
                        }
                    }
                }
            }
            if !sent {
                self.reached().handle_silence(peer, clock.mono());
            }
        }
        if !sent && let Ok((connection, detour)) = self.connect_around(peer, Purpose::Call).await {
            match ask(Via::Plain(connection)).await {
                Ok((answer, rest)) => {
                    self.reached().handle_detour(peer, Some((detour, Some(answer.round_trip))));
                    self.note_call_back(peer, &answer);
                    return Ok((answer, rest));
                }
                Err(e) => {
                    sent = changes && e.may_have_been_sent();
                    reason = e.to_string();
                }
            }
        }
        self.reached().handle_detour(peer, None);
        Err(unreachable(peer, &reason, sent))
    }

    /// Connects to a peer without a relay.
    pub async fn connect_near(&self, peer: PeerId) -> Result<Connection, CallError> {
        let is_around = self.reached().is_called_around(peer, self.clock.mono());
        if is_around && let Some(stream) = self.take_reverse(peer).await {
            return Ok(Connection::to(peer, stream));
        }
        match self.connect_to_endpoint(peer, false).await {
            Err(e) if !is_around => self.take_reverse(peer).await.map(|stream| Connection::to(peer, stream)).ok_or(e),
            connected => connected,
        }
    }

    /// Connects to a peer that responds at none of its endpoints, over a reverse connection or via a relay.
    pub async fn connect_around(
        self: &Arc<Self>,
        peer: PeerId,
        purpose: Purpose,
    ) -> Result<(Connection, Detour), CallError> {
        if let Some(stream) = self.take_reverse(peer).await {
            return Ok((Connection::to(peer, stream), Detour::Reverse));
        }
        let via = |relay| {
            let this = self.clone();
            async move { Ok((Connection::to(peer, this.connect_via(relay, peer, purpose).await?), Detour::Relay(relay))) }
        };
        let relayed = timeout(RELAY_TIMEOUT, first(self.relays_to(peer), RELAY_HEAD_START, via)).await;
        let no_relay = || CallError::Io(std::io::Error::other("no healthy member can relay to the peer"));
        relayed.map_err(|_| CallError::Timeout)?.unwrap_or_else(|| Err(no_relay()))
    }
}
