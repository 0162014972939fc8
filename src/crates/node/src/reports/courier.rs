//! Keeps every administrator supplied with the latest version of a message, and sends nothing while they all have it.

use crate::{
    reachability::{Reachability, link::Need, peer_client::PeerRequest},
    state::SharedMember,
};
use arctic_cluster::membership::PeerRow;
use arctic_core::model::{Mono, PeerId};
use bytes::Bytes;
use serde_json::Value;
use std::{
    cell::LazyCell,
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};
use tokio::task::JoinSet;

const IN_FLIGHT_MAX: usize = 64;
const RETRY_FIRST: Duration = Duration::from_secs(5);
const RETRY_LONGEST: Duration = Duration::from_secs(10 * 60);

pub(crate) struct Courier {
    path: &'static str,
    member: Arc<SharedMember>,
    reachability: Arc<Reachability>,
    recipients: BTreeMap<PeerId, Recipient>,
    in_flight: BTreeSet<PeerId>,
    requests: JoinSet<(PeerId, Option<u16>)>,
}

/// The delivery state for one administrator. It is reset when that agent restarts or becomes unhealthy.
#[derive(Default)]
struct Recipient {
    instance: String,
    sent: Option<u64>,
    failures: u32,
    retry_at: Mono,
}

impl Courier {
    pub(crate) fn new(path: &'static str, member: &Arc<SharedMember>, reachability: &Arc<Reachability>) -> Self {
        let (recipients, in_flight, requests) = Default::default();
        Self { path, member: member.clone(), reachability: reachability.clone(), recipients, in_flight, requests }
    }

    /// Starts a request to each administrator among `peers` that lacks `version`. It never waits for one.
    pub(crate) fn deliver(&mut self, now: Mono, peers: &[PeerRow], version: u64, message: impl FnOnce() -> Value) {
        self.collect_responses(now);
        let body = LazyCell::new(|| Bytes::from(message().to_string()));
        let mut before = std::mem::take(&mut self.recipients);
        for row in peers.iter().filter(|row| !row.peer_id.is_restricted()) {
            let peer = row.peer_id;
            let Some(instance) = self.instance_of(row) else { continue };
            let known = before.remove(&peer).filter(|known| known.instance == instance);
            let recipient = known.unwrap_or(Recipient { instance, ..Recipient::default() });
            let recipient = self.recipients.entry(peer).or_insert(recipient);
            let is_due = recipient.sent != Some(version) && recipient.retry_at <= now;
            if is_due
                && self.requests.len() < IN_FLIGHT_MAX
                && let Some(link) = self.reachability.link(peer)
                && self.in_flight.insert(peer)
            {
                recipient.sent = Some(version);
                let need = if self.reachability.contact(peer).is_kept() { Need::Any } else { Need::Heartbeat };
                let (reachability, request) =
                    (self.reachability.clone(), PeerRequest::post(self.path, (*body).clone()));
                self.requests.spawn(async move {
                    (
                        peer,
                        reachability.gossip(peer, Some(&link), need, &request).await.ok().map(|answer| answer.status),
                    )
                });
            }
        }
    }

    /// Returns the running instance of an administrator, or `None` if it is to get no message now.
    fn instance_of(&self, peer: &PeerRow) -> Option<String> {
        // A refused peer is never heard. It gets the report all the same, because its `status` then says why it is refused.
        if peer.is_too_old() {
            return Some(String::new());
        }
        let heard = self.member.status_and_view(peer.peer_id).1?.heard?;
        self.member.is_healthy(peer.peer_id).then_some(heard.instance)
    }

    fn collect_responses(&mut self, now: Mono) {
        while let Some(Ok((peer, status))) = self.requests.try_join_next() {
            self.in_flight.remove(&peer);
            let Some(recipient) = self.recipients.get_mut(&peer) else { continue };
            match status {
                Some(204) => recipient.failures = 0,
                _ => {
                    tracing::debug!(%peer, path = self.path, status, "an administrator did not take a message");
                    let pause = RETRY_FIRST.saturating_mul(2u32.saturating_pow(recipient.failures) - 1);
                    recipient.retry_at = now + pause.min(RETRY_LONGEST);
                    (recipient.sent, recipient.failures) = (None, recipient.failures + 1);
                }
            }
        }
    }
}
