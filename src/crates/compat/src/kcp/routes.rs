//! Finds and validates the addresses of a session's paths between uplinks.
//!
//! Either end may open a path, because either may be behind NAT. It sends challenges to the addresses at which the
//! peer's uplink might be, and the peer sends a challenge back to where one came from. Nothing else goes to an address
//! until a challenge to it has been acknowledged (RFC 9000 §8.2).

use super::{
    announcement::slots,
    bond::Bond,
    connection::{CHALLENGES_PER_PACKET, NetworkPath},
};
use arctic_core::{model::Mono, routing::is_private_or_link_local};
use arctic_transport::{Role, multiplexer::PathId, packet::KEEPALIVE};
use std::{
    collections::{BTreeMap, VecDeque},
    net::{IpAddr, SocketAddr},
    time::Duration,
};

/// The pause after the first round of challenges. It doubles after each round, up to one of the limits below.
const FIRST_PAUSE: Duration = Duration::from_millis(250);
/// The limit while flows would gain from the path.
const URGENT_PAUSE: Duration = Duration::from_secs(1);
/// The limit for a path that has never worked, such as one between two NATs. For any other path it is `KEEPALIVE`.
const HOPELESS_PAUSE: Duration = Duration::from_secs(120);
/// The most addresses that one round tries.
const ROUND_MAX: usize = 4;
/// The number of challenges of one path whose addresses are remembered.
const CHALLENGES_MAX: usize = 32;

#[derive(Default)]
struct Route {
    /// The addresses that were validated last.
    current: Option<NetworkPath>,
    /// Other addresses between which a packet has arrived, with the number of challenges that may still go there.
    heard: Option<(NetworkPath, u32)>,
    next_reply: Mono,
    /// The addresses that the present round has yet to try.
    round: Vec<NetworkPath>,
    rounds: u32,
    round_at: Mono,
    challenges: VecDeque<(u64, NetworkPath)>,
}

impl Route {
    fn next_round(&self, is_urgent: bool) -> Mono {
        let Some(doublings) = self.rounds.checked_sub(1).filter(|_| self.round.is_empty()) else {
            return Mono::default();
        };
        let limit = match self.current {
            _ if is_urgent => URGENT_PAUSE,
            Some(_) => KEEPALIVE,
            None => HOPELESS_PAUSE,
        };
        self.round_at + (FIRST_PAUSE * (1 << doublings.min(10))).min(limit)
    }
}

#[derive(Default)]
pub(super) struct Routes {
    by_path: BTreeMap<PathId, Route>,
    /// The versions of both announcements when the rounds last started again.
    versions: (u64, u64),
}

impl Routes {
    pub fn current(&self, id: PathId) -> Option<NetworkPath> {
        self.by_path.get(&id)?.current
    }

    /// Returns whether a packet has arrived on the uplink that its path names. The peer only guesses which address
    /// belongs to which uplink, and learns from the silence that a guess was wrong.
    pub fn admits(session: &Bond, id: PathId, arrival: NetworkPath) -> bool {
        let Some((slot, _)) = slots(id, session.role()) else { return true };
        let is_at = |addresses: &[IpAddr]| arrival.local.is_some_and(|local| addresses.contains(&local.ip()));
        session.is_paired(id)
            && !arrival.is_loopback()
            && session.announcements().0.uplink(slot).is_none_or(|uplink| is_at(&uplink.addresses))
    }

    /// Handles a packet that the session has accepted on a path between uplinks.
    pub fn on_packet(&mut self, now: Mono, session: &mut Bond, id: PathId, arrival: NetworkPath, is_newest: bool) {
        let route = self.by_path.entry(id).or_default();
        if let Some((number, round_trip)) = session.take_answered_challenge(id)
            && let Some(&(_, mut proven)) = route.challenges.iter().find(|(sent, _)| *sent == number)
            && session.is_paired(id)
        {
            if proven.remote == arrival.remote {
                proven.local = proven.local.or(arrival.local);
            }
            let ips = |path: NetworkPath| (path.remote.ip(), path.local.map(|local| local.ip()));
            session.open_path(now, id, round_trip, route.current.map(ips) != Some(ips(proven)));
            *route = Route { current: Some(proven), ..Route::default() };
        }
        if is_newest {
            // If both ends left a working path for the other's addresses, they could swap addresses for ever.
            let stays = session.is_up(id) && (route.current == Some(arrival) || session.role() == Role::Source);
            let is_known = route.current == Some(arrival) && !session.down_paths().any(|(down, _)| down == id);
            route.heard = (!stays && !is_known).then_some((arrival, CHALLENGES_PER_PACKET));
        }
    }

