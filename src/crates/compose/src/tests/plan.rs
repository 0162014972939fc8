//! Tests of planning: applying an export changes nothing, a second apply writes nothing, and ordering, omission and
//! pruning follow their rules.

use super::world::{carry_out, contacts, file_of, live_peer, live_state, peer_id, service_id};
use crate::*;
use proptest::prelude::*;

pub(super) fn plan_of(file: &ClusterFile, live: &Live, prune: bool) -> Plan {
    plan(file, live, &contacts(file, live), prune)
}

pub(super) fn apply(live: &Live, file: &ClusterFile, prune: bool, spare: Option<u64>) -> Live {
    let mut live = live.clone();
    for step in steps(file, &live, &plan_of(file, &live, prune), spare) {
        carry_out(&mut live, file, &step);
    }
    live
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(300))]

    #[test]
    fn an_export_applied_to_the_same_state_changes_nothing(live in live_state(), prune in any::<bool>()) {
        let export = export(&live, &[], false);
        prop_assert_eq!(export.warnings, Vec::<String>::new());
        prop_assert_eq!(&format(&parse(&export.text).unwrap()), &export.text, "an export is canonical");
        let plan = plan_of(&file_of(&export.text), &live, prune);
        prop_assert!(plan.is_empty(), "{:#?}\n{}", plan, export.text);
        prop_assert_eq!(plan.warnings, Vec::<String>::new());
    }

    #[test]
    fn a_second_apply_of_the_same_file_changes_nothing(from in live_state(), to in live_state(), prune in any::<bool>(), full in any::<bool>()) {
        let file = file_of(&export(&to, &[], false).text);
        let after = apply(&from, &file, prune, full.then_some(0));
        let again = plan_of(&file, &after, prune);
        prop_assert!(again.is_empty(), "{:#?}", again);
        prop_assert_eq!(steps(&file, &after, &again, None), Vec::<Step>::new());
        if prune {
            prop_assert_eq!(after.services.len(), file.services.len());
        } else {
            prop_assert!(from.services.iter().all(|s| after.services.iter().any(|a| a.id == s.id)
                || file.services.iter().any(|f| f.name.eq_ignore_ascii_case(&s.name))), "omitting a service does not delete it");
        }
    }

    #[test]
    fn the_next_apply_completes_an_interrupted_one(from in live_state(), to in live_state(), cut in 0usize..40) {
        let file = file_of(&export(&to, &[], false).text);
        let mut half = from.clone();
        for step in steps(&file, &from, &plan_of(&file, &from, true), None).iter().take(cut) {
            carry_out(&mut half, &file, step);
        }
        prop_assert!(plan_of(&file, &apply(&half, &file, true, None), true).is_empty());
    }

    #[test]
    fn a_saved_plan_is_stale_after_any_change_to_the_cluster(live in live_state(), other in live_state()) {
        let file = file_of(&export(&live, &[], false).text);
        let saved = SavedPlan::new("/d".to_owned(), &file, &live, &contacts(&file, &live), true);
        let text = serde_json::to_string_pretty(&saved).unwrap();
        prop_assert!(SavedPlan::is_one(&text));
        let back = SavedPlan::parse(&text).unwrap();
        prop_assert_eq!(&back, &saved);
        prop_assert_eq!(back.moved(&live, &contacts(&file, &live)), Vec::<String>::new());
        prop_assert_eq!(back.moved(&other, &contacts(&file, &live)).is_empty(), other == live);
    }
}

pub(super) fn two_peers() -> Live {
    let peers = vec![live_peer(0, "fra", 2, true), live_peer(1, "syd", 2, true)];
    Live { cluster_id: Some("clu_1".to_owned()), peers, ..Live::default() }
}

pub(super) fn file(services: &str) -> ClusterFile {
    file_of(&format!(
        "version: v1\npeers:\n  - {{ name: fra, endpoints: [\"192.0.2.1:8080\"] }}\n  - {{ name: syd, endpoints: [\"192.0.2.2:8080\"] }}\n{services}"
    ))
}

