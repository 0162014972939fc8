//! What happened, as this agent sees it (api.md §8): the last events, numbered, for whoever listens.

use super::history::{History, Numbered};
use arctic_core::model::UnixTime;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, value::RawValue};
use std::{path::Path, sync::Arc};
use tokio::sync::watch;

/// Every type there is.
pub const EVENT_TYPES: [&str; 24] = [
    "peer.added",
    "peer.removed",
    "peer.healthy",
    "peer.unhealthy",
    "peer.unreachable",
    "service.created",
    "service.updated",
    "service.deleted",
    "service.applied",
    "service.failed",
    "service.switched",
    "service.transport",
    "route.changed",
    "license.state",
    "credential.created",
    "credential.revoked",
    "credential.rotated",
    "drift.repaired",
    "forwarding.enabled",
    "cluster.merged",
    "cluster.locked",
    "cluster.unlocked",
    "agent.started",
    "agent.stopping",
];

/// Something that happened, not yet told: its type and what it is about.
#[derive(Debug, Clone, PartialEq)]
pub struct News {
    pub kind: &'static str,
    pub data: Value,
}

impl News {
    pub fn new(kind: &'static str, data: Value) -> Self {
        Self { kind, data }
    }
}

#[derive(Debug, Serialize, Deserialize)]
pub struct Event {
    /// The start of the agent that saw it.
    start: String,
    #[serde(rename = "type")]
    pub kind: String,
    pub at: UnixTime,
    data: Box<RawValue>,
}

impl Numbered<Event> {
    pub fn id(&self) -> String {
        format!("{}-{}", self.entry.start, self.number)
    }

    /// The fields that depend on the type of the event.
    pub fn data(&self) -> Map<String, Value> {
        serde_json::from_str(self.entry.data.get()).unwrap_or_default()
    }
}

pub struct EventLog {
    start: String,
    history: History<Event>,
}

impl EventLog {
    /// With the events of earlier starts; those to come are of `start`.
    pub fn open(data_dir: &Path, start: &str) -> Self {
        Self { start: start.to_owned(), history: History::open(data_dir.join("events.jsonl")) }
    }

    pub fn record(&self, news: impl IntoIterator<Item = News>, at: UnixTime) {
        self.history.record(news.into_iter().map(|News { kind, data }| {
            debug_assert!(EVENT_TYPES.contains(&kind), "{kind} is no type of event");
            let data = serde_json::value::to_raw_value(&data).expect("a value is JSON");
            Event { start: self.start.clone(), kind: kind.to_owned(), at, data }
        }));
    }

    /// The number of the last event; changes with each.
    pub fn newest(&self) -> watch::Receiver<u64> {
        self.history.newest()
    }

    /// When the last event happened.
    pub fn newest_at(&self) -> Option<UnixTime> {
        self.history.kept().back().map(|event| event.entry.at)
    }

    pub fn after(&self, number: u64) -> Vec<Arc<Numbered<Event>>> {
        self.history.after(number)
    }

    /// After which number a listener goes on that has all up to the event `number` of `start`; none where events that it
    /// misses are not kept any more.
    pub fn place_of(&self, start: &str, number: u64) -> Option<u64> {
        let kept = self.history.kept();
        let newest = *self.history.newest().borrow();
        if start == self.start {
            let is_torn = kept.front().is_some_and(|first| first.number > number + 1);
            return (number <= newest && !is_torn).then_some(number);
        }
        let mut of_start = kept.iter().filter(|event| event.entry.start == start).map(|event| event.number);
        let first = of_start.next().filter(|first| *first <= number.saturating_add(1))?;
        // The listener may have more of that start than a power cut has left here.
        Some(of_start.take_while(|of| *of <= number).last().unwrap_or(first.min(number)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn log(directory: &Path, start: &str, count: usize) -> EventLog {
        let log = EventLog::open(directory, start);
        log.record((0..count).map(|n| News::new("peer.added", json!({ "n": n }))), UnixTime::from_secs(1));
        log
    }

    #[test]
    fn a_listener_goes_on_where_it_was_in_this_start_and_in_earlier_ones() {
        let directory = tempfile::tempdir().unwrap();
        log(directory.path(), "a", 3);
        log(directory.path(), "b", 2);
        let log = log(directory.path(), "c", 2);
        for (start, number, place) in [
            ("c", 7, Some(7)),
            ("c", 6, Some(6)),
            ("c", 8, None),
            ("b", 5, Some(5)),
            ("b", 4, Some(4)),
            // Four events of that start were lost with the power: what came after it is new to the listener.
            ("b", 9, Some(5)),
            ("a", 9, Some(3)),
            ("a", 1, Some(1)),
            ("a", 0, Some(0)),
            ("b", 3, Some(3)),
            ("x", 2, None),
        ] {
            assert_eq!(log.place_of(start, number), place, "{start}-{number}");
        }
        let last = &log.after(6)[0];
        assert_eq!((last.id().as_str(), last.entry.kind.as_str()), ("c-7", "peer.added"));
        assert_eq!((last.entry.at, Value::Object(last.data())), (UnixTime::from_secs(1), json!({"n": 1})));
        assert_eq!(log.after(3)[0].id(), "b-4");
    }

    #[test]
    fn a_listener_that_was_away_for_too_long_has_lost_events() {
        let directory = tempfile::tempdir().unwrap();
        log(directory.path(), "a", 3);
        let log = log(directory.path(), "b", 9_999);
        for (start, number, place) in [("a", 1, None), ("a", 2, Some(2)), ("a", 3, Some(3)), ("b", 4, Some(4))] {
            assert_eq!(log.place_of(start, number), place, "{start}-{number}");
        }
    }
}
