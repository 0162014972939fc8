//! This host's copy of the cluster's policy, and the records in which administrators publish theirs (sites.md §2).

use super::{Author, PeerRow, StoreError, Tx, View};
use arctic_cluster::{
    gossip::{Event, RevocationStatus},
    policy::{
        Change, EditId, Intent, PolicyState,
        compat::{ClusterPolicy, enforces_cluster_policy, merges_policies, published_cluster_policies},
    },
};
use arctic_core::{
    model::{CollectMap, OrderBy, PeerId, Policy, UnixTime},
    wire::record::{RecordError, RecordKey, kind},
};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use std::{cmp::Reverse, collections::BTreeSet};

const COPY: &str = "policy_state";
/// The `meta` key of the mirror, which is the same policy in the format that release 0.3.0 reads and writes.
const MIRROR: &str = "cluster_policy";

#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
pub(super) struct PolicyCopy {
    state: PolicyState,
    /// Whether this copy comes from outside the cluster, because the host wrote it before joining or after its removal. The host
    /// does not publish such a copy, and drops it if the cluster has an unrelated policy.
    is_foreign: bool,
    is_restricted: bool,
    /// The process that last edited this copy, and the writer id that the process puts in each [`EditId`].
    writer: Option<(String, u32)>,
}

/// Who changes the policy.
pub(crate) struct Editor {
    pub actor: String,
    pub now: UnixTime,
    pub process: String,
    /// A random writer id, which is used unless this process was also the last one to edit the copy.
    pub new_writer: u32,
}

/// The stored copy, brought up to date with the records.
struct Current {
    copy: PolicyCopy,
    /// A newer policy in the format of release 0.3.0, whose matching `policy_state` record has not arrived. It is merged into the
    /// rules that are enforced, but not into the stored copy.
    ahead: Option<ClusterPolicy>,
    is_unpublished: bool,
    /// Whether this host is a restricted member, and has edits that it alone has received from removed administrators.
    is_orphaned: bool,
}

impl Current {
    fn of(copy: PolicyCopy) -> Self {
        Self { copy, ahead: None, is_unpublished: false, is_orphaned: false }
    }

    fn in_force(&self) -> PolicyState {
        let state = &self.copy.state;
        self.ahead.as_ref().map_or_else(|| state.clone(), |ahead| state.merged(&ahead.without_history()))
    }

    fn mirror(&self) -> Option<ClusterPolicy> {
        self.copy.state.mirror().or_else(|| self.ahead.clone())
    }
}

