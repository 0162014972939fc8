//! Carries rosters between anchors and their followers, and tells the links with which peers to stay in contact.

use super::GossipDriver;
use crate::{
    reachability::{link::Need, peer_client::PeerRequest},
    state::not_bootstrapped,
};
use arctic_cluster::gossip::{Roster, RosterNote};
use arctic_core::model::{Code, PeerId, Refused};
use hyper::header::{HeaderMap, HeaderName, HeaderValue};
use serde::{Deserialize, Serialize};
use serde_json::json;

#[derive(Serialize, Deserialize)]
struct RosterRequest {
    known_version: u64,
}

impl GossipDriver {
    pub(super) fn review_contacts(&self) {
        let (can_dial, distances) = (self.reachability.links.can_dial(), self.reachability.links.distances());
        let contacts = self.member.with(|member, now| {
            member.gossip.set_distances(distances);
            member.gossip.review_contacts(can_dial, now).clone()
        });
        self.reachability.set_contacts(contacts.unwrap_or_default());
    }

    /// Returns the roster header to attach to a heartbeat for `peer`, or to the response to its heartbeat.
    pub fn roster_note(&self, peer: PeerId) -> Option<(HeaderName, HeaderValue)> {
        let note = self.member.with(|member, _| member.gossip.roster_note(peer))?;
        Some((HeaderName::from_static(RosterNote::HEADER), note.to_string().try_into().ok()?))
    }

    pub fn take_roster_note(&self, peer: PeerId, headers: &HeaderMap) {
        if let Some(note) = headers.get(RosterNote::HEADER).and_then(|text| text.to_str().ok()?.parse().ok()) {
            self.member.with(|member, now| member.gossip.handle_roster_note(peer, note, now));
            self.member.wake_driver();
        }
    }

    /// Handles `POST /v1/gossip/roster`.
    pub fn serve_roster(&self, follower: PeerId, body: &[u8]) -> Result<Vec<u8>, Refused> {
        let malformed = |_| Refused::new(Code::InvalidRequest, "the request for the roster is malformed");
        let RosterRequest { known_version } = serde_json::from_slice(body).map_err(malformed)?;
        let served = self.member.with(|member, now| {
            let roster = serde_json::to_vec(&member.gossip.serve_roster(follower, known_version, now))
                .map_err(Refused::internal)?;
            // The request is tiny, so the response counts against the caller's quota.
            member.gossip.handle_arrival(follower, roster.len(), now)?;
            Ok(roster)
        });
        served.ok_or_else(not_bootstrapped)?
    }

    pub(super) async fn fetch_roster(&self, anchor: PeerId, known_version: u64) {
        let fetching = async {
            let (link, request) = (
                self.reachability.link(anchor)?,
                PeerRequest::post(Roster::PATH, json!(RosterRequest { known_version }).to_string()),
            );
            let answer = self.reachability.gossip(anchor, Some(&link), Need::Heartbeat, &request).await.ok()?;
            serde_json::from_slice(&answer.body).ok()
        };
        let roster: Option<Roster> = fetching.await;
        if roster.is_none() {
            tracing::debug!(%anchor, "cannot fetch an anchor's roster");
        }
        self.member.with(|member, now| member.gossip.handle_roster(anchor, roster, now));
    }
}
