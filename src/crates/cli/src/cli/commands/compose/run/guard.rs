//! Puts the cluster's policy in force before anything is connected (compose.md §4).

use super::{Job, Run};
use crate::cli::{
    commands::{compose::backup, policy},
    errors::{CliError, Exit},
};
use arctic_api_types::responses::Policy;
use arctic_compose::{Live, Step, Work, names_in};
use arctic_core::model::{OrderBy, PeerId, same_name};
use std::collections::BTreeMap;

pub(super) struct PolicyGuard {
    /// The version of the policy from which the plan was made.
    version: Option<u64>,
    /// Whether the policy can be set before peers join, which may bring offers and services with them.
    precedes_joins: bool,
    has_failed: bool,
}

impl PolicyGuard {
    /// `ids` has the peers of the file that are bootstrapped.
    pub(crate) fn new(job: &Job, live: &Live, ids: &BTreeMap<String, PeerId>) -> Self {
        let is_settled = |name: &String| {
            let listed = job.file.peers.iter().find(|peer| same_name(&peer.name, name));
            let mut members = live.peers.iter().filter(|peer| same_name(&peer.name, name));
            members.next().is_some_and(|member| listed.is_none_or(|peer| ids.get(&peer.name) == Some(&member.id)))
                && members.next().is_none()
        };
        // With `--confirm-within`, the policy must follow the joins, because its revert is scheduled only after them.
        let precedes_joins = live.policy_version.is_some()
            && live.peers.len() > 1
            && job.confirm_within.is_none()
            && job.file.policy.as_deref().is_some_and(|rules| names_in(rules).iter().all(is_settled));
        Self { version: live.policy_version, precedes_joins, has_failed: false }
    }

    /// Splits the steps on peers into those that come first, and those that a revert can undo.
    pub(crate) fn arrange(&self, mut steps: Vec<Step>) -> (Vec<Step>, Vec<Step>) {
        steps.order_by_key(|step| !matches!(step.work, Work::Policy(_)));
        steps.into_iter().partition(|step| match step.work {
            Work::Policy(_) => self.precedes_joins,
            Work::Site { .. } => false,
            _ => true,
        })
    }

    /// Returns the reason for which no further step may run.
    pub(crate) fn check(&self) -> Result<(), String> {
        if self.has_failed { Err("the policy of the cluster was not set".to_owned()) } else { Ok(()) }
    }
}

impl Run<'_> {
    pub(super) async fn set_policy(&mut self, rules: &Option<Vec<String>>) -> Result<(), CliError> {
        let written = self.write_policy(rules).await;
        self.policy.has_failed = written.is_err() && rules.is_some();
        let written = written?;
        self.sync().await;
        policy::warn_of_rules(self.session, &written);
        Ok(())
    }

    /// Notes the edit in the backup first, so that a rollback knows it even if no response arrives.
    async fn write_policy(&self, rules: &Option<Vec<String>>) -> Result<Policy, CliError> {
        let note = |after| self.job.backup.as_ref().map_or(Ok(()), |path| backup::note_policy(path, after));
        note(Some(rules.clone()))?;
        let written = self.write::<Policy>(policy::replacement(policy::CLUSTER_PATH, rules, self.policy.version)).await;
        let noted = match &written {
            // The ids stay true when peers are renamed.
            Ok(new) => note(Some(new.enabled.then(|| new.rules.iter().map(|r| r.rule_with_ids.clone()).collect()))),
            Err(e) if e.exit == Exit::Unreachable => Ok(()),
            Err(_) => note(None),
        };
        noted.unwrap_or_else(|e| self.session.log.warn(&e.text));
        written
    }
}
