//! `compose rollback` (compose.md §5): restores services, routes, sites and the policy of the cluster from a backup.

use super::{
    apply::carry_out,
    backup::{WITH_SITES, choose, policy_edits_since},
    load::{Loaded, load},
    run::Job,
    survey::{self, Survey},
};
use crate::cli::{
    args::{EnvArg, Globals, ReachArgs},
    errors::CliError,
    session::CliSession,
};
use arctic_compose::{ClusterFile, Contact, Live, LivePeer, Plan, PolicyEdit, Rules, rule_key};
use arctic_core::model::{PeerId, same_name};
use std::collections::{BTreeMap, BTreeSet};

/// Restores a compose backup. Peers are not changed. The services of a peer that has since
/// left the cluster cannot be restored, which causes a warning.
pub(crate) async fn rollback(globals: &Globals, backup: Option<&str>) -> Result<(), CliError> {
    super::refuse_peer_flag(globals)?;
    let path = choose(globals, backup)?;
    let Loaded { mut file, text, .. } = load(globals, &path, &EnvArg::default(), Rules::Backup)?;
    let mut session = CliSession::open(globals).await?;
    let live = survey::of_session(&session).await?;
    // Disable failover, because the lock and the writes under it must go to the same agent.
    session.client.pin_agent();
    let then = Members { ids: arctic_compose::peer_ids(&text), live: &live };
    for name in then.leave_out_removed(&mut file) {
        session
            .log
            .warn(&format!("peer {name} was removed after this backup was saved, so its services cannot be restored"));
    }
    let contacts: Vec<Contact> = file.peers.iter().filter_map(|p| then.find(p)).map(Contact::Bootstrapped).collect();
    if !text.lines().any(|line| line == WITH_SITES) {
        // What such a backup does not mention stays as it is.
        for peer in &mut file.peers {
            let Some(now) = then.find(peer).and_then(|id| live.peer(id)) else { continue };
            peer.site.advertise = peer.site.advertise.take().or(now.site.advertise.clone());
            peer.site.accept_routes = peer.site.accept_routes.or(now.site.accept_routes);
            if peer.options.is_empty() {
                peer.options.clone_from(&now.options);
            }
        }
    }
    let reverts = policy_edits_since(live.cluster_id.as_deref().unwrap_or_default(), &path, &text)?;
    if reverts.iter().any(|edit| matches!(edit, PolicyEdit::Unknown { .. })) {
        let text =
            "the backup does not say how the policy was changed, so the rollback also reverts the changes of others";
        session.log.warn(text);
    }
    let saved_policy = file.policy.clone();
    let mut job = Job {
        purpose: "compose rollback".to_owned(),
        restores: Some(path.clone()),
        may_replan: globals.yes,
        is_rollback: true,
        file,
        plan: Plan { changes: vec![], warnings: vec![] },
        reverts,
        backup: None,
        reach: ReachArgs { prune: true, ..ReachArgs::default() },
        license: None,
        save_config: false,
        confirm_within: None,
    };
    job.plan = job.plan(&live, &contacts);
    let keys = |rules: &Option<Vec<String>>| {
        rules.as_ref().map(|rules| BTreeSet::from_iter(rules.iter().map(|r| rule_key(r))))
    };
    if keys(&job.file.policy) != keys(&saved_policy) {
        session.log.hint("Others have changed the policy of the cluster since this backup, and their changes stay.");
    }
    session.log.hint(&format!("Rolling back to the compose backup {}", path.display()));
    let control_peer = survey::connected_peer(&live);
    let survey = Survey { session, live, contacts, unreached: Vec::new(), control_peer };
    carry_out(globals, survey, job).await
}

/// Matches the peers in a backup to the current peers of the cluster.
struct Members<'a> {
    ids: BTreeMap<String, PeerId>,
    live: &'a Live,
}