/// The kind and the id of a record, and its new body unless it is deleted.
type Publication = (&'static str, String, Option<Value>);

impl View<'_> {
    pub(crate) fn cluster_policy(&self) -> Result<Option<Policy>, StoreError> {
        Ok(self.current_policy()?.in_force().policy())
    }

    pub(crate) fn policy_state(&self) -> Result<PolicyState, StoreError> {
        Ok(self.policy_copy()?.state)
    }

    pub(crate) fn policy_state_in_force(&self) -> Result<PolicyState, StoreError> {
        Ok(self.current_policy()?.in_force())
    }

    /// Returns whether this host's policy differs from what the administrators publish, and it may not publish its own copy.
    pub(crate) fn has_unpublished_policy(&self) -> Result<bool, StoreError> {
        Ok(self.current_policy()?.is_unpublished)
    }

    /// Returns whether [`Tx::discard_orphaned_policy`] has anything to do.
    pub(crate) fn has_orphaned_policy(&self) -> Result<bool, StoreError> {
        Ok(self.current_policy()?.is_orphaned)
    }

    /// Returns the members that ignore a policy of the cluster.
    pub(crate) fn members_without_cluster_policy(&self) -> Result<Vec<PeerRow>, StoreError> {
        let mut members = self.trusted_peers()?;
        members.retain(|peer| peer.body.as_ref().is_some_and(|body| !enforces_cluster_policy(body)));
        Ok(members)
    }

    pub(super) fn policy_copy(&self) -> Result<PolicyCopy, StoreError> {
        Ok(self.current_policy()?.copy)
    }

    fn current_policy(&self) -> Result<Current, StoreError> {
        let mut copy: PolicyCopy = self.meta(COPY)?.unwrap_or_default();
        let (mut records, mut mirrors) = (self.live_heads(kind::POLICY_STATE)?, published_cluster_policies(self)?);
        let mut stored_mirror =
            self.meta::<ClusterPolicy>(MIRROR)?.filter(|old| Some(old.stamp()) != copy.state.stamp());
        if copy.state.is_unset() && records.is_empty() && mirrors.is_empty() && stored_mirror.is_none() {
            return Ok(Current::of(copy));
        }
        let members = self.trusted_peers()?.into_iter().map(|row| (row.peer_id, row)).collect_map();
        records.retain(|(key, _)| members.contains_key(&key.owner));
        mirrors.retain(|owner, _| members.contains_key(owner));
        let records = Vec::from_iter(records.into_iter().map(|(key, _)| key));
        let published = self.merge_published(&records)?;

        if copy.is_foreign && (!records.is_empty() || !mirrors.is_empty()) {
            if !copy.state.is_related_to(&published) {
                (copy.state, copy.writer, stored_mirror) = Default::default();
            }
            copy.is_foreign = false;
        }
        // A restricted member cannot publish the result of a merge. It therefore takes the administrators' state unchanged,
        // provided that no edit which still counts is lost.
        let adopts = copy.is_restricted
            && (published.includes(&copy.state) || self.overrules(&published, &copy.state, &records)?);
        copy.state = if adopts { published.clone() } else { copy.state.merged(&published) };

        let mut old = Vec::from_iter(stored_mirror.iter().chain(mirrors.values()));
        old.order_by_key(|old| Reverse(old.stamp()));
        old.iter().for_each(|old| copy.state.absorb(old, members.get(&old.set_by).map(|row| row.created_at)));
        let mut ahead = old.first().filter(|old| copy.state.is_behind(old)).map(|old| (*old).clone());
        if members.values().all(|row| row.body.as_ref().is_some_and(merges_policies)) {
            copy.state.outrank_true_times();
        }
        let names = self.policy_peers()?;
        copy.state.deny_namesakes(&names);
        ahead.iter_mut().flat_map(|ahead| &mut ahead.policy).for_each(|policy| policy.deny_namesakes(&names));

        let is_published = published.includes(&copy.state)
            || published.policy() == copy.state.policy()
            || mirrors.values().any(|old| Some(old.stamp()) == copy.state.stamp());
        let is_unpublished = (copy.is_foreign || copy.is_restricted) && members.len() > 1 && !is_published;
        let is_stray = |ahead: &&ClusterPolicy| mirrors.values().all(|old| old.stamp() != ahead.stamp());
        let stray = ahead.as_ref().filter(is_stray);
        let mut is_orphaned = copy.is_restricted && !copy.is_foreign && (is_unpublished || stray.is_some());
        if is_orphaned {
            let mut authors = copy.state.authors_beyond(&published);
            if authors.is_empty() {
                // A policy in the format of release 0.3.0 names only its last author, so use that one.
                authors.extend(stray.map(ClusterPolicy::stamp).or(copy.state.stamp()).map(|(_, author)| author));
            }
            is_orphaned = self.were_removed(&authors, &records)?;
        }
        Ok(Current { copy, ahead, is_unpublished, is_orphaned })
    }

    fn merge_published(&self, records: &[RecordKey]) -> Result<PolicyState, StoreError> {
        let mut states: Vec<PolicyState> = vec![];
        for equal in records.chunk_by(|a, b| a.id == b.id) {
            states.extend(self.record(&equal[0])?.and_then(|record| record.body_as().ok()));
        }
        states.order_by_key(|state| Reverse(state.stamp()));
        Ok(states.into_iter().reduce(|all, state| all.merged(&state)).unwrap_or_default())
    }

    /// Returns whether `published` has replaced the whole policy since `own`, and lacks only edits made by removed hosts. The
    /// replacement supersedes those edits, so they can be dropped without waiting for [`Tx::discard_orphaned_policy`].
    fn overrules(&self, published: &PolicyState, own: &PolicyState, records: &[RecordKey]) -> Result<bool, StoreError> {
        Ok(published.was_replaced_since(own) && self.were_removed(&own.authors_beyond(published), records)?)
    }

    /// Returns whether all `authors` have been removed, so that none will publish its earlier edits. A readmitted author counts
    /// as removed once it has a record among `records`, the keys of the published states.
    fn were_removed(&self, authors: &BTreeSet<PeerId>, records: &[RecordKey]) -> Result<bool, StoreError> {
        let revocations = self.revocations()?;
        for peer in authors {
            let was_removed = !self.records_about(kind::REVOCATION, &peer.to_string())?.is_empty();
            let is_back_without_it = was_removed && records.iter().any(|key| key.owner == *peer);
            if revocations.standing(*peer, None) == RevocationStatus::Clear && !is_back_without_it {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Returns whether [`Tx::store_cluster_policy`] and [`Tx::publish_cluster_policy`] have anything to do.
    pub(crate) fn cluster_policy_needs(&self, own: PeerId) -> Result<(bool, bool), StoreError> {
        let current = self.current_policy()?;
        let Some(mirror) = current.mirror() else { return Ok((false, false)) };
        let is_stored = self.meta(COPY)?.as_ref() == Some(&current.copy) && self.meta(MIRROR)? == Some(mirror);
        Ok((!is_stored, !self.is_behind()? && !self.publications(own, &current)?.is_empty()))
    }

    /// Returns the records that this host must write or delete to publish its policy. The id of a `policy_state` record is the
    /// digest of its body, so a host that has lost its latest record cannot overwrite it, and merges it when a peer returns it.
    fn publications(&self, own: PeerId, current: &Current) -> Result<Vec<Publication>, StoreError> {
        if own.is_restricted() || self.is_contested()? {
            return Ok(vec![]);
        }
        let state = Some(&current.copy.state).filter(|state| !state.is_unset() && !current.copy.is_foreign);
        let wanted = state.map(|state| format!("{:012x}", state.digest()));
        let existing = self.live_heads(kind::POLICY_STATE)?.into_iter().filter(|(key, _)| key.owner == own);
        let (same, outdated): (Vec<_>, Vec<_>) =
            existing.map(|(key, _)| key.id).partition(|id| Some(id) == wanted.as_ref());
        let mut all =
            Vec::from_iter(wanted.filter(|_| same.is_empty()).map(|id| (kind::POLICY_STATE, id, Some(json!(state)))));
        all.extend(outdated.into_iter().map(|id| (kind::POLICY_STATE, id, None)));

        let mirrors = published_cluster_policies(self)?;
        let is_awaited = current.ahead.is_some() && state.is_some();
        let mirror =
            current.mirror().filter(|mirror| !current.copy.is_foreign && mirror.is_published_by(own, &mirrors));
        if !is_awaited && mirror.as_ref() != mirrors.get(&own) {
            all.push((kind::CLUSTER_POLICY, own.to_string(), mirror.map(|mirror| json!(mirror))));
        }
        Ok(all)
    }

    fn was_removed(&self, own: &Author) -> Result<bool, StoreError> {
        Ok(self.trusted_peers()?.len() == 1 && self.revoked_identities()?.contains(&(own.peer_id, own.key.public())))
    }
}

impl Tx<'_> {
    pub(crate) fn store_cluster_policy(&self, own: PeerId) -> Result<(), StoreError> {
        self.store_policy(own, &self.current_policy()?)
    }

    /// Stores the merged policy before `event` removes a policy record, whose edits may not be in the stored copy yet.
    pub(crate) fn keep_policy_despite(&self, author: &Author, event: &Event) -> Result<(), StoreError> {
        let own = author.peer_id;
        let drops_records = match event {
            Event::Revoked { peer, .. } if *peer != own => return self.keep_policy_of_removed(author),
            Event::Merge(records) => {
                records.iter().any(|record| record.deleted && record.key.kind == kind::POLICY_STATE)
            }
            other => matches!(other, Event::Revoked { .. } | Event::Forgotten(_)),
        };
        if drops_records { self.store_cluster_policy(own) } else { Ok(()) }
    }

    /// Stores and publishes the policy before a peer is removed. A restricted member discards the edits of that peer
    /// which the administrators do not publish once they know of the removal.
    pub(crate) fn keep_policy_of_removed(&self, author: &Author) -> Result<(), StoreError> {
        if self.is_behind()? {
            return self.store_cluster_policy(author.peer_id);
        }
        match self.publish_cluster_policy(author) {
            // A policy that is too large to publish must not prevent the removal. The next attempt to publish it reports that.
            Err(StoreError::Record(RecordError::TooLarge { .. })) => Ok(()),
            published => published,
        }
    }

    /// Replaces a restricted member's copy with what the administrators publish, if it differs only by the edits of
    /// removed hosts. The caller must know that this host has the administrators' latest records.
    pub(crate) fn discard_orphaned_policy(&self, own: PeerId) -> Result<(), StoreError> {
        if !self.has_orphaned_policy()? {
            return Ok(());
        }
        self.set_meta(COPY, &PolicyCopy { is_restricted: true, ..PolicyCopy::default() })?;
        self.connection.execute("DELETE FROM meta WHERE key = ?1", [MIRROR])?;
        self.store_cluster_policy(own)
    }

    pub(crate) fn publish_cluster_policy(&self, author: &Author) -> Result<(), StoreError> {
        self.write_policy(author, &self.current_policy()?)
    }

    fn store_policy(&self, own: PeerId, current: &Current) -> Result<(), StoreError> {
        let Some(mirror) = current.mirror() else { return Ok(()) };
        self.set_meta(COPY, &PolicyCopy { is_restricted: own.is_restricted(), ..current.copy.clone() })?;
        self.set_meta(MIRROR, &mirror)
    }

    fn write_policy(&self, author: &Author, current: &Current) -> Result<(), StoreError> {
        self.store_policy(author.peer_id, current)?;
        self.publications(author.peer_id, current)?.into_iter().try_for_each(|(kind, id, body)| match body {
            Some(body) => self.put_own(author, kind, &id, &body).map(drop),
            None => self.delete_own(author, kind, &id).map(drop),
        })
    }

    pub(crate) fn edit_cluster_policy(
        &self,
        author: &Author,
        editor: Editor,
        (policy, intent, summary): (Option<Policy>, Intent, String),
    ) -> Result<EditId, StoreError> {
        if self.is_contested()? {
            return Err(arctic_cluster::membership::IdentityConflict.into());
        }
        let (current, is_foreign) = (self.current_policy()?, self.was_removed(author)?);
        // A removed host starts a new edit history, so that the cluster ignores its edits if it is added again.
        let (old, writer) = if is_foreign { Default::default() } else { (current.in_force(), current.copy.writer) };
        let writer =
            writer.filter(|(process, _)| *process == editor.process).unwrap_or((editor.process, editor.new_writer | 1));
        let id = old.next_edit(writer.1);
        let state = old.edited(
            Change { at: editor.now, id, peer: author.peer_id, actor: editor.actor, summary },
            policy,
            intent,
        );
        let copy = PolicyCopy { state, is_foreign, is_restricted: false, writer: Some(writer) };
        self.write_policy(author, &Current::of(copy)).map(|()| id)
    }

    /// Reverts an edit with [`PolicyState::reverted`], unless this host's copy no longer includes that edit. Returns whether the
    /// rules have changed.
    pub(super) fn revert_cluster_policy(
        &self,
        change: Change,
        before: Option<Policy>,
        after: &PolicyState,
    ) -> Result<bool, StoreError> {
        let (own, mut current) = (change.peer, self.current_policy()?);
        let old = current.copy.state.policy();
        if current.copy.state.includes(after) && before != after.policy() {
            current.copy.state = current.copy.state.reverted(change, before, after);
        }
        self.store_policy(own, &current).map(|()| current.copy.state.policy() != old)
    }

    /// Stops publishing this host's policy before it joins a cluster, so that its rules do not spread there. Does nothing if the
    /// host already has trusted peers.
    pub(crate) fn withhold_cluster_policy(&self, author: &Author) -> Result<(), StoreError> {
        if self.trusted_peers()?.len() > 1 {
            return Ok(());
        }
        let mut current = self.current_policy()?;
        current.copy.is_foreign = true;
        self.write_policy(author, &current)
    }

    pub(super) fn recover_policy_copy(&self, own: PeerId, saved: &PolicyCopy) -> Result<(), StoreError> {
        let state = self.policy_state()?.merged(&saved.state);
        self.store_policy(own, &Current::of(PolicyCopy { state, ..saved.clone() }))
    }
}
