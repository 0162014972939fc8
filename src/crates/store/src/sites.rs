//! What this host stores about its site (sites.md).

use super::{Author, StoreError, Tx, View};
use arctic_cluster::membership;
use arctic_core::{
    model::{PeerId, Policy, Service},
    routing::{Consent, DeliveryLimits, Inherited, Offer, OwnSite, PathState, Paths, Proofs},
    wire::record::{SiteRecord, kind},
};
use ipnet::IpNet;
use std::collections::{BTreeMap, BTreeSet};

const OWN_SITE: &str = "own_site";
const INHERITED: &str = "inherited_routes";
const PROOFS: &str = "plain_proofs";

impl View<'_> {
    pub fn own_site(&self) -> Result<OwnSite, StoreError> {
        Ok(self.meta(OWN_SITE)?.unwrap_or_default())
    }

    /// Runs [`OwnSite::yield_to_wider_offers`]. A peer with a policy never counts as down here, because its traffic
    /// would evade that policy by moving to another peer's wider offer.
    pub fn yield_to_wider_offers(
        &self,
        own: PeerId,
        services: &mut [Service],
        paths: &Paths,
    ) -> Result<(), StoreError> {
        let mut down = BTreeSet::new();
        for (&peer, _) in paths.iter().filter(|(_, state)| **state == PathState::Down) {
            down.extend(membership::published_policy(self, peer)?.is_none().then_some(peer));
        }
        if !down.is_empty() {
            let mut sites = BTreeMap::new();
            for peer in self.trusted_peers()?.into_iter().filter(|peer| !peer.is_too_old()) {
                sites.insert(peer.peer_id, membership::site_record(self, peer.peer_id)?);
            }
            let guards = |peer, network| {
                sites.get(&peer).is_some_and(|SiteRecord { site, options, inside, .. }| {
                    site.accept_routes && (options.fail_closed || inside.values().any(|ip| IpNet::from(*ip) == network))
                })
            };
            self.own_site()?.yield_to_wider_offers(own, services, &down, &guards);
        }
        Ok(())
    }

    /// Returns the held networks whose traffic this host drops now.
    pub fn dropped_networks(&self, own: PeerId) -> Result<BTreeSet<Offer>, StoreError> {
        let Some(held) = self.held_networks()?.filter(|held| !held.is_empty()) else { return Ok(BTreeSet::new()) };
        // Until it has caught up, a restored host also lists networks that it routes as held. Their traffic is not dropped.
        let guarded = Vec::from_iter(
            self.services()?.iter().filter(|s| s.body.fail_closed && s.body.source_peer_id == own).cloned(),
        );
        let routed = membership::protected_offers(own, &BTreeSet::new(), &guarded);
        Ok(membership::held_outside(&(&held - &routed), &self.exempt_from_hold()?))
    }

    /// Returns the routes from before the upgrade. Until the first start has stored them, those are all that exist.
    pub fn inherited(&self, own: PeerId) -> Result<Inherited, StoreError> {
        self.meta(INHERITED)?.map_or_else(|| Ok(Inherited::of(own, &self.services()?)), Ok)
    }

    pub fn proofs(&self) -> Result<Proofs, StoreError> {
        Ok(self.meta(PROOFS)?.unwrap_or_default())
    }

    pub fn delivery_limits(&self, own: PeerId, own_policy: Option<&Policy>) -> Result<DeliveryLimits, StoreError> {
        let consent = Consent::of(own, &membership::site_record(self, own)?);
        let consent = consent.with_inherited(own, &self.capturing_services()?, &self.inherited(own)?);
        let (cluster_policy, unrouted) = (self.cluster_policy()?, self.own_site()?.unrouted);
        let is_needed = cluster_policy.iter().chain(own_policy).any(Policy::has_source_networks);
        let offerers = if is_needed { membership::offerers(self, &self.services()?)? } else { Default::default() };
        Ok(DeliveryLimits { cluster_policy, offerers, unrouted, consent, ..DeliveryLimits::default() })
    }
}

impl Tx<'_> {
    pub fn set_inherited(&self, inherited: &Inherited) -> Result<(), StoreError> {
        self.set_meta(INHERITED, inherited)
    }

    pub fn set_proofs(&self, proofs: &Proofs) -> Result<(), StoreError> {
        self.set_meta(PROOFS, proofs)
    }

    pub fn set_own_site(&self, site: &OwnSite) -> Result<(), StoreError> {
        self.set_meta(OWN_SITE, site)
    }

    /// Writes this host's `site` record if it differs. Turning `fail_closed` off releases the held networks.
    pub fn put_site(&self, author: &Author, new: &SiteRecord) -> Result<(), StoreError> {
        let old = membership::site_record(&**self, author.peer_id)?;
        if old.options.fail_closed && !new.options.fail_closed {
            self.set_held_networks(None)?;
        }
        if old != *new {
            self.put_own(author, kind::SITE, &author.peer_id.to_string(), new)?;
        }
        Ok(())
    }
}
