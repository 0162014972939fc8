//! Takes back the edits that compose has made to the cluster's policy, and keeps those of others (compose.md §5).

use super::{Live, rule_key};
use std::collections::BTreeSet;

/// The rules of a policy, or `None` if there is no policy.
type Rules = Option<Vec<String>>;

/// What one run of compose has done to the cluster's policy.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum PolicyEdit {
    Known {
        before: Rules,
        after: Rules,
    },
    /// An earlier release has noted only the policy before its run.
    Unknown {
        before: Rules,
    },
}

fn keys(rules: &[String]) -> BTreeSet<String> {
    rules.iter().map(|rule| rule_key(rule)).collect()
}

/// Returns the present policy without `edits`, which are ordered from the newest to the oldest. It names peers by id.
pub fn reverted_policy(live: &Live, edits: &[PolicyEdit]) -> Rules {
    let present = live.policy.as_ref().map(|_| live.rules_with_ids.clone());
    edits.iter().fold(present, |present, edit| match edit {
        PolicyEdit::Known { before, after } => {
            revert(present, live.respelled(before, true), live.respelled(after, true))
        }
        PolicyEdit::Unknown { before } => before.clone(),
    })
}

fn revert(present: Rules, before: Rules, after: Rules) -> Rules {
    if present.as_deref().map(keys) == after.as_deref().map(keys) {
        return before;
    }
    // If the run created the policy and others have edited it since, it stays whole, because their edits rely on its
    // rules.
    let (mut rules, before) = match (present, before) {
        (Some(rules), Some(before)) => (rules, before),
        (present, _) => return present,
    };
    let (old, written) = (keys(&before), keys(after.as_deref().unwrap_or_default()));
    rules.retain(|rule| old.contains(&rule_key(rule)) || !written.contains(&rule_key(rule)));
    let remaining = &keys(&rules) | &written;
    // If the run removed the policy, somebody else created the present one. The old `allow` rules would widen it.
    let may_return = |rule: &String| after.is_some() || !rule.starts_with("allow");
    rules.extend(before.into_iter().filter(|rule| !remaining.contains(&rule_key(rule)) && may_return(rule)));
    Some(rules)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn rules(text: &str) -> Rules {
        (text != "none").then(|| text.split("; ").map(str::to_owned).collect())
    }

    #[test]
    fn a_rollback_takes_back_only_its_own_edit() {
        for (before, after, present, expected) in [
            ("allow", "allow", "allow; deny from b", "allow; deny from b"),
            ("none", "none", "deny from b", "deny from b"),
            ("allow", "allow; deny from a", "allow; deny from a; deny from b", "allow; deny from b"),
            ("allow; deny from a", "allow", "allow; deny from b", "allow; deny from b; deny from a"),
            ("allow; deny from a", "allow", "allow; deny from a", "allow; deny from a"),
            (
                "allow from a; allow from b",
                "allow from a; allow from b; deny ports udp",
                "allow from a; deny ports udp",
                "allow from a",
            ),
            ("none", "allow", "allow", "none"),
            ("none", "allow", "allow; deny from b", "allow; deny from b"),
            ("allow; deny from a", "none", "none", "allow; deny from a"),
            ("allow; deny from a", "none", "allow from b", "allow from b; deny from a"),
            ("allow", "allow from a", "none", "none"),
        ] {
            assert_eq!(
                revert(rules(present), rules(before), rules(after)),
                rules(expected),
                "{before} → {after} → {present}"
            );
        }
    }
}
