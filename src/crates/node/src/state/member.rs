//! Shared access to the gossip state machine. One driver runs it, and the agent's other components read it or give it
//! input.

use super::LocalPeer;
use arctic_cluster::{gossip::PeerView, membership::Member};
use arctic_core::model::{Mono, PeerId, PeerStatus, lock};
use arctic_host::env::Clock;
use std::sync::{Arc, Mutex, MutexGuard};
use tokio::sync::Notify;

pub struct SharedMember {
    clock: Arc<dyn Clock>,
    local: Arc<LocalPeer>,
    /// The gossip state machine. It is absent until the gossip driver has started, and after this peer has left its
    /// cluster.
    member: Mutex<Option<Member>>,
    wake: Notify,
    commit_lock: tokio::sync::Mutex<()>,
}

impl SharedMember {
    pub fn new(clock: Arc<dyn Clock>, local: Arc<LocalPeer>) -> Self {
        Self { clock, local, member: Mutex::default(), wake: Notify::new(), commit_lock: tokio::sync::Mutex::default() }
    }

    pub fn lock(&self) -> MutexGuard<'_, Option<Member>> {
        lock(&self.member)
    }

    /// Calls `f` with the gossip state machine and the current time. Returns `None` if gossip is not running.
    pub fn with<T>(&self, f: impl FnOnce(&mut Member, Mono) -> T) -> Option<T> {
        let now = self.clock.mono();
        self.lock().as_mut().map(|member| f(member, now))
    }

    /// Wakes the gossip task, so that it polls the gossip state machine again.
    pub(crate) fn wake_driver(&self) {
        self.wake.notify_one();
    }

    pub async fn woken(&self) {
        self.wake.notified().await;
    }

    /// Acquires the lock that a task must hold to write the gossip state machine's events to the store.
    pub(crate) async fn commit_lock(&self) -> tokio::sync::MutexGuard<'_, ()> {
        self.commit_lock.lock().await
    }

    pub(crate) fn batch_time(&self) -> std::time::Duration {
        self.with(|member, _| member.gossip.batch_time()).unwrap_or_default()
    }

    pub fn is_healthy(&self, peer: PeerId) -> bool {
        self.status_and_view(peer).0 == PeerStatus::Healthy
    }

    /// Returns a peer's status, and what the gossip state machine knows about the peer, such as its last heartbeat. The
    /// view is `None` for this agent itself, and for a peer whose handshake has not succeeded yet.
    pub(crate) fn status_and_view(&self, peer: PeerId) -> (PeerStatus, Option<PeerView>) {
        let (view, of_handshake) = match self.lock().as_ref() {
            Some(member) => (member.gossip.peer_view(peer), member.attempts.status(peer)),
            None => (None, PeerStatus::Discovered),
        };
        let status = match &view {
            Some(view) => view.status,
            None if self.local.identity().is_some_and(|own| own.peer_id == peer) => PeerStatus::Healthy,
            None => of_handshake,
        };
        (status, view)
    }
}
