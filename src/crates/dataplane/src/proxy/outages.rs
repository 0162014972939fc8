//! Remembers when each target peer last failed, because its agent may have restarted since.
//!
//! A connection from before that time may lead to a process that no longer exists. Client data that left on it could not
//! be sent again, so such a *stale* connection gets only the stream header until the target peer has replied.

use arctic_core::{
    model::{PeerId, lock},
    routing::Forwarding,
};
use arctic_transport::Instance;
use std::{collections::BTreeMap, sync::Mutex};
use tokio::time::Instant;

#[derive(Clone, Copy)]
struct Outage {
    at: Instant,
    /// The target peer's process that has replied since the failure, and so is known to be running.
    survivor: Option<Instance>,
}

#[derive(Default)]
pub(crate) struct Outages(Mutex<BTreeMap<PeerId, Outage>>);

impl Outages {
    /// Notes the peers that are down, and forgets those that are no longer trusted.
    pub(crate) fn follow(&self, now: Instant, forwarding: &Forwarding) {
        forwarding.unreachable.iter().for_each(|peer| self.handle_failure(now, *peer));
        lock(&self.0).retain(|peer, _| forwarding.peers.contains_key(peer));
    }

    pub(super) fn handle_failure(&self, now: Instant, peer: PeerId) {
        lock(&self.0).insert(peer, Outage { at: now, survivor: None });
    }

    pub(super) fn handle_reply(&self, peer: PeerId, instance: Option<Instance>) {
        lock(&self.0).entry(peer).and_modify(|outage| outage.survivor = instance);
    }

    /// Returns whether neither a connection nor its process has been heard from since the peer's last failure.
    pub(super) fn is_stale(
        &self,
        peer: PeerId,
        instance: Option<Instance>,
        last_heard: impl FnOnce() -> Option<Instant>,
    ) -> bool {
        let Some(Outage { at, survivor }) = lock(&self.0).get(&peer).copied() else { return false };
        (instance.is_none() || instance != survivor) && last_heard().is_none_or(|heard| heard < at)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Duration;

    #[test]
    fn a_connection_is_stale_from_a_failure_until_it_or_its_process_is_heard() {
        let (outages, peer, start) = (Outages::default(), PeerId::from_bytes([1; 16]), Instant::now());
        let instances = [Some(Instance([1; 8])), Some(Instance([2; 8])), None];
        let at = |seconds| start + Duration::from_secs(seconds);
        let stale = |heard| instances.map(|instance| outages.is_stale(peer, instance, || Some(at(heard))));
        assert_eq!(stale(0), [false; 3]);
        outages.handle_failure(at(1), peer);
        assert_eq!((stale(0), stale(2)), ([true; 3], [false; 3]));
        outages.handle_reply(peer, instances[0]);
        assert_eq!(stale(0), [false, true, true]);
    }
}
