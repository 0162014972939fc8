//! Stores what this host needs to undo two kinds of change: one that awaits its operator's confirmation (compose.md §5), and one
//! made from another host, until a response from another member shows that it has not cut this host off (operations.md §6). The
//! undo data is written in the same transaction as the change.

mod parts;

use super::{Author, StoreError, Tx, View};
use arctic_cluster::{
    membership::{self, PendingConfirm},
    policy::{Change, EditId, PolicyState},
};
use arctic_core::{
    model::{PeerId, Policy, Refused, UnixTime, relations::short_digest},
    wire::record::{SiteRecord, kind},
};
use parts::{Difference, Object, Part, Parts, differences};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

const KEPT: &str = "kept_site";
const UNDONE: &str = "undone";
/// The SQL condition that selects the remote changes. Each change has its own row, so adding one rewrites no earlier one.
const REMOTE: &str = "key GLOB 'remote_change/*'";
/// How often an undone change is made again. The limit ends the outages if a harmful change is never recognised as such.
const RETRIES_MAX: u8 = 3;

/// Who asks for a change. Operators may share a credential, so the token of the cluster lock is what distinguishes the requests
/// of one `compose apply` from other requests.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Requester {
    pub client: String,
    /// The digest of the lock's token.
    pub lock: Option<u64>,
}

impl Requester {
    /// Returns whether `later` comes from the same requester. If the first request held no lock, any lock matches, because a
    /// script may prepare its revert first and take the lock afterwards.
    fn includes(&self, later: &Self) -> bool {
        self.client == later.client && (self.lock.is_none() || self.lock == later.lock)
    }
}

/// What an unconfirmed change stores besides its [`PendingConfirm`].
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
struct Kept {
    /// The id of the change.
    change: String,
    /// Who made the change, or `None` if release 0.3.0 stored it.
    requester: Option<Requester>,
    site: Option<SiteRecord>,
    restores_policy: bool,
    policy: Option<Policy>,
    /// The cluster's policy as the change has left it.
    written_policy: Option<PolicyState>,
    changed_by_others: BTreeSet<(Object, Part)>,
}

#[derive(Serialize, Deserialize)]
pub struct RemoteChange {
    pub at: UnixTime,
    requester: Requester,
    differences: Vec<Difference>,
    /// How often the change has been made again after an undo.
    #[serde(default)]
    retries: u8,
}

impl RemoteChange {
    pub fn is_of_uplinks(&self) -> bool {
        self.differences.iter().any(|difference| difference.object == Object::Uplinks)
    }
}

/// The remote changes that this host has undone since an operator last changed its settings.
#[derive(Serialize, Deserialize)]
pub struct Undone {
    pub at: UnixTime,
    pub client: String,
    pub objects: BTreeSet<String>,
    /// What each undo has written, oldest first. It is kept until the return of contact shows whether the undo was needed.
    #[serde(default)]
    provisional: Vec<RemoteChange>,
}

impl Undone {
    pub fn is_provisional(&self) -> bool {
        !self.provisional.is_empty()
    }
}

impl View<'_> {
    fn kept(&self) -> Result<Option<Kept>, StoreError> {
        Ok(self.meta::<Option<Kept>>(KEPT)?.flatten())
    }

    fn kept_for(&self, change: &str) -> Result<Kept, StoreError> {
        let kept = self.kept()?.filter(|kept| kept.change == change);
        Ok(kept.unwrap_or_else(|| Kept { change: change.to_owned(), ..Kept::default() }))
    }

    /// Returns the remote changes by their keys, oldest first.
    pub fn remote_changes(&self) -> Result<BTreeMap<String, RemoteChange>, StoreError> {
        let mut statement = self.connection.prepare_cached(&format!("SELECT key, value FROM meta WHERE {REMOTE}"))?;
        let rows = statement.query_map([], |row| Ok((row.get(0)?, row.get::<_, String>(1)?)))?;
        rows.map(|row| {
            let (key, text) = row?;
            Ok((key, serde_json::from_str(&text).map_err(|e| StoreError::corrupt("remote change", e))?))
        })
        .collect()
    }

    pub fn undone(&self) -> Result<Option<Undone>, StoreError> {
        Ok(self.meta::<Option<Undone>>(UNDONE)?.flatten())
    }
}

