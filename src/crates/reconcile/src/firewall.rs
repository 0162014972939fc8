//! The `firewall` reconciler, which owns the two nftables tables, the policy routing and the routing lock.

use super::{bindings, neighbours};
use arctic_core::{model::CollectMap, routing::overlap};
use arctic_host::kernel::{
    Capture, Fingerprint, Kernel, KernelError, Owned, PolicyChange, PolicyRouting, RoutingLock, Ruleset,
};
use arctic_store::allowed_to_block;
use ipnet::IpNet;
use std::{collections::BTreeSet, fmt};

/// Returns the rules that must replace `old` before the engines get their new configuration, if any route is going away.
pub fn shrunk(old: &Ruleset, new: &Ruleset) -> Option<Ruleset> {
    Some(common(old, new)).filter(|kept| kept != old)
}

/// Writes the tables of `ruleset`, which also drop the traffic of `held_back` until they are next written.
pub async fn install_tables(kernel: &dyn Kernel, ruleset: &Ruleset, held_back: &[Capture]) -> Result<(), KernelError> {
    let guards = [&ruleset.guards, held_back].concat();
    kernel.replace_tables(&Ruleset { guards, ..ruleset.clone() }).await
}

/// Returns the old firewall ruleset with only those capture rules that the new ruleset also has. A route that blocks its
/// traffic in either ruleset does so here too, so that a less preferred route never gets that traffic.
fn common(old: &Ruleset, new: &Ruleset) -> Ruleset {
    let wanted = new.captures.iter().map(|c| (key(c), c)).collect_map();
    let kept = |old: &Capture| match *wanted.get(&key(old))? {
        new if new.blocks() => Some(new.clone()),
        new => (old.blocks() || old.mark == new.mark).then(|| old.clone()),
    };
    let added = added_routes(old, new);
    // Dropping the traffic of a replaced route would drop that of its exceptions too. Such a route therefore captures until the
    // new rules are in place, unless the engines are about to take its mark for another service's.
    let must_stay = |route: &Capture| {
        let mut exceptions = old.exceptions.list.iter().map(|(selector, _)| selector);
        added.iter().any(|added| overlaps(route, added.source, added.dest))
            && exceptions.any(|selector| overlaps(route, selector.source, selector.dest))
            && new.captures.iter().all(|other| other.mark != route.mark || other.service == route.service)
    };
    let captures =
        old.captures.iter().filter_map(|route| kept(route).or_else(|| must_stay(route).then(|| route.clone())));
    Ruleset { captures: captures.collect(), ..old.clone() }
}

/// Identifies a route together with what it matches.
fn key(capture: &Capture) -> impl Ord + use<> {
    let Capture { service, route, source, dest, ports, interface, .. } = capture.clone();
    (service, route, source, dest, ports, interface)
}

fn overlaps(route: &Capture, source: Option<IpNet>, dest: Option<IpNet>) -> bool {
    [route.source.zip(source), route.dest.zip(dest)].into_iter().flatten().all(|(one, other)| overlap(one, other))
}

/// Returns the routes and guards of `new` that `old` lacks, or has with another mark.
fn added_routes<'a>(old: &Ruleset, new: &'a Ruleset) -> Vec<&'a Capture> {
    let known: BTreeSet<_> = old.captures.iter().chain(&old.guards).map(|route| (key(route), route.mark)).collect();
    new.captures.iter().chain(&new.guards).filter(|route| !known.contains(&(key(route), route.mark))).collect()
}

/// Returns the routes that the step `Shrink` removes although their traffic may be moving to an added route. That traffic is
/// dropped until the new rules are in place.
pub(super) fn replaced_routes(old: &Ruleset, kept: &Ruleset, new: &Ruleset) -> Vec<Capture> {
    let kept: BTreeSet<_> = kept.captures.iter().map(key).collect();
    let added = added_routes(old, new);
    let removed = old.captures.iter().filter(|route| !kept.contains(&key(route)));
    removed.filter(|route| added.iter().any(|added| overlaps(route, added.source, added.dest))).cloned().collect()
}

/// Installs the nftables rules and the routing lock for a ruleset from [`Ruleset::guards_alone`]. If one fails, the other is
/// still installed. The replies from `server_ports` pass the routing lock even if no server listens there yet.
pub async fn install_guards(
    kernel: &dyn Kernel,
    ruleset: &Ruleset,
    server_ports: BTreeSet<u16>,
) -> Result<(), KernelError> {
    // If the lines cannot be read, the guards must still be installed. They then stop the lines' outer packets too.
    let outer_packets = kernel.read_outer_packets().await.unwrap_or_default();
    let ruleset = &Ruleset { outer_packets, ..ruleset.clone() };
    let tables = kernel.replace_tables(ruleset).await;
    let place = kernel
        .read_neighbours()
        .await
        .map_or(ruleset.place, |found| neighbours::place_for(ruleset.mask, ruleset.has_lock(), &found));
    let mut firewall = Firewall { server_ports, ..Firewall::default() };
    tables.and(firewall.lock_routing(kernel, &Ruleset { place, ..ruleset.clone() }).await.map(drop))
}

/// What another program has done to Arctic's kernel state.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Drift {
    TablesDeleted,
    TablesChanged,
    PolicyChanged,
    LockChanged,
}

impl fmt::Display for Drift {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::TablesDeleted => "the nftables tables were deleted",
            Self::TablesChanged => "the nftables tables were changed",
            Self::PolicyChanged => "the policy routing rules or their kernel routes were changed",
            Self::LockChanged => "the routing lock was changed",
        })
    }
}

/// A summary of the firewall changes in one reconciler pass, for the log.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(crate) struct Applied {
    pub policy: PolicyChange,
    pub transactions: u32,
}

