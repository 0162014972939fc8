//! Where peers answered last, and so in which order their endpoints are called (cluster.md §6).

use arctic_core::model::{Endpoint, Mono, PeerId};
use std::{collections::BTreeMap, time::Duration};

/// After this long on a fallback endpoint the first one is tried again.
const RETURN_TO_FIRST: Duration = Duration::from_secs(300);
/// After this long on a detour the endpoints are.
const RETURN_TO_ENDPOINTS: Duration = Duration::from_secs(60);

/// How a peer is called that answers at none of its endpoints.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Detour {
    /// By connections that it keeps open for this host.
    Reverse,
    /// Through a member that both reach.
    Relay(PeerId),
}

#[derive(Debug, Clone)]
struct ReachedEndpoint {
    endpoint: Endpoint,
    /// Since when it is this one.
    since: Mono,
    round_trip: Duration,
}

/// No endpoint of a peer answered.
#[derive(Debug, Clone)]
struct Silence {
    tried: Mono,
    /// What served instead, with its round trip as soon as that is known.
    detour: Option<(Detour, Option<Duration>)>,
}

#[derive(Debug, Clone, Default)]
pub struct Reached {
    by_peer: BTreeMap<PeerId, ReachedEndpoint>,
    silent: BTreeMap<PeerId, Silence>,
}

impl Reached {
    pub fn handle_answer(&mut self, peer: PeerId, endpoint: Endpoint, round_trip: Duration, now: Mono) {
        let standing = self.by_peer.get(&peer).filter(|p| p.endpoint == endpoint && now - p.since < RETURN_TO_FIRST);
        let since = standing.map_or(now, |place| place.since);
        self.by_peer.insert(peer, ReachedEndpoint { endpoint, since, round_trip });
        self.silent.remove(&peer);
    }

    /// All endpoints were tried in vain.
    pub fn handle_silence(&mut self, peer: PeerId, now: Mono) {
        self.silent.entry(peer).or_insert(Silence { tried: now, detour: None }).tried = now;
    }

    /// Answered by a detour, or not even so.
    pub fn handle_detour(&mut self, peer: PeerId, served: Option<(Detour, Option<Duration>)>) {
        if let Some(silence) = self.silent.get_mut(&peer) {
            silence.detour = served;
        }
    }

    /// Whether the peer has to open connections if this host is to call it.
    pub fn is_silent(&self, peer: PeerId) -> bool {
        self.silent.contains_key(&peer)
    }

    pub fn detour(&self, peer: PeerId) -> Option<Detour> {
        self.silent.get(&peer)?.detour.map(|(detour, _)| detour)
    }

    /// Whether a detour serves, and its endpoints were tried lately.
    pub fn is_called_around(&self, peer: PeerId, now: Mono) -> bool {
        let served = |silence: &Silence| silence.detour.is_some() && now - silence.tried < RETURN_TO_ENDPOINTS;
        self.silent.get(&peer).is_some_and(served)
    }

    /// The one that answered last comes first.
    pub fn in_order(&self, peer: PeerId, mut endpoints: Vec<Endpoint>, now: Mono) -> Vec<Endpoint> {
        if let Some(place) = self.by_peer.get(&peer).filter(|place| now - place.since < RETURN_TO_FIRST)
            && let Some(at) = endpoints.iter().position(|endpoint| *endpoint == place.endpoint)
        {
            endpoints[..=at].rotate_right(1);
        }
        endpoints
    }

    pub fn endpoint(&self, peer: PeerId) -> Option<Endpoint> {
        self.by_peer.get(&peer).map(|place| place.endpoint.clone())
    }

    /// The last one.
    pub fn round_trip(&self, peer: PeerId) -> Option<Duration> {
        match self.silent.get(&peer).and_then(|silence| silence.detour) {
            Some((_, round_trip)) => round_trip,
            None => self.by_peer.get(&peer).map(|place| place.round_trip),
        }
    }

    /// The peer is removed, and nothing goes to it any more.
    pub fn forget(&mut self, peer: PeerId) {
        self.by_peer.remove(&peer);
        self.silent.remove(&peer);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use arctic_core::model::{Rng, UnixTime};

    #[test]
    fn a_detour_serves_for_a_while_and_then_endpoints_are_tried_again() {
        let peer = PeerId::mint(UnixTime::from_secs(1), &mut Rng::from_seed([1; 32]));
        let (mut reached, start, ms) = (Reached::default(), Mono::from_ms(0), Duration::from_millis(1));
        let later = start + RETURN_TO_ENDPOINTS;
        reached.handle_detour(peer, Some((Detour::Reverse, None)));
        assert!(!reached.is_silent(peer) && reached.detour(peer).is_none(), "its endpoints were not tried");
        reached.handle_silence(peer, start);
        assert!(reached.is_silent(peer) && !reached.is_called_around(peer, start), "nothing else is known yet");
        reached.handle_detour(peer, Some((Detour::Reverse, None)));
        assert!(reached.is_called_around(peer, start + (RETURN_TO_ENDPOINTS - ms)));
        assert!(!reached.is_called_around(peer, later));
        reached.handle_silence(peer, later);
        assert!(reached.is_called_around(peer, later), "the detour is still known");
        reached.handle_answer(peer, Endpoint::new("a", 8080).unwrap(), ms, start);
        assert!(!reached.is_silent(peer) && reached.detour(peer).is_none());
    }
}
