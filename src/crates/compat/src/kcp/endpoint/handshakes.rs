//! Both sides of the handshakes that start sessions, renew their keys and move them to another path.

use super::{Endpoint, Event, Handle, Reject, succession::find};
use crate::kcp::{
    PENDING_AGE, PENDING_MAX, PENDING_MAX_PER_PEER,
    bond::Bond,
    connection::{Connection, KeyPhase, NetworkPath, Secured, State},
    dialler::{Attempt, Dialler},
    handshake::Answered,
    header::Header,
};
use arctic_core::model::Mono;
use arctic_transport::{Role, noise::StaticKey};
use std::time::Duration;

/// An inbound handshake that this end has responded to.
pub(super) struct Pending {
    pub answered: Answered,
    remote_index: u32,
    known: bool,
    /// The path on which the response was sent.
    path: NetworkPath,
    at: Mono,
    order: u64,
}

impl Endpoint {
    // ---- on the target peer

    pub(super) fn on_initiation(&mut self, now: Mono, path: NetworkPath, datagram: &[u8]) -> Result<(), Reject> {
        if !self.identity.is_for_us(datagram) {
            return Err(Reject::Mac);
        }
        let ephemeral: [u8; 32] = datagram[8..40].try_into().map_err(|_| Reject::Malformed)?;
        if self.ephemerals.contains(&ephemeral) {
            return Err(Reject::Repeated);
        }
        if !self.limits.admit(now, path.remote.ip()) {
            return Err(Reject::Busy);
        }
        self.expire_pending(now);
        if self.pending.len() >= PENDING_MAX {
            return Err(Reject::Busy);
        }
        let index = self.new_index();
        let (mut known, mut is_elsewhere) = (false, false);
        let (trusted, connections, elsewhere) = (&self.trusted, &self.connections, &self.elsewhere);
        let answer = self.identity.respond(datagram, &mut self.rng, |peer, hello| {
            trusted.get(peer)?;
            known = find(connections, peer, &hello.session).is_some();
            is_elsewhere = !known && (self.is_replaced || elsewhere.values().any(|ids| ids.contains(&hello.session)));
            (!is_elsewhere && (known || !self.upgraded.contains(peer))).then_some((index, known))
        });
        let (answered, mut response) =
            answer.ok_or(if is_elsewhere { Reject::Elsewhere } else { Reject::Handshake })?;
        self.ephemerals.insert(ephemeral);
        self.tag(&answered.peer, path.remote, &mut response);
        if let Some(usage) = self.trusted.get(&answered.peer).map(|peer| self.usage.of(*peer)) {
            usage.count_received(path.remote, datagram.len());
            usage.count_sent(path.remote, response.len());
        }
        let order = self.handshakes + self.pending.len() as u64;
        let of_peer: Vec<u32> =
            self.pending.iter().filter(|(_, p)| p.answered.peer == answered.peer).map(|(i, _)| *i).collect();
        if of_peer.len() >= PENDING_MAX_PER_PEER
            && let Some(oldest) = of_peer.into_iter().min_by_key(|i| self.pending.get(i).map(|p| (p.at, p.order)))
        {
            self.pending.remove(&oldest);
        }
        let remote_index = number_at(datagram, 4);
        self.pending.insert(index, Pending { answered, remote_index, known, path, at: now, order });
        self.answers.push_back((path, response));
        Ok(())
    }

    pub(super) fn expire_pending(&mut self, now: Mono) {
        self.pending.retain(|_, pending| now - pending.at < PENDING_AGE);
    }

