//! The counters and the log output of a reconciler. Every line has `component=… reconciler=…` both in its message and
//! as fields (operations.md §3).

use super::status::{Reconciler, ReconcilerStatus};
use arctic_core::model::UnixTime;
use std::collections::BTreeMap;

/// Logs one line for a reconciler. The arguments are the level, the reconciler, the text and any further `tracing` fields.
macro_rules! log {
    ($level:ident, $reconciler:expr, $text:expr $(, $($field:tt)+)?) => {{
        let (component, reconciler) = ($reconciler.component(), $reconciler.text());
        tracing::$level!(component, reconciler, $($($field)+,)? "component={component} reconciler={reconciler} {}", $text);
    }};
}
pub(super) use log;

/// Tracks and logs the status of one reconciler. A failure or a skipped object is logged only when its reason changes.
#[derive(Debug)]
pub(crate) struct Report {
    reconciler: Reconciler,
    pub status: ReconcilerStatus,
    skipped: BTreeMap<String, String>,
    degraded: BTreeMap<String, String>,
}

impl Report {
    pub(crate) fn new(reconciler: Reconciler) -> Self {
        Self { reconciler, status: ReconcilerStatus::default(), skipped: BTreeMap::new(), degraded: BTreeMap::new() }
    }

    pub(crate) fn info(&self, text: &str) {
        log!(info, self.reconciler, text);
    }

    pub(crate) fn debug(&self, text: &str) {
        log!(debug, self.reconciler, text);
    }

    pub(crate) fn warn(&self, text: &str) {
        log!(warn, self.reconciler, text);
    }

    /// Counts and logs the repair of kernel state that something else had changed.
    pub(crate) fn repaired(&mut self, text: &str) {
        self.status.drift_repairs += 1;
        let event = "drift.repaired";
        log!(warn, self.reconciler, format_args!("{event}: {text}"), event);
    }

    pub(crate) fn failure(&mut self, reason: &str) {
        if self.status.failure.as_deref() != Some(reason) {
            self.warn(&format!("failed, so the last good state stays in place: {reason}"));
            self.status.failure = Some(reason.to_owned());
        }
    }

    /// Records the outcome of a finished reconciler pass.
    pub(crate) fn passed(&mut self, outcome: Result<(), &str>, at: UnixTime, took_ms: u64) {
        self.status.passes += 1;
        self.status.last_pass_ms = took_ms;
        if let Err(reason) = outcome {
            self.status.failures += 1;
            return self.failure(reason);
        }
        self.status.last_success = Some(at);
        if self.status.failure.take().is_some() {
            self.info("recovered");
        }
    }

    /// Replaces the set of objects that this reconciler skips and the reasons for that, and logs the differences.
    pub(crate) fn skipped(&mut self, now: BTreeMap<String, String>) {
        self.log_changes("skipped", &self.skipped, &now);
        self.skipped = now;
    }

    /// Replaces the set of objects that are applied but do not work as they should, and logs the differences.
    pub(crate) fn degraded(&mut self, now: BTreeMap<String, String>) {
        self.log_changes("degraded", &self.degraded, &now);
        self.degraded = now;
    }

    fn log_changes(&self, state: &str, before: &BTreeMap<String, String>, now: &BTreeMap<String, String>) {
        for (object, reason) in now {
            if before.get(object) != Some(reason) {
                self.warn(&format!("{state} {object}: {reason}"));
            }
        }
        for object in before.keys().filter(|object| !now.contains_key(*object)) {
            self.info(&format!("no longer {state} {object}"));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::{
        io,
        sync::{Arc, Mutex},
    };

    #[derive(Clone, Default)]
    struct Lines(Arc<Mutex<Vec<u8>>>);

    impl io::Write for Lines {
        fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
            self.0.lock().unwrap().extend_from_slice(bytes);
            Ok(bytes.len())
        }
        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }

    // accepts: 001-20, 001-70, 001-73, 002-56
    #[test]
    fn every_line_names_its_reconciler_and_a_repeated_failure_is_logged_once() {
        let lines = Lines::default();
        let writer = lines.clone();
        let subscriber = tracing_subscriber::fmt().with_ansi(false).with_writer(move || writer.clone()).finish();
        tracing::subscriber::with_default(subscriber, || {
            let mut report = Report::new(Reconciler::Firewall);
            report.info("started");
            let (busy, full) = (Err("busy"), Err("full"));
            for outcome in [busy, busy, full, busy, Ok(()), Ok(())] {
                report.passed(outcome, UnixTime::from_ms(0), 1);
            }
            let skipped = |reason: &str| BTreeMap::from([("service x".to_owned(), reason.to_owned())]);
            for reason in ["no transport", "no transport", "no mark"] {
                report.skipped(skipped(reason));
            }
            report.skipped(BTreeMap::new());
            report.repaired("tables are gone");
            Report::new(Reconciler::Tproxy).info("started");
        });
        let text = String::from_utf8(lines.0.lock().unwrap().clone()).unwrap();
        let with = |part: &str| text.lines().filter(|line| line.contains(part)).count();
        assert_eq!(with("component=fwmgr reconciler=firewall "), text.lines().count() - 1, "{text}");
        assert_eq!(with("component=tproxymgr reconciler=tproxy started"), 1);
        assert_eq!((with(": busy"), with(": full"), with("recovered")), (2, 1, 1));
        assert_eq!((with("skipped service x: no transport"), with("skipped service x: no mark")), (1, 1));
        assert_eq!((with("no longer skipped service x"), with("drift.repaired: tables are gone")), (1, 1));
    }
}