pub(super) const SERVICE: &str =
    "services:\n  - name: s\n    source_peer: syd\n    target_peer: fra\n    routes: [{ dest_cidr: 10.0.0.0/8 }]\n";

fn without_digest(step: Step) -> String {
    step.title
        .rsplit_once(" to ")
        .filter(|(_, name)| name.contains(".old-"))
        .map_or(&*step.title, |(rest, _)| rest)
        .to_owned()
}

pub(super) fn titles(file: &ClusterFile, live: &Live, prune: bool, spare: Option<u64>) -> Vec<String> {
    steps(file, live, &plan_of(file, live, prune), spare).into_iter().map(without_digest).collect()
}

#[test]
fn a_new_cluster_bootstraps_joins_and_names_peers_before_creating_services() {
    let file = file(SERVICE);
    let nobody = Live::default();
    let plan = plan(&file, &nobody, &[Contact::Unbootstrapped, Contact::Unbootstrapped], false);
    assert_eq!(plan.summary(), "Plan: 3 to add, 0 to change, 0 to delete");
    let order: Vec<String> = steps(&file, &nobody, &plan, None).into_iter().map(|s| s.title).collect();
    assert_eq!(
        order,
        [
            "bootstrap peer fra",
            "add peer fra",
            "bootstrap peer syd",
            "add peer syd",
            "set peer names and QoS on fra",
            "set peer names and QoS on syd",
            "create service s",
            "add routes to service s"
        ]
    );
}

#[test]
fn unlisted_services_are_kept_unless_pruned_and_peers_are_never_deleted() {
    let mut live = apply(&two_peers(), &file(SERVICE), false, None);
    live.peers.push(live_peer(2, "osl", 0, true));
    let empty = file("");
    let kept = plan_of(&empty, &live, false);
    assert!(kept.is_empty());
    let lines: Vec<(&str, &str, &str)> =
        kept.changes.iter().map(|c| (c.symbol.text(), c.kind, c.name.as_str())).collect();
    assert_eq!(lines, [("=", "peer", "osl"), ("=", "service", "s")]);
    assert_eq!(kept.changes[0].command.as_deref(), Some("arctic peers delete osl"));
    let pruned = plan_of(&empty, &live, true);
    let lines: Vec<(&str, &str)> = pruned.changes.iter().map(|c| (c.symbol.text(), c.name.as_str())).collect();
    assert_eq!(lines, [("=", "osl"), ("-", "s")]);
    assert!(pruned.changes[1].cuts_flows);
    let fewer = file(&SERVICE.replace("10.0.0.0/8", "172.16.0.0/12"));
    assert_eq!(titles(&fewer, &live, false, None), ["add routes to service s"]);
    assert_eq!(
        titles(&fewer, &live, true, None),
        ["add routes to service s", "delete route any → 10.0.0.0/8 of service s"]
    );
    // A route that this machine applied earlier, and that has since been edited in the file, is replaced.
    let mut from_here = live.clone();
    from_here.services[0].routes[0].is_applied = true;
    assert_eq!(titles(&fewer, &from_here, false, None), titles(&fewer, &live, true, None));
    let without = file(&SERVICE.replace("[{ dest_cidr: 10.0.0.0/8 }]", "[]"));
    assert!(plan_of(&without, &from_here, false).is_empty(), "omitting a route does not delete it");
    let cuts = |prune| plan_of(&fewer, &live, prune).changes.iter().any(|c| c.name == "s" && c.cuts_flows);
    assert_eq!((cuts(true), cuts(false)), (true, false), "deleting a route closes its flows");
}

