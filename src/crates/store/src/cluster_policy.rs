//! This host's copy of the cluster's policy, and the records in which administrators publish theirs (sites.md §2).

use super::{Author, StoreError, Tx, View};
use arctic_cluster::{
    gossip::{Event, RevocationStatus},
    policy::{Change, EditId, Intent, PolicyState, WholePolicy},
};
use arctic_core::{
    model::{CollectMap, OrderBy, PeerId, Policy, UnixTime},
    wire::record::{RecordError, RecordKey, kind},
};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use std::{cmp::Reverse, collections::BTreeSet};

const COPY: &str = "policy_state";
/// The `meta` key under which releases before 0.8.0 stored a [`WholePolicy`]. It is deleted when the copy is next stored.
const WHOLE_POLICY: &str = "cluster_policy";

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
pub struct Editor {
    pub actor: String,
    pub now: UnixTime,
    pub process: String,
    /// A random writer id, which is used unless this process was also the last one to edit the copy.
    pub new_writer: u32,
}

/// The stored copy, brought up to date with the records.
struct Current {
    copy: PolicyCopy,
    is_unpublished: bool,
    /// Whether this host is a restricted member, and has edits that it alone has received from removed administrators.
    is_orphaned: bool,
}

impl Current {
    fn of(copy: PolicyCopy) -> Self {
        Self { copy, is_unpublished: false, is_orphaned: false }
    }
}

