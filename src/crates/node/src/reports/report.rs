//! What a host reports about itself.

use crate::UplinkStatus;
use arctic_api_types::responses::Severity;
use arctic_core::model::{Check, OrderBy, PeerId, UPLINKS_MAX, UnixTime, Verdict};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

const PROBLEMS_MAX: usize = 32;
/// One fault may fail a check for every peer or service, which must not crowd out the other checks.
const PROBLEMS_PER_CHECK_MAX: usize = 8;
const TEXT_MAX_BYTES: usize = 400;
const WORD_MAX_BYTES: usize = 32;
/// The checks whose warnings describe how a host was set up, and not something that has gone wrong.
const ADVISORY: &[&str] = &[
    "route.beside",
    "route.paused",
    "member.administrators",
    "member.endpoints",
    "fw.capture",
    "fw.packets",
    "fw.delivery_open",
    "license.limits",
    "recovery.token",
    "kernel.feature",
    "kernel.buffers",
    "kernel.offload",
];

pub fn is_advisory(check: &str) -> bool {
    ADVISORY.contains(&check)
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Problem {
    /// The ID of the `doctor` check.
    pub id: String,
    pub severity: Severity,
    pub cause: String,
    pub fix: String,
    /// The other end, if this is a problem of a path. It is the host itself if the problem stands for many paths.
    pub peer: Option<PeerId>,
}

impl Problem {
    pub fn of(check: Check, peer: Option<PeerId>) -> Option<Self> {
        let severity = match check.status {
            Verdict::Fail => Severity::Fail,
            Verdict::Warn if is_advisory(check.id) => Severity::Advice,
            Verdict::Warn => Severity::Warn,
            Verdict::Skip | Verdict::Pass => return None,
        };
        Some(Self { id: check.id.to_owned(), severity, cause: check.cause?, fix: check.fix?, peer })
    }

    /// Identifies the problem on its host. The key stays the same when the problem gets worse.
    pub fn key(&self) -> String {
        let word_after = |noun: &str| self.cause.split(' ').skip_while(|word| *word != noun).nth(1).map(str::to_owned);
        let subject = match (self.id.as_str(), self.peer) {
            (_, Some(peer)) => Some(peer.to_string()),
            ("api.certificate" | "clock.skew" | "disk.free" | "flows.budget" | "license.state" | "path.api", _) => {
                Some(String::new())
            }
            ("uplink.allowance", _) => return self.wording().split(';').next().unwrap_or_default().to_owned(),
            ("uplink.state", _) => word_after("uplink"),
            ("notification.delivery", _) => word_after("webhook"),
            _ => None,
        };
        subject.map_or_else(|| self.wording(), |subject| format!("{} {subject}", self.id))
    }

    /// Returns the check and the cause without its figures and times.
    pub(crate) fn wording(&self) -> String {
        let is_figure = |word: &&str| {
            let word = word.trim_matches(['(', ')', ',', ';', ':']);
            word.parse::<f64>().is_ok() || word.parse::<UnixTime>().is_ok()
        };
        [self.id.as_str()]
            .into_iter()
            .chain(self.cause.split(' ').filter(|word| !is_figure(word)))
            .collect::<Vec<_>>()
            .join(" ")
    }
}

/// An uplink without its figures, which change all the time. Role and state are strings, as later releases may add values.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct UplinkSummary {
    pub name: String,
    pub role: String,
    pub state: String,
    pub degradation: Option<String>,
    pub metered: bool,
}

impl From<UplinkStatus> for UplinkSummary {
    fn from(UplinkStatus { named, state, degradation, .. }: UplinkStatus) -> Self {
        let degradation = degradation.map(|cause| cause.to_string());
        Self {
            metered: named.is_metered(),
            name: named.name,
            role: named.role.to_string(),
            state: state.to_string(),
            degradation,
        }
    }
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Report {
    pub problems: Vec<Problem>,
    pub uplinks: Vec<UplinkSummary>,
    pub on_reserve: bool,
}

impl Report {
    /// Keeps only the worst problems, and makes every text short and printable. It is applied to received reports too.
    pub fn bounded(mut self) -> Self {
        self.problems.order_by_key(|problem| problem.severity);
        let (mut counts, mut keys) = (BTreeMap::new(), BTreeSet::new());
        self.problems.retain_mut(|problem| {
            clean(&mut problem.id, WORD_MAX_BYTES);
            clean(&mut problem.cause, TEXT_MAX_BYTES);
            if problem.fix.len() > TEXT_MAX_BYTES {
                // A long fix is replaced instead of truncated, because running half of a command could do harm.
                problem.fix = "Run `arctic doctor` on that host for the steps.".to_owned();
            }
            clean(&mut problem.fix, TEXT_MAX_BYTES);
            keys.insert(problem.key())
                && *counts.entry(problem.id.clone()).and_modify(|n| *n += 1).or_insert(1) <= PROBLEMS_PER_CHECK_MAX
        });
        self.problems.truncate(PROBLEMS_MAX);
        self.uplinks.truncate(UPLINKS_MAX);
        for UplinkSummary { name, role, state, degradation, .. } in &mut self.uplinks {
            [name, role, state].into_iter().chain(degradation).for_each(|word| clean(word, WORD_MAX_BYTES));
        }
        self
    }

    /// Returns whether the reports differ in nothing but figures.
    pub(crate) fn is_like(&self, other: &Self) -> bool {
        let [own, others] =
            [self, other].map(|report| report.problems.iter().map(|p| (p.severity, p.peer, p.wording())));
        own.eq(others) && (&self.uplinks, self.on_reserve) == (&other.uplinks, other.on_reserve)
    }
}

fn clean(text: &mut String, max_bytes: usize) {
    text.retain(|c| {
        !c.is_control() && !matches!(c, '\u{200b}'..='\u{200f}' | '\u{2028}'..='\u{202e}' | '\u{2060}'..='\u{2069}')
    });
    if text.len() > max_bytes {
        text.truncate(text.floor_char_boundary(max_bytes - '…'.len_utf8()));
        text.push('…');
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    pub(crate) fn problem(cause: &str) -> Problem {
        Problem {
            id: "uplink.state".into(),
            severity: Severity::Warn,
            cause: cause.into(),
            fix: String::new(),
            peer: None,
        }
    }

    #[test]
    fn figures_do_not_make_a_new_problem_but_names_do() {
        let is_same = |one, other| problem(one).key() == problem(other).key();
        assert!(is_same("9 of 200 (4.5 %) at 2026-01-01T00:00:00Z", "12 of 199 (6.0 %) at 2026-01-02T00:00:00Z"));
        assert!(!is_same("wan0 is down", "wan1 is down") && !is_same("to 10.1.0.0/16", "to 10.2.0.0/16"));
    }

    #[test]
    fn a_report_is_bounded_and_keeps_its_worst_problem() {
        let noisy =
            |n| Problem { id: format!("c{}", n / 20), ..problem(&format!("x{n}\n\u{1b}\u{202e}{}", "é".repeat(999))) };
        let worst = Problem { severity: Severity::Fail, ..problem("the disk is full") };
        let report =
            Report { problems: (0..200).map(noisy).chain([worst.clone()]).collect(), ..Report::default() }.bounded();
        assert_eq!((report.problems.len(), &report.problems[0], &*report.problems[9].id), (PROBLEMS_MAX, &worst, "c1"));
        assert!(report.problems[1].cause.starts_with("x0é") && report.problems[1].cause.len() <= TEXT_MAX_BYTES);
        assert_eq!(report.clone().bounded(), report);
    }
}
