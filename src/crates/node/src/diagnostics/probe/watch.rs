//! Lets a target peer watch what its firewall does to another peer's test (api.md §2).
//!
//! The source peer asks it to begin, sends the test connection or datagrams, and then asks for the result. The target peer only
//! counts, so it sends nothing that its policy and firewall have not already let pass.

use super::{DIAL_STEPS, ProbeRunner, Running, Step};
use crate::reachability::peer_client::PeerRequest;
use arctic_core::{
    model::{Code, Destination, PeerId, Refused, ServiceId, lock},
    wire::ip::{TCP, UDP},
};
use arctic_host::kernel::{Blockage, Hook, Leg, Milestone, Trace, Watched};
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use std::{net::SocketAddr, sync::Arc, time::Duration};
use tokio::{sync::OwnedSemaphorePermit, time::sleep};

pub const WATCH_PATH: &str = "/v1/gossip/watch";
/// How long a watch waits for the request for its result. It outlasts the test of an unresponsive server.
const WATCH_MAX: Duration = Duration::from_secs(25);
/// The most watches of all peers and of one. They leave tables for the tests of this host, and of other peers.
pub(super) const WATCHES_MAX: usize = 6;
const WATCHES_PER_PEER: usize = 4;
const BEGIN_WITHIN: Duration = Duration::from_secs(4);
/// A hub tests the rest of the way before it responds.
const END_WITHIN: Duration = Duration::from_secs(16);

#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
#[serde(tag = "step", rename_all = "snake_case")]
pub enum WatchRequest {
    Begin(Watching),
    End {
        port: u16,
        passage: Passage,
        /// How many more hubs may go on with the test.
        hubs_left: u8,
    },
}

/// The probe that a target peer is to watch.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub struct Watching {
    pub service: ServiceId,
    pub protocol: u8,
    pub client: SocketAddr,
    pub dest: SocketAddr,
}

/// What the source peer has seen of its test. It selects the counts that matter, because other traffic may pass them too.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Passage {
    Answered,
    /// The target peer has said that its firewall refuses the TCP connection.
    Forbidden,
    Failed,
}

pub(super) struct Watch {
    of: Watching,
    running: Running,
    _slot: OwnedSemaphorePermit,
}

/// Why a target peer has not watched a probe.
#[derive(Debug, thiserror::Error)]
pub enum Unwatched {
    #[error("{0}")]
    Unreachable(String),
    #[error("{0}")]
    Refused(String),
}

/// What a target peer has seen of a probe.
pub struct Sighting {
    pub of: Watching,
    pub blockage: Option<Blockage>,
    /// Whether a datagram has passed the firewall.
    pub was_delivered: bool,
    /// Whether the firewall has accepted a connection on a way that the proxy cannot take.
    pub was_steered: bool,
    /// Whether the probe has continued through one of this host's own services.
    pub went_on: bool,
}

impl ProbeRunner {
    /// Sends a request about a watch to a target peer.
    pub async fn ask<T: DeserializeOwned>(&self, target: PeerId, request: WatchRequest) -> Result<T, Unwatched> {
        let answer_timeout = if matches!(request, WatchRequest::Begin(_)) { BEGIN_WITHIN } else { END_WITHIN };
        let outgoing =
            PeerRequest { answer_timeout, ..PeerRequest::post(WATCH_PATH, serde_json::json!(request).to_string()) };
        self.request(target, &outgoing).await
    }

    pub async fn request<T: DeserializeOwned>(&self, target: PeerId, outgoing: &PeerRequest) -> Result<T, Unwatched> {
        let sending =
            tokio::time::timeout(outgoing.answer_timeout, self.reachability.send_request(target, outgoing, None));
        let answer = sending.await.map_err(|_| Unwatched::Unreachable("it has not responded in time".to_owned()))?;
        let answer = answer.map_err(|refused| Unwatched::Unreachable(refused.text))?;
        let body: serde_json::Value = serde_json::from_slice(&answer.body).unwrap_or_default();
        let read = match answer.status {
            200 => serde_json::from_value(body).map_err(|e| format!("its response is malformed: {e}")),
            status => {
                Err(body["error"].as_str().map_or(format!("it has responded with HTTP status {status}"), str::to_owned))
            }
        };
        read.map_err(Unwatched::Refused)
    }

