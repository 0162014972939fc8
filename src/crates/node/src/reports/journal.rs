//! Decides when a problem counts as begun or ended, so that a short or flapping one causes few announcements. It does no
//! I/O, and time is an argument.

use super::report::Problem;
use arctic_core::model::{Mono, OrderBy, PeerId, UnixTime, hex};
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};
use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

const BEGIN_AFTER: Duration = Duration::from_secs(30);
/// How long a problem must be absent to count as ended. A restarted agent notices a silent peer sooner than that, so a
/// restart does not end that problem.
const END_AFTER: Duration = Duration::from_secs(45);
const END_AFTER_MAX: Duration = Duration::from_secs(30 * 60);
/// A problem that returns within this time must stay away four times as long before it ends again.
const FLAP_MEMORY: Duration = Duration::from_secs(60 * 60);
/// The limit on one host's problems that are open or have ended within `FLAP_MEMORY`.
const PER_HOST_MAX: usize = 64;
/// The least time before an open problem is announced again with another cause, unless it has become a failure.
const UPDATE_AFTER: Duration = Duration::from_secs(10 * 60);
const ENDED_MAX: usize = 256;

/// The beginning or the end of a problem.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Notice {
    pub host: PeerId,
    pub name: String,
    pub problem: Problem,
    pub is_open: bool,
    /// The time of the notice. It is always later than that of the notice which it replaces, even if the clocks disagree.
    at: UnixTime,
    flaps: u32,
}

impl Notice {
    pub(crate) fn new(host: PeerId, name: &str, problem: Problem) -> Self {
        let problem = Problem { fix: String::new(), ..problem };
        Self { host, name: name.to_owned(), problem, is_open: true, at: UnixTime::default(), flaps: 0 }
    }

    /// Identifies the problem in the cluster. Both ends of a path report the same one.
    pub(crate) fn key(&self) -> String {
        let text = match self.problem.peer {
            Some(peer) => format!("{} {} {}", self.host.min(peer), self.problem.id, self.host.max(peer)),
            None => format!("{} {}", self.host, self.problem.key()),
        };
        hex(&Sha256::digest(text)[..12])
    }
}

/// The last notice about each problem that was sent to one recipient, which is the event log or a webhook.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Journal(BTreeMap<String, Notice>);

impl Journal {
    pub(crate) fn record(&mut self, notices: impl IntoIterator<Item = Notice>) {
        for notice in notices {
            let key = notice.key();
            if self.0.get(&key).is_none_or(|known| (known.at, known.is_open) < (notice.at, notice.is_open)) {
                self.0.insert(key, notice);
            }
        }
        let ended: BTreeSet<_> =
            self.0.iter().filter(|(_, n)| !n.is_open).map(|(key, n)| (n.at, key.clone())).collect();
        for (_, key) in ended.iter().rev().skip(ENDED_MAX) {
            self.0.remove(key);
        }
    }

    pub(crate) fn merge(&mut self, other: Self) {
        self.record(other.0.into_values());
    }
}

/// Since when each problem has been present or absent.
#[derive(Default)]
pub(crate) struct Sightings {
    first_at: Option<Mono>,
    present: BTreeMap<String, (Mono, Notice)>,
    gone: BTreeMap<String, Mono>,
    /// The hosts that are or just were unreachable. Their problems are not reported as ended.
    unsettled: BTreeSet<PeerId>,
}

impl Sightings {
    pub(crate) fn observe(
        &mut self,
        now: Mono,
        current: impl IntoIterator<Item = Notice>,
        unsettled: BTreeSet<PeerId>,
    ) {
        self.first_at.get_or_insert(now);
        let mut before = std::mem::take(&mut self.present);
        for notice in current {
            let key = notice.key();
            let since = before.remove(&key).map_or(now, |(since, _)| since);
            self.present.entry(key).or_insert((since, notice));
        }
        self.gone.extend(before.into_keys().map(|key| (key, now)));
        self.gone.retain(|_, at| now - *at < END_AFTER_MAX);
        self.unsettled = unsettled;
    }

