//! This agent's event log, which keeps the latest events with sequence numbers for subscribers (api.md §8).

use super::{
    history::{History, Numbered},
    kinds::{EVENT_TYPES, NewEvent},
};
use arctic_core::model::UnixTime;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json, value::RawValue};
use std::{path::Path, sync::Arc};
use tokio::sync::watch;

#[derive(Debug, Serialize, Deserialize)]
pub struct Event {
    /// The ID of the agent run that recorded this event. Each start of the agent begins a new run.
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

    /// Returns the fields that depend on the type of the event.
    pub fn data(&self) -> Map<String, Value> {
        serde_json::from_str(self.entry.data.get()).unwrap_or_default()
    }
}

pub struct EventLog {
    start: String,
    history: History<Event>,
}

impl EventLog {
    /// Opens the event log, including the events of earlier runs. New events get the run ID `start`.
    pub fn open(data_dir: &Path, start: &str) -> Self {
        Self { start: start.to_owned(), history: History::open(data_dir.join("events.jsonl")) }
    }

    pub fn record(&self, news: &[NewEvent], at: UnixTime) {
        self.append(news.iter().map(|event| (event.kind(), json!(event))).collect(), at);
    }

    /// Adds events that are given as their type and their serialized data. The data's keys are stored in alphabetical order.
    pub fn append(&self, events: Vec<(&'static str, Value)>, at: UnixTime) {
        self.history.record(events.into_iter().map(|(kind, data)| {
            debug_assert!(EVENT_TYPES.contains(&kind), "{kind} is not an event type");
            let data = serde_json::value::to_raw_value(&data).expect("a JSON value always serializes");
            Event { start: self.start.clone(), kind: kind.to_owned(), at, data }
        }));
    }

    /// Returns a watch on the sequence number of the latest event.
    pub fn newest(&self) -> watch::Receiver<u64> {
        self.history.newest()
    }

    /// Returns the time of the latest event that may reflect a changed record, ignoring path, uplink and problem events.
    pub(crate) fn last_change_at(&self) -> Option<UnixTime> {
        let is_observation =
            |kind: &str| ["path.", "uplink.", "problem."].iter().any(|family| kind.starts_with(family));
        self.history.kept().iter().rfind(|event| !is_observation(&event.entry.kind)).map(|event| event.entry.at)
    }

    pub fn after(&self, number: u64) -> Vec<Arc<Numbered<Event>>> {
        self.history.after(number)
    }

    /// Returns the sequence number after which to resume sending events to a subscriber that reconnects. The last event
    /// that the subscriber received had the sequence number `number`, and was recorded by the agent run `start`.
    /// Returns `None` if events that the subscriber missed are no longer kept.
    pub fn place_of(&self, start: &str, number: u64) -> Option<u64> {
        let kept = self.history.kept();
        let newest = *self.history.newest().borrow();
        if start == self.start {
            let is_torn = kept.front().is_some_and(|first| first.number > number + 1);
            return (number <= newest && !is_torn).then_some(number);
        }
        let mut of_start = kept.iter().filter(|event| event.entry.start == start).map(|event| event.number);
        let first = of_start.next().filter(|first| *first <= number.saturating_add(1))?;
        // The subscriber may have received events of that run which this agent lost in a power failure.
        Some(of_start.take_while(|of| *of <= number).last().unwrap_or(first.min(number)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn log(directory: &Path, start: &str, count: usize) -> EventLog {
        let log = EventLog::open(directory, start);
        log.append((0..count).map(|n| ("peer.added", json!({ "n": n }))).collect(), UnixTime::from_secs(1));
        log
    }

    #[test]
    fn a_subscriber_resumes_at_its_last_event_of_this_run_or_an_earlier_one() {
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
            // Four events of run "b" were lost in a power failure, so everything after that run is new to the
            // subscriber.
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
    fn a_subscriber_cannot_resume_once_the_events_it_missed_are_dropped() {
        let directory = tempfile::tempdir().unwrap();
        log(directory.path(), "a", 3);
        let log = log(directory.path(), "b", 9_999);
        for (start, number, place) in [("a", 1, None), ("a", 2, Some(2)), ("a", 3, Some(3)), ("b", 4, Some(4))] {
            assert_eq!(log.place_of(start, number), place, "{start}-{number}");
        }
    }
}