    /// Completes an inbound handshake when the initiator's first data packet proves that the initiation was not a
    /// replay. That packet also proves that the response arrived, so the session takes the response's path.
    pub(super) fn confirm(
        &mut self,
        now: Mono,
        path: NetworkPath,
        header: Header,
        sealed: &[u8],
    ) -> Result<(), Reject> {
        let index = header.index;
        let pending = self.pending.get(&index).ok_or(Reject::Index)?;
        if now - pending.at >= PENDING_AGE {
            return Err(Reject::Index);
        }
        let (key, hello, known) = (pending.answered.peer, pending.answered.hello, pending.known);
        let same = find(&self.connections, &key, &hello.session);
        let largest =
            same.and_then(|handle| self.connections.get(&handle)?.secured()?.session.largest_received(header.path));
        pending
            .answered
            .keys
            .open(header.path.nonce(header.number(largest)), sealed, &mut self.payload)
            .ok_or(Reject::Seal)?;
        let peer = *self.trusted.get(&key).ok_or(Reject::Handshake)?;
        if (known || !self.starts_sessions_with(&key)) && same.is_none() {
            // The session that the response promised to continue has ended, or this process no longer starts sessions.
            // The initiator will retry.
            self.pending.remove(&index);
            return Err(Reject::Index);
        }
        let Pending { answered, remote_index, at, path: proven, .. } =
            self.pending.remove(&index).ok_or(Reject::Index)?;
        self.handshakes += 1;
        // The handshake response was sent one RTT ago.
        let round_trip = now - at;
        let phase = KeyPhase { index, remote_index, keys: answered.keys, since: now };
        let handle = match same {
            Some(handle) => {
                if let Some(secured) = self.connections.get_mut(&handle).and_then(Connection::secured_mut) {
                    secured.renew(now, phase, proven, round_trip);
                }
                handle
            }
            None => {
                self.evict_previous(&key, hello.keep_previous);
                let session = self.new_session(now, key, Role::Exit, proven, round_trip);
                let (state, dialler) = (State::Established(Secured::new(session, phase, proven)), Dialler::default());
                let (id, role, peer_keeps_both) = (hello.session, Role::Exit, hello.keeps_both);
                let handle = self.add(Connection { key, peer, id, role, dialler, peer_keeps_both, state });
                self.events.push_back(Event::Established(handle));
                handle
            }
        };
        let multipath = self.identity.multipath && hello.multipath;
        let parity = self.identity.parity && !hello.no_parity;
        if let Some(session) = self.session(handle) {
            session.set_long_groups(hello.long_groups);
            session.set_parity(parity);
            if multipath {
                session.support_multipath(now);
            }
        }
        self.add_index(index, handle);
        self.on_inbound_path(key, proven);
        self.on_packet(now, path, handle, header, sealed)
    }

    /// Records a path on which a peer's session has been shown to work. This host's own session to that peer tries the
    /// path at once if it needs one.
    pub(super) fn on_inbound_path(&mut self, key: StaticKey, path: NetworkPath) {
        self.limits.add_proven(path.remote.ip());
        if !path.is_loopback() {
            self.outbound_mut(key).for_each(|connection| connection.dialler.start_round());
        }
    }

    // ---- on the source peer

    /// Appends the next handshake initiation of a connection to `out`, if one is due.
    pub(super) fn poll_initiation(&mut self, now: Mono, handle: Handle, out: &mut Vec<u8>) -> Option<NetworkPath> {
        let Connection { key, id, ref dialler, .. } = *self.connections.get(&handle)?;
        dialler.poll_timeout().filter(|due| *due <= now)?;
        let inbound = self.by_peer.get(&(key, Role::Exit)).and_then(|from| self.connections.get(from)?.secured());
        let bonded = self.connections.get(&handle)?.secured().and_then(Secured::bonded_path);
        let inbound = bonded.or(inbound.map(|secured| secured.bonded_path().unwrap_or(secured.path)));
        let (index, keep_previous) = (self.new_index(), self.has_other_processes());
        let dialler = &mut self.connections.get_mut(&handle)?.dialler;
        bonded.into_iter().for_each(|path| dialler.prefer(path));
        let route = dialler.poll_route(now, inbound, &mut self.rng)?;
        let (initiated, datagram) = self.identity.initiate(&key, index, &id, keep_previous, &mut self.rng)?;
        dialler.on_sent(now, index, initiated, route);
        self.add_index(index, handle);
        out.extend(datagram);
        Some(route.path)
    }

