//! The `firewall` reconciler, which owns the two nftables tables and the policy routing.

use super::neighbours;
use arctic_host::kernel::{
    Adaptation, Capture, Fingerprint, Kernel, KernelError, Owned, PolicyChange, PolicyRouting, Ruleset,
};
use std::collections::BTreeMap;

/// One step of a firewall update. If the update stops after any step, the kernel has the old rules, the new rules, or
/// only the rules that are in both.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum FirewallStep {
    /// Removes the capture rules that the new ruleset no longer has. This step runs before the engines get their new
    /// configuration.
    Shrink(Ruleset),
    /// Installs the policy routing, so that marked packets have a route before any packet is marked.
    Policy(PolicyRouting),
    Tables(Ruleset),
}

/// Plans the steps that change the firewall from the last applied ruleset, if there is one, to `new`. Even if the
/// rulesets are equal, the plan rewrites the nftables tables and reapplies the policy routing, which is idempotent.
pub fn plan(applied: Option<&Ruleset>, new: &Ruleset) -> Vec<FirewallStep> {
    let kept = applied.map(|old| common(old, new));
    let shrink = kept.filter(|kept| Some(kept) != applied).map(FirewallStep::Shrink);
    let rest = [FirewallStep::Policy(PolicyRouting::needed_by(new)), FirewallStep::Tables(new.clone())];
    shrink.into_iter().chain(rest).collect()
}

/// Returns the old firewall ruleset with only those capture rules that the new ruleset also has. A route that blocks its
/// traffic in either ruleset does so here too, so that a less preferred route never gets that traffic.
fn common(old: &Ruleset, new: &Ruleset) -> Ruleset {
    let key = |c: &Capture| (c.service, c.route, c.source, c.dest, c.ports.clone(), c.interface.clone());
    let wanted: BTreeMap<_, _> = new.captures.iter().map(|c| (key(c), c)).collect();
    let kept = |old: &Capture| match *wanted.get(&key(old))? {
        new if new.blocks() => Some(new.clone()),
        new => (old.blocks() || old.mark == new.mark).then(|| old.clone()),
    };
    let captures = old.captures.iter().filter_map(kept).collect();
    Ruleset { captures, ..old.clone() }
}

pub const TABLES_CHANGED: &str = "the nftables tables were changed";
pub const POLICY_CHANGED: &str = "the policy routing rules or their kernel routes were changed";

/// A summary of the firewall changes in one reconciler pass, for the log.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Applied {
    pub policy: PolicyChange,
    pub transactions: u32,
}

impl Applied {
    /// Returns whether the pass found the policy routing different from what the ruleset `before` had left.
    pub fn repaired_policy_of(&self, before: &Ruleset) -> bool {
        let left = PolicyRouting::needed_by(before).items;
        self.policy.added.iter().any(|item| left.contains(item))
            || self.policy.deleted.iter().any(|item| !left.contains(item))
    }
}

/// The firewall state that this agent last wrote to the kernel.
#[derive(Debug, Default)]
pub struct Firewall {
    applied: Option<Ruleset>,
    adaptation: Adaptation,
    /// The hash of the applied firewall ruleset, which is used to detect drift. It is computed on first use.
    fingerprint: Option<Fingerprint>,
}

impl Firewall {
    pub fn applied(&self) -> Option<&Ruleset> {
        self.applied.as_ref()
    }

    pub fn adaptation(&self) -> &Adaptation {
        &self.adaptation
    }

    /// Applies one step of a firewall update. After an error, the kernel keeps the result of the earlier steps.
    pub async fn apply(
        &mut self,
        kernel: &dyn Kernel,
        step: FirewallStep,
        adaptation: &Adaptation,
        done: &mut Applied,
    ) -> Result<(), KernelError> {
        let adaptation = if matches!(step, FirewallStep::Shrink(_)) { &self.adaptation } else { adaptation }.clone();
        match step {
            FirewallStep::Policy(policy) => {
                let change = kernel.set_policy(&policy).await?;
                done.policy.added.extend(change.added);
                done.policy.deleted.extend(change.deleted);
            }
            FirewallStep::Shrink(ruleset) | FirewallStep::Tables(ruleset) => {
                kernel.replace_tables_for(&ruleset, &adaptation).await?;
                done.transactions += 1;
                if (self.applied.as_ref(), &self.adaptation) != (Some(&ruleset), &adaptation) {
                    *self = Self { applied: Some(ruleset), adaptation, fingerprint: None };
                }
            }
        }
        Ok(())
    }

    /// Returns a description of how the agent's kernel state differs from what was applied, or `None` if it does not.
    pub async fn drift(&mut self, kernel: &dyn Kernel) -> Result<Option<&'static str>, KernelError> {
        let Some(applied) = &self.applied else { return Ok(None) };
        let owned = kernel.read_owned().await?;
        let tables = *self.fingerprint.get_or_insert_with(|| kernel.fingerprint_for(applied, &self.adaptation));
        Ok(compare(&owned, tables, &PolicyRouting::needed_by(applied)))
    }

    /// Returns whether the applied firewall rules still suit the kernel's features and other programs' policy rules,
    /// fwmarks and bridge settings. If not, the rules must be compiled again.
    pub async fn fits(&self, kernel: &dyn Kernel) -> Result<bool, KernelError> {
        let Some(applied) = &self.applied else { return Ok(true) };
        Ok(neighbours::fits(applied, &kernel.read_neighbours().await?))
    }

    /// Removes all firewall state except the rules that drop the traffic of fail-closed services (`ON_STOP=clear`).
    /// Capture rules are removed before the policy rules.
    pub async fn clear(&mut self, kernel: &dyn Kernel) -> Result<(), KernelError> {
        let tables = match std::mem::take(self).applied.and_then(|applied| applied.guards_alone()) {
            Some(guards) => kernel.replace_tables(&guards).await,
            None => kernel.remove_tables().await,
        };
        let policy = kernel.set_policy(&PolicyRouting::default()).await;
        tables.and(policy.map(drop))
    }
}

fn compare(owned: &Owned, tables: Fingerprint, policy: &PolicyRouting) -> Option<&'static str> {
    match owned.tables {
        None => Some("the nftables tables were deleted"),
        Some(found) if found != tables => Some(TABLES_CHANGED),
        Some(_) if owned.policy != policy.items => Some(POLICY_CHANGED),
        Some(_) => None,
    }
}
