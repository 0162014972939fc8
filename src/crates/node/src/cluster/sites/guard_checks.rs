//! Reports settings that were undone, lost or merged automatically, and setups that would make a recovery hard.

use crate::cluster::reinstalled::successor_of;
use arctic_core::model::{Finding, OrderBy, PeerId, UnixTime, name_key, relations::refuses_everything};
use arctic_store::{PeerRow, StoreError, View, names_of};
use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

/// How long a past event is reported if nobody reacts to it.
const REPORTED_FOR: Duration = Duration::from_secs(7 * 24 * 3600);

pub(super) fn findings(
    view: &View<'_>,
    own: PeerId,
    now: UnixTime,
    healthy: &BTreeSet<PeerId>,
) -> Result<Vec<Finding>, StoreError> {
    let (mut found, is_recent) = (vec![], |at| now.saturating_since(at) < REPORTED_FOR);
    if let Some(undone) = view.undone()?.filter(|undone| is_recent(undone.at)) {
        let fix = match undone.is_provisional() {
            true => "Check this host's line and the other hosts. The change is made again when contact returns.",
            false => "Find out why the change cut this host off before you repeat it.",
        };
        let cause = format!(
            "this host has undone a remote change of {} at {}, because it then could not be reached for a minute",
            listed(undone.objects),
            undone.at
        );
        found.push(Finding::new("change.reverted", cause, fix));
    }
    if let Some((_, lost)) = view.lost_settings()?.filter(|(at, _)| is_recent(*at)) {
        let cause = format!("this host has lost its database, and no peer has returned {}", listed(lost));
        let fix = "Create them again with `arctic notifications add`, `arctic uplinks add` or `arctic peers invite`.";
        found.push(Finding::new("database.lost", cause, fix));
    }
    // Report a policy that allows nothing only on a target peer. Any other host may refuse all traffic on purpose.
    if view.policy(own)?.as_ref().is_some_and(refuses_everything)
        && view.services()?.iter().any(|s| s.body.targets().any(|target| target == own))
    {
        let cause = "this host's policy allows nothing, so it refuses all traffic from other peers";
        found.push(Finding::new("policy.closed", cause, "arctic policy allow --to NETWORK"));
    }
    if view.has_unpublished_policy()? {
        let cause = "this host enforces a policy of the cluster that no administrator publishes, because it dates from before \
             this host joined or because its author was removed and this host has not caught up with an administrator since";
        let fix = "Read it with `arctic policy list --cluster`, and then set or clear the cluster's policy on an administrator.";
        found.push(Finding::new("policy.conflict", cause, fix));
    }
    if own.is_restricted() {
        return Ok(found);
    }
    let (state, members) = (view.policy_state()?, view.trusted_peers()?);
    if state.policy().as_ref().is_some_and(refuses_everything) {
        let cause = "the cluster's policy allows nothing, so every host refuses all traffic from other peers";
        found.push(Finding::new("policy.closed", cause, "arctic policy allow --cluster --to NETWORK"));
    }
    if !state.left_out.is_empty() {
        let cause = format!(
            "simultaneous changes of the cluster's policy were in conflict, so all or part of these rules was left out: {}",
            Vec::from_iter(state.left_out).join("; ")
        );
        found.push(Finding::new(
            "policy.conflict",
            cause,
            "Add the rules again, or confirm the policy with `arctic policy set --cluster FILE`.",
        ));
    } else if !state.combined.is_empty() && state.log.last().is_some_and(|change| is_recent(change.at)) {
        let authors =
            names_of(&Vec::from_iter(members.iter().filter(|peer| state.combined.contains(&peer.peer_id)).cloned()));
        let cause = format!("simultaneous changes of the cluster's policy were combined; they were made on: {authors}");
        found.push(Finding::new(
            "policy.conflict",
            cause,
            "Check `arctic policy list --cluster`. The next change of the policy ends this warning.",
        ));
    }
    // The check `member.replaced` reports a former identity, which needs no new name.
    found.extend(namesakes(
        members.iter().filter(|peer| successor_of(peer, &members, |id| healthy.contains(&id)).is_none()),
    ));
    if members.len() > 1 && members.iter().filter(|peer| !peer.peer_id.is_restricted()).count() == 1 {
        let cause = "this host is the only administrator, so nobody could invite its replacement";
        let fix = "Invite a second administrator with `arctic peers invite`, or keep a backup from `arctic backup save` elsewhere.";
        found.push(Finding::new("member.administrators", cause, fix));
    }
    Ok(found)
}

fn namesakes<'a>(members: impl Iterator<Item = &'a PeerRow>) -> impl Iterator<Item = Finding> {
    let mut by_name = BTreeMap::<String, Vec<&PeerRow>>::new();
    members.for_each(|peer| by_name.entry(name_key(&peer.display_name())).or_default().push(peer));
    by_name.into_values().filter(|peers| peers.len() > 1).map(|mut peers| {
        peers.order_by_key(|peer| peer.created_at);
        let (name, ids) = (peers[0].display_name(), listed(peers.iter().map(|peer| peer.peer_id.to_string())));
        let cause = format!("{ids} have the same name, {name}, so commands and rules must use their ids");
        Finding::new(
            "member.names",
            cause,
            format!("arctic peers update {} --name NAME", peers[peers.len() - 1].peer_id),
        )
    })
}

fn listed(items: impl IntoIterator<Item = String>) -> String {
    let mut items = Vec::from_iter(items);
    let last = items.pop().unwrap_or_default();
    if items.is_empty() { last } else { format!("{} and {last}", items.join(", ")) }
}
