//! What is wrong with this host, as far as Arctic sees: things in its way, and things in whose way it would be.

use super::lock;
use serde::Serialize;
use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex},
};

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize)]
pub struct Finding {
    /// Stable, for programs: `rule.before`, `sysctl.src_valid_mark` (operations.md §4).
    pub id: &'static str,
    /// One line: what is so, whose it is, and what it does to whom.
    pub cause: String,
    /// A command, but only if it is known to cure the cause. Otherwise a full sentence that says what to check or do.
    /// Such a sentence starts with a capital letter, and a command never does.
    pub fix: String,
}

impl Finding {
    pub fn new(id: &'static str, cause: impl Into<String>, fix: impl Into<String>) -> Self {
        Self { id, cause: cause.into(), fix: fix.into() }
    }

    pub fn is_command(fix: &str) -> bool {
        !fix.starts_with(char::is_uppercase)
    }

    /// How a fix is shown: a command with a label, a sentence as it is.
    pub fn labelled(fix: &str) -> String {
        if Self::is_command(fix) { format!("Fix: {fix}") } else { fix.to_owned() }
    }
}

/// All that holds now, by who looks. Clones share it.
#[derive(Debug, Clone, Default)]
pub struct Findings(Arc<Mutex<BTreeMap<&'static str, Vec<Finding>>>>);

impl Findings {
    /// What `looker` finds now, in place of what it found before. The log tells what is new and what has gone.
    pub fn set(&self, looker: &'static str, found: Vec<Finding>) {
        let mut all = lock(&self.0);
        let before = all.insert(looker, found).unwrap_or_default();
        let now = &all[looker];
        for Finding { id, cause, fix } in now.iter().filter(|finding| !before.contains(finding)) {
            tracing::warn!(finding = id, "{cause}. {}", Finding::labelled(fix));
        }
        for gone in before.iter().filter(|finding| !now.iter().any(|f| f.id == finding.id)) {
            tracing::info!(finding = gone.id, "resolved: {}", gone.cause);
        }
    }

    /// In the order of their ids, each once.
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
    fn a_looker_replaces_what_it_found_and_leaves_what_others_found() {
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
