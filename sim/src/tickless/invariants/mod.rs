//! The invariants of simulation.md §4. Some are checked after every event, some after convergence, and some over the
//! whole run.

mod convergence;
mod disk;
mod merges;
mod order;
mod promises;
pub(super) mod proofs;
mod records;
mod sessions;
mod terms;

use super::{node::Node, world::World};
use arctic_core::{
    model::{Mono, PeerId},
    wire::{
        handshake::Init,
        record::{RecordHead, RecordKey},
    },
};
use std::collections::{BTreeMap, BTreeSet};

pub use convergence::CONVERGENCE_BOUND;

/// A violation of an invariant.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Violation {
    /// The invariant's id, such as `G1`.
    pub invariant: &'static str,
    pub what: String,
    pub at: Mono,
    pub step: u64,
}

/// An observer that sees all nodes, and remembers what the invariants need to know about a run.
#[derive(Debug, Default)]
pub struct InvariantChecker {
    pub index_of: BTreeMap<PeerId, usize>,
    pub customer_of: BTreeMap<PeerId, u8>,
    /// The history of the record versions that owners have written and nodes have stored.
    pub order: order::Order,
    /// Each node's own records whose write was acknowledged to an operator. An entry stays until the node deletes the
    /// record or loses its disk.
    pub acked: BTreeMap<usize, BTreeMap<RecordKey, RecordHead>>,
    /// The version of the last tombstone that the owner wrote for each record.
    pub tombstones: BTreeMap<RecordKey, u64>,
    /// The services that their owners deleted and that no operator has written since.
    pub deleted: BTreeSet<RecordKey>,
    /// Pairs of a node and a deleted service, where the node has stored the service's tombstone on its current disk.
    pub knew_deleted: BTreeSet<(usize, RecordKey)>,
    /// The pairs of nodes that have trusted each other and must still do so at the end of the run. Each pair has the
    /// lower index first. A pair is dropped if one node is removed, or if neither node trusts the other after a disk
    /// was replaced.
    pub members: BTreeSet<(usize, usize)>,
    /// The peers whose removal was acknowledged to an operator, with the time of the last removal.
    pub removed: BTreeMap<PeerId, Mono>,
    /// The last time that an operator asked to readmit each revoked peer.
    pub readmitted: BTreeMap<PeerId, Mono>,
    /// Which node knows of which peer's removal, as pairs of the node's index and the removed peer. A node forgets this
    /// when its disk is replaced.
    pub knew: BTreeSet<(usize, PeerId)>,
    /// The cluster members that a fault made misbehave, for example by forging records, at any time in the run.
    pub hostile: BTreeSet<PeerId>,
    /// The nodes whose disk was lost or replaced with an older copy. A node that cleared its disk by leaving the
    /// cluster is not included.
    pub wiped: BTreeSet<usize>,
    /// The nodes that have removed themselves from the cluster.
    pub left: BTreeSet<usize>,
    /// For each clone (a host that runs on a copy of another node's disk), the index of the original node.
    pub clones: BTreeMap<usize, usize>,
    /// The peers that each node trusted at the previous invariant check, so that the next check can detect newly
    /// admitted peers. A node has no entry before the first check of its disk.
    pub(super) trusted: BTreeMap<usize, Vec<PeerId>>,
    /// For each node that crashed in the middle of a cluster merge, the merge that was interrupted.
    pub(super) merging: BTreeMap<usize, merges::Merge>,
    /// For each node, the records that were on a database page that a fault corrupted.
    pub(super) flipped: BTreeMap<usize, BTreeSet<RecordKey>>,
    /// The first message of each handshake and the node that really sent it, by the message's challenge. It lets the
    /// checker detect a responder that accepts a forged or altered handshake.
    pub(super) offers: BTreeMap<[u8; 32], (usize, Init)>,
    /// The handshake sessions that nodes have opened as responders. The outer key identifies a process by its node and
    /// that node's start count, and the inner key is the session id.
    pub(super) handshakes: BTreeMap<(usize, u64), BTreeMap<[u8; 16], proofs::Seen>>,
    /// The session id of each accepted handshake step 2 request, by responder and request id. The checker uses it to find
    /// the session when the response is sent.
    pub(super) finishing: BTreeMap<(usize, u64), [u8; 16]>,
    pub(super) challenges: BTreeSet<(usize, u64, [u8; 32])>,
    pub(super) sessions: BTreeSet<(usize, [u8; 16])>,
    pub(super) minted: BTreeSet<(usize, u64, [u8; 16])>,
    pub(super) nonces: BTreeSet<(usize, u64, PeerId, [u8; 16])>,
    /// For each node, its start count and the latest time that it has used for license checks. The checker uses them to
    /// verify that this time never goes back while a process runs.
    pub(super) marks: BTreeMap<usize, (u64, arctic_core::model::UnixTime)>,
    /// The commit count of each node's disk at the previous invariant check. The records of a node whose count is
    /// unchanged are not checked again.
    pub(super) seen_revision: BTreeMap<usize, u64>,
    /// The time of each node's last start.
    pub(super) started: BTreeMap<usize, Mono>,
}

impl InvariantChecker {
    /// Returns whether the peer is a node of this simulation that has never been hostile.
    pub fn is_honest(&self, peer: PeerId) -> bool {
        self.index_of.contains_key(&peer) && !self.hostile.contains(&peer)
    }
}

impl World {
    /// Returns a status line for each node, for use in reports.
    pub fn node_lines(&self) -> Vec<String> {
        self.nodes.iter().map(|node| self.node_line(node)).collect()
    }

    fn node_line(&self, node: &Node) -> String {
        let name = node.name();
        let copy = node.is_clone_of.map_or(String::new(), |of| format!(" (copy of n{})", of + 1));
        let Some(member) = node.member() else {
            return format!("{name}{copy} {}", if node.is_up() { "not bootstrapped" } else { "down" });
        };
        let trusted: Vec<String> = node.disk.trusted_keys().into_keys().map(|p| self.peer_name(p)).collect();
        let version = node.disk.read(|s| s.facts.own_version);
        let records = node.disk.read(|s| s.records.len());
        let digest = member.gossip.digests();
        let state = member.entitlement.state;
        let unlinked: Vec<String> = node
            .disk
            .trusted_keys()
            .into_keys()
            .filter(|p| *p != node.id() && member.gossip.peer_view(*p).is_none())
            .map(|p| self.peer_name(p))
            .collect();
        let unlinked = if unlinked.is_empty() { String::new() } else { format!(" unlinked={}", unlinked.join(",")) };
        format!(
            "{name}{copy} rev={version} records={records} trusts={} license={state} digests={}{unlinked}",
            trusted.join(","),
            arctic_core::wire::gossip::Registry::ALL.map(|r| digest.get(r).to_string()[..6].to_owned()).join("/"),
        )
    }
}