#[test]
fn an_update_sends_only_changed_fields_with_the_version_that_was_read() {
    let mut live = apply(&two_peers(), &file(SERVICE), false, None);
    live.services[0].version = 41;
    let changed = file(&SERVICE.replace("    routes", "    qos: { bandwidth_limit_mbps: 5 }\n    routes"));
    let plan = plan_of(&changed, &live, false);
    assert_eq!(plan.summary(), "Plan: 0 to add, 1 to change, 0 to delete");
    assert!(!plan.changes[0].cuts_flows, "changing the limit closes no flows");
    match &steps(&changed, &live, &plan, None)[0].work {
        Work::Update { id, route: None, version, body } => {
            assert_eq!((*id, *version), (live.services[0].id, 41));
            assert_eq!(serde_json::to_value(body).unwrap(), serde_json::json!({"bandwidth_limit_mbps": 5}));
        }
        other => panic!("{other:?}"),
    }
}

#[test]
fn changing_the_peers_replaces_a_service_and_changing_the_name_renames_it() {
    let live = apply(&two_peers(), &file(SERVICE), false, None);
    let turned =
        file(&SERVICE.replace("source_peer: syd", "source_peer: fra").replace("target_peer: fra", "target_peer: syd"));
    let plan = plan_of(&turned, &live, false);
    assert_eq!((plan.changes[0].symbol, plan.counts()), (Symbol::Replace, Counts { add: 1, change: 0, delete: 1 }));
    assert_eq!(
        titles(&turned, &live, false, None),
        ["rename the old service s", "create service s", "add routes to service s", "delete service s to replace it"]
    );
    let renamed = file(&SERVICE.replace("name: s", "name: t"));
    assert_eq!(titles(&renamed, &live, true, None), ["change service t"]);
}

#[test]
fn deletions_come_last_unless_their_slot_is_needed() {
    let three = SERVICE.replace("name: s", "name: a")
        + &SERVICE
            .replace("services:\n", "")
            .replace("name: s", "name: b")
            .replace("    routes", "    transport_type: kcp\n    routes");
    let live = apply(&two_peers(), &file(SERVICE), false, None);
    let mut other = live.clone();
    other.services[0].source = peer_id(0);
    other.services[0].target = peer_id(1);
    let created = ["create service a", "add routes to service a", "create service b", "add routes to service b"];
    let last: Vec<&str> = created.into_iter().chain(["delete service s"]).collect();
    let first: Vec<&str> = ["delete service s"].into_iter().chain(created).collect();
    assert_eq!(titles(&file(&three), &other, true, Some(2)), last);
    assert_eq!(titles(&file(&three), &other, true, Some(1)), first);
    // The new service has the name of an existing service, in a different case.
    let mut taken = other;
    taken.services.push(LiveService { id: service_id(9), name: "x".to_owned(), ..live.services[0].clone() });
    taken.services[0].name = "X2".to_owned();
    let wanted = file(&SERVICE.replace("name: s", "name: x2"));
    let order = titles(&wanted, &taken, true, None);
    assert_eq!(
        order,
        [
            "rename the old service X2",
            "create service x2",
            "add routes to service x2",
            "delete service x2 to replace it",
            "delete service x"
        ]
    );
}

#[test]
fn corrects_peer_names_and_only_warns_about_unchangeable_fields() {
    let mut live = two_peers();
    live.peers[1].views.get_mut(&peer_id(0)).unwrap().name = "sydney".to_owned();
    live.peers[1].views.get_mut(&peer_id(0)).unwrap().qos_enabled = false;
    live.peers[0].api_access = Some(arctic_core::model::ApiAccess::Internal);
    let mut wanted = file("");
    wanted.peers[0].api_access = Some(arctic_core::model::ApiAccess::Public);
    let contacts = vec![Contact::Bootstrapped(peer_id(0)), Contact::Bootstrapped(peer_id(1))];
    wanted.peers[1].endpoints = vec!["elsewhere:1".parse().unwrap()];
    let plan = plan(&wanted, &live, &contacts, false);
    let fields: Vec<&str> = plan.changes[0].fields.iter().map(|f| f.field.as_str()).collect();
    assert_eq!(fields, ["name on fra", "qos_enabled on fra"]);
    assert_eq!(plan.warnings.len(), 2, "{:?}", plan.warnings);
    assert_eq!(steps(&wanted, &live, &plan, None).len(), 1);
}

