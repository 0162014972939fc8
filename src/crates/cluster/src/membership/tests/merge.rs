use super::*;
use arctic_core::{
    model::{ServiceBody, ServiceId},
    wire::record::FloorBody,
};

#[test]
fn the_smaller_cluster_id_wins_whichever_side_initiates() {
    for (from, to) in [(0, 1), (1, 0)] {
        let world = World::of(2);
        let ids = world.cluster_ids();
        world.add(from, to).unwrap();
        assert_eq!(world.cluster_ids(), [ids[0]; 2]);
        for agent in &world.agents {
            assert_eq!(agent.cluster().aliases, [ids[1]]);
        }
    }
}

#[test]
fn a_single_add_merges_two_clusters_of_two() {
    // The smallest id must win for every split of the four peers and for each pair that connects the two clusters.
    for [a, b, c, d] in [[0, 1, 2, 3], [0, 2, 1, 3], [0, 3, 1, 2]] {
        for (from, to) in [(a, c), (c, a), (b, d), (d, b), (a, d), (c, b)] {
            let world = World::of(4);
            let ids = world.cluster_ids();
            world.add(a, b).unwrap();
            world.add(c, d).unwrap();
            world.gossip();
            world.add(from, to).unwrap();
            world.gossip();
            assert_eq!(world.cluster_ids(), [ids[0]; 4]);
            for agent in &world.agents {
                let mut aliases = agent.cluster().aliases;
                aliases.sort();
                assert_eq!(aliases, ids[1..], "{from} adds {to}");
                assert_eq!(agent.ledger.trusted_peers().unwrap().len(), 4);
            }
        }
    }
}

#[test]
fn the_new_id_and_its_aliases_reach_peers_that_cannot_reach_the_winner() {
    let world = World::of(4);
    let ids = world.cluster_ids();
    // n3 and n2 form one cluster, n2 joins n1, and n1 joins n0. n3 learns of the merges only through n2.
    world.add(3, 2).unwrap();
    world.add(2, 1).unwrap();
    world.add(1, 0).unwrap();
    let [_, one, two, three] = &world.agents[..] else { unreachable!() };
    for _ in 0..2 {
        world.take(two, one);
        world.take(three, two);
    }
    assert_eq!(three.ledger.trusted_peers().unwrap().len(), 2);
    assert_eq!(three.cluster().cluster_id, ids[0]);
    let mut aliases = three.cluster().aliases;
    aliases.sort();
    assert_eq!(aliases, ids[1..], "n2's tokens may carry any cluster id that it has used");
}

#[test]
fn removing_the_clusters_creator_does_not_change_the_cluster_id() {
    let world = World::of(3);
    let ids = world.cluster_ids();
    world.add(0, 1).unwrap();
    let [zero, one, two] = &world.agents[..] else { unreachable!() };
    remove_peer(&one.ledger, &one.author, zero.id(), NOW).unwrap().unwrap();
    let key = zero.ledger.records_of(kind::CLUSTER).unwrap()[0].key.clone();
    peer_was_revoked(&one.ledger, &one.author, zero.id(), &[key]).unwrap();
    world.add(2, 1).unwrap();
    assert_eq!((one.cluster().cluster_id, two.cluster().cluster_id), (ids[0], ids[0]));
}

#[test]
fn chained_merges_converge_and_then_rewrite_no_records() {
    let world = World::of(5);
    let ids = world.cluster_ids();
    for (from, to) in [(4, 3), (3, 2), (2, 1), (1, 0)] {
        world.add(from, to).unwrap();
    }
    world.gossip();
    assert_eq!(world.cluster_ids(), [ids[0]; 5]);
    let before: Vec<u64> = world.agents.iter().map(|a| a.ledger.own_version().unwrap()).collect();
    world.gossip();
    let after: Vec<u64> = world.agents.iter().map(|a| a.ledger.own_version().unwrap()).collect();
    assert_eq!(before, after);
}

#[test]
fn a_merge_beyond_the_node_limit_of_either_side_changes_nothing() {
    for (small, from, to) in [(0, 0, 2), (0, 2, 0), (2, 0, 2), (2, 2, 0)] {
        let mut world = World::of(4);
        world.add(0, 1).unwrap();
        world.add(2, 3).unwrap();
        world.relicense(small, 3);
        let before: Vec<_> = world.agents.iter().map(|a| (a.cluster(), a.ledger.all_records().unwrap())).collect();
        assert_eq!(world.add(from, to), Err(Reason::NodeLimitExceeded), "{from} adds {to}");
        let after: Vec<_> = world.agents.iter().map(|a| (a.cluster(), a.ledger.all_records().unwrap())).collect();
        assert_eq!(before, after);
    }
}

#[test]
fn a_merge_that_one_side_never_stored_is_finished_by_the_next_contact() {
    let world = World::of(2);
    let ids = world.cluster_ids();
    // n1 crashes before it stores the result of the handshake, but the responder n0 has stored it.
    let Proven { answered, .. } = world.prove(1, 0, Purpose::Add).unwrap();
    let [zero, one] = &world.agents[..] else { unreachable!() };
    zero.accept(answered, true).unwrap();
    assert_eq!((one.ledger.trusted_peers().unwrap().len(), one.cluster().cluster_id), (1, ids[1]));
    // n0's gossip now gets a 401 response, so n0 initiates a handshake itself.
    let row = zero.ledger.peer(one.id()).unwrap().unwrap();
    assert!(Attempts::default().handle_unknown_there(&row, MONO));
    let Proven { initiated, answered } = world.prove(0, 1, Purpose::Join).unwrap();
    one.accept(answered, true).unwrap();
    zero.accept(initiated, false).unwrap();
    assert!(zero.trusts(one) && one.trusts(zero));
    assert_eq!(world.cluster_ids(), [ids[0]; 2]);
}

