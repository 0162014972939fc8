//! Checks that two clusters merge completely or not at all, even if nodes crash during the merge.

use super::super::{ledger::NoResult, world::World};
use crate::sometimes;
use arctic_cluster::{
    handshake::Accepted,
    membership::{ClusterFacts, LedgerView},
};
use arctic_core::{
    model::{ClusterId, PeerId, PublicKey},
    wire::record::{ClusterBody, RecordHead, RecordKey, Voucher, kind},
};
use std::collections::{BTreeMap, BTreeSet};

/// A cluster merge in progress: the peer that a node is about to store after a handshake, and the node's state
/// beforehand.
#[derive(Debug, Clone)]
pub(in super::super) struct Merge {
    peer: PeerId,
    key: PublicKey,
    /// The version and hash of the record in which the joining peer describes itself. After the merge, the node must
    /// store this version or a newer one.
    head: Option<RecordHead>,
    cluster_id: ClusterId,
    is_too_large: bool,
    is_readmitted: bool,
    before: Members,
}

/// The part of a node's stored state that changes when its cluster merges with another.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Members {
    cluster: Option<ClusterFacts>,
    trusted: BTreeMap<PeerId, PublicKey>,
    own_version: u64,
    records: usize,
}

impl World {
    fn members_of(&self, n: usize) -> Members {
        let disk = &self.nodes[n].disk;
        let (cluster, own_version, records) =
            disk.read(|s| (s.facts.cluster.clone(), s.facts.own_version, s.records.len()));
        Members { cluster, trusted: disk.trusted_keys(), own_version, records }
    }

    /// Saves the state of node `n` just before it stores a peer that has completed a handshake, to check later that the
    /// cluster merge was atomic.
    pub(in super::super) fn observe_merge(&self, n: usize, accepted: &Accepted) -> Merge {
        Merge {
            peer: accepted.peer_id,
            key: accepted.public_key,
            head: accepted.record.head().ok(),
            cluster_id: accepted.cluster_id,
            is_too_large: self.is_too_large(n, accepted),
            is_readmitted: accepted.readmitted,
            before: self.members_of(n),
        }
    }

    /// Returns whether merging the cluster of node `n` with that of the joining peer would exceed the node limit of
    /// either license. A peer that is already trusted or vouched for, or that lists `n` as a member, is exempt
    /// (cluster.md §3).
    fn is_too_large(&self, n: usize, accepted: &Accepted) -> bool {
        let (disk, own, peer) = (&self.nodes[n].disk, self.nodes[n].id(), accepted.peer_id);
        let mut members: BTreeSet<PeerId> = disk.trusted_keys().into_keys().chain([own]).collect();
        let is_counted = members.contains(&peer)
            || accepted.members.contains(&own)
            || disk.vouched().is_ok_and(|vouched| vouched.contains(&peer));
        members.extend(accepted.members.iter().chain([&peer]));
        let own_max = self.nodes[n].member().map_or(u32::MAX, |member| member.license.max_nodes());
        !is_counted && members.len() > own_max.min(accepted.max_nodes) as usize
    }

    /// Checks C3: a successful merge of two clusters is stored completely, and a failed merge changes nothing. If the
    /// node crashed during the merge, the check waits until the node is down.
    pub(in super::super) fn check_merge(&mut self, n: usize, merge: Merge, ending: Result<(), &NoResult>) {
        match ending {
            Err(NoResult::Dead) => drop(self.checker.merging.insert(n, merge)),
            Ok(()) => {
                let peer = self.peer_name(merge.peer);
                if merge.is_too_large {
                    self.violate("C3", format!("n{} admits {peer} although that exceeds the node limit", n + 1));
                }
                if let Some(missing) = self.missing_of(n, &merge) {
                    self.violate("C3", format!("n{} admitted {peer} without storing {missing}", n + 1));
                }
            }
            Err(_) => {
                self.check_untouched(n, &merge);
            }
        }
    }

