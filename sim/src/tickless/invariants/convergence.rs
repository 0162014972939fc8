//! Checks that all connected nodes agree once the faults have ended.

use super::super::world::World;
use arctic_cluster::{
    gossip::{HEARTBEAT_INTERVAL, RevocationStatus, SILENCE_LIMIT},
    license::State,
    membership::{LedgerView, RENEWAL_PAUSE_MAX, admission_mode},
};
use arctic_core::{
    model::{Mono, PeerId, PeerStatus},
    wire::{
        gossip::Registry,
        record::{AdmissionMode, RecordHead, RecordKey},
    },
};
use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

/// The time that a cluster has to converge: six heartbeat rounds plus twice the time after which a silent peer is
/// unhealthy (S10 in simulation.md §7).
pub const CONVERGENCE_BOUND: Duration =
    Duration::from_secs(6 * HEARTBEAT_INTERVAL.as_secs() + 2 * SILENCE_LIMIT.as_secs());

/// The most messages per ordered pair of nodes that an idle cluster may send in three heartbeat rounds. The limit for
/// the whole cluster is this number times the square of the cluster size. More messages mean that gossip never stops.
const MESSAGES_A_PAIR_MAX: u64 = 20;

/// The time allowed for a changed record to spread by gossip. It reaches every node within 2 s (N1 in
/// simulation.md §7), but one push may need a retry.
const CHANGE_TRAVELS: Duration = Duration::from_secs(5);