#[test]
fn services_with_the_same_name_both_survive_a_merge() {
    let world = World::of(4);
    world.add(0, 1).unwrap();
    world.add(2, 3).unwrap();
    for (source, target) in [(0, 1), (2, 3)] {
        let [source, target] = [source, target].map(|n: usize| &world.agents[n]);
        let id = ServiceId::mint(NOW, &mut source.rng.borrow_mut());
        let body = ServiceBody::plain("db", source.id(), target.id(), NOW);
        source.ledger.put_own(&source.author, kind::SERVICE, &id.to_string(), &body).unwrap();
    }
    world.add(1, 2).unwrap();
    world.gossip();
    for agent in &world.agents {
        let services = agent.ledger.services().unwrap();
        assert_eq!(services.len(), 2);
        assert!(services.iter().all(|s| s.body.name == "db") && services[0].id != services[1].id);
    }
}

#[test]
fn a_record_rewritten_after_its_garbage_collection_is_kept() {
    let world = World::of(1);
    let [zero] = &world.agents[..] else { unreachable!() };
    let first = zero.ledger.put_own(&zero.author, kind::LOCK, "lease", &serde_json::json!({})).unwrap();
    let deleted = zero.ledger.delete_own(&zero.author, kind::LOCK, "lease").unwrap();
    let rewritten = zero.ledger.put_own(&zero.author, kind::LOCK, "lease", &serde_json::json!({})).unwrap();
    forget(&zero.ledger, &[(first.key.clone(), deleted.version)]).unwrap();
    assert_eq!(zero.ledger.record(&first.key).unwrap().unwrap().version, rewritten.version);
    forget(&zero.ledger, &[(first.key.clone(), rewritten.version)]).unwrap();
    assert_eq!(zero.ledger.record(&first.key).unwrap(), None);
}

#[test]
fn a_deleted_service_stays_deleted_when_a_peer_returns_it_to_its_owner() {
    let world = World::of(2);
    let [zero, one] = &world.agents[..] else { unreachable!() };
    let write = |n: u32| zero.ledger.put_own(&zero.author, kind::SERVICE, "s", &serde_json::json!(n)).unwrap();
    let held = || zero.ledger.records_of(kind::SERVICE).unwrap();
    let first = write(1);
    zero.ledger.delete_own(&zero.author, kind::SERVICE, "s").unwrap();
    // This version comes from a database that diverged at that point and was then lost.
    let later = Record::sign(&zero.author.key, zero.id(), kind::SERVICE, "s", 90, serde_json::json!(2)).unwrap();
    zero.ledger.set_own_version(90).unwrap();
    merge_records(&zero.ledger, &zero.author, std::slice::from_ref(&later)).unwrap();
    assert!(
        held()[0].deleted && held()[0].version > later.version,
        "the new tombstone supersedes the record on all peers"
    );

    // The tombstone has been garbage-collected, so only the floor shows that the service was deleted.
    let key = first.key.clone();
    let floor = zero.ledger.put_own(&zero.author, kind::FLOOR, &zero.id().to_string(), &FloorBody::at(91)).unwrap();
    zero.ledger.forget_record(&key).unwrap();
    merge_records(&zero.ledger, &zero.author, std::slice::from_ref(&later)).unwrap();
    assert!(held()[0].deleted && held()[0].version > floor.version);
    // An agent that received its floor from peers may simply have lost the records below it.
    zero.ledger.forget_record(&key).unwrap();
    zero.ledger.put_record(&floor, Origin::Taken).unwrap();
    merge_records(&zero.ledger, &zero.author, std::slice::from_ref(&later)).unwrap();
    assert_eq!(held(), std::slice::from_ref(&later));
    merge_records(&one.ledger, &one.author, std::slice::from_ref(&later)).unwrap();
    assert_eq!(one.ledger.records_of(kind::SERVICE).unwrap(), [later], "other peers only compare versions");
}

#[test]
fn garbage_collects_the_older_half_of_too_many_tombstones() {
    let world = World::of(1);
    let [zero] = &world.agents[..] else { unreachable!() };
    let floor = || {
        let floors = zero.ledger.records_of(kind::FLOOR).unwrap();
        floors.first().map(|floor| (floor.version, floor.body_as::<FloorBody>().unwrap().version()))
    };
    let delete = |n: usize| zero.ledger.delete_own(&zero.author, kind::SERVICE, &format!("s{n}")).unwrap().version;
    let versions: Vec<u64> = (0..4096).map(delete).collect();
    let trim = || trim_tombstones(&zero.ledger, &zero.author).unwrap();
    trim();
    assert_eq!(floor(), None);
    delete(4096);
    trim();
    let trimmed = floor();
    assert_eq!(trimmed.map(|(_, through)| through), Some(versions[2048]));
    trim();
    assert_eq!(floor(), trimmed, "once");
}

/// Arctic's first release misreads a floor: it rejects all of the owner's records below that version, not only
/// tombstones. A rewritten `floor` record must therefore still parse in that release, but show it a floor of 0.
#[test]
fn a_floor_that_the_first_release_stored_still_counts() {
    let world = World::of(1);
    let [zero] = &world.agents[..] else { unreachable!() };
    let old = serde_json::json!({"through": 2, "lineage": "a", "instance": "b"});
    zero.ledger.put_own(&zero.author, kind::FLOOR, &zero.id().to_string(), &old).unwrap();
    trim_tombstones(&zero.ledger, &zero.author).unwrap();
    let floors = zero.ledger.records_of(kind::FLOOR).unwrap();
    assert_eq!(floors[0].body_as::<arctic_core::wire::record::FloorBody>().unwrap().version(), 2);
}