    /// Checks that a node that crashed during a cluster merge, and is now down, has stored all of the merge or none of
    /// it (invariant C3).
    pub(super) fn check_torn_merge(&mut self, n: usize, merge: &Merge) {
        let is_stored = self.nodes[n].disk.trusted_key(merge.peer).is_some();
        sometimes!(is_stored, "a node dies after it has stored a merge");
        sometimes!(!is_stored, "a node dies before it has stored a merge");
        let missing = self.missing_of(n, merge);
        if let Some(missing) = missing
            && self.members_of(n) != merge.before
        {
            let peer = self.peer_name(merge.peer);
            self.violate(
                "C3",
                format!(
                    "n{} crashed while admitting {peer}, and stored only part of the merge, without {missing}",
                    n + 1
                ),
            );
        }
    }

    fn check_untouched(&mut self, n: usize, merge: &Merge) {
        if self.members_of(n) != merge.before {
            let peer = self.peer_name(merge.peer);
            self.violate("C3", format!("n{} did not admit {peer}, but its state has changed", n + 1));
        }
    }

    /// Checks that node `n` has stored everything that a completed cluster merge writes, such as the new peer's key and
    /// voucher. Returns the name of the first missing item.
    fn missing_of(&self, n: usize, merge: &Merge) -> Option<&'static str> {
        let (disk, own) = (&self.nodes[n].disk, self.nodes[n].id());
        if disk.trusted_key(merge.peer) != Some(merge.key) {
            return Some("trust");
        }
        let record =
            |kind: &str, id: String, owner| disk.record(&RecordKey { kind: kind.into(), id, owner }).ok().flatten();
        let id = merge.peer.to_string();
        // The stored hash counts, because a fault may have damaged the body since. D3 covers that damage.
        let key = RecordKey { kind: kind::PEER.into(), id: id.clone(), owner: merge.peer };
        if disk.read(|s| s.records.get(&key).map(|held| held.head)) < merge.head {
            return Some("its record");
        }
        let voucher = record(kind::VOUCHER, id.clone(), own).filter(|record| !record.deleted);
        let voucher: Option<Voucher> = voucher.and_then(|record| record.body_as().ok());
        if voucher.is_none_or(|voucher| voucher.subject_public_key != merge.key) {
            return Some("its voucher");
        }
        if merge.is_readmitted && record(kind::READMISSION, id, own).is_none_or(|record| record.deleted) {
            return Some("its readmission");
        }
        let ids = [Some(merge.cluster_id), merge.before.cluster.as_ref().map(|facts| facts.cluster_id)];
        self.id_missing(n, ids.into_iter().flatten()).then_some("the id of its cluster")
    }

    /// Returns whether node `n` has handled the cluster ids `ids` wrongly in a merge. Its cluster id must not be larger
    /// than any of them, and it must keep the others as aliases.
    fn id_missing(&self, n: usize, mut ids: impl Iterator<Item = ClusterId>) -> bool {
        let facts = self.nodes[n].disk.read(|s| s.facts.cluster.clone());
        facts.is_none_or(|facts| {
            let is_known = |id: ClusterId| id == facts.cluster_id || facts.aliases.contains(&id);
            ids.any(|id| id < facts.cluster_id || !is_known(id))
        })
    }

    /// Checks C2 after convergence: the smallest of the members' original cluster ids is the cluster's id, and the
    /// others are its aliases.
    pub(super) fn lost_cluster_id(&self, n: usize) -> Option<String> {
        self.nodes[n].member()?;
        let trusted = |owner: PeerId| self.nodes[n].disk.trusted_key(owner).is_some();
        let births: Vec<ClusterId> = self.nodes[n]
            .disk
            .read(|s| {
                let first =
                    RecordKey { kind: kind::CLUSTER.into(), id: String::new(), owner: PeerId::from_bytes([0; 16]) };
                let of_kind = s.records.range(first..).take_while(|(key, _)| key.kind == kind::CLUSTER);
                let live = of_kind.filter(|(_, held)| !held.record.deleted);
                live.map(|(key, held)| (key.owner, held.record.body_as::<ClusterBody>()))
                    .filter_map(|(owner, body)| Some((owner, body.ok()?.cluster_id)))
                    .collect::<Vec<_>>()
            })
            .into_iter()
            .filter(|(owner, _)| trusted(*owner))
            .map(|(_, id)| id)
            .collect();
        let lost = self.id_missing(n, births.into_iter());
        lost.then(|| format!("n{} does not use the smallest cluster id of its members, or has lost an alias", n + 1))
    }
}