/// The id of a violated invariant and a description, or `None` if there is no violation.
type Wrong = Option<(&'static str, String)>;

impl World {
    /// Returns the nodes that must agree on the cluster state in the end: all except clones (copies of another node)
    /// and permanently cut-off nodes.
    pub fn core(&self) -> Vec<usize> {
        (0..self.nodes.len()).filter(|n| self.nodes[*n].is_clone_of.is_none() && !self.outside.contains(n)).collect()
    }

    /// Returns the first violated invariant among those that must hold once the cluster has converged (marked Q in
    /// simulation.md §4), or `None` if all of them hold now.
    pub fn find_divergence(&self) -> Wrong {
        let core = self.core();
        for a in &core {
            if self.nodes[*a].member().is_none() && self.nodes[*a].disk.read(|s| s.facts.cluster.is_some()) {
                return Some(("D1", format!("n{} belongs to a cluster but is not running", a + 1)));
            }
        }
        self.find_divergence_among(&core, &BTreeSet::new())
    }

    /// Returns the first convergence invariant that does not hold among the nodes in `core`, which are those that must
    /// agree. Differences in the records of the `ignored` owners do not count.
    fn find_divergence_among(&self, core: &[usize], ignored: &BTreeSet<PeerId>) -> Wrong {
        let pairs = core.iter().flat_map(|a| core.iter().map(move |b| (*a, *b))).filter(|(a, b)| a != b);
        for (a, b) in pairs.filter(|(a, b)| self.trusts(*a, *b)) {
            if let Some(wrong) = self.disagreement(a, b, ignored) {
                return Some(wrong);
            }
        }
        for n in core {
            let broken = self.lost_write(*n).map(|what| ("D1", what));
            let broken = broken.or_else(|| self.returned_service(*n).map(|what| ("R1", what)));
            if let Some(wrong) = broken.or_else(|| self.lost_cluster_id(*n).map(|what| ("C2", what))) {
                return Some(wrong);
            }
        }
        self.lost_member(core).map(|what| ("R4", what)).or_else(|| self.strangers(core))
    }

    pub(super) fn trusts(&self, a: usize, b: usize) -> bool {
        self.nodes[a].member().is_some() && self.nodes[a].disk.trusted_key(self.nodes[b].id()).is_some()
    }

    /// Returns the first disagreement between node `a` and node `b`, which `a` trusts. Differences in the records of
    /// the `ignored` owners do not count.
    fn disagreement(&self, a: usize, b: usize, ignored: &BTreeSet<PeerId>) -> Wrong {
        let (one, other) = (self.nodes[a].member()?, &self.nodes[b]);
        // Nodes that were removed or adopted a future time are not compared. This is a known limit: a removed peer may
        // continue alone and come to trust a peer that does not stay with it.
        let is_apart = |n: usize| self.adopted_future_time(n) || self.is_removed(n);
        if is_apart(a) || is_apart(b) {
            return None;
        }
        let names = format!("n{} and n{}", a + 1, b + 1);
        let Some(theirs) = other.member() else {
            if self.checker.left.contains(&b) {
                // Node `b` left while no peer could hear its announcement, so an operator has to delete it.
                return None;
            }
            return Some(("R3", format!("n{} trusts n{}, which belongs to no cluster", a + 1, b + 1)));
        };
        if !self.trusts(b, a) && self.knows_only_a_copy(a, b) {
            // Node `a` knows only a clone of `b`. The clone is permanently off, so it cannot report that `b` removed
            // `a`.
            return None;
        }
        if (!self.trusts(b, a) && self.is_at_node_limit(b)) || self.needs_approval(a, b) {
            return None;
        }
        if !self.trusts(b, a) {
            return Some(("G1", format!("n{} trusts n{}, which does not trust it", a + 1, b + 1)));
        }
        let view = one.gossip.peer_view(other.id());
        if view.as_ref().is_none_or(|v| v.status != PeerStatus::Healthy) {
            return Some(("G1", format!("n{} is not healthy in the view of n{}", b + 1, a + 1)));
        }
        // Some nodes stay silent: they are permanently cut off, left unnoticed, or have a license that expired because
        // of their peers' clocks. One of `a` and `b` may still trust such a node while the other can never complete a
        // handshake with it, and so stores none of its records (cluster.md §4).
        let is_silent = |c: &usize| {
            let has_left = self.checker.left.contains(c) && self.nodes[*c].member().is_none();
            has_left || self.outside.contains(c) || self.adopted_future_time(*c)
        };
        let apart = |c: &usize| self.trusts(a, *c) != self.trusts(b, *c);
        let id = |c: usize| self.nodes[c].id();
        let mut ignored = ignored.clone();
        ignored.extend((0..self.nodes.len()).filter(|c| is_silent(c) && apart(c)).map(id));
        if !ignored.is_empty() {
            // For the same reason, a silent node's vouchers and revocations about other peers may reach only one of the
            // two.
            let standing = |n: usize, c: usize| self.nodes[n].disk.revocations().map(|r| r.standing(id(c), None)).ok();
            let differs = |c: &usize| apart(c) || standing(a, *c) != standing(b, *c);
            ignored.extend((0..self.nodes.len()).filter(differs).map(id));
        }
        let (ours, digests) = (one.gossip.digests(), theirs.gossip.digests());
        let differ = |registry: &Registry| match ignored.is_empty() {
            true => ours.get(*registry) != digests.get(*registry),
            false => self.heads(a, *registry, &ignored) != self.heads(b, *registry, &ignored),
        };
        if let Some(registry) = Registry::ALL.into_iter().find(differ) {
            return Some(("G1", format!("{names} differ in {}", registry.text())));
        }
        let cluster = |n: usize| self.nodes[n].disk.read(|s| s.facts.cluster.as_ref().map(|c| c.cluster_id));
        if cluster(a) != cluster(b) {
            return Some(("C2", format!("{names} have different cluster ids")));
        }
        if let Some(what) = self.smaller_hash(a, b) {
            return Some(("G5", what));
        }
        if one.license_clock.is_suspect() {
            return Some(("L3", format!("n{} still treats its clock as suspect", a + 1)));
        }
        self.removed_peer_in_use(a)
    }

    /// Returns whether some node lost its database during the run, and node `n` already trusts as many peers as its
    /// license allows. In that case `n` is not required to trust the additional peers that the wiped node has admitted.
    pub(super) fn is_at_node_limit(&self, n: usize) -> bool {
        !self.checker.wiped.is_empty() && self.nodes[n].disk.trusted_keys().len() >= self.options.max_nodes as usize
    }

    /// Returns whether node `b` needs an operator's approval to admit node `a` again. This is the case if `b` lost its
    /// database, no longer trusts `a`, and is in the admission mode `approval`.
    pub(super) fn needs_approval(&self, a: usize, b: usize) -> bool {
        let requires_it = || admission_mode(&self.nodes[b].disk).is_ok_and(|mode| mode == AdmissionMode::Approval);
        self.checker.wiped.contains(&b) && !self.trusts(b, a) && requires_it()
    }

    /// Returns whether every endpoint that node `a` knows for node `b` belongs to a clone of `b`, which is another host
    /// with a copy of its identity.
    fn knows_only_a_copy(&self, a: usize, b: usize) -> bool {
        let row = self.nodes[a].disk.peer(self.nodes[b].id()).ok().flatten();
        let endpoints = row.map(|row| row.all_endpoints()).unwrap_or_default();
        let is_copied = self.checker.clones.values().any(|of| *of == b);
        is_copied && !endpoints.iter().any(|endpoint| self.network.leads_to(endpoint) == Some(b))
    }

    /// Returns the version and hash of each record that node `n` stores in a registry, except the records of the
    /// `ignored` owners.
    fn heads(&self, n: usize, registry: Registry, ignored: &BTreeSet<PeerId>) -> BTreeMap<RecordKey, RecordHead> {
        self.nodes[n].disk.read(|s| {
            let held = s.records.iter().filter(|(key, _)| !ignored.contains(&key.owner));
            let of_registry = held.filter(|(key, _)| Registry::of(&key.kind) == registry);
            of_registry.map(|(key, held)| (key.clone(), held.head)).collect()
        })
    }

    /// Returns whether node `n` knows that it was removed from the cluster.
    pub(super) fn is_removed(&self, n: usize) -> bool {
        let node = &self.nodes[n];
        let own = (node.id(), node.author.key.public());
        node.disk.revoked_identities().is_ok_and(|removed| removed.contains(&own))
    }

    /// Returns whether the time that node `n` uses for license checks is more than two days ahead of its own wall
    /// clock. A node adopts such a time when the clocks of most of its peers are in the future. Its license then counts
    /// as expired until the license is renewed.
    pub(super) fn adopted_future_time(&self, n: usize) -> bool {
        let truth = self.nodes[n].clock.unix(self.now).plus(Duration::from_secs(2 * 24 * 3600));
        self.nodes[n].member().is_some_and(|m| m.license_clock.mark() > truth)
    }

    /// Checks that node `n` no longer gossips with a removed peer, and no longer lists services whose source peer an
    /// operator has removed (invariant R3).
    fn removed_peer_in_use(&self, n: usize) -> Wrong {
        let node = &self.nodes[n];
        let member = node.member()?;
        let removed = node.disk.revoked_identities().ok()?;
        let revocations = node.disk.revocations().ok()?;
        for (peer, key) in removed.iter().filter(|(peer, _)| *peer != node.id()) {
            if member.gossip.peer_view(*peer).is_some() {
                return Some((
                    "R3",
                    format!("n{} still gossips with the removed peer {}", n + 1, self.peer_name(*peer)),
                ));
            }
            if revocations.standing(*peer, Some(key)) != RevocationStatus::Revoked {
                // The services of a peer that left voluntarily stay listed.
                continue;
            }
            let services = node.disk.services().ok()?;
            let uses = services.iter().find(|s| s.body.source_peer_id == *peer);
            if let Some(service) = uses {
                let what = format!("n{} still has {} of {}", n + 1, service.id, self.peer_name(*peer));
                return Some(("R3", what));
            }
        }
        None
    }

    /// Checks that trust is transitive: a node trusts the peers of its peers, unless a removal, the license or the
    /// admission mode prevents it.
    fn strangers(&self, core: &[usize]) -> Wrong {
        let open = |n: usize| {
            let permits = self.nodes[n].member().is_some_and(|m| m.entitlement.state < State::ReadOnly);
            permits && !self.is_removed(n)
        };
        for a in core.iter().copied().filter(|n| open(*n) && !self.is_at_node_limit(*n)) {
            let removed: BTreeSet<PeerId> =
                self.nodes[a].disk.revoked_identities().ok()?.into_iter().map(|(peer, _)| peer).collect();
            let trusted = |b: &usize| *b != a && open(*b) && self.trusts(a, *b) && !self.knows_only_a_copy(a, *b);
            for b in core.iter().copied().filter(trusted) {
                let unknown = core.iter().copied().find(|c| {
                    *c != a && self.trusts(b, *c) && !self.trusts(a, *c) && !removed.contains(&self.nodes[*c].id())
                });
                if let Some(c) = unknown.filter(|c| open(*c) && !self.needs_approval(b, *c)) {
                    let what =
                        format!("n{} trusts n{}, which trusts n{}, but n{} does not", a + 1, b + 1, c + 1, a + 1);
                    return Some(("H1", what));
                }
            }
        }
        None
    }

    /// Runs until the cluster has converged. All convergence invariants must hold within `bound`, and keep holding.
    pub fn converge(&mut self, bound: Duration) {
        let start = self.now;
        self.converge_by(start, start + bound);
        // A wiped node needs extra time because handshakes are retried with backoff. A clone with an older start
        // counter is accepted only after an equally long silence. All other nodes must converge within the normal
        // bound.
        let delayed: BTreeSet<usize> = self.checker.wiped.iter().chain(self.checker.clones.values()).copied().collect();
        let bound = if delayed.is_empty() { bound } else { bound + RENEWAL_PAUSE_MAX };
        if !delayed.is_empty() && self.failure.is_none() && self.find_divergence().is_some() {
            let prompt: Vec<usize> = self.core().into_iter().filter(|n| !delayed.contains(n)).collect();
            let owners = delayed.iter().map(|n| self.nodes[*n].id()).collect();
            if let Some((invariant, what)) = self.find_divergence_among(&prompt, &owners) {
                self.violate(invariant, format!("{what}, although neither node has lost data"));
            }
            self.converge_by(start, start + bound);
        }
        self.require_convergence(format!("{bound:?} after faults stopped"));
        if let Some(n) = self.core().get(self.options.seed as usize % self.options.nodes.max(1)) {
            self.check_merge_order(*n);
        }
    }

    /// Runs the simulation until all nodes have agreed for three heartbeat rounds, and records the time from `start`
    /// until they agreed. Gives up if they still disagree at the time `end`.
    fn converge_by(&mut self, start: Mono, end: Mono) {
        loop {
            self.wait_for_convergence(end);
            self.converged_after = Some(self.now - start);
            if self.failure.is_some() || self.find_divergence().is_some() {
                return;
            }
            let carried = self.network.carried;
            self.run_for(3 * HEARTBEAT_INTERVAL);
            let carried = self.network.carried - carried;
            // A record that a node has just written on its own initiative may still be in flight.
            if self.find_divergence().is_some() {
                self.run_for(CHANGE_TRAVELS);
            }
            if self.find_divergence().is_none() {
                return self.check_chatter(carried);
            }
        }
    }

    /// Runs until the convergence invariants hold or `end` is reached, and checks them every 500 ms.
    fn wait_for_convergence(&mut self, end: Mono) {
        while self.failure.is_none() && self.find_divergence().is_some() && self.now < end {
            self.run_for(Duration::from_millis(500));
        }
    }

    /// Checks G6: an idle cluster sends little more than heartbeats.
    fn check_chatter(&mut self, messages: u64) {
        let nodes = self.nodes.len() as u64;
        let budget = MESSAGES_A_PAIR_MAX * nodes * nodes + 200;
        if messages > budget {
            self.violate(
                "G6",
                format!(
                    "{messages} messages were sent by {nodes} idle nodes in three rounds, but the budget is {budget}"
                ),
            );
        }
    }

    fn require_convergence(&mut self, when: String) {
        if self.failure.is_none()
            && let Some((invariant, what)) = self.find_divergence()
        {
            self.violate(invariant, format!("{what}, {when}"));
        }
    }
}
