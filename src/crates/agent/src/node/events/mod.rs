//! What has happened at this agent: the event log, the audit log, and the observer that finds new events.

pub mod audit;
pub mod history;
pub mod log;
pub mod observe;

use arctic_host::env::Clock;
use log::{EventLog, News};
use std::{path::Path, sync::Arc};
use tokio::sync::Notify;

/// The event log, and the signal that wakes the observer.
pub struct Events {
    clock: Arc<dyn Clock>,
    log: EventLog,
    wake: Notify,
}

impl Events {
    pub fn open(data_dir: &Path, start_id: &str, clock: Arc<dyn Clock>) -> Self {
        Self { clock, log: EventLog::open(data_dir, start_id), wake: Notify::new() }
    }

    /// The log includes the events of earlier starts.
    pub fn log(&self) -> &EventLog {
        &self.log
    }

    pub fn record(&self, news: impl IntoIterator<Item = News>) {
        self.log.record(news, self.clock.unix());
    }

    /// Call this after a change that no watch channel reports, such as a change of a peer's health or of the lock.
    pub fn wake_observer(&self) {
        self.wake.notify_one();
    }
}
