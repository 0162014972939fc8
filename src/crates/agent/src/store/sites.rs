//! What this host stores about its site, and about the policy of the cluster (sites.md).

use super::{Author, StoreError, Tx, View};
use arctic_cluster::membership::{self, ClusterPolicy, published_cluster_policies};
use arctic_core::{
    model::{PeerId, Policy, Service, UnixTime},
    routing::{DeliveryLimits, OwnSite, PathState, Paths},
    wire::record::{SiteRecord, kind},
};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;

const OWN_SITE: &str = "own_site";
const CLUSTER_POLICY: &str = "cluster_policy";
const KEPT_SITE: &str = "kept_site";

/// What an unconfirmed change restores besides services.
#[derive(Default, Serialize, Deserialize)]
struct KeptSite {
    /// The id of the change.
    change: String,
    site: Option<SiteRecord>,
    restores_policy: bool,
    policy: Option<Policy>,
}

impl View<'_> {
    pub(crate) fn own_site(&self) -> Result<OwnSite, StoreError> {
        Ok(self.meta(OWN_SITE)?.unwrap_or_default())
    }

    /// Runs [`OwnSite::yield_to_wider_offers`]. Nobody stands in for a peer with a policy, which a detour would evade.
    pub(crate) fn yield_to_wider_offers(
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
            // Earlier releases decline the offers inside their own.
            let (sites, current) =
                (membership::sites(self)?, self.trusted_peers()?.into_iter().filter(super::has_session));
            let informed =
                current.map(|peer| peer.peer_id).filter(|id| sites.get(id).is_some_and(|site| site.accept_routes));
            self.own_site()?.yield_to_wider_offers(own, services, &down, &informed.collect());
        }
        Ok(())
    }

    /// Returns the latest policy for the cluster that this host has seen, with the namesakes of denied peers.
    pub(crate) fn latest_cluster_policy(&self) -> Result<Option<ClusterPolicy>, StoreError> {
        let known = published_cluster_policies(self)?.into_values().chain(self.meta(CLUSTER_POLICY)?);
        // Copies of one policy differ only in the namesakes that their hosts have seen.
        let named = |policy: &Policy| policy.rules.iter().map(|rule| rule.from.len()).sum::<usize>();
        let mut latest = known.max_by_key(|copy| (copy.stamp(), copy.policy.as_ref().map(named)));
        if let Some(policy) = latest.as_mut().and_then(|latest| latest.policy.as_mut()) {
            policy.deny_namesakes(&self.policy_peers()?);
        }
        Ok(latest)
    }

    pub(crate) fn cluster_policy(&self) -> Result<Option<Policy>, StoreError> {
        Ok(self.latest_cluster_policy()?.and_then(|latest| latest.policy))
    }

    pub(crate) fn has_stored_cluster_policy(&self) -> Result<bool, StoreError> {
        Ok(self.latest_cluster_policy()? == self.meta(CLUSTER_POLICY)?)
    }

    /// Returns the `cluster_policy` record that `own` should have, if that differs from the one that it has.
    pub(crate) fn cluster_policy_to_publish(&self, own: PeerId) -> Result<Option<Option<ClusterPolicy>>, StoreError> {
        let published = published_cluster_policies(self)?;
        let wanted = self.latest_cluster_policy()?.filter(|latest| latest.is_published_by(own, &published));
        let may_write = !self.is_contested()? && self.restored_from()?.is_none();
        Ok(Some(wanted).filter(|wanted| may_write && wanted.as_ref() != published.get(&own)))
    }

    pub(crate) fn delivery_limits(&self, own_policy: Option<&Policy>) -> Result<DeliveryLimits, StoreError> {
        let (cluster_policy, unrouted) = (self.cluster_policy()?, self.own_site()?.unrouted);
        let is_needed = cluster_policy.iter().chain(own_policy).any(Policy::has_source_networks);
        let offerers = if is_needed { membership::offerers(self, &self.services()?)? } else { Default::default() };
        Ok(DeliveryLimits { cluster_policy, offerers, unrouted })
    }

    /// Returns the names of the members that would ignore a policy of the cluster.
    pub(crate) fn members_without_cluster_policy(&self) -> Result<Vec<String>, StoreError> {
        let mut members = self.trusted_peers()?;
        members.retain(|peer| !peer.body.as_ref().is_some_and(membership::enforces_cluster_policy));
        Ok(members.iter().map(|peer| peer.display_name()).collect())
    }

    fn kept_site(&self, change: &str) -> Result<KeptSite, StoreError> {
        let kept = self.meta::<Option<KeptSite>>(KEPT_SITE)?.flatten().filter(|kept| kept.change == change);
        Ok(kept.unwrap_or_else(|| KeptSite { change: change.to_owned(), ..KeptSite::default() }))
    }
}

