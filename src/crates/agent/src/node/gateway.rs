//! Decides whether this gateway can carry its site's traffic, for `arctic health --gateway` (sites.md §1).

use crate::{node::Node, store::StoreError};
use arctic_cluster::membership::site_record;
use arctic_core::{
    model::{PeerId, PeerStatus},
    routing::CompiledRoute,
};
use std::collections::BTreeSet;

/// Anybody may read these texts, so they name no peer and no network.
#[derive(Debug, thiserror::Error)]
pub enum Unfit {
    #[error("its routes are paused")]
    Paused,
    #[error("it has no route to another site")]
    NoRoutes,
    #[error("no other site responds")]
    CutOff,
    #[error("its database cannot be read")]
    Store(#[from] StoreError),
}

impl Node {
    /// One responding site is enough. Otherwise the outage of any far site would fail both gateways of a pair, and hide which of
    /// them has lost its provider.
    pub(crate) fn check_gateway(&self) -> Result<(), Unfit> {
        let own = self.identity().ok_or(Unfit::NoRoutes)?.peer_id;
        let pause = self.store().read(|v| v.pause())?;
        let services = self.store().read(|v| v.capturing_services())?;
        if pause.host || services.iter().any(|service| service.body.automatic && pause.services.contains(&service.id)) {
            return Err(Unfit::Paused);
        }

        let forwarding = self.inner.shared.engines.forwarding.borrow().clone();
        let inside = self.store().read(|v| site_record(v, own))?.inside;
        // A relayed site may seem to connect from inside, but an accepted offer is always that of another site.
        let leads_out = |route: &&CompiledRoute| route.automatic || !inside.contains_key(&route.target);
        let remote = BTreeSet::from_iter(forwarding.routes().iter().filter(leads_out).map(|route| route.target));
        if remote.is_empty() {
            return Err(Unfit::NoRoutes);
        }

        // A path that has not been probed since the agent's start counts as reachable, so the peer must have been heard too.
        let responds = |peer: &PeerId| {
            !forwarding.unreachable.contains(peer)
                && self.cluster().health.brief_health(*peer).status == PeerStatus::Healthy
        };
        if remote.iter().any(responds) { Ok(()) } else { Err(Unfit::CutOff) }
    }
}
