//! kcp sessions during a reload, when two processes run on one host. The old process drains its existing streams, and
//! the new process handles all new streams.

use super::{Connection, Endpoint, Handle, SessionId, State, StaticKey};
use arctic_core::model::Mono;
use arctic_transport::Role;
use std::{
    collections::{BTreeMap, BTreeSet},
    net::SocketAddr,
};

/// The most kcp sessions that a target peer keeps open with one source peer. There are several while old processes of
/// the source peer drain after reloads.
const KEPT_MAX: usize = 8;

impl Connection {
    fn serves(&self, source: &StaticKey) -> bool {
        self.role == Role::Exit && self.key == *source && !self.is_closing()
    }

    /// Returns whether a kcp connection can continue in the old process after a reload. The peer must support sessions
    /// with both processes at once. An outbound connection must also be direct, because bridges close when the control
    /// plane stops. `ways` holds their addresses. An inbound one follows its source peer to the new process's bridge.
    fn outlives(&self, ways: &BTreeSet<SocketAddr>) -> bool {
        let reached =
            self.secured().is_some_and(|secured| self.role == Role::Exit || !ways.contains(&secured.path.remote));
        reached && self.peer_keeps_both && !self.is_closing()
    }
}

impl Endpoint {
    // ---- in the draining process

    /// Prepares the old process of a reload to drain: stops starting kcp sessions, and closes the sessions that cannot
    /// coexist with those of the new process.
    pub fn retire(&mut self, ways: &BTreeSet<SocketAddr>) {
        self.is_replaced = true;
        let ended = self.connections.iter().filter(|(_, connection)| !connection.outlives(ways));
        ended.map(|(handle, _)| *handle).collect::<Vec<_>>().into_iter().for_each(|handle| self.close_one(handle));
    }

    /// Returns the number of kcp streams that would not survive a reload, because [`Self::retire`] would end them.
    pub fn ending(&self, ways: &BTreeSet<SocketAddr>) -> usize {
        let ended = self.connections.values().filter(|connection| !connection.outlives(ways));
        ended.filter_map(Connection::secured).map(|secured| secured.session.streams.count()).sum()
    }

    /// Tells source peers during a reload to open new kcp streams with this host's new process, which is now ready. It
    /// also marks the old process's own outbound sessions to be closed after their last stream.
    pub fn leave(&mut self) {
        for (handle, connection) in &mut self.connections {
            match (connection.role, connection.secured_mut()) {
                (Role::Source, _) => drop(self.draining.insert(*handle)),
                (Role::Exit, Some(secured)) => secured.session.leave(),
                (Role::Exit, None) => {}
            }
        }
    }

    /// Returns the IDs of the kcp sessions that other peers have opened to this process.
    pub fn served(&self) -> BTreeSet<SessionId> {
        let served = self.connections.values().filter(|c| c.serves(&c.key));
        served.map(|connection| connection.id).collect()
    }

    // ---- in the new process

    /// Records which kcp sessions an old process, identified by its number, still serves while it drains after a
    /// reload. `None` means that the process has exited.
    pub fn set_elsewhere(&mut self, process: u64, served: Option<BTreeSet<SessionId>>) {
        match served {
            Some(served) => drop(self.elsewhere.insert(process, served)),
            None => drop(self.elsewhere.remove(&process)),
        }
    }

    /// Returns whether another agent process on this host also has kcp sessions, as happens during a reload.
    pub(super) fn has_other_processes(&self) -> bool {
        self.is_replaced || !self.elsewhere.is_empty()
    }

    // ---- on the remote peer

    /// Sets the peers that no longer speak this protocol. No session with them starts. Those that exist may go on and
    /// renew their keys, because the old process of a peer that was upgraded by a reload still drains its streams.
    pub fn set_upgraded(&mut self, upgraded: BTreeSet<StaticKey>) {
        let dialling = self.connections.iter().filter(|(_, c)| c.secured().is_none() && upgraded.contains(&c.key));
        dialling.map(|(handle, _)| *handle).collect::<Vec<_>>().into_iter().for_each(|handle| self.remove(handle));
        self.upgraded = upgraded;
    }

    pub fn is_upgraded(&self, key: &StaticKey) -> bool {
        self.upgraded.contains(key)
    }

    pub(super) fn starts_sessions_with(&self, key: &StaticKey) -> bool {
        !self.is_replaced && !self.is_upgraded(key)
    }

