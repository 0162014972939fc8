//! Sessions with two processes of one host beside each other: one has retired and goes on with the streams that it has,
//! the next one begins all others.

use super::{Connection, Dialling, Endpoint, Handle, SessionId, State, StaticKey};
use crate::Role;
use arctic_core::model::Mono;
use std::{
    collections::{BTreeMap, BTreeSet},
    net::SocketAddr,
};

/// Sessions that the exit keeps of one source, the newest included.
const KEPT_MAX: usize = 8;

impl Connection {
    fn serves(&self, source: &StaticKey) -> bool {
        self.role == Role::Exit && self.key == *source && !self.is_closing()
    }

    /// Whether it can go on in a process that has retired. `ways`: addresses that end with the node.
    fn outlives(&self, ways: &BTreeSet<SocketAddr>) -> bool {
        let reached = self.secured().is_some_and(|secured| !ways.contains(&secured.path.remote));
        reached && self.peer_keeps_both && !self.is_closing()
    }
}

impl Endpoint {
    // ---- in the process that retires

    /// Begins no session from now on, and ends those that cannot go on beside sessions of the next process.
    pub fn retire(&mut self, ways: &BTreeSet<SocketAddr>) {
        self.is_retired = true;
        let ended = self.connections.iter().filter(|(_, connection)| !connection.outlives(ways));
        ended.map(|(handle, _)| *handle).collect::<Vec<_>>().into_iter().for_each(|handle| self.close_one(handle));
    }

    /// How many streams that would end.
    pub fn ending(&self, ways: &BTreeSet<SocketAddr>) -> usize {
        let ended = self.connections.values().filter(|connection| !connection.outlives(ways));
        ended.filter_map(Connection::secured).map(|secured| secured.session.stream_count()).sum()
    }

    /// The next process serves: sources are to open their next streams there, and own sessions end with their last one.
    pub fn leave(&mut self) {
        for (handle, connection) in &mut self.connections {
            match (connection.role, connection.secured_mut()) {
                (Role::Source, _) => drop(self.left.insert(*handle)),
                (Role::Exit, Some(secured)) => secured.session.leave(),
                (Role::Exit, None) => {}
            }
        }
    }

    /// The sessions that others began.
    pub fn served(&self) -> BTreeSet<SessionId> {
        let served = self.connections.values().filter(|c| c.serves(&c.key));
        served.map(|connection| connection.id).collect()
    }

    // ---- in the next one

    /// What a retired process serves, by its number; nothing once it is gone.
    pub fn set_elsewhere(&mut self, process: u64, served: Option<BTreeSet<SessionId>>) {
        match served {
            Some(served) => drop(self.elsewhere.insert(process, served)),
            None => drop(self.elsewhere.remove(&process)),
        }
    }

    /// Whether sessions of this host go on in another process.
    pub(super) fn is_beside_others(&self) -> bool {
        self.is_retired || !self.elsewhere.is_empty()
    }

    // ---- at the peer

    /// The own session to a peer for new streams. One that its exit leaves serves until the next one stands.
    pub fn handle(&self, key: &StaticKey) -> Option<Handle> {
        let newest = *self.by_peer.get(&(*key, Role::Source))?;
        if self.is_established(newest) {
            return Some(newest);
        }
        let left = self.left.iter().rev().find(|handle| {
            self.is_established(**handle) && self.connections.get(*handle).is_some_and(|c| c.key == *key)
        });
        Some(left.copied().unwrap_or(newest))
    }

    pub fn connection(&self, key: &StaticKey) -> Option<&Connection> {
        self.connections.get(&self.handle(key)?)
    }

    /// Begins the session that follows one which its exit leaves.
    pub(super) fn follow(&mut self, now: Mono, handle: Handle) {
        if self.is_retired || self.left.contains(&handle) {
            return;
        }
        let id = self.rng.bytes();
        let Some(Connection { key, peer, role, addresses, state, .. }) = self.connections.get(&handle) else { return };
        let State::Established { secured, .. } = state else { return };
        if let Some(carried) = secured.session.carried() {
            self.known_paths.insert((*key, *role), carried);
        }
        let state = State::Connecting(Dialling::new(now, Some(secured.path)));
        let (key, peer, role, addresses) = (*key, *peer, *role, addresses.clone());
        self.left.insert(handle);
        self.add(Connection { key, peer, id, role, addresses, peer_keeps_both: false, state });
    }

    /// Ends sessions that are left and carry nothing, once the next ones stand.
    pub(super) fn end_left(&mut self) {
        let ended = self.left.iter().filter(|handle| {
            let Some(connection) = self.connections.get(*handle) else { return false };
            let next = self.by_peer.get(&(connection.key, connection.role));
            let is_idle = connection.secured().is_none_or(|secured| secured.session.stream_count() == 0);
            is_idle && next.is_none_or(|next| self.is_established(*next))
        });
        ended.copied().collect::<Vec<_>>().into_iter().for_each(|handle| self.close_one(handle));
    }

    /// Ends the sessions that a source had before this one: all that its host does not go on with, and the oldest of many.
    pub(super) fn make_room(&mut self, key: &StaticKey, beside: bool) {
        let of_source = self.connections.iter().filter(|(_, c)| c.serves(key));
        let before: Vec<Handle> = of_source.map(|(handle, _)| *handle).collect();
        let kept = if beside { KEPT_MAX - 1 } else { 0 };
        let ended = before.len().saturating_sub(kept);
        before[..ended].iter().for_each(|handle| self.remove(*handle));
    }
}

/// The session of this name that a source has here.
pub(super) fn find(connections: &BTreeMap<Handle, Connection>, key: &StaticKey, id: &SessionId) -> Option<Handle> {
    let mut all = connections.iter();
    all.find(|(_, c)| c.serves(key) && c.id == *id).map(|(handle, _)| *handle)
}

#[cfg(test)]
mod tests {
    use crate::kcp::tests::{Link, World, pattern};
    use std::time::Duration;

    #[test]
    fn a_peer_of_an_earlier_release_has_its_flows_ended_and_begins_anew() {
        for side in 0..2 {
            // On its way for a second.
            let (mut world, handle) = World::connected(Link { rate_mbps: Some(70.0), ..Link::new(20) }, 1);
            world.open(handle, pattern(9_000_000, 1), vec![]);
            world.run_for(Duration::from_millis(300));
            // What such a peer says in its handshake.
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
    fn a_way_that_ends_with_the_node_is_no_way_on() {
        let (mut world, handle) = World::connected(Link::new(20), 1);
        world.open(handle, pattern(9_000_000, 1), vec![]);
        assert_eq!(world.ends[0].ending(&Default::default()), 0);
        let remote = world.ends[0].connections[&handle].secured().unwrap().path.remote;
        assert_eq!(world.ends[0].ending(&[remote].into()), 1);
    }
}