#[test]
fn an_unreachable_peer_is_matched_by_name_and_not_queried() {
    let live = two_peers();
    let wanted = file("");
    let away = plan(&wanted, &live, &[Contact::Unreachable, Contact::Bootstrapped(peer_id(1))], false);
    assert!(away.is_empty() && away.warnings.is_empty(), "{away:#?}");
    let unknown = plan(&wanted, &Live::default(), &[Contact::Unreachable, Contact::Unbootstrapped], false);
    assert_eq!((unknown.changes.len(), unknown.warnings.len()), (1, 1));
}

#[test]
fn an_empty_service_is_exported_only_into_a_backup() {
    let mut live = apply(&two_peers(), &file(SERVICE), false, None);
    live.services[0].routes.clear();
    let plain = export(&live, &[], false);
    assert!(!plain.text.contains("services") && plain.warnings.len() == 1, "{}", plain.text);
    let whole = export(&live, &["# kept".to_owned()], true);
    assert!(whole.text.starts_with("# kept\n# peer_") && whole.text.contains("name: s\n"), "{}", whole.text);
    let document = parse(&whole.text).unwrap();
    assert!(read(&document, Rules::Full, &|_| None).is_err());
    let (back, _) = read(&document, Rules::Backup, &|_| None).unwrap();
    assert!(plan_of(&back, &live, true).is_empty());
}

#[test]
fn a_backup_records_peer_ids_for_any_peer_name() {
    let mut live = two_peers();
    live.peers[0].name = "New York: is it?".to_owned();
    live.peers[1].name = "new york: IS IT?".to_owned();
    let ids = peer_ids(&export(&live, &["# State of clu_1 at noon.".to_owned()], true).text);
    let named: Vec<(&str, arctic_core::model::PeerId)> = ids.iter().map(|(name, id)| (name.as_str(), *id)).collect();
    assert_eq!(named, [("New York: is it?", peer_id(0)), ("new york: IS IT?-2", peer_id(1))]);
    assert!(peer_ids(&export(&live, &[], false).text).is_empty(), "an ordinary export has no peer ids");
}

#[test]
fn the_suggested_delete_command_uses_the_id_if_the_name_is_ambiguous() {
    let mut live = two_peers();
    live.peers.push(live_peer(2, "fra", 0, true));
    let contacts = [Contact::Bootstrapped(peer_id(0)), Contact::Bootstrapped(peer_id(1))];
    let command = |live: &Live| plan(&file(""), live, &contacts, false).changes.pop().unwrap().command;
    assert_eq!(command(&live), Some(format!("arctic peers delete {}", peer_id(2))));
    // The stale peer of a reinstalled host, whose name the file gives to the new installation.
    live.peers.remove(0);
    let contacts = [Contact::Unbootstrapped, Contact::Bootstrapped(peer_id(1))];
    let twin = plan(&file(""), &live, &contacts, false).changes.pop().unwrap().command;
    assert_eq!(twin, Some(format!("arctic peers delete {}", peer_id(2))));
}

#[test]
fn graphs_show_peers_and_services() {
    let file = file(SERVICE);
    assert!(dot(&file).contains("\"syd\" -> \"fra\" [label=\"s\\ntcp\\nany → 10.0.0.0/8\"];"), "{}", dot(&file));
    assert!(mermaid(&file).contains("p1 -->|\"s<br>tcp<br>any → 10.0.0.0/8\"| p0"), "{}", mermaid(&file));
    let odd = ClusterFile { peers: vec![Peer { name: "\"<b>#".to_owned(), ..file.peers[0].clone() }], ..file };
    assert!(mermaid(&odd).contains("p0[\"#34;#60;b#62;#35;\"]"), "{}", mermaid(&odd));
}

