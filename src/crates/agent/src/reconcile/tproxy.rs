//! `tproxy`: what the TCP engine reads.

use arctic_core::routing::Forwarding;
use arctic_host::kernel::Intercept;
use std::sync::Arc;
use tokio::sync::watch;

/// Whether the engines run.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub enum EngineState {
    /// They are not to run yet: the host belongs to no cluster.
    #[default]
    Off,
    /// They do not start, and why.
    Failed(String),
    /// They run and listen there.
    Ready(Intercept),
}

impl EngineState {
    /// Where captured connections go; nowhere unless the engines run.
    pub fn intercept(&self) -> Intercept {
        match self {
            Self::Ready(intercept) => *intercept,
            Self::Off | Self::Failed(_) => Intercept::default(),
        }
    }
}

/// The snapshot that the engines watch. It outlives the reconcilers where the engines do.
pub type Publisher = Arc<watch::Sender<Arc<Forwarding>>>;

/// How many services a publication concerned, for the log.
#[derive(Debug, Clone, Copy)]
pub(super) struct Published {
    pub added: usize,
    pub changed: usize,
    pub removed: usize,
}

/// Gives the engines a new snapshot, if it differs in more than its revision.
pub(super) fn publish(engines: &Publisher, new: &Forwarding) -> Option<Published> {
    let old = engines.borrow().clone();
    let mut next = new.clone();
    next.revision = old.revision;
    if next == *old {
        return None;
    }
    next.revision = new.revision;
    engines.send_replace(Arc::new(next));
    let added = new.services.keys().filter(|id| !old.services.contains_key(id)).count();
    let removed = old.services.keys().filter(|id| !new.services.contains_key(id)).count();
    let changed = new.services.iter().filter(|(id, now)| old.services.get(id).is_some_and(|before| before != *now));
    Some(Published { added, changed: changed.count(), removed })
}
