//! `firewall`: the two tables and the policy routing.

use super::neighbours;
use arctic_host::kernel::{Capture, Fingerprint, Kernel, KernelError, Owned, PolicyChange, PolicyRouting, Ruleset};
use std::collections::BTreeSet;

/// What is to be done, in order. Every prefix leaves the old policy, the new one, or what both have in common.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum FirewallStep {
    /// Before the engines learn the new state: stop capturing what the new state no longer captures.
    Shrink(Ruleset),
    /// Marked packets get their way before any packet is marked.
    Policy(PolicyRouting),
    Tables(Ruleset),
}

/// The steps from what was applied last, if anything, to `new`. A pass without a change rewrites the tables and asks
/// for the policy, which is then found complete.
pub fn plan(applied: Option<&Ruleset>, new: &Ruleset) -> Vec<FirewallStep> {
    let kept = applied.map(|old| common(old, new));
    let shrink = kept.filter(|kept| Some(kept) != applied).map(FirewallStep::Shrink);
    let rest = [FirewallStep::Policy(PolicyRouting::needed_by(new)), FirewallStep::Tables(new.clone())];
    shrink.into_iter().chain(rest).collect()
}

/// The old rules without captures that the new ones lack.
fn common(old: &Ruleset, new: &Ruleset) -> Ruleset {
    let key = |c: &Capture| (c.service, c.route, c.source, c.dest, c.interface.clone(), c.mark);
    let wanted: BTreeSet<_> = new.captures.iter().map(key).collect();
    let captures = old.captures.iter().filter(|c| wanted.contains(&key(c))).cloned().collect();
    Ruleset { captures, ..old.clone() }
}

/// What a pass did, for the log.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Applied {
    pub policy: PolicyChange,
    pub transactions: u32,
}

/// What is known of the kernel.
#[derive(Debug, Default)]
pub struct Firewall {
    applied: Option<Ruleset>,
    /// Of `applied`, once it was needed.
    fingerprint: Option<Fingerprint>,
}

impl Firewall {
    pub fn applied(&self) -> Option<&Ruleset> {
        self.applied.as_ref()
    }

    /// Does one step; after an error the kernel holds what the steps before it made.
    pub async fn apply(
        &mut self,
        kernel: &dyn Kernel,
        step: FirewallStep,
        done: &mut Applied,
    ) -> Result<(), KernelError> {
        match step {
            FirewallStep::Policy(policy) => {
                let change = kernel.set_policy(&policy).await?;
                done.policy.added.extend(change.added);
                done.policy.deleted.extend(change.deleted);
            }
            FirewallStep::Shrink(ruleset) | FirewallStep::Tables(ruleset) => {
                kernel.replace_tables(&ruleset).await?;
                done.transactions += 1;
                if self.applied.as_ref() != Some(&ruleset) {
                    (self.applied, self.fingerprint) = (Some(ruleset), None);
                }
            }
        }
        Ok(())
    }

    /// In what our state in the kernel is not what was applied.
    pub async fn drift(&mut self, kernel: &dyn Kernel) -> Result<Option<&'static str>, KernelError> {
        let Some(applied) = &self.applied else { return Ok(None) };
        let owned = kernel.read_owned().await?;
        let tables = *self.fingerprint.get_or_insert_with(|| kernel.fingerprint(applied));
        Ok(compare(&owned, tables, &PolicyRouting::needed_by(applied)))
    }

    /// Whether what was applied still fits to what others have on the host.
    pub async fn fits(&self, kernel: &dyn Kernel) -> Result<bool, KernelError> {
        let Some(applied) = &self.applied else { return Ok(true) };
        Ok(neighbours::fits(applied, &kernel.read_neighbours().await?))
    }

    /// Removes everything except the guards of fail-closed services (`ON_STOP=clear`). Captures go before the policy rules.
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
        Some(found) if found != tables => Some("the nftables tables were changed"),
        Some(_) if owned.policy != policy.items => Some("policy rules or routes were changed"),
        Some(_) => None,
    }
}
