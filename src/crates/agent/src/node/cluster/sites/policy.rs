//! Keeps this host's policy in line with the members of the cluster, and checks its rules for `arctic doctor`.

use super::{Sites, publish_policy};
use crate::store::{StoreError, View};
use arctic_cluster::membership::published_policy;
use arctic_core::model::{Check, Finding, PeerId, Policy, PolicyPeer, clip};
use ipnet::Ipv4Net;
use std::collections::BTreeMap;

/// The most rules that `doctor` reports one by one.
const RULES_REPORTED_MAX: usize = 10;

impl View<'_> {
    /// Returns the members as a rule that is written now would record them.
    pub(crate) fn policy_peers(&self) -> Result<BTreeMap<PeerId, PolicyPeer>, StoreError> {
        let members = self.trusted_peers()?.into_iter().map(|peer| {
            let name = clip(&peer.display_name().replace(char::is_control, ""));
            (peer.peer_id, PolicyPeer { name, public_key: peer.public_key })
        });
        Ok(members.collect())
    }

    /// Returns this host's policy with the namesakes of denied peers, including those that are not stored in it yet.
    pub(crate) fn policy_in_force(&self, own: PeerId) -> Result<Option<Policy>, StoreError> {
        let Some(mut policy) = self.policy(own)? else { return Ok(None) };
        policy.deny_namesakes(&self.policy_peers()?);
        Ok(Some(policy))
    }
}

impl Sites {
    /// Stores the namesakes of denied peers, so that a later rename does not free them, and publishes the policy.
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
        // This is a write of its own, because a namesake stays denied even if it makes the record too large.
        if should_publish {
            self.store.write_as_member(move |tx| publish_policy(tx, &author)).await?;
        }
        Ok(())
    }

    /// Runs the check `policy.rules`.
    pub(super) fn rule_checks(&self, own: PeerId) -> Result<Vec<Check>, StoreError> {
        let (policy, members) = self
            .store
            .read::<_, StoreError>(|v| Ok((v.policy_in_force(own)?.unwrap_or_default(), v.policy_peers()?)))?;
        let rules = (1..).zip(&policy.rules).zip(policy.warnings(own, &members)).filter(|(_, found)| !found.is_empty());
        let mut causes = rules
            .map(|((number, rule), found)| format!("rule {number} ({}): {}", policy.text_of(rule), found.join("; ")));
        let mut reported = Vec::from_iter(causes.by_ref().take(RULES_REPORTED_MAX));
        reported.extend(causes.next().map(|_| "`arctic policy list` marks further rules".to_owned()));
        if reported.is_empty() {
            return Ok(vec![Check::passed("policy.rules")]);
        }
        let fix = "As root on this host, run `arctic policy set FILE`, or add the right rule and run `arctic policy delete NUMBER`.";
        Ok(reported.into_iter().map(|cause| Finding::new("policy.rules", cause, fix).into()).collect())
    }
}

/// Says why every peer can reach every address through this host, if that is so.
pub(super) fn why_open(policy: Option<&Policy>) -> Option<String> {
    let (why, family) = match policy {
        None => ("this host has no policy", ""),
        Some(policy) if policy.allows_everything() => ("this host's policy allows everything", ""),
        Some(policy) if policy.allows_all_of(Ipv4Net::default().into()) => {
            ("this host's policy allows 0.0.0.0/0", "IPv4 ")
        }
        // IPv6 alone is not reported, because a site without IPv6 has no reason to write `deny` rules for it.
        Some(_) => return None,
    };
    Some(format!("{why}, so every peer can reach every {family}address that the host can reach"))
}
