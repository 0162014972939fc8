//! A model test of gossip, which runs random histories against a model of what each peer knows. After each step, it
//! checks that records merge correctly and that deleted records and removed peers stay gone (invariants G2-G5, R1 and
//! R4). At the end, it checks convergence.

use super::network::{Faults, Network, Node, Snapshot};
use crate::gossip::{HEARTBEAT_INTERVAL, RevocationStatus, Revocations};
use arctic_core::{
    model::PeerId,
    wire::record::{RecordHead, RecordKey, kind},
};
use proptest::prelude::*;
use serde_json::json;
use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

#[derive(Debug, Clone)]
enum Step {
    /// Updates the node's service at index `rank`, or creates a service if there is none.
    Write {
        node: usize,
        rank: usize,
    },
    Delete {
        node: usize,
        rank: usize,
    },
    Revoke {
        node: usize,
        subject: usize,
    },
    Readmit {
        node: usize,
        subject: usize,
    },
    /// Connects these two nodes for a few seconds.
    Exchange {
        a: usize,
        b: usize,
    },
    /// Connects all nodes except one, for long enough to converge.
    Gather {
        without: usize,
    },
    Restart {
        node: usize,
    },
    Wipe {
        node: usize,
    },
    Keep {
        node: usize,
    },
    Restore {
        node: usize,
    },
    Sleep,
}

fn step() -> impl Strategy<Value = Step> {
    let (node, rank) = (0..5usize, 0..4usize);
    prop_oneof![
        8 => (node.clone(), rank.clone()).prop_map(|(node, rank)| Step::Write { node, rank }),
        6 => (node.clone(), rank).prop_map(|(node, rank)| Step::Delete { node, rank }),
        10 => (node.clone(), node.clone()).prop_map(|(a, b)| Step::Exchange { a, b }),
        6 => (0..6usize).prop_map(|without| Step::Gather { without }),
        2 => node.clone().prop_map(|node| Step::Restart { node }),
        1 => node.clone().prop_map(|node| Step::Wipe { node }),
        2 => node.clone().prop_map(|node| Step::Keep { node }),
        2 => node.clone().prop_map(|node| Step::Restore { node }),
        1 => (node.clone(), node.clone()).prop_map(|(node, subject)| Step::Revoke { node, subject }),
        1 => (node.clone(), node).prop_map(|(node, subject)| Step::Readmit { node, subject }),
        1 => Just(Step::Sleep),
    ]
}

/// The records that a node knows to be deleted. They must never reappear on that node unless it loses its disk.
type Known = BTreeSet<RecordKey>;

/// The keys and versions of revocations and readmissions.
type MembershipChanges = BTreeSet<(RecordKey, u64)>;

fn membership_changes_at(node: &Node) -> MembershipChanges {
    let is_membership_change = |key: &RecordKey| [kind::REVOCATION, kind::READMISSION].contains(&&*key.kind);
    node.store.values().filter(|r| is_membership_change(&r.key)).map(|r| (r.key.clone(), r.version)).collect()
}

struct World {
    network: Network,
    known: Vec<Known>,
    /// The revocations and readmissions that each node had at the last check.
    changes: Vec<MembershipChanges>,
    kept: BTreeMap<usize, (Snapshot, Known)>,
    written: usize,
    /// Deleted records that may legitimately reappear, because their owner rewrote them after restoring an old disk.
    recreated: Known,
}

impl World {
    fn new(size: u8, seed: u64) -> Self {
        let mut network = Network::new(size, seed, Faults::NONE);
        network.run_for(Duration::from_secs(25));
        let known = vec![Known::new(); usize::from(size)];
        let changes = vec![MembershipChanges::new(); usize::from(size)];
        let mut world = Self { network, known, changes, kept: BTreeMap::new(), written: 0, recreated: Known::new() };
        world.cut_all();
        world
    }

    fn size(&self) -> usize {
        self.network.nodes.len()
    }

    fn cut_all(&mut self) {
        (0..self.size()).for_each(|node| self.network.isolate(node, true));
    }