impl Members<'_> {
    /// Finds the current peer that corresponds to a peer in a backup, by id. If the backup has no id or that id is
    /// gone, matches by address and then by name, because the host may have been reinstalled.
    fn find(&self, peer: &arctic_compose::Peer) -> Option<PeerId> {
        let known = self.ids.get(&peer.name).filter(|id| self.live.peer(**id).is_some());
        let others: Vec<&LivePeer> =
            self.live.peers.iter().filter(|l| !self.ids.values().any(|id| *id == l.id)).collect();
        let one = |is_it: &dyn Fn(&LivePeer) -> bool| others.iter().find(|l| is_it(l)).map(|l| l.id);
        known
            .copied()
            .or_else(|| one(&|l| l.endpoints.iter().any(|e| peer.endpoints.contains(e))))
            .or_else(|| one(&|l| l.name == peer.name))
            .or_else(|| one(&|l| same_name(&l.name, &peer.name)))
    }

    /// Removes from the backup `file` the peers that have left the cluster, and returns their names. Also removes each
    /// service that loses its source peer or all of its target peers.
    fn leave_out_removed(&self, file: &mut ClusterFile) -> Vec<String> {
        let removed: Vec<String> =
            file.peers.iter().filter(|p| self.find(p).is_none()).map(|p| p.name.clone()).collect();
        file.peers.retain(|p| !removed.contains(&p.name));
        let stays = |peer: &String| !removed.contains(peer);
        file.services.retain_mut(|s| stays(&s.source_peer) && s.retain_targets(stays));
        removed
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use arctic_core::model::{Rng, UnixTime};

    fn id(n: u8) -> PeerId {
        PeerId::mint(UnixTime::from_secs(1), &mut Rng::from_seed([n; 32]))
    }

    fn live(peers: &[(u8, &str, &str)]) -> Live {
        let peer = |(n, name, host): &(u8, &str, &str)| LivePeer {
            id: id(*n),
            name: (*name).to_owned(),
            endpoints: vec![host.parse().unwrap()],
            qos_enabled: true,
            api_access: None,
            views: BTreeMap::new(),
            site: Default::default(),
            options: Default::default(),
            uplinks: vec![],
        };
        Live { peers: peers.iter().map(peer).collect(), ..Live::default() }
    }

    /// Exports the cluster state `then` as a backup, and looks up each peer of that backup in the later state `now`.
    /// Returns the id found for each peer, or `None` if the peer has left.
    fn found(then: &Live, now: &Live, with_ids: bool) -> Vec<Option<PeerId>> {
        let text = arctic_compose::export(then, &[], true).text;
        let (file, _) = arctic_compose::read(&arctic_compose::parse(&text).unwrap(), Rules::Backup, &|_| None).unwrap();
        let ids = if with_ids { arctic_compose::peer_ids(&text) } else { BTreeMap::new() };
        let members = Members { ids, live: now };
        file.peers.iter().map(|peer| members.find(peer)).collect()
    }

    #[test]
    fn matches_backup_peers_by_id_even_after_names_and_addresses_were_swapped() {
        let then = live(&[(1, "a", "h1"), (2, "b", "h2")]);
        let both = vec![Some(id(1)), Some(id(2))];
        assert_eq!(found(&then, &live(&[(2, "a", "h1"), (1, "b", "h2")]), true), both);
        assert_eq!(
            found(&then, &live(&[(1, "b", "h1"), (2, "a", "h2")]), false),
            both,
            "without ids, peers match by address"
        );
        assert_eq!(
            found(&then, &live(&[(1, "A", "h3"), (2, "B", "h4")]), false),
            both,
            "as a last resort, peers match by name"
        );
    }

    #[test]
    fn any_peer_name_survives_an_export_and_a_rollback() {
        let longest = "ü".repeat(63);
        let odd = [
            "New York",
            "Paris, France",
            "any",
            "#2",
            "a #b",
            "\"x\" \\n",
            "${HOME}",
            "$${a",
            "a is b",
            "a: [b",
            "no",
            "a\u{2028}b",
            "a\u{ffff}",
            "\u{feff}a",
        ];
        for name in odd.into_iter().chain([longest.as_str(), "a\nb: c", "peer_1"]) {
            let mut then = live(&[(1, name, "h1"), (2, name, "h2")]);
            then.peers[0].site.policy = Some(vec![format!("deny from {} # it has left", serde_json::json!(name))]);
            let moved = live(&[(1, "x", "h3"), (2, "y", "h4")]);
            assert_eq!(found(&then, &moved, true), [Some(id(1)), Some(id(2))], "{name}");
            let text = arctic_compose::export(&then, &[], false).text;
            let (file, _) =
                arctic_compose::read(&arctic_compose::parse(&text).unwrap(), Rules::Full, &|_| None).unwrap();
            let plan = arctic_compose::plan(&file, &then, &[1, 2].map(|n| Contact::Bootstrapped(id(n))), false);
            let on_policy = Vec::from_iter(plan.warnings.iter().filter(|warning| warning.contains("policy")));
            assert_eq!(on_policy, [&format!("rule 1 in the policy of {name}: it has left")]);
        }
    }

    #[test]
    fn reads_a_backup_whose_rules_have_unquoted_names() {
        let text = "version: v1\npeers:\n  - { name: a, endpoints: [h1], policy: [deny from New York] }\n";
        assert!(arctic_compose::read(&arctic_compose::parse(text).unwrap(), Rules::Backup, &|_| None).is_ok());
    }

    #[test]
    fn matches_a_reinstalled_host_but_not_a_removed_one() {
        let then = live(&[(1, "a", "h1"), (2, "b", "h2")]);
        assert_eq!(found(&then, &live(&[(1, "a", "h1"), (3, "new", "h2")]), true), [Some(id(1)), Some(id(3))]);
        assert_eq!(found(&then, &live(&[(1, "b", "h2")]), true), [Some(id(1)), None]);
    }
}