#[test]
fn the_suggested_delete_command_is_safe_to_paste_into_a_shell() {
    let command = |name: &str, other: &str| {
        let mut live = two_peers();
        live.peers.extend([live_peer(2, name, 0, true), live_peer(3, other, 0, true)]);
        plan_of(&file(""), &live, false).changes[0].command.clone().unwrap()
    };
    assert_eq!(command("Halle Nord", "x"), "arctic peers delete 'Halle Nord'");
    let id = peer_id(2);
    assert_eq!(command("OSLO", "oslo"), format!("arctic peers delete {id}"));
    assert_eq!(command("--help", "x"), format!("arctic peers delete {id}"));
}

#[test]
fn only_direct_routes_change_before_a_service_becomes_fail_closed() {
    let three = SERVICE.replace("}]", "}, { dest_cidr: 172.16.0.0/16 }, { dest_cidr: 172.17.0.0/16 }]");
    let mut live = apply(&two_peers(), &file(&three), false, None);
    live.services[0].routes[0].direct = true;
    live.services[0].routes[2].direct = true;
    let closed = file(&SERVICE.replace("    routes", "    fail_closed: true\n    routes"));
    assert_eq!(
        titles(&closed, &live, true, None),
        [
            "change route any → 10.0.0.0/8 of service s",
            "delete route any → 172.17.0.0/16 of service s",
            "change service s",
            "delete route any → 172.16.0.0/16 of service s"
        ]
    );
}

#[test]
fn an_export_restores_the_yielding_of_a_route_and_a_file_that_omits_it_changes_nothing() {
    let silent = file(&SERVICE.replace("10.0.0.0/8", "0.0.0.0/0"));
    let mut live = apply(&two_peers(), &silent, false, None);
    let exported = crate::export(&live, &[], false).text;
    assert!(exported.contains("yields: true"), "{exported}");
    live.services[0].routes[0].yields = Some(false);
    assert_eq!(titles(&silent, &live, false, None), [""; 0]);
    let explicit = file(&SERVICE.replace("10.0.0.0/8", "0.0.0.0/0, yields: true"));
    assert_eq!(apply(&live, &explicit, false, None).services[0].routes[0].yields, Some(true));
    (live.services[0].fail_closed, live.services[0].routes[0].yields) = (true, None);
    let reopened = file(&SERVICE.replace("10.0.0.0/8", "0.0.0.0/0, yields: false"));
    assert_eq!(apply(&live, &reopened, false, None).services[0].routes[0].yields, Some(false));
}

#[test]
fn a_saved_plan_keeps_its_format() {
    let file = file_of(
        "version: v1
peers: [{ name: a, endpoints: [a], accept_routes: true, fail_closed: true }, { name: b, endpoints: [b] }]
services:
  - { name: s, source_peer: a, target_peer: b, class: background, routes: [{ dest_cidr: 10.0.0.0/8, class: realtime }] }
policy: [deny from b]
",
    );
    let contacts = [Contact::Unbootstrapped; 2];
    let saved = serde_json::json!(SavedPlan::new("/".into(), &file, &Live::default(), &contacts, false));

    let extras = serde_json::json!({
        "classes": {"s": {"class": "background", "route_classes": {"0": "realtime"}}},
        "sites": {"a": {"fail_closed": true}},
        "cluster_policy": ["deny from b"],
    });
    assert_eq!(saved["extras"], extras);

    let parsed = SavedPlan::parse(&saved.to_string()).unwrap();
    assert_eq!(parsed.file, file);
    assert_eq!(parsed.moved(&Live::default(), &[contacts[0], Contact::Unreachable]), ["b"]);
}
