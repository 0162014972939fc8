//! Sends signed requests to other peers, over whichever path reaches them.

use super::{
    Reachability,
    peer_client::{CallError, Connection, PeerAnswer, PeerCall},
};
use crate::node::state::not_bootstrapped;
use arctic_core::{
    model::{Code, PeerId, Refused},
    wire::request::OnBehalf,
};
use bytes::Bytes;
use serde_json::json;
use std::sync::Arc;
use tokio::sync::mpsc;

/// The hint in the error for a request to a peer that was sent but got no response.
pub const MAYBE_DONE_HINT: &str = "the request may have taken effect; check before you repeat it";

impl Reachability {
    /// Sends a signed request to a trusted peer. The peer's endpoints are tried in order, and then a reverse connection
    /// or a relay. Once the request may have reached the peer, no further path is tried. If there is no response,
    /// `details.sent` in the error says whether the peer may have acted on the request.
    pub async fn call_peer(
        self: &Arc<Self>,
        peer: PeerId,
        call: &PeerCall,
        who: Option<&OnBehalf>,
    ) -> Result<PeerAnswer, Refused> {
        self.check_trust(peer)?;
        self.call_member(peer, call, who).await
    }

    /// Sends a signed request like [`Self::call_peer`], and returns the response as a stream.
    pub async fn open_stream(
        self: &Arc<Self>,
        peer: PeerId,
        call: &PeerCall,
        who: &OnBehalf,
    ) -> Result<(PeerAnswer, mpsc::Receiver<Bytes>), Refused> {
        self.check_trust(peer)?;
        let identity = self.local.identity().ok_or_else(not_bootstrapped)?;
        let ask = |connection| self.client().open_signed(&identity, peer, connection, call, Some(who));
        self.ask_member(peer, false, ask).await
    }

    fn check_trust(&self, peer: PeerId) -> Result<(), Refused> {
        if self.store.read(|v| v.peer(peer))?.is_some_and(|p| p.trusted) {
            return Ok(());
        }
        let refused = Refused::new(Code::PeerUnreachable, format!("peer {peer} is not trusted"));
        Err(refused.with_details(json!({ "sent": false })))
    }

    /// Sends a signed request like [`Self::call_peer`], but can also reach a peer that was just removed, as long as its
    /// last endpoint is still known.
    pub async fn call_member(
        self: &Arc<Self>,
        peer: PeerId,
        call: &PeerCall,
        who: Option<&OnBehalf>,
    ) -> Result<PeerAnswer, Refused> {
        let identity = self.local.identity().ok_or_else(not_bootstrapped)?;
        let ask = async |connection| Ok((self.client().call_signed(&identity, peer, connection, call, who).await?, ()));
        self.ask_member(peer, true, ask).await.map(|(answer, ())| answer)
    }

    /// Sends a request to a peer over the first path that reaches it. If the request may change something at the peer
    /// (`changes`), it is not repeated over another path once it may have arrived.
    async fn ask_member<T, F>(
        self: &Arc<Self>,
        peer: PeerId,
        changes: bool,
        ask: impl Fn(Connection) -> F,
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
                let answered = async { ask(self.client().connect(&endpoint).await?).await };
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
        if !sent && let Ok((connection, detour)) = self.connect_around(peer).await {
            match ask(connection).await {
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
        let refused = Refused::new(Code::PeerUnreachable, format!("peer {peer} cannot be reached: {reason}"))
            .with_details(json!({ "sent": sent }));
        Err(if sent { refused.with_hint(MAYBE_DONE_HINT) } else { refused })
    }
}
