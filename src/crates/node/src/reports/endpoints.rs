//! Keeps track of which members have stored this host's endpoints, so that an operator can tell when the host may move.

use super::Reports;
use arctic_core::{
    model::{CollectMap, Endpoint, PeerId},
    wire::gossip::Registry,
};
use arctic_store::PeerRow;
use std::collections::BTreeMap;

impl Reports {
    /// Returns the endpoints that each member is not known to have. A member has them all once it reports the same digest of
    /// the peer records as this host, and that is remembered while it is off.
    pub(super) fn missing_endpoints(&self, own: PeerId, peers: &[PeerRow]) -> BTreeMap<PeerId, Vec<Endpoint>> {
        let body = peers.iter().find(|peer| peer.peer_id == own).and_then(|peer| peer.body.as_ref());
        let current = body.map(|body| body.endpoints.clone()).unwrap_or_default();
        let others = Vec::from_iter(peers.iter().map(|peer| peer.peer_id).filter(|peer| *peer != own));
        let mut behind = others.clone();
        {
            let endpoints = &mut self.known.lock().endpoints;
            endpoints.retain(|peer, _| others.contains(peer));
            behind.retain(|peer| endpoints.get(peer) != Some(&current));
        }
        if behind.is_empty() {
            return BTreeMap::new();
        }
        let caught_up = self.member.with(|member, now| {
            // The digest must cover the endpoints that `peers` shows, and the store may be ahead of gossip.
            self.store.read(|v| member.tell_own_changes(v, now)).ok()?;
            let ours = member.gossip.registries().get(&Registry::Peers)?.digest;
            let digest_of = |peer| Some(member.gossip.peer_view(peer)?.registries?.get(Registry::Peers));
            Some(Vec::from_iter(behind.iter().copied().filter(|peer| digest_of(*peer) == Some(ours))))
        });
        for peer in caught_up.flatten().unwrap_or_default() {
            self.known.edit().endpoints.insert(peer, current.clone());
        }
        let known = self.known.lock();
        let lacks = |peer, at: &Endpoint| known.endpoints.get(&peer).is_none_or(|stored| !stored.contains(at));
        behind
            .into_iter()
            .map(|peer| (peer, current.iter().filter(|at| lacks(peer, at)).cloned().collect()))
            .collect_map()
    }
}
