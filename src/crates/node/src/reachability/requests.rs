//! Sends requests to other peers, on the channel that their link has chosen.

use super::{
    Reachability,
    link::{Need, PeerLink},
    peer_client::{PeerAnswer, PeerRequest, RequestError, Via},
};
use crate::state::not_bootstrapped;
use arctic_cluster::link::ChannelPath;
use arctic_core::{
    model::{Code, Mono, PeerId, Refused},
    wire::request::OnBehalf,
};
use bytes::Bytes;
use serde_json::json;
use std::{io, sync::Arc, time::Duration};
use tokio::sync::mpsc;

/// The hint in the error for a request to a peer that was sent but got no response.
pub const MAYBE_DONE_HINT: &str = "the request may have taken effect; check before you repeat it";

const NO_LINK: &str = "it is not trusted";

/// The most channels that one request tries. It may need several, because an address change breaks both directions' channels.
const CHANNELS_TRIED_MAX: usize = 4;

/// Returns the error for a request that got no response. `sent` says whether the peer may have acted on it.
pub(super) fn unreachable(peer: PeerId, reason: &dyn std::fmt::Display, sent: bool) -> Refused {
    let refused = Refused::new(Code::PeerUnreachable, format!("peer {peer} cannot be reached: {reason}"))
        .with_details(json!({ "sent": sent }));
    if sent { refused.with_hint(MAYBE_DONE_HINT) } else { refused }
}

fn without_link(peer: PeerId) -> Refused {
    unreachable(peer, &NO_LINK, false)
}

impl Reachability {
    /// Sends a request to a trusted peer. If there is no response, `details.sent` in the error says whether the peer may
    /// have acted on the request.
    pub async fn send_request(
        self: &Arc<Self>,
        peer: PeerId,
        request: &PeerRequest,
        who: Option<&OnBehalf>,
    ) -> Result<PeerAnswer, Refused> {
        self.check_trust(peer)?;
        let identity = self.local.identity().ok_or_else(not_bootstrapped)?;
        let ask = async |via| Ok((self.client.send_as(&identity, peer, via, request, who).await?, ()));
        let link = self.link(peer).ok_or_else(|| without_link(peer))?;
        let asked = ask_on(&link, Need::Confirmed, true, ask).await;
        asked.map(|(answer, ())| answer)
    }

    /// Sends a request like [`Self::send_request`], and returns the response as a stream.
    pub async fn open_stream(
        self: &Arc<Self>,
        peer: PeerId,
        request: &PeerRequest,
        who: &OnBehalf,
    ) -> Result<(PeerAnswer, mpsc::Receiver<Bytes>), Refused> {
        self.check_trust(peer)?;
        let identity = self.local.identity().ok_or_else(not_bootstrapped)?;
        let ask = |via| self.client.open_as(&identity, peer, via, request, Some(who));
        let link = self.link(peer).ok_or_else(|| without_link(peer))?;
        ask_on(&link, Need::Confirmed, false, ask).await
    }

    /// Probes the peer's API, and returns the RTT and the endpoint that responded.
    pub(crate) async fn probe_api(&self, peer: PeerId) -> io::Result<(Duration, String)> {
        self.link(peer).ok_or_else(|| io::Error::other(NO_LINK))?.probe().await
    }

    fn check_trust(&self, peer: PeerId) -> Result<(), Refused> {
        if let Some(row) = self.store.read(|v| v.peer(peer))?.filter(|row| row.trusted) {
            return row.check_version();
        }
        let refused = Refused::new(Code::PeerUnreachable, format!("peer {peer} is not trusted"));
        Err(refused.with_details(json!({ "sent": false })))
    }

    /// Sends a gossip request on `link`. Gossip copes with a lost request, so no probe precedes it. It also reaches a peer that
    /// was just removed.
    pub async fn gossip(
        self: &Arc<Self>,
        peer: PeerId,
        link: Option<&PeerLink>,
        need: Need,
        request: &PeerRequest,
    ) -> Result<PeerAnswer, Refused> {
        let identity = self.local.identity().ok_or_else(not_bootstrapped)?;
        let ask = async |via| Ok((self.client.send_as(&identity, peer, via, request, None).await?, ()));
        let link = link.ok_or_else(|| without_link(peer))?;
        let asked = ask_on(link, need, true, ask).await;
        asked.map(|(answer, ())| answer)
    }
}

impl PeerLink {
    /// Probes the peer. Returns the RTT, and the endpoint at which TCP reaches it or else the kind of path.
    pub async fn probe(&self) -> io::Result<(Duration, String)> {
        self.channel(Need::Confirmed).await?;
        let place = self.read(|state| match (state.machine.chosen(), state.machine.for_requests()) {
            (Some((_, ChannelPath::Endpoint(endpoint))), _) => endpoint.to_string(),
            (_, Some((_, ChannelPath::Reverse))) => "reverse".to_owned(),
            (_, Some((_, ChannelPath::Relay(_)))) => "relay".to_owned(),
            _ => "session".to_owned(),
        });
        Ok((self.read(|state| state.machine.round_trip()).unwrap_or_default(), place))
    }
}

/// Sends a request on a link. `changes` says whether the request may change something at the peer.
async fn ask_on<T, F>(
    link: &PeerLink,
    need: Need,
    changes: bool,
    ask: impl Fn(Via) -> F,
) -> Result<(PeerAnswer, T), Refused>
where
    F: Future<Output = Result<(PeerAnswer, T), RequestError>>,
{
    let mut channels_tried = 0;
    loop {
        channels_tried += 1;
        let may_move = channels_tried < CHANNELS_TRIED_MAX;
        let chosen = link.channel(need).await.map_err(|e| unreachable(link.peer, &e, false))?;
        link.update(|state, now| state.machine.handle_sent(chosen.id, now));
        let replaced = link.until(|state| {
            state.machine.channel_for(need, Mono::default()).filter(|(id, _)| *id != chosen.id).map(drop)
        });
        let outcome = tokio::select! {
            biased;
            outcome = ask(Via::Channel(chosen.channel.requests)) => outcome,
            // Gossip is safe to repeat, so resend it on the new channel instead of waiting for a timeout on the dead one.
            () = replaced, if may_move && need != Need::Confirmed => continue,
        };
        match outcome {
            // The channel ended before the request was sent, so it is safe to retry on another channel.
            Err(RequestError::Io(_)) if may_move => {
                link.update(|state, now| state.close(chosen.id, now));
            }
            Err(e) => return Err(unreachable(link.peer, &e, changes && e.may_have_been_sent())),
            Ok(answered) => return Ok(answered),
        }
    }
}