    fn own_service(&self, node: usize, rank: usize) -> Option<String> {
        let n = &self.network.nodes[node];
        let own = n.store.values().filter(|r| r.key.owner == n.who.id && r.key.kind == kind::SERVICE && !r.deleted);
        own.map(|r| r.key.id.clone()).nth(rank)
    }

    fn apply(&mut self, step: &Step) {
        let size = self.size();
        let second = Duration::from_secs(1);
        match *step {
            Step::Write { node, rank } => {
                let node = node % size;
                self.written += 1;
                let id = self.own_service(node, rank).unwrap_or_else(|| format!("s{:03}", self.written));
                let key = RecordKey { kind: kind::SERVICE.into(), id, owner: self.network.nodes[node].who.id };
                self.network.put_own(node, kind::SERVICE, &key.id, json!({ "n": self.written }));
                if self.known.iter().any(|known| known.contains(&key)) {
                    self.recreated.insert(key);
                }
            }
            Step::Delete { node, rank } => {
                if let Some(id) = self.own_service(node % size, rank) {
                    self.network.write(node % size, &id, true);
                }
            }
            Step::Revoke { node, subject } if node % size != subject % size => {
                self.network.revoke(node % size, subject % size);
            }
            Step::Readmit { node, subject } if node % size != subject % size => {
                self.network.readmit(node % size, subject % size);
            }
            Step::Exchange { a, b } if a % size != b % size => {
                let (a, b) = (a % size, b % size);
                self.network.cut.remove(&(a, b));
                self.network.cut.remove(&(b, a));
                let now = self.network.now;
                [a, b].iter().for_each(|n| self.network.nodes[*n].gossip.handle_sync(now));
                self.network.flush_all();
                self.network.run_for(14 * second);
                self.cut_all();
            }
            Step::Gather { without } => {
                self.network.cut.clear();
                if without < size {
                    self.network.isolate(without, true);
                }
                self.network.run_for(6 * HEARTBEAT_INTERVAL);
                self.cut_all();
            }
            Step::Restart { node } => self.network.restart(node % size),
            Step::Wipe { node } => {
                self.network.wipe(node % size);
                self.known[node % size].clear();
            }
            Step::Keep { node } => {
                let node = node % size;
                self.kept.insert(node, (self.network.snapshot(node), self.known[node].clone()));
            }
            Step::Restore { node } => {
                let node = node % size;
                if let Some((disk, known)) = self.kept.get(&node).cloned() {
                    self.network.restore(node, disk);
                    self.known[node] = known;
                    self.changes[node] = membership_changes_at(&self.network.nodes[node]);
                }
            }
            Step::Sleep => self.network.sleep(Duration::from_secs(90 * 24 * 3600)),
            Step::Revoke { .. } | Step::Readmit { .. } | Step::Exchange { .. } => {}
        }
    }

    /// Forgets the known deletions of owners that were removed or readmitted, because their tombstones were dropped
    /// with them.
    fn apply_membership_changes(&mut self) {
        for ((node, known), changes) in self.network.nodes.iter().zip(&mut self.known).zip(&mut self.changes) {
            let heard = membership_changes_at(node);
            for (about, _) in
                heard.symmetric_difference(changes).filter(|(about, _)| about.id != node.who.id.to_string())
            {
                known.retain(|key| key.owner.to_string() != about.id);
            }
            *changes = heard;
        }
    }

    fn check(&mut self) {
        self.apply_membership_changes();
        for (node, known) in self.network.nodes.iter().zip(&mut self.known) {
            for record in node.store.values() {
                if record.deleted {
                    known.insert(record.key.clone());
                }
                let may_live = !known.contains(&record.key) || self.recreated.contains(&record.key);
                assert!(record.deleted || may_live, "R1: deleted record {:?} has reappeared", record.key);
            }
            assert_eq!(
                Revocations::of(node.store.values()),
                node.gossip.revocations,
                "R4: the store and the state machine disagree on who is revoked"
            );
            for other in self.network.nodes.iter().filter(|other| other.who.id != node.who.id) {
                let (id, key) = (other.who.id, other.who.key.public());
                if node.gossip.revocations.standing(id, Some(&key)) == RevocationStatus::Revoked {
                    assert!(!node.trusted.contains_key(&id) && node.gossip.peer_view(id).is_none(), "R4");
                    let is_void = |k: &RecordKey| k.owner == id && k.kind != kind::REVOCATION;
                    assert!(!node.store.keys().any(is_void), "R4: records of a removed owner are still stored");
                }
            }
        }
    }

