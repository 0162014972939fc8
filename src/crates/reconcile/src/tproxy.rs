//! The `tproxy` reconciler, which publishes the configuration that the TCP engine reads.

use arctic_core::routing::Forwarding;
use arctic_host::kernel::Intercept;
use std::sync::Arc;
use tokio::sync::watch;

/// Whether the data plane engines are running.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub enum EngineState {
    /// The engines should not run yet, because the host is not in a cluster.
    #[default]
    Off,
    /// The engines failed to start, for the given reason.
    Failed(String),
    /// The engines are running and listen on the given addresses.
    Ready(Intercept),
}

impl EngineState {
    /// Returns the addresses to which captured connections are redirected. There are none unless the engines are
    /// running.
    pub fn intercept(&self) -> Intercept {
        match self {
            Self::Ready(intercept) => *intercept,
            Self::Off | Self::Failed(_) => Intercept::default(),
        }
    }
}

/// The sender through which the reconcilers publish the engines' configuration. It is shared, so that the channel stays
/// open if the engines keep running after the reconcilers have stopped.
pub type Publisher = Arc<watch::Sender<Arc<Forwarding>>>;

/// The numbers of services that a new engine configuration added, changed and removed, for the log.
#[derive(Debug, Clone, Copy)]
pub(super) struct Published {
    pub added: usize,
    pub changed: usize,
    pub removed: usize,
}

/// Publishes a new configuration snapshot to the engines, unless it differs from the previous one only in its revision
/// number.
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
