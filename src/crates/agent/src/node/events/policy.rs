//! The events about the cluster's policy, which every member records.

use super::log::NewEvent;
use arctic_cluster::policy::{Change, PolicyState};
use arctic_core::model::PeerId;
use serde_json::json;

pub(super) fn events<'a>(
    old: &PolicyState,
    new: &PolicyState,
    name_of: impl Fn(PeerId) -> Option<&'a str>,
) -> Vec<NewEvent> {
    let changed = |Change { peer, actor, summary, .. }: &Change| {
        let data = json!({"policy": "cluster", "change": summary, "actor": actor, "author_peer_id": peer, "author_peer_name": name_of(*peer)});
        NewEvent::new("policy.changed", data)
    };
    let mut events = Vec::from_iter(new.log.iter().filter(|change| !old.has_seen(change.id)).map(changed));
    let left_out = &new.left_out - &old.left_out;
    if !left_out.is_empty() || !events.is_empty() && !new.combined.is_empty() {
        let peers =
            Vec::from_iter(new.combined.iter().map(|peer| name_of(*peer).map_or(peer.to_string(), str::to_owned)));
        events.push(NewEvent::new("policy.conflict", json!({"peers": peers, "left_out": left_out})));
    }
    events
}
