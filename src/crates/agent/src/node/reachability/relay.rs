//! Relays connections between two members (cluster.md §12). The relay only copies bytes, and the two ends authenticate
//! each other.

use super::{Reachability, switched::Switched};
use crate::node::state::{not_bootstrapped, peers};
use arctic_core::model::{Code, PeerId, Refused};
use std::{io, sync::Arc};
use tokio::{
    io::copy_bidirectional_with_sizes,
    sync::{OwnedSemaphorePermit, Semaphore},
};

const RELAYED_MAX: usize = 4096;
/// Further connections that only calls between agents get, so that the flows of clients cannot cut two members off.
const RESERVED_FOR_CALLS: usize = 1024;
const BUFFER_BYTES: usize = 128 << 10;

/// Limits the connections that this host relays.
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
    pub fn take(&self, purpose: Purpose) -> Result<OwnedSemaphorePermit, Refused> {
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
    /// Handles `POST /v1/gossip/relay`: connects to the peer `to`, and joins that connection to the caller's.
    pub async fn relay(&self, purpose: Purpose, from: PeerId, to: PeerId, switched: Switched) -> Result<(), Refused> {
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
        // The owner of a name could point it at a host behind this one, which the relay would then connect to.
        let is_named = || {
            self.links
                .get(to)
                .is_none_or(|link| link.read(|s| s.machine.endpoint().is_some_and(|at| at.ip().is_none())))
        };
        if from.is_restricted() && to.is_restricted() && is_named() {
            return Err(unreachable("a relay does not dial a host name for two restricted members"));
        }
        let permit = self.relayed.take(purpose)?;
        let mut onward = self.connect_directly(to).await.map_err(|e| unreachable(&e.to_string()))?.stream;
        let meter = self.meter.clone();
        meter.count(to, &mut onward);
        tokio::spawn(async move {
            let copied: io::Result<_> = async {
                let mut caller = switched.connection().await?;
                meter.count(from, &mut caller.stream);
                copy_bidirectional_with_sizes(&mut caller, &mut onward, BUFFER_BYTES, BUFFER_BYTES).await
            }
            .await;
            if let Err(e) = copied {
                tracing::debug!(%from, %to, error = %e, "a relayed connection ended");
            }
            drop(permit);
        });
        Ok(())
    }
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
