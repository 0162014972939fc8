//! Findings, which are problems that the agent detects, such as a firewall rule that blocks Arctic's traffic. Each has
//! a cause and a suggested fix.

use super::lock;
use serde::Serialize;
use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex},
};

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize)]
pub struct Finding {
    /// The stable, machine-readable ID of a finding, such as `rule.before` or `setting.read_only` (operations.md §4).
    pub id: &'static str,
    /// The cause of a finding: one line that says what is wrong and, if known, which program is responsible and what
    /// the effect is.
    pub cause: String,
    /// A command that is known to fix the cause of a finding, or else a full sentence that says what to check or do. A
    /// sentence starts with a capital letter, and a command never does.
    pub fix: String,
}

impl Finding {
    pub fn new(id: &'static str, cause: impl Into<String>, fix: impl Into<String>) -> Self {
        Self { id, cause: cause.into(), fix: fix.into() }
    }

    pub fn is_command(fix: &str) -> bool {
        !fix.starts_with(char::is_uppercase)
    }

    /// Formats the suggested fix of a finding for display. A command gets the prefix "Fix:", and a sentence is returned
    /// unchanged.
    pub fn labelled(fix: &str) -> String {
        if Self::is_command(fix) { format!("Fix: {fix}") } else { fix.to_owned() }
    }
}

/// The problems that the agent has currently detected, grouped by the component that reported them. Clones of this
/// value share the same findings.
#[derive(Debug, Clone, Default)]
pub struct Findings(Arc<Mutex<BTreeMap<&'static str, Vec<Finding>>>>);

impl Findings {
    /// Replaces the findings of the component `reporter`, and logs those that are new or resolved.
    pub fn set(&self, reporter: &'static str, found: Vec<Finding>) {
        let mut all = lock(&self.0);
        let before = all.insert(reporter, found).unwrap_or_default();
        let now = &all[reporter];
        for Finding { id, cause, fix } in now.iter().filter(|finding| !before.contains(finding)) {
            tracing::warn!(finding = id, "{cause}. {}", Finding::labelled(fix));
        }
        for gone in before.iter().filter(|finding| !now.iter().any(|f| f.id == finding.id)) {
            tracing::info!(finding = gone.id, "resolved: {}", gone.cause);
        }
    }

    /// Returns all findings without duplicates, sorted by ID.
    pub fn all(&self) -> Vec<Finding> {
        let all = lock(&self.0);
        let mut found: Vec<Finding> = all.values().flatten().cloned().collect();
        found.sort();
        found.dedup();
        found
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_reporter_replaces_only_its_own_findings() {
        let findings = Findings::default();
        let shared = findings.clone();
        let of = |id| Finding::new(id, "c", "f");
        findings.set("a", vec![of("2"), of("3")]);
        shared.set("b", vec![of("1"), of("2")]);
        let ids = || findings.all().iter().map(|f| f.id).collect::<Vec<_>>();
        assert_eq!(ids(), ["1", "2", "3"]);
        findings.set("a", vec![]);
        assert_eq!(ids(), ["1", "2"]);
    }
}
