//! Tests that deleted records stay deleted, and that peers that were offline learn of deletions (cluster.md §7).

use super::network::{Faults, Identity, Network, machine};
use crate::gossip::{Event, Gossip};
use arctic_core::{
    model::Mono,
    wire::{
        gossip::{Op, Reply, Request},
        record::{FloorBody, Record, RecordKey, kind},
    },
};
use serde_json::{Value, json};
use std::time::Duration;

const DAY: Duration = Duration::from_secs(86_400);
const SOON: Duration = Duration::from_secs(60);

fn settled(size: u8, seed: u64) -> Network {
    let mut network = Network::new(size, seed, Faults::NONE);
    network.run_for(Duration::from_secs(30));
    assert!(network.is_equal());
    network
}

fn service_key(owner: usize, id: &str) -> RecordKey {
    RecordKey { kind: kind::SERVICE.into(), id: id.into(), owner: Identity::numbered(owner as u8).id }
}

impl Network {
    fn lives(&self, node: usize, key: &RecordKey) -> bool {
        self.nodes[node].store.get(key).is_some_and(|r| !r.deleted)
    }

    fn assert_settles(&mut self) {
        assert!(self.run_until(self.now + SOON, Network::is_equal), "the cluster did not converge");
        self.assert_stores_match();
    }

    /// Asserts that the record never reappears on any node other than `except`, and that `except` finally deletes it
    /// too.
    fn assert_gone(&mut self, key: &RecordKey, except: usize) {
        let others = |n: &Network| (0..n.nodes.len()).filter(|node| *node != except).collect::<Vec<_>>();
        self.run_until(self.now + SOON, |n| {
            assert!(others(n).iter().all(|node| !n.lives(*node, key)), "the deleted record has reappeared");
            false
        });
        self.assert_settles();
        assert!(!self.lives(except, key));
    }
}

/// A deleted record never reappears, even if a peer was offline for years (invariant R1).
#[test]
fn a_peer_that_returns_after_years_does_not_resurrect_deleted_records() {
    for seed in 0..4 {
        let mut network = settled(4, seed);
        let (removed, away) = (2, 3);
        network.write(removed, "of-removed", false);
        network.write(0, "deleted", false);
        network.run_for(Duration::from_secs(10));
        network.isolate(away, true);
        network.write(0, "deleted", true);
        network.revoke(0, removed);
        network.run_for(SOON);
        network.sleep(1000 * DAY);
        network.run_for(SOON);
        network.restart(1);
        assert!(network.lives(away, &service_key(0, "deleted")));
        network.isolate(away, false);
        network.isolate(removed, true);
        let end = network.now + 2 * SOON;
        network.run_until(end, |n| {
            let is_back =
                |node| n.lives(node, &service_key(0, "deleted")) || n.lives(node, &service_key(removed, "of-removed"));
            assert!(!is_back(0) && !is_back(1), "seed {seed}");
            false
        });
        let rest = [0, 1, away].map(|node| network.nodes[node].gossip.digests());
        assert!(rest.windows(2).all(|pair| pair[0] == pair[1]), "seed {seed}");
        assert!(!network.lives(away, &service_key(0, "deleted")));
    }
}

/// A peer that lost its database gets its records back from other peers, except those that it had deleted (faults 22
/// and 23 of simulation.md).
#[test]
fn an_owner_that_lost_its_database_recovers_its_records_except_deleted_ones() {
    for (seed, is_wiped) in [(0, false), (0, true), (1, false), (1, true)] {
        let mut network = settled(3, seed);
        for id in ["kept", "deleted"] {
            network.write(0, id, false);
        }
        network.run_for(Duration::from_secs(10));
        let old = network.snapshot(0);
        network.write(0, "deleted", true);
        network.write(0, "newer", false);
        network.run_for(SOON);
        if is_wiped {
            network.wipe(0);
        } else {
            network.restore(0, old);
        }
        network.write(0, "after-the-loss", false);
        network.assert_gone(&service_key(0, "deleted"), 0);
        network.write(0, "later", false);
        network.run_for(Duration::from_secs(30));
        for (node, id) in (0..3).flat_map(|node| ["kept", "newer", "after-the-loss", "later"].map(|id| (node, id))) {
            assert!(network.lives(node, &service_key(0, id)), "seed {seed}: {id} on {node}");
        }
    }
}

