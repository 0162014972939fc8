//! Lets the operator interrupt `compose apply` between two steps.

use crate::cli::errors::{CliError, Exit};
use std::sync::{
    Arc,
    atomic::{AtomicU8, Ordering},
};
use tokio::signal::unix::{SignalKind, signal};

/// Records SIGINT and SIGTERM, so that the running steps of a compose plan can finish. A second signal exits the
/// process immediately.
pub(crate) struct Interrupts(Arc<AtomicU8>);

impl Interrupts {
    pub(crate) fn watch() -> Result<Self, CliError> {
        let seen = Arc::new(AtomicU8::new(0));
        for (kind, exit) in [(SignalKind::interrupt(), Exit::Interrupted), (SignalKind::terminate(), Exit::Terminated)]
        {
            let mut signals =
                signal(kind).map_err(|e| CliError::internal(format!("cannot install signal handlers: {e}")))?;
            let seen = Arc::clone(&seen);
            tokio::spawn(async move {
                while signals.recv().await.is_some() {
                    if seen.swap(exit as u8, Ordering::Relaxed) != 0 {
                        std::process::exit(exit as i32);
                    }
                }
            });
        }
        Ok(Self(seen))
    }

    pub(crate) fn seen(&self) -> Option<Exit> {
        match self.0.load(Ordering::Relaxed) {
            0 => None,
            code if code == Exit::Terminated as u8 => Some(Exit::Terminated),
            _ => Some(Exit::Interrupted),
        }
    }
}
