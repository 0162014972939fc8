//! The event log of earlier releases, which takes the data of an event as JSON.

use arctic_agent::node::{self as own, Event, Numbered};
use arctic_core::model::UnixTime;
use serde_json::Value;
use std::{path::Path, sync::Arc};
use tokio::sync::watch;

#[derive(Debug, Clone, PartialEq)]
pub struct NewEvent {
    pub kind: &'static str,
    pub data: Value,
}

impl NewEvent {
    #[inline]
    pub fn new(kind: &'static str, data: Value) -> Self {
        Self { kind, data }
    }
}

#[deprecated(since = "0.2.0", note = "renamed to `NewEvent`")]
pub type News = NewEvent;

pub struct EventLog(pub(super) Arc<own::EventLog>);

impl EventLog {
    #[inline]
    pub fn open(data_dir: &Path, start: &str) -> Self {
        Self(Arc::new(own::EventLog::open(data_dir, start)))
    }
    #[inline]
    pub fn record(&self, news: impl IntoIterator<Item = NewEvent>, at: UnixTime) {
        self.0.append(news.into_iter().map(|event| (event.kind, event.data)).collect(), at);
    }
    #[inline]
    pub fn newest(&self) -> watch::Receiver<u64> {
        self.0.newest()
    }
    #[inline]
    pub fn newest_at(&self) -> Option<UnixTime> {
        self.0.newest_at()
    }
    #[inline]
    pub fn after(&self, number: u64) -> Vec<Arc<Numbered<Event>>> {
        self.0.after(number)
    }
    #[inline]
    pub fn place_of(&self, start: &str, number: u64) -> Option<u64> {
        self.0.place_of(start, number)
    }
}