impl Applied {
    /// Returns whether the pass found the policy routing different from what the ruleset `before` had left.
    pub(crate) fn repaired_policy_of(&self, before: &Ruleset) -> bool {
        let left = PolicyRouting::needed_by(before).items;
        self.policy.added.iter().any(|item| left.contains(item))
            || self.policy.deleted.iter().any(|item| !left.contains(item))
    }
}

/// The firewall state that this agent last wrote to the kernel.
#[derive(Debug, Default)]
pub(crate) struct Firewall {
    applied: Option<Ruleset>,
    /// The hash of the applied firewall ruleset, which is used to detect drift. It is computed on first use.
    fingerprint: Option<Fingerprint>,
    /// The routing lock, if the last attempt to write it succeeded.
    lock: Option<RoutingLock>,
    /// The ports whose replies pass the routing lock, besides those on which a server listens at the moment.
    server_ports: BTreeSet<u16>,
}

impl Firewall {
    pub(crate) fn with_api_port(port: u16) -> Self {
        Self { server_ports: [port].into(), ..Self::default() }
    }

    pub(crate) fn applied(&self) -> Option<&Ruleset> {
        self.applied.as_ref()
    }

    /// Writes the routing lock that `ruleset` needs, and returns whether that repaired another program's change.
    pub(crate) async fn lock_routing(&mut self, kernel: &dyn Kernel, ruleset: &Ruleset) -> Result<bool, KernelError> {
        let before = self.lock.take();
        let ports = if ruleset.has_lock() { kernel.read_server_ports().await } else { Ok(BTreeSet::new()) };
        // If the tunnel's device has disappeared, its rules stay in the lock. Otherwise a reply that arrives through the
        // recreated device could make the kernel offload its flow with the plain route.
        let tunnel = ruleset.tunnel.clone().or_else(|| ruleset.lost_device.clone());
        let ruleset = &Ruleset { tunnel, ..ruleset.clone() };
        let lock = RoutingLock::needed_by(ruleset, &(&ports.clone().unwrap_or_default() | &self.server_ports))
            .passing(ruleset, &ruleset.outer_packets);
        let has_changed = kernel.set_routing_lock(&lock).await?;
        // Without locked destinations, the lock has only the route to the tunnel's device. The kernel deletes that route with the
        // device, whose loss is reported separately, so restoring it does not count as a repair.
        let is_repair = has_changed && before.as_ref() == Some(&lock) && !lock.destinations.is_empty();
        self.lock = Some(lock);
        ports.map(|_| is_repair)
    }

    /// Installs the tables, and notes that they are applied.
    pub(crate) async fn write_tables(
        &mut self,
        kernel: &dyn Kernel,
        ruleset: &Ruleset,
        held_back: &[Capture],
    ) -> Result<(), KernelError> {
        install_tables(kernel, ruleset, held_back).await?;
        if self.applied.as_ref() != Some(ruleset) {
            self.applied = Some(ruleset.clone());
            self.fingerprint = None;
        }
        Ok(())
    }

    /// Returns how the agent's kernel state differs from what was applied, or `None` if it does not.
    pub(crate) async fn drift(&mut self, kernel: &dyn Kernel) -> Result<Option<Drift>, KernelError> {
        let Some(applied) = &self.applied else { return Ok(None) };
        let owned = kernel.read_owned().await?;
        let tables = *self.fingerprint.get_or_insert_with(|| allowed_to_block(|| kernel.fingerprint(applied)));
        Ok(compare(&owned, tables, &PolicyRouting::needed_by(applied)))
    }

    /// Returns whether the applied firewall rules still suit the kernel's features and other programs' policy rules,
    /// fwmarks and bridge settings. If not, the rules must be compiled again.
    pub(crate) async fn fits(&self, kernel: &dyn Kernel) -> Result<bool, KernelError> {
        let Some(applied) = &self.applied else { return Ok(true) };
        Ok(neighbours::fits(applied, &kernel.read_neighbours().await?))
    }

    /// Removes the nftables rules (`ON_STOP=clear`), but keeps those of fail-closed and held routes, with the routing lock.
    pub(crate) async fn clear(&mut self, kernel: &dyn Kernel, may_have_guards: bool) -> Result<(), KernelError> {
        let server_ports = std::mem::take(&mut self.server_ports);
        // Conntrack keeps the flows that this host has delivered, and would send their servers' datagrams to the aliases.
        let has_aliases = match self.applied.as_ref().filter(|applied| applied.is_target) {
            Some(applied) => {
                kernel.read_flows(bindings::from_aliases(applied.mask)).await.is_ok_and(|flows| !flows.is_empty())
            }
            None => false,
        };

        // IP forwarding stays on, because the traffic that falls back needs it.
        let kept = |applied: Ruleset| {
            (has_aliases || applied.has_lock() || !applied.closed_uplinks.is_empty()).then(|| applied.without_agent())
        };
        match std::mem::take(self).applied.map(kept) {
            Some(Some(guards)) => install_guards(kernel, &guards, server_ports).await,
            // This process has written no rules, so it keeps any fail-closed rules from the boot or an earlier agent.
            None if may_have_guards => Ok(()),
            _ => kernel.remove_tables().await,
        }
    }
}

fn compare(owned: &Owned, tables: Fingerprint, policy: &PolicyRouting) -> Option<Drift> {
    match owned.tables {
        None => Some(Drift::TablesDeleted),
        Some(found) if found != tables => Some(Drift::TablesChanged),
        Some(_) if owned.policy != policy.items => Some(Drift::PolicyChanged),
        Some(_) => None,
    }
}
