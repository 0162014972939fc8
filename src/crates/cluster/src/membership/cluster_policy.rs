//! The policy that administrators set for the whole cluster (sites.md §2).
//!
//! Every host stores the latest one that it has seen, so the policy outlives the peer that set it. One administrator
//! publishes it as a record, and another takes over if that peer is removed.

use super::LedgerView;
use arctic_core::{
    model::{PeerId, Policy, UnixTime},
    wire::record::{PeerBody, kind},
};
use serde::{Deserialize, Serialize};
use std::{collections::BTreeMap, time::Duration};

/// The body of a `cluster_policy` record, whose ID is its owner's peer ID.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterPolicy {
    /// This is later than the time of the policy that it replaces, whatever the clocks say.
    pub set_at: UnixTime,
    pub set_by: PeerId,
    /// The rules, or `None` if the policy was removed.
    pub policy: Option<Policy>,
}

impl ClusterPolicy {
    pub fn replacing(old: Option<&Self>, policy: Option<Policy>, set_by: PeerId, now: UnixTime) -> Self {
        Self { set_at: old.map_or(now, |old| now.max(old.set_at.plus(Duration::from_millis(1)))), set_by, policy }
    }

    /// Returns a key by which the latest policy is the greatest.
    pub fn stamp(&self) -> (UnixTime, PeerId) {
        (self.set_at, self.set_by)
    }

    /// Returns whether `host` is the one to publish this policy.
    pub fn is_published_by(&self, host: PeerId, published: &BTreeMap<PeerId, Self>) -> bool {
        let first = published.iter().find(|(_, other)| other.stamp() == self.stamp());
        !host.is_restricted() && first.is_none_or(|(owner, _)| *owner == host)
    }
}

/// Returns the policies that members publish for the cluster, by their owners.
pub fn published_cluster_policies<L: LedgerView>(ledger: &L) -> Result<BTreeMap<PeerId, ClusterPolicy>, L::Error> {
    let records = ledger.records_of(kind::CLUSTER_POLICY)?;
    Ok(records.iter().filter_map(|record| Some((record.key.owner, record.body_as().ok()?))).collect())
}

pub fn enforces_cluster_policy(peer: &PeerBody) -> bool {
    peer.version.trim_start_matches('v').split('.').map_while(|number| number.parse::<u64>().ok()).ge([0, 3])
}

pub(super) fn has_cluster_policy<L: LedgerView>(ledger: &L) -> Result<bool, L::Error> {
    let latest = published_cluster_policies(ledger)?.into_values().max_by_key(ClusterPolicy::stamp);
    Ok(latest.is_some_and(|latest| latest.policy.is_some()))
}