    /// Completes an outbound handshake. The session takes the path of the initiation, because anybody who sees the
    /// response can deliver a copy from another address.
    pub(super) fn on_response(&mut self, now: Mono, datagram: &[u8]) -> Result<(), Reject> {
        let (remote_index, index) = (number_at(datagram, 4), number_at(datagram, 8));
        let mut handle = *self.indices.get(&index).ok_or(Reject::Index)?;
        if !self.identity.is_for_us(datagram) {
            return Err(Reject::Mac);
        }
        let connection = self.connections.get_mut(&handle).ok_or(Reject::Index)?;
        let attempt = connection.dialler.attempt_mut(index).ok_or(Reject::Index)?;
        let found = attempt.initiated.finish(datagram).ok_or(Reject::Handshake)?;
        let Attempt { initiated, at, route, .. } = connection.dialler.take_attempt(index).ok_or(Reject::Index)?;
        let keys = initiated.into_keys().ok_or(Reject::Handshake)?;
        let (key, silent_since) = (connection.key, connection.unanswered_since().unwrap_or(now));
        // A peer that has lost the session restarts its packet numbers, so the session must restart here too.
        if !found.known && connection.secured().is_some_and(|secured| !secured.can_start_over_with(found.instance)) {
            let id = connection.id;
            handle = self.restart_session(now, handle, id).ok_or(Reject::Index)?;
        }
        let (phase, path, round_trip) = (KeyPhase { index, remote_index, keys, since: now }, route.path, now - at);
        let session = self.new_session(now, key, Role::Source, path, round_trip);
        let connection = self.connections.get_mut(&handle).ok_or(Reject::Index)?;
        self.usage.of(connection.peer).count_received(path.remote, datagram.len());
        connection.peer_keeps_both = found.keeps_both;
        connection.dialler.on_success(now, route, silent_since);
        if let State::Established(secured) = &mut connection.state {
            secured.renew(now, phase, path, round_trip);
        } else {
            connection.state = State::Established(Secured::new(session, phase, path));
            self.events.push_back(Event::Established(handle));
        }
        if let Some(Secured { session, instance, .. }) = connection.secured_mut() {
            *instance = found.instance;
            session.set_long_groups(found.long_groups);
            session.set_parity(self.identity.parity && !found.no_parity);
            if self.identity.multipath && found.multipath {
                session.support_multipath(now);
            }
            // The peer does not use the new keys until it has received a packet encrypted with them.
            session.ping();
        }
        self.limits.add_proven(path.remote.ip());
        self.add_index(index, handle);
        Ok(())
    }

    // ---- on both

    /// Registers an index by which datagrams name a connection, and removes those that the connection no longer uses.
    fn add_index(&mut self, index: u32, handle: Handle) {
        self.indices.insert(index, handle);
        if let Some(connection) = self.connections.get(&handle) {
            self.indices.retain(|index, of| *of != handle || connection.has_index(*index));
        }
    }

    fn new_session(&self, now: Mono, key: StaticKey, role: Role, path: NetworkPath, round_trip: Duration) -> Bond {
        let known = self.known_paths.get(&(key, role)).filter(|(address, _)| *address == path.remote.ip());
        let mut session = Bond::new(now, role, round_trip, known.map(|(_, saved)| *saved), self.budget.clone());
        session.set_uplinks(now, self.uplinks.0, &self.uplinks.1);
        session
    }

    fn new_index(&mut self) -> u32 {
        loop {
            let index = self.rng.u64() as u32;
            if !self.indices.contains_key(&index) && !self.pending.contains_key(&index) {
                return index;
            }
        }
    }
}

fn number_at(datagram: &[u8], at: usize) -> u32 {
    datagram.get(at..at + 4).and_then(|bytes| bytes.try_into().ok()).map_or(0, u32::from_be_bytes)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::kcp::tests::{Link, World};
    use arctic_transport::Instance;

    #[test]
    fn a_session_that_was_never_acknowledged_is_retransmitted_only_to_the_same_process() {
        for (before, after, continues) in [(Some(1), Some(1), true), (Some(1), Some(2), false), (None, None, false)] {
            let (mut world, instance) = (World::new(Link::new(20), 1), |n: u8| Instance([n; 8]));
            world.ends[0].set_instance(instance(0));
            world.ends[1].identity.instance = before.map(instance);
            let handle = world.connect();
            world.run_until(Duration::from_secs(1), |w| w.ends[0].is_established(handle));
            world.network.is_udp_blocked[1] = true;
            world.open(handle, b"request".to_vec(), vec![]);
            let has_request = |world: &World| world.work[1].values().any(|work| work.got == b"request");
            world.run_until(Duration::from_secs(1), |w| has_request(w));
            world.restart_b(Default::default());
            world.ends[1].identity.instance = after.map(instance);
            world.network.is_udp_blocked[1] = false;
            world.run_for(Duration::from_secs(10));
            assert_eq!((has_request(&world), world.lost[0].is_empty()), (continues, continues), "{before:?} {after:?}");
        }
    }
}
