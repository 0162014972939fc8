//! The event log, the audit log, and the observer that detects new events.

pub(crate) mod audit;
pub(crate) mod history;
pub(crate) mod kinds;
pub(crate) mod log;
pub(crate) mod observe;
mod policy;

use arctic_host::env::Clock;
use kinds::NewEvent;
use log::EventLog;
use std::{path::Path, sync::Arc};
use tokio::sync::Notify;

/// The event log, and the signal that wakes the task that detects new events.
pub struct Events {
    clock: Arc<dyn Clock>,
    log: Arc<EventLog>,
    wake: Notify,
}

impl Events {
    pub fn open(data_dir: &Path, start_id: &str, clock: Arc<dyn Clock>) -> Self {
        Self { clock, log: Arc::new(EventLog::open(data_dir, start_id)), wake: Notify::new() }
    }

    /// Returns the event log, which includes the events of earlier runs.
    pub fn log(&self) -> &Arc<EventLog> {
        &self.log
    }

    pub fn record(&self, news: &[NewEvent]) {
        self.log.record(news, self.clock.unix());
    }

    /// Wakes the task that compares the agent's state to detect new events. Call this after a change that no watch
    /// channel reports, such as a change to a peer's health or to the cluster lock.
    pub(crate) fn wake_observer(&self) {
        self.wake.notify_one();
    }
}
