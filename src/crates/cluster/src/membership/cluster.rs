//! Merges the ids of two clusters and spreads the result to every peer (cluster.md §3).
//!
//! A cluster's ids form a set that only grows, and the smallest is the cluster id. All peers therefore end up with the
//! same id, in whatever order they learn of merges. Each peer keeps the `cluster` record from its own bootstrap and
//! appends the ids that it uses later. Any agent that trusts the peer thus knows every id that can appear in that
//! peer's tokens.

use super::{Author, Ledger, own_records::was_deleted_here, removal::clean_up_after_removed};
use arctic_core::{
    model::{ClusterId, UnixTime},
    wire::record::{ClusterBody, Record, kind},
};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;

/// The limit on stored aliases, which are the ids of clusters that were merged into this one. Further aliases are
/// ignored.
pub(crate) const ALIASES_MAX: usize = 16_384;
/// The limit on the cluster ids, adopted through merges, that a peer lists in its own `cluster` record. The newest are
/// kept, because tokens issued under earlier ids have long expired.
pub(crate) const LATER_IDS_MAX: usize = 64;

/// The cluster that this peer belongs to. It exists if and only if the peer is bootstrapped.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterFacts {
    pub cluster_id: ClusterId,
    pub created_at: UnixTime,
    /// The ids of clusters that were merged into this cluster. Access tokens issued under them still work.
    pub aliases: Vec<ClusterId>,
}

/// Stores verified records that arrived through gossip.
pub fn merge_records<L: Ledger>(ledger: &L, author: &Author, records: &[Record]) -> Result<(), L::Error> {
    for record in records {
        if was_deleted_here(ledger, author, record)? {
            ledger.delete_own(author, &record.key.kind, &record.key.id)?;
        } else {
            ledger.put_verified(record)?;
        }
    }
    clean_up_after_removed(ledger, author, records)?;
    let met: BTreeSet<ClusterId> = records.iter().filter_map(cluster_of).flat_map(ids).collect();
    take_ids(ledger, author, &met)
}

/// Merges `met`, the cluster ids that were learned from other peers, with the ids of the local cluster. The smallest id
/// becomes the cluster id, and the others become aliases.
pub(super) fn take_ids<L: Ledger>(ledger: &L, author: &Author, met: &BTreeSet<ClusterId>) -> Result<(), L::Error> {
    let Some(facts) = ledger.cluster()? else { return Ok(()) };
    let winner = met.first().map_or(facts.cluster_id, |smallest| facts.cluster_id.min(*smallest));
    let known: BTreeSet<ClusterId> = facts.aliases.iter().copied().chain([winner]).collect();
    let met = met.iter().copied().chain([facts.cluster_id]);
    let new_ids: BTreeSet<ClusterId> = met.filter(|id| !known.contains(id)).collect();
    if new_ids.is_empty() {
        return Ok(());
    }
    let mut aliases = facts.aliases;
    for alias in new_ids {
        tracing::info!(%winner, %alias, "clusters merged");
        aliases.push(alias);
    }
    aliases.truncate(ALIASES_MAX);
    let has_another = winner != facts.cluster_id;
    ledger.set_cluster(&ClusterFacts { cluster_id: winner, aliases, ..facts })?;
    if has_another { publish_id(ledger, author) } else { Ok(()) }
}

/// Publishes the cluster id that resulted from a merge of clusters, by appending it to this agent's newest `cluster`
/// record. It does nothing if the record already has the id, or while peers reject this agent as a duplicate identity.
pub(super) fn publish_id<L: Ledger>(ledger: &L, author: &Author) -> Result<(), L::Error> {
    let Some(ClusterFacts { cluster_id: winner, .. }) = ledger.cluster()? else { return Ok(()) };
    if ledger.is_contested()? {
        return Ok(());
    }
    let records = ledger.records_of(kind::CLUSTER)?;
    let own = records.iter().filter(|record| record.key.owner == author.peer_id).filter_map(cluster_of);
    let Some(mut body) = own.max_by_key(|body| (body.created_at, body.cluster_id)) else { return Ok(()) };
    if body.aliases.last() == Some(&winner) || body.cluster_id == winner {
        return Ok(());
    }
    body.aliases.push(winner);
    let surplus = body.aliases.len().saturating_sub(LATER_IDS_MAX);
    body.aliases.drain(..surplus);
    ledger.put_own(author, kind::CLUSTER, &body.cluster_id.to_string(), &body).map(drop)
}

/// Returns the body of a live `cluster` record, if the body is valid and matches the record's id.
fn cluster_of(record: &Record) -> Option<ClusterBody> {
    let live = record.key.kind == kind::CLUSTER && !record.deleted;
    let body: ClusterBody = live.then(|| record.body_as().ok())??;
    (body.cluster_id.to_string() == record.key.id && body.aliases.len() <= LATER_IDS_MAX).then_some(body)
}

fn ids(body: ClusterBody) -> impl Iterator<Item = ClusterId> {
    std::iter::once(body.cluster_id).chain(body.aliases)
}
