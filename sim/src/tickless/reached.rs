//! Stands in for the links of a real agent, which keep to the endpoint at which a peer last responded (cluster.md §6).

use arctic_core::model::{Endpoint, Mono, PeerId};
use std::{collections::BTreeMap, time::Duration};

/// How long requests keep going to one endpoint, before the peer's endpoints are tried in their listed order again.
const RETURN_TO_FIRST: Duration = Duration::from_secs(300);

/// The endpoint at which each peer last responded, and since when it has done so.
#[derive(Default)]
pub struct Reached(BTreeMap<PeerId, (Endpoint, Mono)>);

impl Reached {
    pub fn handle_answer(&mut self, peer: PeerId, endpoint: Endpoint, now: Mono) {
        if self.preferred(peer, now) != Some(&endpoint) {
            self.0.insert(peer, (endpoint, now));
        }
    }

    pub fn in_order(&self, peer: PeerId, mut endpoints: Vec<Endpoint>, now: Mono) -> Vec<Endpoint> {
        if let Some(at) = endpoints.iter().position(|endpoint| Some(endpoint) == self.preferred(peer, now)) {
            endpoints[..=at].rotate_right(1);
        }
        endpoints
    }

    pub fn endpoint(&self, peer: PeerId) -> Option<Endpoint> {
        self.0.get(&peer).map(|(endpoint, _)| endpoint.clone())
    }

    fn preferred(&self, peer: PeerId, now: Mono) -> Option<&Endpoint> {
        self.0.get(&peer).filter(|(_, since)| now - *since < RETURN_TO_FIRST).map(|(endpoint, _)| endpoint)
    }
}
