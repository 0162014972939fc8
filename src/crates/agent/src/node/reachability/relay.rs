//! Ways to a peer beside its endpoints (cluster.md §12): by a connection that it keeps open, or through a member that
//! reaches it. Who is relayed for proves itself to the far end; the relay only passes bytes on.

use super::{
    Reachability,
    peer_client::{CallError, Connection, PeerCall},
};
use crate::node::state::{not_bootstrapped, peers};
use arctic_cluster::membership::Detour;
use arctic_core::{
    model::{Code, PeerId, Refused},
    wire::detour::{HEADER_FOR_CALL, RELAY_PATH, Relay},
};
use arctic_host::{env::BoxStream, race::first};
use hyper::{
    header::{HeaderName, HeaderValue},
    upgrade::OnUpgrade,
};
use hyper_util::rt::TokioIo;
use std::{io, sync::Arc, time::Duration};
use tokio::{
    io::copy_bidirectional_with_sizes,
    sync::{OwnedSemaphorePermit, Semaphore},
    time::timeout,
};

/// Members that are asked to lead to a peer.
const RELAYS_TRIED_MAX: usize = 3;
/// So long one is asked alone.
const RELAY_HEAD_START: Duration = Duration::from_millis(250);
const LED_WITHIN: Duration = Duration::from_secs(5);
const RELAYED_MAX: usize = 4096;
/// Further connections that only calls between agents get, so that the flows of clients cannot cut two members off.
const RESERVED_FOR_CALLS: usize = 1024;
const BUFFER_BYTES: usize = 128 << 10;
const SWITCH_WITHIN: Duration = Duration::from_secs(5);

/// Connections that this host passes on.
pub struct Relayed {
    shared: Arc<Semaphore>,
    reserved: Arc<Semaphore>,
}

/// What a connection to a peer is for.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Purpose {
    Call,
    Flow,
}

impl Relayed {
    fn take(&self, purpose: Purpose) -> Result<OwnedSemaphorePermit, Refused> {
        let place = match self.shared.clone().try_acquire_owned() {
            Err(_) if purpose == Purpose::Call => self.reserved.clone().try_acquire_owned(),
            place => place,
        };
        place.map_err(|_| Refused::new(Code::RateLimited, "this relay has reached its connection limit"))
    }
}

impl Default for Relayed {
    fn default() -> Self {
        Self { shared: Arc::new(Semaphore::new(RELAYED_MAX)), reserved: Arc::new(Semaphore::new(RESERVED_FOR_CALLS)) }
    }
}

impl Reachability {
    /// By the first endpoint that takes it. `is_plain`: by a connection as applications have it.
    pub async fn connect_to_endpoint(&self, peer: PeerId, is_plain: bool) -> Result<Connection, CallError> {
        let endpoints = self.store.read(|v| v.peer(peer)).ok().flatten().map(|row| row.all_endpoints());
        let endpoints = self.reached().in_order(peer, endpoints.unwrap_or_default(), self.clock.mono());
        let mut last = CallError::NoSuchHost;
        for endpoint in endpoints {
            let client = self.client();
            let connected =
                if is_plain { client.connect_plainly(&endpoint).await } else { client.connect(&endpoint).await };
            match connected {
                Ok(connection) => return Ok(connection),
                Err(e) => last = e,
            }
        }
        Err(last)
    }

    /// Not through another member.
    async fn connect_near(&self, peer: PeerId) -> Result<Connection, CallError> {
        let is_around = self.reached().is_called_around(peer, self.clock.mono());
        if is_around && let Some(stream) = self.take_reverse(peer).await {
            return Ok(Connection::to(peer, stream));
        }
        match self.connect_to_endpoint(peer, false).await {
            Err(e) if !is_around => match self.take_reverse(peer).await {
                Some(stream) => Ok(Connection::to(peer, stream)),
                None => Err(e),
            },
            connected => connected,
        }
    }

    /// To a peer that answers at none of its endpoints.
    pub async fn connect_around(self: &Arc<Self>, peer: PeerId) -> Result<(Connection, Detour), CallError> {
        self.connect_around_for(Purpose::Call, peer).await
    }

