//! A policy that several hosts can edit at once (docs/internals/guards.md).
//!
//! The rules form an observed-remove set: each carries the tags of the edits that wrote it, and a version vector says which
//! edits a copy has seen. An edit therefore removes only what its author could see.

mod merge;
mod migration;
mod stamp;
#[cfg(test)]
mod tests;

pub use merge::combine;
pub use migration::WholePolicy;

use arctic_core::model::{
    CollectMap, PeerId, Policy, PolicyPeer, PolicyRule, Ports, UnixTime,
    relations::{rule_digest, short_digest, version_of},
};
use ipnet::IpNet;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// The number of changes whose authors are remembered.
const LOG_MAX: usize = 16;
/// The number of deleted rules that are remembered in full.
const DELETIONS_MAX: usize = 32;

/// Identifies an edit as `(writer id, sequence number)`. Each agent process picks a new writer id, so that a host restored from a
/// backup never reuses the id of an edit.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct EditId(pub u32, pub u64);

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Change {
    pub at: UnixTime,
    pub id: EditId,
    pub peer: PeerId,
    /// The caller, as the audit log names it.
    pub actor: String,
    pub summary: String,
}

/// The result that an edit is meant to have. It can be checked against the policy after a merge with other edits.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Intent {
    /// The whole policy has this [version](version_of).
    Replace(u64),
    /// The policy has the rule with this [digest](rule_digest).
    Add(u64),
    Delete(u64),
}

impl Intent {
    pub fn is_met_by(self, policy: Option<&Policy>) -> bool {
        let has = |digest| policy.map(|policy| policy.rules.iter().any(|rule| rule_digest(rule) == digest));
        match self {
            Self::Replace(version) => version_of(policy) == version,
            Self::Add(digest) => has(digest) == Some(true),
            Self::Delete(digest) => has(digest) == Some(false),
        }
    }
}

/// Returns the rules of `old` that `new` lacks. A `deny` rule does not count as removed if more peers were only appended to its
/// sources, as happens when a new peer has the name of a denied one.
pub fn removed_rules<'a>(old: &'a Policy, new: Option<&Policy>) -> Vec<&'a PolicyRule> {
    let rules = new.map_or(&[][..], |new| &new.rules);
    let digests = BTreeSet::from_iter(rules.iter().map(rule_digest));
    let is_extended = |rule: &PolicyRule| {
        let extends = |other: &PolicyRule| {
            !other.allows && other.to == rule.to && other.ports == rule.ports && other.from.starts_with(&rule.from)
        };
        !rule.allows && !rule.from.is_empty() && rules.iter().any(extends)
    };
    old.rules.iter().filter(|rule| !digests.contains(&rule_digest(rule)) && !is_extended(rule)).collect()
}

/// Asks a peer to respond once it enforces an edit of the cluster's policy.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub struct PolicyApplied {
    /// Nothing reads this, but version 0.7.0 cannot parse the request without it.
    #[serde(default)]
    pub cluster_policy_at: UnixTime,
    pub edit: (EditId, Intent),
    pub wait_ms: u64,
}

/// The edit that wrote a rule, and a number that distinguishes the rule from others written by the same edit.
type Tag = (EditId, u64);

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "Row", into = "Row")]
struct Entry {
    rule: PolicyRule,
    tags: BTreeSet<Tag>,
}

/// The serialized form of an [`Entry`]. A tuple omits the field names, which saves more space in a record than the tags take.
type Row = (bool, Vec<PeerId>, Vec<IpNet>, Ports, BTreeSet<Tag>);

impl From<Row> for Entry {
    fn from((allows, from, to, ports, tags): Row) -> Self {
        Self { rule: PolicyRule { allows, from, to, ports }, tags }
    }
}

impl From<Entry> for Row {
    fn from(Entry { rule, tags }: Entry) -> Self {
        (rule.allows, rule.from, rule.to, rule.ports, tags)
    }
}