    pub fn poll_timeout(&self, session: &Bond) -> Option<Mono> {
        if session.is_closed() {
            return None;
        }
        let replies = self.by_path.values().filter(|route| route.heard.is_some()).map(|route| route.next_reply);
        let next_round =
            |(id, is_urgent)| self.by_path.get(&id).map_or(Mono::default(), |route| route.next_round(is_urgent));
        replies.chain(session.down_paths().map(next_round)).min()
    }

    /// Writes the next challenge to `out`, if one is due. `known` are addresses of the peer, best first.
    pub fn poll_challenge(
        &mut self,
        now: Mono,
        session: &mut Bond,
        known: impl Iterator<Item = SocketAddr> + Clone,
        out: &mut Vec<u8>,
    ) -> Option<(PathId, u64, NetworkPath)> {
        let (own, peer) = session.announcements();
        if std::mem::replace(&mut self.versions, (own.version, peer.version)) != self.versions {
            self.by_path.values_mut().for_each(|route| (route.rounds, route.round) = (0, vec![]));
        }
        self.poll_timeout(session).filter(|due| *due <= now)?;
        let (id, to) = self.next_reply(now, session).or_else(|| self.next_of_round(now, session, known))?;
        let (number, route) = (session.send_path_challenge(now, id, out), self.by_path.get_mut(&id)?);
        if route.challenges.len() == CHALLENGES_MAX {
            route.challenges.pop_front();
        }
        route.challenges.push_back((number, to));
        Some((id, number, to))
    }

    fn next_reply(&mut self, now: Mono, session: &Bond) -> Option<(PathId, NetworkPath)> {
        self.by_path.iter_mut().filter(|(_, route)| route.next_reply <= now).find_map(|(id, route)| {
            let (to, left) = route.heard?;
            (route.heard, route.next_reply) = ((left > 1).then_some((to, left - 1)), now + session.probe_timeout());
            Some((*id, to))
        })
    }

    fn next_of_round(
        &mut self,
        now: Mono,
        session: &Bond,
        known: impl Iterator<Item = SocketAddr> + Clone,
    ) -> Option<(PathId, NetworkPath)> {
        session.down_paths().find_map(|(id, is_urgent)| {
            let route = self.by_path.entry(id).or_default();
            if route.round.is_empty() && route.next_round(is_urgent) <= now {
                let round = self.plan_round(session, id, known.clone());
                let route = self.by_path.get_mut(&id)?;
                (route.round, route.rounds, route.round_at) = (round, route.rounds.saturating_add(1), now);
            }
            Some((id, self.by_path.get_mut(&id)?.round.pop()?))
        })
    }

    /// Lists the addresses that one round tries, best last.
    fn plan_round(
        &self,
        session: &Bond,
        id: PathId,
        known: impl Iterator<Item = SocketAddr> + Clone,
    ) -> Vec<NetworkPath> {
        let ((own, peer), role) = (session.announcements(), session.role());
        let Some((own_slot, peer_slot)) = slots(id, role) else { return vec![] };
        let seen = |is_same_uplink: bool| {
            let is_meant =
                move |other: &PathId| slots(*other, role).is_some_and(|(_, s)| (s == peer_slot) == is_same_uplink);
            self.by_path.iter().filter(move |(other, _)| is_meant(other)).filter_map(|(_, r)| Some(r.current?.remote))
        };
        // A private address of a peer that is reached at a public one would lead to some other host.
        let is_near = known.clone().next().is_some_and(|base| is_private_or_link_local(base.ip()));
        let announced = peer.uplink(peer_slot).into_iter().flat_map(|uplink| &uplink.addresses);
        let announced =
            announced.filter(|ip| is_near || !is_private_or_link_local(**ip)).map(|ip| SocketAddr::new(*ip, peer.port));
        let guessed = known.filter(|remote| !seen(false).any(|other| other == *remote));
        let mut round = vec![];
        for remote in
            self.current(id).map(|path| path.remote).into_iter().chain(seen(true)).chain(announced).chain(guessed)
        {
            let source = own.uplink(own_slot).map(|up| up.addresses.iter().find(|ip| ip.is_ipv4() == remote.is_ipv4()));
            let path = NetworkPath { remote, local: source.flatten().map(|ip| SocketAddr::new(*ip, own.port)) };
            let is_host = !path.is_loopback() && !remote.ip().is_unspecified() && !remote.ip().is_multicast();
            if is_host && source != Some(None) && round.len() < ROUND_MAX && !round.contains(&path) {
                round.insert(0, path);
            }
        }
        round
    }
}
