//! Decides whether this gateway can carry its site's traffic, for `arctic health --gateway` (sites.md §1).

use crate::Node;
use arctic_cluster::membership::{self, Detour, site_record};
use arctic_core::{
    model::{PeerId, PeerStatus},
    routing::CompiledRoute,
};
use arctic_host::kernel::KernelError;
use arctic_reconcile::samples::{Traffic, is_container_bridge};
use arctic_store::StoreError;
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
    #[error("it does not offer its network, which another gateway does")]
    NoOffer,
    #[error("its firewall stops all TCP to and from other sites")]
    Firewall,
    #[error("its network configuration cannot be read")]
    Kernel(#[from] KernelError),
    #[error("its database cannot be read")]
    Store(#[from] StoreError),
}

impl Node {
    /// One responding site is enough. Otherwise the outage of any far site would fail both gateways of a pair, and hide which of
    /// them has lost its provider.
    pub fn check_gateway(&self) -> Result<(), Unfit> {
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

        let sites = self.store().read(|v| membership::sites(v))?;
        let offers = |peer: PeerId| sites.get(&peer).into_iter().flat_map(|site| &site.advertise);
        let is_twin = |peer| offers(peer).any(|theirs| offers(own).any(|ours| ours == theirs));
        let responds = |peer: &PeerId| {
            let health = self.cluster().health.brief_health(*peer);
            // A gateway that needs the other one as its relay has lost its own line.
            let needs_twin = matches!(health.detour, Some(Detour::Relay(relay)) if is_twin(relay));
            // A path that has not been probed since the agent's start counts as reachable, so the peer must have been heard too.
            !forwarding.unreachable.contains(peer) && health.status == PeerStatus::Healthy && !needs_twin
        };
        if remote.iter().any(responds) { Ok(()) } else { Err(Unfit::CutOff) }
    }

    /// Runs the part of the check that reads the kernel's state.
    pub async fn check_gateway_host(&self) -> Result<(), Unfit> {
        let own = self.identity().ok_or(Unfit::NoRoutes)?.peer_id;
        let sites = self.store().read(|v| membership::sites(v))?;
        if sites.get(&own).is_none_or(|site| site.advertise.is_empty()) {
            // Every host has the same networks for its containers, and a restricted member cannot be the other gateway.
            let mut host = self.env().kernel.read_host().await?;
            host.links.retain(|_, link| !is_container_bridge(&link.name));
            let attached = host.networks();
            let administrators = sites.iter().filter(|(peer, _)| !peer.is_restricted());
            if administrators.flat_map(|(_, site)| &site.advertise).any(|offer| attached.contains(offer)) {
                return Err(Unfit::NoOffer);
            }
        }

        let services = self.store().read(|v| v.capturing_services())?;
        let outgoing = Traffic::of(services.iter().filter(|s| s.body.source_peer_id == own));
        let incoming = Traffic::of(services.iter().filter(|s| s.body.targets().any(|target| target == own)));
        if self.diagnostics().doctor.stops_all_tcp(&outgoing, &incoming).await? { Err(Unfit::Firewall) } else { Ok(()) }
    }
}
