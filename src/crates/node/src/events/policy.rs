//! The events about the cluster's policy, which every member records.

use super::kinds::{ConflictingEdits, NewEvent, PolicyChange, RemovedRules};
use arctic_cluster::policy::{Change, PolicyState};
use arctic_core::model::PeerId;

pub(super) fn events<'a>(
    old: &PolicyState,
    new: &PolicyState,
    name_of: impl Fn(PeerId) -> Option<&'a str>,
) -> Vec<NewEvent> {
    if old == new {
        return vec![];
    }
    let changed = |peer: PeerId, actor: &str, summary: &str, removed| {
        NewEvent::PolicyChanged(PolicyChange {
            policy: "cluster",
            change: summary.to_owned(),
            actor: actor.to_owned(),
            author_peer_id: peer,
            author_peer_name: name_of(peer).map(str::to_owned),
            removed: RemovedRules::of(removed),
        })
    };
    let changes = Vec::from_iter(new.log.iter().filter(|change| !old.has_seen(change.id)));
    let mut removed = new.removed_since(old);
    // Rules that a merge has left out are reported below as a conflict, so they do not count as removed.
    removed.retain(|(_, text)| !new.left_out.contains(text));
    let mut events = vec![];
    for (place, Change { id, peer, actor, summary, .. }) in changes.iter().enumerate() {
        // Removed rules that cannot be attributed to any of the changes are listed in the event of the last change.
        let own = removed.extract_if(.., |(edit, _)| *edit == Some(*id) || place + 1 == changes.len());
        events.push(changed(*peer, actor, summary, own.map(|(_, text)| text).collect()));
    }
    let discarded = old.log.iter().rfind(|change| !new.has_seen(change.id) && name_of(change.peer).is_none());
    if let Some(change) = discarded.filter(|_| changes.is_empty()) {
        let removed = removed.into_iter().map(|(_, text)| text).collect();
        events.push(changed(change.peer, "this host", "discarded the changes of a removed administrator", removed));
    }
    let left_out = Vec::from_iter(new.left_out.difference(&old.left_out).cloned());
    if !left_out.is_empty() || !changes.is_empty() && !new.combined.is_empty() {
        let peers =
            Vec::from_iter(new.combined.iter().map(|peer| name_of(*peer).map_or(peer.to_string(), str::to_owned)));
        events.push(NewEvent::PolicyConflict(ConflictingEdits { peers, left_out }));
    }
    events
}