    /// Returns the nodes that no node considers revoked.
    fn core(&self) -> Vec<&Node> {
        let nodes = &self.network.nodes;
        let is_core = |of: &&Node| {
            let (id, key) = (of.who.id, of.who.key.public());
            nodes.iter().all(|n| n.gossip.revocations.standing(id, Some(&key)) == RevocationStatus::Clear)
        };
        nodes.iter().filter(is_core).collect()
    }

    /// Returns the peers that consider themselves removed although the remaining cluster does not. Such a peer starts
    /// no handshakes, so only nodes that never stopped trusting it store its records.
    fn self_excluded(&self) -> Vec<PeerId> {
        let core = self.core();
        let is_self_excluded = |n: &&Node| {
            let (id, key) = (n.who.id, n.who.key.public());
            let standing = |at: &Node| at.gossip.revocations.standing(id, Some(&key));
            standing(n) != RevocationStatus::Clear && core.iter().all(|of| standing(of) == RevocationStatus::Clear)
        };
        self.network.nodes.iter().filter(is_self_excluded).map(|n| n.who.id).collect()
    }

    /// Returns, for each node that was not removed, the version and content hash of each record on which all such nodes
    /// must finally agree.
    fn shared(&self) -> Vec<(PeerId, BTreeMap<RecordKey, RecordHead>)> {
        let apart = self.self_excluded();
        let of = |node: &Node| {
            let of_others = node.store.values().filter(|r| !apart.contains(&r.key.owner));
            of_others.map(|r| (r.key.clone(), r.head().unwrap())).collect()
        };
        self.core().into_iter().map(|node| (node.who.id, of(node))).collect()
    }

    /// Heals all partitions and checks that the nodes that were not removed converge.
    fn settle(&mut self) {
        self.network.cut.clear();
        for _ in 0..4 {
            for a in 0..self.size() {
                (0..a).for_each(|b| self.network.meet(a, b));
            }
            self.network.run_for(6 * HEARTBEAT_INTERVAL);
            self.check();
        }
        for pair in self.shared().windows(2) {
            assert_eq!(pair[0].1, pair[1].1, "G1: {:?}", [pair[0].0, pair[1].0]);
        }
        let (nodes, core) = (&self.network.nodes, self.core());
        let is_settled = self.self_excluded().is_empty();
        for pair in core.windows(2).filter(|_| is_settled) {
            assert_eq!(pair[0].gossip.digests(), pair[1].gossip.digests(), "G1");
        }
        // A deletion is lost if it was known only to a removed peer or to a lost database.
        let is_core = |node: &Node| core.iter().any(|of| of.who.id == node.who.id);
        let known = nodes.iter().zip(&self.known).filter(|(node, _)| is_core(node)).map(|(_, known)| known);
        let gone: Known = known.flatten().filter(|key| !self.recreated.contains(key)).cloned().collect();
        for node in &core {
            let mut live = node.store.values().filter(|r| !r.deleted).map(|r| &r.key);
            assert!(live.all(|key| !gone.contains(key)), "R1 at the end");
            for record in node.store.values() {
                let owner = nodes.iter().find(|n| n.who.id == record.key.owner).unwrap();
                assert!(record.verify(&owner.who.key.public()).is_ok(), "G4");
            }
        }
        self.network.assert_stores_match();
    }
}

fn config() -> ProptestConfig {
    if std::env::var_os("PROPTEST_CASES").is_some() {
        ProptestConfig::default()
    } else {
        ProptestConfig::with_cases(12)
    }
}

proptest! {
    #![proptest_config(config())]

    #[test]
    fn machine_histories_keep_the_invariants(
        size in 3u8..6,
        seed in any::<u64>(),
        steps in prop::collection::vec(step(), 1..40),
    ) {
        let mut world = World::new(size, seed);
        for step in &steps {
            world.apply(step);
            world.check();
        }
        world.settle();
    }
}
