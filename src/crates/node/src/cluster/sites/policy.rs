//! Keeps the policies in line with the members of the cluster, and checks their rules for `arctic doctor`.

use super::{Sites, publish_policy};
use arctic_cluster::membership::{offerers, published_policy};
use arctic_core::{
    model::{Check, Finding, PeerId, PeerStatus, Policy, PolicyPeer},
    routing::Offerers,
    wire::gossip::Digests,
};
use arctic_store::{StoreError, View};
use std::collections::BTreeMap;

/// The most rules that `doctor` reports one by one.
const RULES_REPORTED_MAX: usize = 10;

impl Sites {
    /// Adds peers that have taken a denied peer's name to the stored policy, so that they stay denied, and publishes it.
    pub(super) async fn keep_policy(&self) -> Result<(), StoreError> {
        let Ok(participant) = self.local.participant() else { return Ok(()) };
        let (own, author) = (participant.identity.peer_id, participant.identity.clone());
        let (is_stored, should_publish) = self.store.read::<_, StoreError>(|v| {
            let (policy, may_write) = (v.policy_in_force(own)?, !v.is_contested()? && v.restored_from()?.is_none());
            Ok((policy == v.policy(own)?, may_write && policy != published_policy(v, own)?))
        })?;
        if !is_stored {
            self.store.write_as_member(move |tx| tx.set_policy(tx.policy_in_force(own)?.as_ref())).await?;
            tracing::warn!("a peer has taken the name of a denied peer, and is denied too; see `arctic policy list`");
        }
        // Publish in a separate write, so that the denial above is stored even if it makes the record too large to publish.
        if should_publish {
            self.store.write_as_member(move |tx| publish_policy(tx, &author)).await?;
        }
        Ok(())
    }

    /// Stores the cluster's policy, and publishes it if this host is an administrator. A restricted member also discards the
    /// edits that only it got from removed administrators. Returns true if that must wait until this host has caught up.
    pub(super) async fn keep_cluster_policy(&self) -> Result<bool, StoreError> {
        let Some(author) = self.local.identity() else { return Ok(false) };
        let own = author.peer_id;
        let (should_store, should_publish) = self.store.read(|v| v.cluster_policy_needs(own))?;
        if should_store {
            self.store.write_as_member(move |tx| tx.store_cluster_policy(own)).await?;
        }
        if should_publish {
            self.store.write_as_member(move |tx| tx.publish_cluster_policy(&author)).await?;
        }
        if !own.is_restricted() || !self.store.read(|v| v.has_orphaned_policy())? {
            return Ok(false);
        }
        if !self.has_records_of_administrators()? {
            return Ok(true);
        }
        self.store.write_as_member(move |tx| tx.discard_orphaned_policy(own)).await?;
        tracing::warn!(
            "discarded changes of the cluster's policy that only this host got from a removed administrator"
        );
        Ok(false)
    }

    /// Returns whether this host has stored the same revocations and policies as each administrator that responds, and
    /// at least one does. Otherwise an administrator's copy of a removed host's edit may still be on its way.
    fn has_records_of_administrators(&self) -> Result<bool, StoreError> {
        let members = self.store.read(|v| v.trusted_peers())?;
        let is_in_sync = self.member.with(|member, _| {
            let (is_stored, own) = (member.next_event().is_none(), member.gossip.digests());
            let administrators = members.iter().filter(|peer| !peer.peer_id.is_restricted());
            let views = administrators.filter_map(|peer| member.gossip.peer_view(peer.peer_id));
            let reported =
                Vec::from_iter(views.filter(|view| view.status == PeerStatus::Healthy).map(|view| view.registries));
            let agrees = |theirs: Digests| theirs.cluster == own.cluster && theirs.revocations == own.revocations;
            is_stored && !reported.is_empty() && reported.into_iter().all(|digests| digests.is_some_and(agrees))
        });
        Ok(is_in_sync == Some(true))
    }

    /// Runs the check `policy.rules`.
    pub(super) fn rule_checks(&self, own: PeerId) -> Result<Vec<Check>, StoreError> {
        let (of_host, of_cluster) =
            self.store.read::<_, StoreError>(|v| Ok((v.policy_in_force(own)?, v.cluster_policy()?)))?;
        // Do not report the cluster's policy on a restricted member, which cannot change it.
        let of_cluster = of_cluster.filter(|_| !own.is_restricted());
        let mut checks = vec![];
        for (policy, host) in of_host.iter().zip([Some(own)]).chain(of_cluster.iter().zip([None])) {
            checks.extend(self.store.read(RuleContext::read)?.findings(policy, host).into_iter().map(Check::from));
        }
        if checks.is_empty() {
            checks.push(Check::passed("policy.rules"));
        }
        Ok(checks)
    }
}

/// The members and offers against which a policy's rules are checked, to find rules that do not have their intended effect.
pub struct RuleContext {
    members: BTreeMap<PeerId, PolicyPeer>,
    offerers: Offerers,
}

impl RuleContext {
    pub fn read(view: &View<'_>) -> Result<Self, StoreError> {
        Ok(Self { members: view.policy_peers()?, offerers: offerers(view, &view.services()?)? })
    }

    /// Returns the warnings about each rule in the policy of `host`, or in that of the cluster.
    pub fn warnings(&self, policy: &Policy, host: Option<PeerId>) -> Vec<Vec<String>> {
        let mut all = policy.warnings(host.unwrap_or(PeerId::from_bytes([0; 16])), &self.members);
        for (rule, warnings) in policy.rules.iter().zip(&mut all).filter(|(rule, _)| rule.allows) {
            let unknown = policy.source_networks(rule).find(|network| !self.offerers.offer_any_of(*network));
            warnings
                .extend(unknown.map(|network| format!("no peer offers {network}, so it allows nothing from there")));
        }
        all
    }

    fn findings(&self, policy: &Policy, host: Option<PeerId>) -> Vec<Finding> {
        let (whose, flag, who) = match host {
            Some(_) => ("", "", "As root on this host"),
            None => (" of the cluster's policy", " --cluster", "As an administrator"),
        };
        let rules = (1..).zip(&policy.rules).zip(self.warnings(policy, host)).filter(|(_, found)| !found.is_empty());
        let mut causes = rules.map(|((number, rule), found)| {
            format!("rule {number}{whose} ({}): {}", policy.text_of(rule), found.join("; "))
        });
        let mut reported = Vec::from_iter(causes.by_ref().take(RULES_REPORTED_MAX));
        reported.extend(causes.next().map(|_| format!("`arctic policy list{flag}` marks further rules")));
        let fix = format!(
            "{who}, run `arctic policy set{flag} FILE`, or add the right rule and run `arctic policy delete{flag} NUMBER`."
        );
        reported.into_iter().map(|cause| Finding::new("policy.rules", cause, fix.clone())).collect()
    }
}