/// The kind and the id of a record, and its new body unless it is deleted.
type Publication = (&'static str, String, Option<Value>);

impl View<'_> {
    pub fn cluster_policy(&self) -> Result<Option<Policy>, StoreError> {
        Ok(self.policy_state()?.policy())
    }

    pub fn policy_state(&self) -> Result<PolicyState, StoreError> {
        Ok(self.policy_copy()?.state)
    }

    /// Returns whether this host's policy differs from what the administrators publish, and it may not publish its own copy.
    pub fn has_unpublished_policy(&self) -> Result<bool, StoreError> {
        Ok(self.current_policy()?.is_unpublished)
    }

    /// Returns whether [`Tx::discard_orphaned_policy`] has anything to do.
    pub fn has_orphaned_policy(&self) -> Result<bool, StoreError> {
        Ok(self.current_policy()?.is_orphaned)
    }

    pub(super) fn policy_copy(&self) -> Result<PolicyCopy, StoreError> {
        Ok(self.current_policy()?.copy)
    }

    /// Reads the stored copy, and migrates a policy that is stored in the form of release 0.3.0. That happens here and not when
    /// the database is opened, so that the rules also hold while the disk refuses writes.
    fn stored_copy(&self) -> Result<PolicyCopy, StoreError> {
        let copy: PolicyCopy = self.meta(COPY)?.unwrap_or_default();
        let Some(whole) = self.meta::<WholePolicy>(WHOLE_POLICY)? else { return Ok(copy) };

        let joined = self.trusted_peers()?.into_iter().map(|row| (row.peer_id, row.created_at)).collect_map();
        let mut published = self.records_of(kind::CLUSTER_POLICY)?;
        published.retain(|record| !copy.is_foreign && joined.contains_key(&record.key.owner));
        let stored = std::iter::once(whole).chain(published.iter().filter_map(|record| record.body_as().ok()));

        let state = copy.state.migrated(stored.collect(), |peer| joined.get(&peer).copied());
        Ok(PolicyCopy { state, ..copy })
    }

    fn current_policy(&self) -> Result<Current, StoreError> {
        let mut copy = self.stored_copy()?;
        let mut records = self.live_heads(kind::POLICY_STATE)?;
        if copy.state.is_unset() && records.is_empty() {
            return Ok(Current::of(copy));
        }
        let members = BTreeSet::from_iter(self.trusted_peers()?.into_iter().map(|row| row.peer_id));
        records.retain(|(key, _)| members.contains(&key.owner));
        let records = Vec::from_iter(records.into_iter().map(|(key, _)| key));
        let published = self.merge_published(&records)?;

        if copy.is_foreign && !records.is_empty() {
            if !copy.state.is_related_to(&published) {
                (copy.state, copy.writer) = Default::default();
            }
            copy.is_foreign = false;
        }
        // A restricted member cannot publish the result of a merge. It therefore takes the administrators' state unchanged,
        // provided that no edit which still counts is lost.
        let adopts = copy.is_restricted
            && (published.includes(&copy.state) || self.overrules(&published, &copy.state, &records)?);
        copy.state = if adopts { published.clone() } else { copy.state.merged(&published) };
        copy.state.deny_namesakes(&self.policy_peers()?);

        let is_published = published.includes(&copy.state) || published.policy() == copy.state.policy();
        let is_unpublished = (copy.is_foreign || copy.is_restricted) && members.len() > 1 && !is_published;
        let mut is_orphaned = copy.is_restricted && !copy.is_foreign && is_unpublished;
        if is_orphaned {
            let mut authors = copy.state.authors_beyond(&published);
            if authors.is_empty() {
                // A migrated policy names only its last author, so use that one.
                authors.extend(copy.state.stamp().map(|(_, author)| author));
            }
            is_orphaned = self.were_removed(&authors, &records)?;
        }
        Ok(Current { copy, is_unpublished, is_orphaned })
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
    pub fn cluster_policy_needs(&self, own: PeerId) -> Result<(bool, bool), StoreError> {
        let current = self.current_policy()?;
        if current.copy.state.is_unset() {
            return Ok((false, false));
        }
        let is_stored = self.meta(COPY)?.as_ref() == Some(&current.copy) && self.meta::<Value>(WHOLE_POLICY)?.is_none();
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

        // Release 0.7.0 would go on enforcing a policy that this host has published in the form of 0.3.0.
        let whole = self.live_heads(kind::CLUSTER_POLICY)?.into_iter().filter(|(key, _)| key.owner == own);
        all.extend(whole.map(|(key, _)| (kind::CLUSTER_POLICY, key.id, None)));
        Ok(all)
    }

    fn was_removed(&self, own: &Author) -> Result<bool, StoreError> {
        Ok(self.trusted_peers()?.len() == 1 && self.revoked_identities()?.contains(&(own.peer_id, own.key.public())))
    }
}

impl Tx<'_> {
    pub fn store_cluster_policy(&self, own: PeerId) -> Result<(), StoreError> {
        self.store_policy(own, &self.current_policy()?)
    }

    /// Stores the merged policy before `event` removes a policy record, whose edits may not be in the stored copy yet.
    pub fn keep_policy_despite(&self, author: &Author, event: &Event) -> Result<(), StoreError> {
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
    pub fn keep_policy_of_removed(&self, author: &Author) -> Result<(), StoreError> {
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
    pub fn discard_orphaned_policy(&self, own: PeerId) -> Result<(), StoreError> {
        if !self.has_orphaned_policy()? {
            return Ok(());
        }
        self.set_meta(COPY, &PolicyCopy { is_restricted: true, ..PolicyCopy::default() })?;
        self.connection.execute("DELETE FROM meta WHERE key = ?1", [WHOLE_POLICY])?;
        self.store_cluster_policy(own)
    }

    pub fn publish_cluster_policy(&self, author: &Author) -> Result<(), StoreError> {
        self.write_policy(author, &self.current_policy()?)
    }

    fn store_policy(&self, own: PeerId, current: &Current) -> Result<(), StoreError> {
        if current.copy.state.is_unset() {
            return Ok(());
        }
        self.connection.execute("DELETE FROM meta WHERE key = ?1", [WHOLE_POLICY])?;
        self.set_meta(COPY, &PolicyCopy { is_restricted: own.is_restricted(), ..current.copy.clone() })
    }

    fn write_policy(&self, author: &Author, current: &Current) -> Result<(), StoreError> {
        self.store_policy(author.peer_id, current)?;
        self.publications(author.peer_id, current)?.into_iter().try_for_each(|(kind, id, body)| match body {
            Some(body) => self.put_own(author, kind, &id, &body).map(drop),
            None => self.delete_own(author, kind, &id).map(drop),
        })
    }

    pub fn edit_cluster_policy(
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
        let (old, writer) = if is_foreign { Default::default() } else { (current.copy.state, current.copy.writer) };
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
    pub fn withhold_cluster_policy(&self, author: &Author) -> Result<(), StoreError> {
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

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{PeerRow, Store};
    use arctic_core::model::{Rng, SigningKey};

    /// Release 0.3.0 wrote this form, both under the key `cluster_policy` and as the body of its record.
    const STORED_BY_0_3_0: &str = r#"{
        "set_at": "2026-12-30T07:32:23.52Z",
        "set_by": "peer_01MB2XT86JW9X9MG80RS8Y4HTM",
        "policy": {
            "rules": [
                {"allows": true, "from": [], "to": ["10.61.0.0/16"], "ports": "any"},
                {"allows": false, "from": ["peer_01MB2XT9Z3GPSA3R7FDJ1MR3BH"], "to": ["10.61.4.12/32"], "ports": "udp"}
            ],
            "peers": {
                "peer_01MB2XT9Z3GPSA3R7FDJ1MR3BH": {"name": "tokyo", "public_key": "12Q4nvUX7Ns133G5BvqygoQhW+z8pcv0jHWzt6rGU+I="}
            }
        }
    }"#;

    fn rules(store: &Store) -> Vec<String> {
        let policy = store.read(|v| v.cluster_policy()).unwrap().unwrap_or_default();
        policy.rules.iter().map(|rule| policy.text_of(rule)).collect()
    }

    #[tokio::test]
    async fn a_policy_that_0_3_0_stored_keeps_its_deny_rules_and_is_published_in_the_current_form() {
        let dir = tempfile::tempdir().unwrap();
        let store = Store::open(&dir.path().join("arctic.db")).unwrap();
        let now = UnixTime::from_secs(1_800_000_000);
        let peer_id = PeerId::mint(now, &mut Rng::from_seed([1; 32]));
        let author = Author { peer_id, key: SigningKey::from_seed([1; 32]) };
        let (stored, own): (Value, _) = (serde_json::from_str(STORED_BY_0_3_0).unwrap(), author.clone());
        let old_release = store.write(move |tx| {
            tx.put_peer(&PeerRow::trusted(peer_id, own.key.public(), vec![], now))?;
            tx.put_own(&own, kind::CLUSTER_POLICY, &peer_id.to_string(), &stored)?;
            tx.set_meta(WHOLE_POLICY, &stored)
        });
        old_release.await.unwrap();

        let expected = ["allow to 10.61.0.0/16", "deny from tokyo to 10.61.4.12/32 ports udp"];
        assert_eq!(rules(&store), expected, "the rules hold before anything is written");
        assert_eq!(store.read(|v| v.cluster_policy_needs(peer_id)).unwrap(), (true, true));

        store.write(move |tx| tx.publish_cluster_policy(&author)).await.unwrap();
        assert_eq!(rules(&store), expected);
        assert_eq!(store.read(|v| v.cluster_policy_needs(peer_id)).unwrap(), (false, false));
        assert_eq!(store.read(|v| v.meta::<Value>(WHOLE_POLICY)).unwrap(), None);
        assert!(store.read(|v| v.live_heads(kind::CLUSTER_POLICY)).unwrap().is_empty(), "the old record is withdrawn");
        let published = store.read(|v| v.records_of(kind::POLICY_STATE)).unwrap();
        assert_eq!(
            published[0].body_as::<PolicyState>().unwrap().policy(),
            store.read(|v| v.cluster_policy()).unwrap()
        );
    }
}