    /// Returns the notices that the journal's recipient has not been sent yet, beginning with the worst problem.
    pub(crate) fn due(&self, Journal(told): &Journal, now: Mono, unix: UnixTime) -> Vec<Notice> {
        let is_recent = |notice: &&Notice| notice.is_open || unix.saturating_since(notice.at) < FLAP_MEMORY;
        let after = |last: &Notice| unix.max(last.at.plus(Duration::from_millis(1)));
        let mut due = vec![];
        for (key, (since, notice)) in &self.present {
            let last = told.get(key);
            let has_room =
                || told.values().chain(&due).filter(is_recent).filter(|n| n.host == notice.host).count() < PER_HOST_MAX;
            if now - *since >= BEGIN_AFTER && last.map_or_else(has_room, |last| !last.is_open) {
                let flaps = last.filter(is_recent).map_or(0, |last| last.flaps.saturating_add(1));
                due.push(Notice { at: last.map_or(unix, after), flaps, ..notice.clone() });
            } else if let Some(last) = last.filter(|last| last.is_open) {
                let (old, new) = (&last.problem, &notice.problem);
                let has_changed = unix.saturating_since(last.at) >= UPDATE_AFTER && new.wording() != old.wording();
                if new.severity < old.severity || has_changed {
                    due.push(Notice { at: after(last), flaps: last.flaps, ..notice.clone() });
                }
            }
        }
        due.order_by_key(|notice| (notice.problem.severity, notice.host));
        for (key, last) in told.iter().filter(|(key, last)| last.is_open && !self.present.contains_key(*key)) {
            let hold = END_AFTER.saturating_mul(4u32.saturating_pow(last.flaps)).min(END_AFTER_MAX);
            let ends = [Some(last.host), last.problem.peer];
            // A path's problem has not ended if it was only merged into a summary of all paths of one of its ends.
            let stands_for_it = |(_, Notice { host, problem, .. }): &(Mono, Notice)| {
                problem.peer == Some(*host) && problem.id == last.problem.id && ends.contains(&problem.peer)
            };
            let is_hidden = ends.iter().flatten().any(|end| self.unsettled.contains(end))
                || self.present.values().any(stands_for_it);
            if !is_hidden && self.gone.get(key).copied().or(self.first_at).is_some_and(|since| now - since >= hold) {
                due.push(Notice { is_open: false, at: after(last), ..last.clone() });
            }
        }
        due
    }
}

#[cfg(test)]
mod tests {
    use super::{super::report::tests::problem, *};

    /// Runs an agent for an hour, and returns the second and the kind of each notice. `cause` gives the problem at a second.
    fn notices(journal: &mut Journal, cause: impl Fn(u64) -> Option<String>) -> Vec<(u64, bool)> {
        let (mut sightings, mut all) = (Sightings::default(), vec![]);
        for second in (0..3600).step_by(5) {
            let now = Mono::from_ms(second * 1000);
            let notice = cause(second).map(|cause| Notice::new(PeerId::from_bytes([1; 16]), "mine", problem(&cause)));
            sightings.observe(now, notice, BTreeSet::new());
            let due = sightings.due(journal, now, UnixTime::from_secs(second));
            all.extend(due.iter().map(|notice| (second, notice.is_open)));
            journal.record(due);
        }
        all
    }

    #[test]
    fn a_path_is_announced_once_although_both_ends_report_it() {
        let id = |n| PeerId::from_bytes([n; 16]);
        let notice = |(host, peer)| Notice::new(id(host), "", Problem { peer: Some(id(peer)), ..problem("loss") });
        let mut sightings = Sightings::default();
        sightings.observe(Mono::from_ms(0), [(1, 2), (2, 1), (1, 3)].map(notice), BTreeSet::new());
        assert_eq!(sightings.due(&Journal::default(), Mono::from_ms(60_000), UnixTime::from_secs(60)).len(), 2);
    }

    #[test]
    fn a_short_problem_is_not_announced_and_a_flapping_one_stays_open() {
        assert_eq!(notices(&mut Journal::default(), |s| (s < 25).then(String::new)), []);
        let flapping = notices(&mut Journal::default(), |s| (s < 3000 && s % 120 < 60).then(String::new));
        assert_eq!(flapping, [(30, true), (105, false), (150, true), (3120, false)]);
    }

    #[test]
    fn a_restart_repeats_no_beginning_and_loses_no_end_even_if_the_clock_went_back() {
        let mut journal = Journal::default();
        assert_eq!(notices(&mut journal, |s| (s >= 1000).then(String::new)), [(1030, true)]);
        assert_eq!(notices(&mut journal, |s| (s >= 35).then(String::new)), []);
        let stale = journal.clone();
        assert_eq!(notices(&mut journal, |_| None), [(45, false)]);
        journal.merge(stale);
        assert_eq!(notices(&mut journal, |_| None), []);
    }

    #[test]
    fn a_problem_that_gets_worse_has_not_ended() {
        let cause = |second| Some(format!("uplink sat0 is {}", if second < 100 { "degraded" } else { "down" }));
        assert_eq!(notices(&mut Journal::default(), cause), [(30, true), (630, true)]);
    }

    #[test]
    fn a_host_with_ever_new_problems_is_limited() {
        assert_eq!(notices(&mut Journal::default(), |s| Some(format!("x{}", s / 35))).len(), 2 * PER_HOST_MAX);
    }
}