impl Tx<'_> {
    pub(crate) fn set_own_site(&self, site: &OwnSite) -> Result<(), StoreError> {
        self.set_meta(OWN_SITE, site)
    }

    /// Writes this host's `site` record if it differs. Turning `fail_closed` off releases the held networks.
    pub(crate) fn put_site(&self, author: &Author, new: &SiteRecord) -> Result<(), StoreError> {
        let old = membership::site_record(&**self, author.peer_id)?;
        if old.options.fail_closed && !new.options.fail_closed {
            self.set_held_networks(None)?;
        }
        if old != *new {
            self.put_own(author, kind::SITE, &author.peer_id.to_string(), new)?;
        }
        Ok(())
    }

    pub(crate) fn store_cluster_policy(&self) -> Result<(), StoreError> {
        self.latest_cluster_policy()?.map_or(Ok(()), |latest| self.set_meta(CLUSTER_POLICY, &latest))
    }

    pub(crate) fn publish_cluster_policy(&self, author: &Author) -> Result<(), StoreError> {
        let id = author.peer_id.to_string();
        match self.cluster_policy_to_publish(author.peer_id)? {
            Some(Some(policy)) => self.put_own(author, kind::CLUSTER_POLICY, &id, &policy).map(drop),
            Some(None) => self.delete_own(author, kind::CLUSTER_POLICY, &id).map(drop),
            None => Ok(()),
        }
    }

    pub(crate) fn set_cluster_policy(
        &self,
        author: &Author,
        policy: Option<Policy>,
        now: UnixTime,
    ) -> Result<(), StoreError> {
        let old = self.latest_cluster_policy()?;
        if old.as_ref().and_then(|old| old.policy.as_ref()) == policy.as_ref() {
            return Ok(());
        }
        let new = ClusterPolicy::replacing(old.as_ref(), policy, author.peer_id, now);
        self.put_own(author, kind::CLUSTER_POLICY, &author.peer_id.to_string(), &new)?;
        self.set_meta(CLUSTER_POLICY, &new)
    }

    /// Saves this host's site, the cluster's policy or both for an unconfirmed change. What it has saved earlier stays.
    pub(crate) fn keep_site(&self, change: &str, own: PeerId, site: bool, policy: bool) -> Result<(), StoreError> {
        let mut kept = self.kept_site(change)?;
        if site && kept.site.is_none() {
            kept.site = Some(membership::site_record(&**self, own)?);
        }
        if policy && !kept.restores_policy {
            (kept.restores_policy, kept.policy) = (true, self.cluster_policy()?);
        }
        self.set_meta(KEPT_SITE, &kept)
    }

    pub(super) fn forget_kept_site(&self) -> Result<(), StoreError> {
        self.set_meta(KEPT_SITE, &None::<KeptSite>)
    }

    pub(crate) fn restore_site(&self, change: &str, author: &Author, now: UnixTime) -> Result<(), StoreError> {
        let KeptSite { site, restores_policy, policy, .. } = self.kept_site(change)?;
        site.map_or(Ok(()), |site| self.put_site(author, &site))?;
        if restores_policy { self.set_cluster_policy(author, policy, now) } else { Ok(()) }
    }
}