impl Tx<'_> {
    /// Runs an operator's change of this host's services, site or uplinks. If the change came from another host, `remote_at` is
    /// its time, and it is recorded so that it can be undone. If somebody else's change awaits confirmation, the parts changed
    /// here are excluded from that change's revert.
    pub fn tracked<T>(
        &self,
        author: &Author,
        requester: Requester,
        remote_at: Option<UnixTime>,
        change: impl FnOnce(&Self) -> Result<T, Refused>,
    ) -> Result<T, Refused> {
        if self.undone()?.is_some() {
            self.set_meta(UNDONE, &None::<Undone>)?;
        }
        let of_another =
            self.kept()?.filter(|kept| kept.requester.as_ref().is_some_and(|first| !first.includes(&requester)));
        if of_another.is_none() && remote_at.is_none() {
            return change(self);
        }
        let (version, services) = (self.own_version()?, self.service_records()?);
        let mut before = vec![];
        for object in [Object::Uplinks, Object::Site] {
            before.push((object, self.parts_of(author, object)?));
        }
        let result = change(self)?;
        let written =
            self.records_since(author.peer_id, version)?.into_iter().filter(|record| record.key.kind == kind::SERVICE);
        for id in written.filter_map(|record| record.key.id.parse().ok()) {
            let old = services.iter().find(|old| old.id == id).map(|old| parts::of_service(&old.body, &old.options));
            before.push((Object::Service(id), old.unwrap_or_default()));
        }
        let mut differences = self.differences_from(author, before)?;
        if let Some(mut kept) = of_another {
            kept.changed_by_others
                .extend(differences.iter().map(|difference| (difference.object, difference.part.clone())));
            self.set_meta(KEPT, &kept)?;
        }
        differences.retain(Difference::can_cut_off);
        if let Some(at) = remote_at.filter(|_| !differences.is_empty()) {
            self.add_remote_change(&RemoteChange { at, requester, differences, retries: 0 })?;
        }
        Ok(result)
    }

    fn differences_from(&self, author: &Author, before: Vec<(Object, Parts)>) -> Result<Vec<Difference>, StoreError> {
        let mut all = vec![];
        for (object, parts) in before {
            all.extend(differences(object, &parts, &self.parts_of(author, object)?));
        }
        Ok(all)
    }

    fn add_remote_change(&self, change: &RemoteChange) -> Result<(), StoreError> {
        let last: Option<String> =
            self.connection.query_row(&format!("SELECT max(key) FROM meta WHERE {REMOTE}"), [], |row| row.get(0))?;
        let number = last.and_then(|key| key.rsplit('/').next()?.parse::<u64>().ok()).map_or(0, |last| last + 1);
        let row = [format!("remote_change/{number:012}"), serde_json::json!(change).to_string()];
        Ok(self.connection.execute("INSERT INTO meta (key, value) VALUES (?1, ?2)", row).map(drop)?)
    }

    /// Makes remote changes permanent by deleting their undo data, up to the key `last`, or all of them if it is `None`.
    pub fn confirm_remote_changes(&self, last: Option<&str>) -> Result<(), StoreError> {
        Ok(self
            .connection
            .execute(&format!("DELETE FROM meta WHERE {REMOTE} AND key <= coalesce(?1, key)"), [last])
            .map(drop)?)
    }

    /// Undoes the remote change with the key `last`, unless a newer one exists. The changes directly before it by the same
    /// requester are undone too if they held the same cluster lock, or if `whole_series` is set.
    pub fn undo_remote_change(
        &self,
        author: &Author,
        last: &str,
        whole_series: bool,
        now: UnixTime,
    ) -> Result<Option<Undone>, StoreError> {
        let changes = self.remote_changes()?;
        let Some((_, RemoteChange { requester, .. })) = changes.last_key_value().filter(|(key, _)| *key == last) else {
            return Ok(None);
        };
        let count = if whole_series || requester.lock.is_some() { changes.len() } else { 1 };
        let (mut objects, mut provisional) =
            self.undone()?.map(|old| (old.objects, old.provisional)).unwrap_or_default();
        let mut has_written = false;
        for (key, change) in changes.iter().rev().take(count).take_while(|(_, change)| change.requester == *requester) {
            let (written, reversal) = self.reverse(author, change, true, now)?;
            has_written |= !written.is_empty();
            provisional.extend((!written.is_empty() && change.retries < RETRIES_MAX).then_some(reversal));
            objects.extend(written);
            self.connection.execute("DELETE FROM meta WHERE key = ?1", [key])?;
        }
        if !has_written {
            return Ok(None);
        }
        let undone = Undone { at: now, client: requester.client.clone(), objects, provisional };
        self.set_meta(UNDONE, &undone).map(|()| Some(undone))
    }

    /// Makes the provisional undos final.
    pub fn keep_undone(&self) -> Result<(), StoreError> {
        self.undone()?.map_or(Ok(()), |undone| self.set_meta(UNDONE, &Undone { provisional: vec![], ..undone }))
    }

    /// Makes the provisionally undone changes again, as remote changes that await confirmation, and returns what they concern.
    pub fn redo_remote_changes(&self, author: &Author, now: UnixTime) -> Result<Option<Undone>, StoreError> {
        let Some(undone) = self.undone()?.filter(Undone::is_provisional) else { return Ok(None) };
        for undo in undone.provisional.iter().rev() {
            let (_, redone) = self.reverse(author, undo, false, now)?;
            self.add_remote_change(&RemoteChange { retries: redone.retries + 1, ..redone })?;
        }
        self.set_meta(UNDONE, &None::<Undone>).map(|()| Some(undone))
    }

    /// Undoes `change`. Returns the names of the objects written, and the change that this has made in turn.
    fn reverse(
        &self,
        author: &Author,
        change: &RemoteChange,
        keeps_guards: bool,
        now: UnixTime,
    ) -> Result<(Vec<String>, RemoteChange), StoreError> {
        let mut before = vec![];
        for of_object in change.differences.chunk_by(|a, b| a.object == b.object) {
            before.push((of_object[0].object, self.parts_of(author, of_object[0].object)?));
        }
        let written = self.undo(author, &change.differences, |_| keeps_guards, now)?;
        let differences = self.differences_from(author, before)?;
        Ok((
            written,
            RemoteChange { at: now, requester: change.requester.clone(), differences, retries: change.retries },
        ))
    }

    /// Saves what the revert of `change` will restore: the site of `site_of` if given, and the cluster's policy if `policy` is
    /// set. A repeated call does not overwrite what an earlier one saved.
    pub fn keep_for_revert(
        &self,
        change: &str,
        requester: Requester,
        site_of: Option<PeerId>,
        policy: bool,
    ) -> Result<(), StoreError> {
        let mut kept = self.kept_for(change)?;
        kept.requester.get_or_insert(requester);
        if let Some(own) = site_of.filter(|_| kept.site.is_none()) {
            kept.site = Some(membership::site_record(&**self, own)?);
        }
        if policy && !kept.restores_policy {
            (kept.restores_policy, kept.policy) = (true, self.cluster_policy()?);
        }
        self.set_meta(KEPT, &kept)
    }

    /// Records that `requester` has just edited the cluster's policy, which was `old` before, so that a revert can undo the edit.
    /// Does nothing unless the edit is part of an unconfirmed change.
    pub fn keep_changed_policy(&self, requester: &Requester, old: Option<Policy>) -> Result<(), StoreError> {
        let Some(mut kept) = self.kept()?.filter(|kept| {
            kept.restores_policy && kept.requester.as_ref().is_some_and(|first| first.includes(requester))
        }) else {
            return Ok(());
        };
        if kept.written_policy.is_none_or(|written| written.policy() != old) {
            kept.policy = old;
        }
        kept.written_policy = Some(self.policy_state()?);
        self.set_meta(KEPT, &kept)
    }

    pub(super) fn forget_kept(&self) -> Result<(), StoreError> {
        self.set_meta(KEPT, &None::<Kept>)
    }

    /// Reverts an unconfirmed change, and returns the names of what it has restored. Unlike the undo of a remote change, this
    /// also removes fail-closed settings that the change added, because its operator has asked for the revert.
    pub fn revert(&self, author: &Author, pending: &PendingConfirm, now: UnixTime) -> Result<Vec<String>, StoreError> {
        let (kept, mut options) = (self.kept_for(&pending.id)?, self.kept_classes()?);
        let mut before = Vec::from_iter(kept.site.iter().map(|site| (Object::Site, parts::of_site(site))));
        for was in pending.kept.iter().filter_map(|kept| kept.was.as_ref()) {
            let options =
                options.remove(&was.id).map_or_else(|| membership::stored_options(self, author.peer_id, was.id), Ok)?;
            before.push((Object::Service(was.id), parts::of_service(&was.body, &options)));
        }
        before.extend(
            membership::created_services(self, author, pending)?
                .into_iter()
                .map(|id| (Object::Service(id), Parts::new())),
        );
        let is_of_another = |object, part| kept.changed_by_others.contains(&(object, part));
        let mut change = self.differences_from(author, before)?;
        change.retain(|difference| !is_of_another(difference.object, difference.part.clone()));
        let guards_of_others = kept
            .changed_by_others
            .iter()
            .filter(|(_, part)| matches!(part, Part::Route(_)) || *part == parts::fail_closed());
        let guarded = BTreeSet::from_iter(guards_of_others.map(|(object, _)| *object));
        let mut objects = self.undo(author, &change, |object| guarded.contains(&object), now)?;

        let is_of_old_release = kept.restores_policy && kept.requester.is_none();
        if let Some(after) = if is_of_old_release { Some(self.policy_state()?) } else { kept.written_policy } {
            let id =
                EditId(short_digest(format!("{} {} {}", pending.id, author.peer_id, after.digest())) as u32 | 1, 1);
            let (actor, summary) = (pending.id.clone(), "reverted an unconfirmed change".to_owned());
            let is_restored = self.revert_cluster_policy(
                Change { at: now, id, peer: author.peer_id, actor, summary },
                kept.policy,
                &after,
            )?;
            objects.extend(is_restored.then(|| "the policy of the cluster".to_owned()));
        }
        self.set_pending_confirm(None).map(|()| objects)
    }
}
