//! Helpers that the scenarios share, for creating a cluster, waiting for conditions, and inspecting nodes.

use super::super::{
    invariants::CONVERGENCE_BOUND,
    ledger::NoResult,
    trace::Detail,
    workload::{Work, found_cluster},
    world::{Options, World, derive},
};
use arctic_cluster::membership::LedgerView;
use arctic_core::{
    model::{PeerId, Rng, ServiceId},
    wire::record::{RecordKey, kind},
};
use std::{collections::BTreeSet, time::Duration};

pub(crate) const HOUR: Duration = Duration::from_secs(3600);
pub(crate) const DAY: Duration = Duration::from_secs(24 * 3600);

/// The seed, signature scheme and trace detail with which a scenario runs.
#[derive(Debug, Clone, Copy)]
pub(crate) struct RunConfig {
    pub seed: u64,
    pub real_crypto: bool,
    pub detail: Detail,
}

/// A simulated world, and the random number generator for the scenario's own choices.
pub(crate) struct Stage {
    pub world: World,
    pub rng: Rng,
}

impl Stage {
    /// Creates nodes that are not bootstrapped yet.
    pub(crate) fn empty(config: RunConfig, nodes: usize, tune: impl FnOnce(&mut Options)) -> Self {
        let RunConfig { seed, real_crypto, detail } = config;
        let mut options = Options { real_crypto, detail, ..Options::new(seed, nodes) };
        tune(&mut options);
        Self { world: World::new(options), rng: Rng::from_seed(derive(seed, "story", 0)) }
    }

    /// Creates nodes, joins them into one cluster with operator requests, and waits until the cluster has converged.
    pub(crate) fn founded(config: RunConfig, nodes: usize, tune: impl FnOnce(&mut Options)) -> Self {
        Self::founded_with_guests(config, nodes, 0, tune)
    }

    /// Creates a converged cluster as `founded` does, followed by `guests` additional nodes that are not bootstrapped.
    pub(crate) fn founded_with_guests(
        config: RunConfig,
        nodes: usize,
        guests: usize,
        tune: impl FnOnce(&mut Options),
    ) -> Self {
        let mut stage = Self::empty(config, nodes + guests, tune);
        let work = found_cluster(&mut stage.rng, nodes);
        stage.world.plan_work(work);
        stage.world.run_for(Duration::from_millis(2000 + 300 * nodes as u64));
        stage.converge();
        stage
    }

    pub(crate) fn converge(&mut self) {
        self.world.converge(CONVERGENCE_BOUND);
    }

    pub(crate) fn require(&mut self, invariant: &'static str, holds: bool, what: impl FnOnce() -> String) {
        if !holds {
            self.world.violate(invariant, what());
        }
    }

    /// Runs until `holds` is true, and reports a violation if that takes longer than `bound`. Returns the time taken.
    pub(crate) fn within(
        &mut self,
        bound: Duration,
        invariant: &'static str,
        what: &str,
        holds: impl Fn(&World) -> bool,
    ) -> Duration {
        let start = self.world.now;
        while self.world.failure.is_none() && !holds(&self.world) && self.world.now - start < bound {
            self.world.run_for(Duration::from_millis(500));
        }
        let held = holds(&self.world);
        self.require(invariant, held, || format!("this did not happen within {bound:?}: {what}"));
        self.world.now - start
    }

    /// Sends `count` random operator requests to random members of `nodes`, spread evenly over `span`.
    pub(crate) fn busy(&mut self, nodes: &[usize], count: u64, span: Duration) {
        for _ in 0..count {
            let node = self.one_of(nodes);
            let target = self.one_of(nodes);
            let work = match self.rng.below(10) {
                0..5 if target != node => Work::Create { target, name: self.rng.below(8) },
                0..8 => Work::Update,
                _ => Work::Delete,
            };
            self.world.work_at(node, work);
            self.world.run_for(span / u32::try_from(count).unwrap_or(1));
        }
    }

    pub(crate) fn one_of(&mut self, nodes: &[usize]) -> usize {
        nodes[self.rng.below(nodes.len() as u64) as usize]
    }

    /// Creates a service with one route from node `source` to node `target`.
    pub(crate) fn serve(&mut self, source: usize, target: usize) -> Option<ServiceId> {
        let before = services(&self.world, source);
        let name = self.rng.below(1000);
        self.world.work_at(source, Work::Create { target, name });
        let made = services(&self.world, source).difference(&before).next().copied();
        self.require("D1", made.is_some(), || format!("n{} could not create a service", source + 1));
        made
    }

    pub(crate) fn delete_own(&mut self, n: usize, record_kind: &str, id: &str) {
        let deleted: Result<(), NoResult> = self.world.write(n, |tx, own| {
            arctic_cluster::membership::Ledger::delete_own(tx, own.author, record_kind, id).map(drop)?;
            Ok(())
        });
        self.require("D1", deleted.is_ok(), || format!("n{} could not delete {id}", n + 1));
        self.world.observe_ack(n);
        self.world.settle(n);
    }

    pub(crate) fn remove(&mut self, at: usize, whom: usize) {
        let removed = self.world.remove_peer(at, whom);
        self.require("R4", removed.is_ok(), || format!("n{} could not remove n{}", at + 1, whom + 1));
        self.world.settle(at);
    }

    /// Advances time by whole days. Only one minute of each day is simulated, and the hosts are suspended for the rest.
    pub(crate) fn days_pass(&mut self, days: u32) {
        for _ in 0..days {
            self.world.leap(DAY - Duration::from_secs(60));
            self.world.run_for(Duration::from_secs(60));
        }
    }
}

pub(crate) fn id(world: &World, n: usize) -> PeerId {
    world.nodes[n].id()
}

pub(crate) fn trusts(world: &World, a: usize, b: usize) -> bool {
    world.nodes[a].disk.trusted_key(id(world, b)).is_some()
}

pub(crate) fn all_trust(world: &World, nodes: &[usize]) -> bool {
    nodes.iter().all(|a| nodes.iter().all(|b| a == b || trusts(world, *a, *b)))
}

/// Returns the ids of the services that node `n` lists.
pub(crate) fn services(world: &World, n: usize) -> BTreeSet<ServiceId> {
    world.nodes[n].disk.services().unwrap_or_default().into_iter().map(|s| s.id).collect()
}

/// Returns the keys of the live records of `owner` that node `n` stores, except revocations.
pub(crate) fn held_of(world: &World, n: usize, owner: PeerId) -> Vec<RecordKey> {
    world.nodes[n].disk.read(|s| {
        let live = s.records.iter().filter(|(key, held)| key.owner == owner && !held.record.deleted);
        live.map(|(key, _)| key.clone()).filter(|key| key.kind != kind::REVOCATION).collect()
    })
}

/// Returns whether these nodes store the same records.
pub(crate) fn agree(world: &World, nodes: &[usize]) -> bool {
    let digests = |n: &usize| world.nodes[*n].member().map(|m| m.gossip.digests());
    let first = nodes.first().and_then(digests);
    first.is_some() && nodes.iter().all(|n| digests(n) == first)
}