    /// Begins to watch a peer's probe, unless this host would not deliver it anyway.
    pub async fn begin_watch(self: &Arc<Self>, peer: PeerId, of: Watching) -> Result<(), Refused> {
        let Watching { service, protocol, client, dest } = of;
        let forwarding = self.engines.forwarding.borrow().clone();
        let to = Destination { protocol, ..Destination::tcp(dest) };
        if ![TCP, UDP].contains(&protocol)
            || forwarding.services.get(&service).is_none_or(|known| known.source != peer)
            || forwarding.check_delivery(peer, Some(client.ip()), to).is_err()
        {
            return Ok(());
        }
        let has_room = lock(&self.watches).keys().filter(|(of, _)| *of == peer).count() < WATCHES_PER_PEER;
        let slot = self.watch_slots.clone().try_acquire_owned().ok().filter(|_| has_room);
        let slot = slot.ok_or_else(|| Refused::new(Code::Conflict, "too many tests are running at once"))?;
        let starting = self.start(|chains, device| Trace::at_target(chains, device, protocol, client.port(), dest));
        let Some(running) = starting.await.map_err(|e| Refused::new(Code::Conflict, e.to_string()))? else {
            return Ok(());
        };
        let (key, runner) = ((peer, client.port()), self.clone());
        drop(lock(&self.watches).insert(key, Arc::new(Watch { of, running, _slot: slot })));
        tokio::spawn(async move {
            sleep(WATCH_MAX).await;
            let forgotten = lock(&runner.watches).remove(&key);
            if let Some(watch) = forgotten {
                watch.running.tracer.close().await;
            }
        });
        Ok(())
    }

    /// Ends a watch. Returns `None` if there is none.
    pub async fn end_watch(&self, peer: PeerId, port: u16, passage: Passage) -> Result<Option<Sighting>, Refused> {
        let Some(watch) = lock(&self.watches).remove(&(peer, port)) else { return Ok(None) };
        let Watch { of, running, .. } = &*watch;
        let counts = running.tracer.read().await;
        running.tracer.close().await;
        self.doctor.note_drops().await;
        let counts = counts.map_err(|e| Refused::new(Code::Conflict, e.to_string()))?;
        let has_reached = |milestone| Trace::reached(&counts, milestone) > 0;
        let was_delivered =
            [Milestone::Forwarded, Milestone::Delivered, Milestone::IntoTunnel].into_iter().any(has_reached);
        let was_steered = passage == Passage::Forbidden && was_delivered && self.doctor.has_seen_steering();

        let request = (Watched::Request, &Hook::ALL[..], Leg::OutOfTunnel);
        let steps: &[Step<'_>] = match (passage, of.protocol) {
            (Passage::Answered, _) => &[],
            (Passage::Forbidden, _) => &[request],
            (Passage::Failed, TCP) => &DIAL_STEPS,
            (Passage::Failed, _) => &[request, (Watched::Reply, &Hook::ALL, Leg::ReplyIntoTunnel)],
        };
        let blockage = running.blockage(&counts, steps).filter(|_| !was_steered);
        if let Some(blockage) = &blockage {
            self.doctor.note_dropped_probe(of.protocol, blockage).await;
        }
        let forwarding = self.engines.forwarding.borrow().clone();
        let is_hub = forwarding.passes_on(peer, of.dest.ip());
        // A hub's own SYN-ACK may have come early, so only a datagram's reply shows that the server was reached.
        let went_on = match of.protocol {
            TCP if !forwarding.asks_firewall => Trace::has_entered(&counts, Watched::Dial, Hook::Output),
            TCP => has_reached(Milestone::Onward),
            _ => passage != Passage::Answered && has_reached(Milestone::Onward),
        };
        Ok(Some(Sighting { of: *of, blockage, was_delivered, was_steered, went_on: is_hub && went_on }))
    }
}