    pub async fn connect_around_for(
        self: &Arc<Self>,
        purpose: Purpose,
        peer: PeerId,
    ) -> Result<(Connection, Detour), CallError> {
        if let Some(stream) = self.take_reverse(peer).await {
            return Ok((Connection::to(peer, stream), Detour::Reverse));
        }
        let identity = self.local.identity().ok_or(CallError::NotAnotherHost)?;
        let body = serde_json::to_vec(&Relay { peer_id: peer }).expect("an id serializes");
        let mut call = PeerCall::post(RELAY_PATH, body);
        if purpose == Purpose::Call {
            call.passed_on.push((HeaderName::from_static(HEADER_FOR_CALL), HeaderValue::from_static("1")));
        }
        let lead = |relay| {
            let (this, identity, call) = (self.clone(), identity.clone(), call.clone());
            async move {
                let connection = this.connect_near(relay).await?;
                let stream = this.client().switch(Some((&identity, relay)), connection, &call).await?;
                Ok((Connection::to(peer, stream), Detour::Relay(relay)))
            }
        };
        let led = timeout(LED_WITHIN, first(self.relays_to(peer), RELAY_HEAD_START, lead)).await;
        led.map_err(|_| CallError::Timeout)?.unwrap_or(Err(CallError::NoSuchHost))
    }

    /// The one that served last, then the nearest.
    fn relays_to(&self, peer: PeerId) -> Vec<PeerId> {
        let own_id = self.local.identity().map(|identity| identity.peer_id);
        let peers = self.store.read(|v| v.trusted_peers()).unwrap_or_default();
        let served = self.reached().detour(peer);
        let mut relays: Vec<PeerId> = peers.into_iter().map(|row| row.peer_id).collect();
        relays.retain(|id| Some(*id) != own_id && *id != peer && self.member.is_healthy(*id));
        let reached = self.reached();
        relays.retain(|id| !matches!(reached.detour(*id), Some(Detour::Relay(_))));
        relays.sort_by_key(|id| (served != Some(Detour::Relay(*id)), reached.round_trip(*id).unwrap_or(Duration::MAX)));
        relays.truncate(RELAYS_TRIED_MAX);
        relays
    }

    /// `POST /v1/gossip/relay`: a connection to that peer, for `from` to speak over once it is passed on.
    pub async fn relay(&self, from: PeerId, to: PeerId, switched: OnUpgrade) -> Result<(), Refused> {
        self.relay_for(Purpose::Flow, from, to, switched).await
    }

    /// As [`Self::relay`], for a call between agents. It finds a place even when flows hold all that they may.
    pub async fn relay_call(&self, from: PeerId, to: PeerId, switched: OnUpgrade) -> Result<(), Refused> {
        self.relay_for(Purpose::Call, from, to, switched).await
    }

    async fn relay_for(&self, purpose: Purpose, from: PeerId, to: PeerId, switched: OnUpgrade) -> Result<(), Refused> {
        let own_id = self.local.identity().ok_or_else(not_bootstrapped)?.peer_id;
        let unreachable =
            |why: &str| Refused::new(Code::PeerUnreachable, format!("the relay cannot reach {to}: {why}"));
        if to == own_id || to == from {
            return Err(Refused::new(
                Code::InvalidRequest,
                "the destination of a relayed connection must be a peer other than the caller and the relay",
            ));
        }
        if !peers::is_trusted(&self.store, to) || !self.member.is_healthy(to) {
            return Err(unreachable("it is not a healthy member of the cluster"));
        }
        let room = self.relayed.take(purpose)?;
        let onward = self.connect_near(to).await.map_err(|e| unreachable(&e.to_string()))?;
        tokio::spawn(async move {
            if let Err(e) = pass_on(switched, onward.stream).await {
                tracing::debug!(%from, %to, error = %e, "a relayed connection ended");
            }
            drop(room);
        });
        Ok(())
    }

    pub fn room_for_relayed(&self) -> Result<OwnedSemaphorePermit, Refused> {
        self.relayed.take(Purpose::Flow)
    }
}

async fn pass_on(switched: OnUpgrade, mut onward: BoxStream) -> io::Result<()> {
    let begun = timeout(SWITCH_WITHIN, switched).await?.map_err(io::Error::other)?;
    let mut begun = TokioIo::new(begun);
    copy_bidirectional_with_sizes(&mut begun, &mut onward, BUFFER_BYTES, BUFFER_BYTES).await.map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn flows_that_fill_a_relay_leave_room_for_calls() {
        let relayed = Relayed::default();
        let fill = |purpose| std::iter::from_fn(|| relayed.take(purpose).ok()).collect::<Vec<_>>();
        let (flows, calls) = (fill(Purpose::Flow), fill(Purpose::Call));
        assert_eq!((flows.len(), calls.len()), (RELAYED_MAX, RESERVED_FOR_CALLS));
    }
}