    /// Returns the outbound session to use for new streams to a peer. A draining session is used until its replacement
    /// is established.
    pub fn handle(&self, key: &StaticKey) -> Option<Handle> {
        let newest = *self.by_peer.get(&(*key, Role::Source))?;
        if self.is_established(newest) {
            return Some(newest);
        }
        let draining = self.draining.iter().rev().find(|handle| {
            self.is_established(**handle) && self.connections.get(*handle).is_some_and(|c| c.key == *key)
        });
        Some(draining.copied().unwrap_or(newest))
    }

    pub fn connection(&self, key: &StaticKey) -> Option<&Connection> {
        self.connections.get(&self.handle(key)?)
    }

    /// Starts a new kcp session to replace one that the target peer is draining because of a reload.
    pub(super) fn follow(&mut self, now: Mono, handle: Handle) {
        if self.is_replaced || self.draining.contains(&handle) {
            return;
        }
        let id = self.rng.bytes();
        let Some(Connection { key, peer, role, dialler, state, .. }) = self.connections.get(&handle) else { return };
        let State::Established(secured) = state else { return };
        if let Some(known) = secured.known_path() {
            self.known_paths.insert((*key, *role), known);
        }
        let (key, peer, role, dialler) = (*key, *peer, *role, dialler.successor(now));
        self.draining.insert(handle);
        if self.starts_sessions_with(&key) {
            self.add(Connection { key, peer, id, role, dialler, peer_keeps_both: false, state: State::Connecting });
        } else {
            self.by_peer.remove(&(key, role));
        }
    }

    /// Closes draining sessions that have no streams, once their replacements are established.
    pub(super) fn close_drained(&mut self) {
        let ended = self.draining.iter().filter(|handle| {
            let Some(connection) = self.connections.get(*handle) else { return false };
            let next = self.by_peer.get(&(connection.key, connection.role));
            !connection.has_streams() && next.is_none_or(|next| self.is_established(*next))
        });
        ended.copied().collect::<Vec<_>>().into_iter().for_each(|handle| self.close_one(handle));
    }

    /// Ends a source peer's earlier kcp sessions when that peer starts a new one. The source peer sets `keep_previous`
    /// while its old processes drain after a reload. In that case the oldest sessions end only as needed to stay within
    /// `KEPT_MAX`.
    pub(super) fn evict_previous(&mut self, key: &StaticKey, keep_previous: bool) {
        let of_source = self.connections.iter().filter(|(_, c)| c.serves(key));
        let before: Vec<Handle> = of_source.map(|(handle, _)| *handle).collect();
        let kept = if keep_previous { KEPT_MAX - 1 } else { 0 };
        let ended = before.len().saturating_sub(kept);
        before[..ended].iter().for_each(|handle| self.remove(*handle));
    }
}

/// Finds a source peer's inbound session by its ID.
pub(super) fn find(connections: &BTreeMap<Handle, Connection>, key: &StaticKey, id: &SessionId) -> Option<Handle> {
    let mut all = connections.iter();
    all.find(|(_, c)| c.serves(key) && c.id == *id).map(|(handle, _)| *handle)
}

#[cfg(test)]
mod tests {
    use crate::kcp::tests::{Link, World, address, pattern};
    use std::time::Duration;

    #[test]
    fn a_reload_resets_flows_with_an_older_peer_which_then_reconnects() {
        for side in 0..2 {
            // The transfer takes one second.
            let (mut world, handle) = World::connected(Link { rate_mbps: Some(70.0), ..Link::new(20) }, 1);
            world.open(handle, pattern(9_000_000, 1), vec![]);
            world.run_for(Duration::from_millis(300));
            // An older release does not set this handshake flag.
            world.ends[side].connections.values_mut().for_each(|connection| connection.peer_keeps_both = false);
            assert_eq!(world.ends[side].ending(&Default::default()), 1);
            let old = world.succeed(side);
            world.run_until(Duration::from_secs(1), |w| !w.lost[1 - side].is_empty() && !w.lost[old].is_empty());
            if side == 0 {
                world.connect();
            }
            world.run_until(Duration::from_secs(5), |w| !w.established[side].is_empty());
        }
    }

    #[test]
    fn a_session_via_a_path_that_closes_with_the_process_cannot_drain() {
        let (mut world, handle) = World::connected(Link::new(20), 1);
        world.open(handle, pattern(9_000_000, 1), vec![]);
        assert_eq!(world.ends[0].ending(&Default::default()), 0);
        let remote = world.ends[0].connections[&handle].secured().unwrap().path.remote;
        assert_eq!(world.ends[0].ending(&[remote].into()), 1);
        world.run_for(Duration::from_millis(50));
        assert_eq!(world.ends[1].ending(&[address(0)].into()), 0);
    }
}