/// The body of a `policy_state` record. The default is the state of a cluster that has never had a policy.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PolicyState {
    /// The last edit of each writer that this copy includes.
    seen: BTreeMap<u32, u64>,
    /// The host of each writer, except for those of a migrated [`WholePolicy`].
    hosts: BTreeMap<u32, PeerId>,
    rules: Option<Vec<Entry>>,
    peers: BTreeMap<PeerId, PolicyPeer>,
    /// The latest edits that replaced the whole policy.
    replacements: BTreeSet<EditId>,
    /// The rules deleted since the last replacement, oldest first. `None` conflicts with every simultaneously added `allow` rule.
    deletions: Vec<(EditId, Option<PolicyRule>)>,
    /// The time and the author by which a merge orders this copy.
    stamp: Option<(UnixTime, PeerId)>,
    pub log: BTreeSet<Change>,
    /// The hosts whose simultaneous changes were combined since the last edit.
    pub combined: BTreeSet<PeerId>,
    /// The text of the `allow` rules that were dropped when simultaneous changes were merged.
    pub left_out: BTreeSet<String>,
}

impl PolicyState {
    pub fn policy(&self) -> Option<Policy> {
        let rules = self.rules.as_ref()?.iter().map(|entry| entry.rule.clone()).collect();
        Some(Policy { rules, peers: self.peers.clone() })
    }

    pub fn is_unset(&self) -> bool {
        self.seen.is_empty()
    }

    pub fn has_seen(&self, EditId(writer, number): EditId) -> bool {
        self.seen.get(&writer).is_some_and(|last| *last >= number)
    }

    pub fn includes(&self, other: &Self) -> bool {
        other.seen.iter().all(|(writer, number)| self.has_seen(EditId(*writer, *number)))
    }

    /// Returns whether both copies descend from one edit, and therefore belong to one cluster.
    pub fn is_related_to(&self, other: &Self) -> bool {
        self.seen.keys().any(|writer| *writer != migration::WRITER && other.seen.contains_key(writer))
    }

    /// Returns the hosts that have made edits which `other` lacks.
    pub fn authors_beyond(&self, other: &Self) -> BTreeSet<PeerId> {
        let unseen = self.seen.iter().filter(|(writer, number)| !other.has_seen(EditId(**writer, **number)));
        unseen.filter_map(|(writer, _)| self.hosts.get(writer).copied()).collect()
    }

    /// Returns the text of each rule of `old` that this copy lacks, with the edit that removed it if that is known.
    pub fn removed_since(&self, old: &Self) -> Vec<(Option<EditId>, String)> {
        let Some(before) = old.policy() else { return vec![] };
        let replacement = self.replacements.iter().copied().find(|edit| !old.has_seen(*edit));
        let describe = |rule: &PolicyRule| {
            let noted = Some(old.without_networks(rule));
            let deletion = self.deletions.iter().find(|(edit, deleted)| !old.has_seen(*edit) && *deleted == noted);
            (deletion.map(|(edit, _)| *edit).or(replacement), before.text_of(rule))
        };
        removed_rules(&before, self.policy().as_ref()).into_iter().map(describe).collect()
    }

    pub fn was_replaced_since(&self, other: &Self) -> bool {
        self.replacements.iter().any(|edit| !other.has_seen(*edit))
    }

    pub fn next_edit(&self, writer: u32) -> EditId {
        EditId(writer, self.seen.get(&writer).map_or(1, |last| last + 1))
    }

    pub fn digest(&self) -> u64 {
        short_digest(serde_json::to_vec(self).expect("all keys are numbers or text"))
    }

    /// Runs [`Policy::deny_namesakes`]. This is not recorded as an edit, because every host makes the same change independently.
    pub fn deny_namesakes(&mut self, members: &BTreeMap<PeerId, PolicyPeer>) {
        let Some(mut policy) = self.policy() else { return };
        policy.deny_namesakes(members);
        self.rules.iter_mut().flatten().zip(policy.rules).for_each(|(entry, rule)| entry.rule = rule);
        self.peers = policy.peers;
    }

