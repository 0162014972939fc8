//! Remembers how a handshake reached a host that responded at none of its endpoints (cluster.md §6).

use arctic_core::model::{Mono, PeerId};
use std::{collections::BTreeMap, time::Duration};

/// How long requests go over a reverse connection or via a relay before the peer's own endpoints are tried again.
const RETURN_TO_ENDPOINTS: Duration = Duration::from_secs(60);

/// The indirect path to a peer that responds at none of its endpoints.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Detour {
    /// The path uses reverse connections, which the peer keeps open to this host.
    Reverse,
    /// The path goes via this relay, a peer that both ends can reach.
    Relay(PeerId),
}

/// What is known about reaching a peer that responded at none of its endpoints.
#[derive(Debug, Clone)]
struct Silence {
    tried: Mono,
    /// The reverse connection or relay over which the peer responded.
    detour: Option<Detour>,
}

#[derive(Debug, Clone, Default)]
pub struct Reached {
    silent: BTreeMap<PeerId, Silence>,
}

impl Reached {
    /// Records that all endpoints of `peer` were tried without a response.
    pub fn handle_silence(&mut self, peer: PeerId, now: Mono) {
        self.silent.entry(peer).or_insert(Silence { tried: now, detour: None }).tried = now;
    }

    /// Records the indirect path on which `peer` responded, or `None` if no indirect path worked either.
    pub fn handle_detour(&mut self, peer: PeerId, served: Option<Detour>) {
        if let Some(silence) = self.silent.get_mut(&peer) {
            silence.detour = served;
        }
    }

    /// Returns whether none of the peer's endpoints responds, so that the peer must open reverse connections to this
    /// host.
    pub fn is_silent(&self, peer: PeerId) -> bool {
        self.silent.contains_key(&peer)
    }

    pub fn detour(&self, peer: PeerId) -> Option<Detour> {
        self.silent.get(&peer)?.detour
    }

    /// Returns whether requests to `peer` should go over a reverse connection or via a relay without trying its
    /// endpoints first. They should if that indirect path works and the endpoints failed within the last minute.
    pub fn is_called_around(&self, peer: PeerId, now: Mono) -> bool {
        let served = |silence: &Silence| silence.detour.is_some() && now - silence.tried < RETURN_TO_ENDPOINTS;
        self.silent.get(&peer).is_some_and(served)
    }

    /// Forgets over which indirect path a removed peer responded.
    pub fn forget(&mut self, peer: PeerId) {
        self.silent.remove(&peer);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use arctic_core::model::{Rng, UnixTime};

    #[test]
    fn uses_an_indirect_path_for_a_while_and_then_retries_the_endpoints() {
        let peer = PeerId::mint(UnixTime::from_secs(1), &mut Rng::from_seed([1; 32]));
        let (mut reached, start, ms) = (Reached::default(), Mono::from_ms(0), Duration::from_millis(1));
        let later = start + RETURN_TO_ENDPOINTS;
        reached.handle_detour(peer, Some(Detour::Reverse));
        assert!(
            !reached.is_silent(peer) && reached.detour(peer).is_none(),
            "the peer's endpoints have not been tried yet"
        );
        reached.handle_silence(peer, start);
        assert!(reached.is_silent(peer) && !reached.is_called_around(peer, start), "no indirect path is known yet");
        reached.handle_detour(peer, Some(Detour::Reverse));
        assert!(reached.is_called_around(peer, start + (RETURN_TO_ENDPOINTS - ms)));
        assert!(!reached.is_called_around(peer, later));
        reached.handle_silence(peer, later);
        assert!(reached.is_called_around(peer, later), "the indirect path is still known");
        reached.forget(peer);
        assert!(!reached.is_silent(peer) && reached.detour(peer).is_none());
    }
}
