//! Shortens the heartbeats of an idle cluster (cluster.md §6). A heartbeat usually differs from the last one only in its time, so
//! only its fingerprint is sent. The gossip state machine always sees full heartbeats.

use super::GossipDriver;
use crate::reachability::{
    link::{Need, PeerLink},
    peer_client::{PeerAnswer, PeerRequest},
};
use arctic_core::{
    model::{Code, PeerId, Refused, UnixTime, hex},
    wire::{
        channel::HEADER_UNCHANGED,
        gossip::{Facts, Heartbeat, Op, Reply, Request},
        request::HEADER_TIMESTAMP,
    },
};
use hyper::header::{HeaderName, HeaderValue};
use sha2::{Digest, Sha256};

/// Returns 128 bits that identify everything in a heartbeat except its time.
fn fingerprint(heartbeat: &Heartbeat) -> String {
    hex(&Sha256::digest(Request::Heartbeat(at(heartbeat.clone(), UnixTime::default())).encode())[..16])
}

fn at(heartbeat: Heartbeat, time: UnixTime) -> Heartbeat {
    Heartbeat { facts: Facts { time, ..heartbeat.facts }, ..heartbeat }
}

impl GossipDriver {
    /// Returns the heartbeat that a peer would send if nothing had changed since it was last heard.
    fn expected_heartbeat(&self, peer: PeerId) -> Option<Heartbeat> {
        let view = self.member.with(|member, _| member.gossip.peer_view(peer))??;
        Some(Heartbeat { facts: view.heard?, digests: view.registries?, stopping: false })
    }

    /// Sends `heartbeat` as a fingerprint if possible, or else as the request `whole`. The result is always the full response.
    pub(super) async fn send_heartbeat(
        &self,
        link: &PeerLink,
        heartbeat: &Heartbeat,
        whole: &PeerRequest,
    ) -> Result<PeerAnswer, Refused> {
        let send = async |request: &PeerRequest| {
            let mut request = request.clone();
            request.passed_on.extend(self.roster_note(link.peer));
            let answer = self.reachability.gossip(link.peer, Some(link), Need::Heartbeat, &request).await?;
            self.take_roster_note(link.peer, &answer.headers);
            Ok(answer)
        };
        let expected = self.expected_heartbeat(link.peer);
        let Some(expected) = expected.filter(|theirs| theirs.digests == heartbeat.digests) else {
            return send(whole).await;
        };
        let mut short = PeerRequest::post(Op::Heartbeat.path(), "");
        let fingerprints = format!("{} {}", fingerprint(heartbeat), fingerprint(&expected));
        let fingerprints = HeaderValue::try_from(fingerprints).map_err(Refused::internal)?;
        short.passed_on.push((HeaderName::from_static(HEADER_UNCHANGED), fingerprints));
        let answer = send(&short).await?;
        let time = answer.headers.get(HEADER_TIMESTAMP).and_then(|text| text.to_str().ok()?.parse().ok());
        match (answer.status, time) {
            (204, Some(time)) => {
                // Record the peer's clock. Only one of two idle peers sends heartbeats, so there may be no other sample.
                self.health.note_clock(link.peer, UnixTime::from_ms(time), self.env.clock.unix());
                link.update(|state, _| state.machine.handle_round_trip(answer.round_trip));
                let body = Reply::Heartbeat(at(expected, UnixTime::from_ms(time))).encode().into();
                Ok(PeerAnswer { status: 200, body, ..answer })
            }
            // Send the full heartbeat. The peer does not know the fingerprint, or must sign its refusal over the full request.
            (409, _) => send(whole).await,
            _ => Ok(answer),
        }
    }

    /// Handles a heartbeat that consists of the fingerprints of the caller's heartbeat and of the expected response.
    /// Returns `None` if the response is as expected.
    pub async fn unchanged_heartbeat(
        &self,
        from: PeerId,
        fingerprints: &str,
        time: UnixTime,
    ) -> Result<Option<Vec<u8>>, Refused> {
        let (theirs, ours) = fingerprints.split_once(' ').unwrap_or_default();
        let heartbeat = self.expected_heartbeat(from).filter(|expected| fingerprint(expected) == theirs);
        let unknown = || Refused::new(Code::Conflict, "this agent does not know that heartbeat; send it whole");
        let request = Request::Heartbeat(at(heartbeat.ok_or_else(unknown)?, time));
        let response = self.gossip_message(from, Op::Heartbeat, &request.encode()).await?;
        match Reply::decode(Op::Heartbeat, &response) {
            Ok(Reply::Heartbeat(own)) if fingerprint(&own) == ours => {
                self.member.with(|member, now| member.gossip.handle_unchanged(from, now));
                Ok(None)
            }
            _ => Ok(Some(response)),
        }
    }
}