    pub fn replaced(&self, change: Change, policy: Option<Policy>) -> Self {
        let replacements = [change.id].into();
        Self { replacements, deletions: vec![], left_out: BTreeSet::new(), ..self.written(change, policy, |_| true) }
    }

    pub fn edited(&self, change: Change, policy: Option<Policy>, intent: Intent) -> Self {
        if let Intent::Replace(_) = intent {
            return self.replaced(change, policy);
        }
        let id = change.id;
        // A rule that is added again gets a new tag, so that it outlasts a simultaneous deletion.
        let mut new = self.written(change, policy, |digest| intent == Intent::Add(digest));
        let left = BTreeSet::from_iter(new.entries().map(|entry| rule_digest(&entry.rule)));
        let deleted = self.entries().filter(|entry| !left.contains(&rule_digest(&entry.rule)));
        new.deletions.extend(deleted.map(|entry| (id, Some(self.without_networks(&entry.rule)))));
        // Without a policy everything is allowed, so creating one is recorded as the deletion of a rule that matches everything.
        new.deletions.extend(self.rules.is_none().then_some((id, None)));
        let old = new.deletions.drain(..new.deletions.len().saturating_sub(DELETIONS_MAX)).map(|(id, _)| id);
        let latest = BTreeSet::from_iter(old).into_iter().map(|id| (id.0, (id, None))).collect_map();
        new.deletions.splice(..0, latest.into_values());
        new
    }

    /// Undoes the edit that turned the policy `before` into the state `after`, and keeps later edits. The undo is merged as if it
    /// were concurrent with those edits, so `change` must have a writer id that none of them uses.
    pub fn reverted(&self, change: Change, before: Option<Policy>, after: &Self) -> Self {
        if self.was_replaced_since(after) {
            self.clone()
        } else {
            self.merged(&after.written(change, before, |_| false))
        }
    }

    fn written(&self, change: Change, policy: Option<Policy>, is_renewed: impl Fn(u64) -> bool) -> Self {
        let mut new = Self { rules: None, peers: BTreeMap::new(), combined: BTreeSet::new(), ..self.clone() };
        if let Some(policy) = policy {
            new.left_out.retain(|text| policy.rules.iter().all(|rule| policy.text_of(rule) != *text));
            let known = self.entries().map(|entry| (rule_digest(&entry.rule), &entry.tags)).collect_map();
            let entry = |(place, rule)| {
                let kept = Some(rule_digest(&rule))
                    .filter(|digest| !is_renewed(*digest))
                    .and_then(|digest| known.get(&digest));
                Entry { rule, tags: kept.map_or([(change.id, place)].into(), |tags| (*tags).clone()) }
            };
            (new.rules, new.peers) = (Some((0..).zip(policy.rules).map(entry).collect()), policy.peers);
        }
        new.seen.insert(change.id.0, change.id.1);
        new.hosts.insert(change.id.0, change.peer);
        // Make room before inserting, so that the change stays in the log even if a slow clock makes it sort as the oldest.
        new.shorten_log(LOG_MAX - 1);
        new.log.insert(change.clone());
        new.stamp_after(Some((stamp::shifted(change.at), change.peer)));
        new
    }

    fn shorten_log(&mut self, length: usize) {
        while self.log.len() > length {
            self.log.pop_first();
        }
    }

    fn entries(&self) -> impl Iterator<Item = &Entry> {
        self.rules.iter().flatten()
    }

    /// Widens a rule with source networks to all sources, because any peer may come to offer those networks.
    fn without_networks(&self, rule: &PolicyRule) -> PolicyRule {
        let has_network = rule.from.iter().any(|id| self.peers.get(id).and_then(PolicyPeer::network).is_some());
        PolicyRule { from: if has_network { vec![] } else { rule.from.clone() }, ..rule.clone() }
    }
}