/// After a peer restores an old snapshot, its new writes win over the records that it wrote before the restore,
/// although those records have higher versions (simulation fault 22).
#[test]
fn changes_and_deletions_made_after_restoring_an_old_snapshot_win() {
    let mut network = settled(3, 5);
    for id in ["changed", "deleted"] {
        network.write(0, id, false);
    }
    let old = network.snapshot(0);
    for id in ["changed", "deleted"] {
        (0..3).for_each(|_| network.write(0, id, false));
    }
    network.run_for(Duration::from_secs(10));
    network.restore(0, old);
    network.put_own(0, kind::SERVICE, "changed", json!({"n": "after"}));
    network.write(0, "deleted", true);
    network.run_for(SOON);
    network.assert_settles();
    for node in 0..3 {
        assert_eq!(network.nodes[node].store[&service_key(0, "changed")].body, json!({"n": "after"}));
        assert!(!network.lives(node, &service_key(0, "deleted")));
    }
}

/// A reinstalled host must advertise its current endpoints, not its former ones.
#[test]
fn an_agent_keeps_the_peer_record_of_its_current_database() {
    let mut network = settled(3, 6);
    let id = network.nodes[0].who.id;
    let key = RecordKey { kind: kind::PEER.into(), id: id.to_string(), owner: id };
    (0..5).for_each(|n| network.put_own(0, kind::PEER, &id.to_string(), json!({"was": n})));
    network.run_for(Duration::from_secs(10));
    network.wipe(0);
    let now = network.nodes[0].store[&key].body.clone();
    network.assert_settles();
    network.run_for(SOON);
    assert!(network.nodes.iter().all(|node| node.store[&key].body == now));
}

fn floor(of: &Identity, body: Value, version: u64) -> Record {
    of.record(kind::FLOOR, &of.id.to_string(), version, body)
}

/// Pushes records that are given as JSON. Returns the number of rejected records and the resulting events.
fn give(gossip: &mut Gossip, from: &Identity, records: Value) -> (u32, Vec<Event>) {
    let push = json!({"records": records, "digests": gossip.digests()});
    let request = Request::decode(Op::Push, push.to_string().as_bytes()).unwrap();
    let reply = gossip.handle_request(from.id, &request, Mono::from_ms(5)).unwrap();
    let Reply::Push(reply) = reply else { panic!("a push must get a push response") };
    let events = std::iter::from_fn(|| gossip.poll_event());
    (reply.dropped, events.filter(|event| !matches!(event, Event::PeerStatus { .. })).collect())
}

#[test]
fn a_floor_drops_older_tombstones_and_keeps_live_records() {
    let [local, a, b] = [1, 2, 3].map(Identity::numbered);
    let by_first_release = json!({"through": 10, "lineage": "x", "instance": "y"});
    for body in [json!(FloorBody::at(10)), by_first_release] {
        let held = [a.service("live", 2), a.service("doomed", 3), a.tombstone(kind::SERVICE, "old", 9)];
        let mut gossip = machine(&local, held.to_vec(), &[&a, &b]);
        let young = a.tombstone(kind::SERVICE, "young", 11);
        let floor = floor(&a, body.clone(), 12);
        let (dropped, events) = give(&mut gossip, &b, json!([floor, young]));
        assert_eq!(dropped, 0);
        assert!(events.contains(&Event::Forgotten(vec![(held[2].key.clone(), 9)])), "{events:?}");
        let late = a.tombstone(kind::SERVICE, "doomed", 8);
        let (_, events) = give(&mut gossip, &b, json!([late]));
        assert_eq!(events, [Event::Merge(vec![late.clone()]), Event::Forgotten(vec![(late.key.clone(), 8)])]);
        assert_eq!(
            give(&mut gossip, &b, json!([late])),
            (1, vec![]),
            "a tombstone below the floor is not accepted again"
        );
        let kept = [&held[0], &young].map(|record| gossip.record(&record.key).is_some());
        let gone = [&held[1], &held[2]].map(|record| gossip.record(&record.key).is_none());
        assert_eq!((kept, gone), ([true; 2], [true; 2]));

        let stored = vec![floor, held[0].clone(), held[2].clone()];
        let mut restarted = machine(&local, stored, &[&a, &b]);
        assert_eq!(restarted.poll_event(), Some(Event::Forgotten(vec![(held[2].key.clone(), 9)])));
    }
}

#[test]
fn rejects_a_floor_for_another_owner_at_its_own_version_or_deleted() {
    let [local, a, b] = [1, 2, 3].map(Identity::numbered);
    let mut gossip = machine(&local, vec![], &[&a, &b]);
    let body = json!(FloorBody::at(10));
    let of_another = a.record(kind::FLOOR, &b.id.to_string(), 12, body.clone());
    let above_itself = floor(&a, body, 10);
    let deleted = a.tombstone(kind::FLOOR, &a.id.to_string(), 12);
    assert_eq!(give(&mut gossip, &a, json!([of_another, above_itself, deleted])), (3, vec![]));
}
