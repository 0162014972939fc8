//! Counts how much network traffic is exchanged with each peer, across all sockets and engines of an agent.

use arctic_core::model::{UsageByPeer, lock};
use std::{
    collections::BTreeMap,
    sync::{
        Arc, Mutex,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
};
use tokio::sync::watch;

/// A callback that adds a socket's or an engine's traffic since its last call to the given totals.
type Collect = Box<dyn FnMut(&mut UsageByPeer) + Send>;
/// The callback of one socket or engine. It becomes `None` when its [`UsageSource`] is dropped.
type Source = Mutex<Option<Collect>>;

#[derive(Default)]
pub struct UsageMeter {
    untaken: Mutex<UsageByPeer>,
    sources: Mutex<BTreeMap<u64, Arc<Source>>>,
    next_id: AtomicU64,
    has_had_source: watch::Sender<bool>,
}

/// Keeps a source registered with a [`UsageMeter`]. Dropping it collects from the source one last time.
pub struct UsageSource {
    meter: Arc<UsageMeter>,
    id: u64,
}

impl UsageMeter {
    pub fn add(&self, used: UsageByPeer) {
        let mut untaken = lock(&self.untaken);
        used.into_iter().for_each(|(peer, usage)| *untaken.entry(peer).or_default() += usage);
    }

    /// Registers a source that keeps its own counts. `collect` is never called after the result has been dropped.
    pub fn register(self: &Arc<Self>, collect: impl FnMut(&mut UsageByPeer) + Send + 'static) -> UsageSource {
        let id = self.next_id.fetch_add(1, Relaxed);
        lock(&self.sources).insert(id, Arc::new(Mutex::new(Some(Box::new(collect)))));
        self.has_had_source.send_if_modified(|had| !std::mem::replace(had, true));
        UsageSource { meter: self.clone(), id }
    }

    /// Returns the traffic since the last call, and resets the counts. This makes a system call for each TCP connection.
    pub fn take(&self) -> UsageByPeer {
        // Connections must be able to open and close meanwhile, so the list is not kept locked.
        let sources: Vec<_> = lock(&self.sources).values().cloned().collect();
        let mut used = std::mem::take(&mut *lock(&self.untaken));
        for source in sources {
            lock(&source).iter_mut().for_each(|collect| collect(&mut used));
        }
        used
    }

    /// Waits until the first source has been registered. Before that, there is no traffic to measure.
    pub async fn first_source(&self) {
        let _ = self.has_had_source.subscribe().wait_for(|had| *had).await;
    }
}

impl Drop for UsageSource {
    fn drop(&mut self) {
        let source = lock(&self.meter.sources).remove(&self.id);
        if let Some(mut collect) = source.and_then(|source| lock(&source).take()) {
            let mut used = UsageByPeer::new();
            collect(&mut used);
            self.meter.add(used);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use arctic_core::model::PeerId;

    #[test]
    fn a_source_is_read_while_it_lives_and_once_more_at_its_end() {
        let (meter, peer) = (Arc::new(UsageMeter::default()), PeerId::from_bytes([1; 16]));
        let source = meter.register(move |used| used.entry(peer).or_default().bytes_sent += 7);
        assert_eq!(meter.take()[&peer].bytes_sent, 7);
        drop(source);
        assert_eq!(meter.take()[&peer].bytes_sent, 7);
        assert!(meter.take().is_empty());
    }
}
