//! The new process of a reload, which takes over from the old process. Afterwards it tells every old process that is
//! still draining about changes to the trusted peers and the services.

use super::{
    client::Other,
    messages::{Request, Trusted},
};
use arctic_host::env::ReachRetired;
use arctic_reconcile::Publisher;
use std::{
    io,
    sync::{Arc, OnceLock},
};

/// The state of a reload in the new process, from when the old process has released its resources until the new API
/// responds.
pub struct NewProcess {
    predecessor: Other,
    /// The process IDs of the old agent processes that are still draining after a reload and whose engines can be
    /// reached. The most recently replaced process comes first.
    pub(super) retired: Vec<u32>,
}

impl NewProcess {
    /// Asks the old agent process `predecessor`, whose process ID is `pid`, to hand over for a reload. Returns once
    /// this process can start its `Node`.
    pub async fn take_over(mut predecessor: Other, pid: u32) -> io::Result<Self> {
        let earlier = predecessor.state().await?.retired_before;
        predecessor.ask::<()>(&Request::WillReach).await?;
        predecessor.retire().await?;
        let retired = [vec![pid], earlier].concat();
        Ok(Self { predecessor, retired })
    }

    /// Tells the old process of a reload that the new process is serving, and starts to keep all draining processes
    /// informed of the trusted peers and the services.
    pub(super) async fn complete(mut self, forwarding: &Publisher) {
        if let Err(e) = self.predecessor.ask::<()>(&Request::Serves).await {
            tracing::warn!(error = %e, "the previous agent process did not confirm the reload; if it has exited, its connections were lost");
        }
        let earlier = self.retired.iter().skip(1).filter_map(|pid| Other::reach(*pid).ok());
        for process in std::iter::once(self.predecessor).chain(earlier) {
            tokio::spawn(send_trust(process, forwarding.clone()));
        }
    }
}

/// Sends the trusted peers, the services and their limits to a draining process whenever they change, until that
/// process exits.
pub(crate) async fn send_trust(mut process: Other, forwarding: Publisher) {
    let mut forwarding = forwarding.subscribe();
    let mut sent = None;
    loop {
        let current = Trusted::of(&forwarding.borrow_and_update());
        // The forwarding table is empty before the first pass of the reconcilers. Sending it would make the draining
        // process end every connection.
        if (sent.is_some() || !current.peers.is_empty()) && sent.as_ref() != Some(&current) {
            if process.send(&Request::Trusts(current.clone())).await.is_err() {
                return;
            }
            sent = Some(current);
        }
        if forwarding.changed().await.is_err() {
            return;
        }
    }
}

/// The old agent processes that were draining when this process started. There are none unless it was started by a
/// reload.
#[derive(Default)]
pub struct Predecessors(OnceLock<Vec<u32>>);

impl Predecessors {
    pub(super) fn set(&self, pids: &[u32]) {
        self.0.get_or_init(|| pids.to_vec());
    }

    pub fn exist(&self) -> bool {
        self.pids().next().is_some()
    }

    fn pids(&self) -> impl Iterator<Item = u32> {
        self.0.get().into_iter().flatten().copied()
    }

    pub(crate) fn still_running(&self) -> Vec<u32> {
        self.pids().filter(|pid| Other::reach(*pid).is_ok()).collect()
    }

    /// Waits until all old agent processes that are draining after a reload have exited. A stopping agent waits for
    /// them because they need its kernel rules to flush their remaining data.
    pub async fn exited(&self) {
        for process in self.pids().filter_map(|pid| Other::reach(pid).ok()) {
            process.exited().await;
        }
    }

    /// Returns the function with which this process's engines connect to the engines of the draining processes.
    pub fn engines(&self) -> ReachRetired {
        let pids: Vec<u32> = self.pids().collect();
        Arc::new(move || pids.iter().filter_map(|pid| Other::reach_engines(*pid).ok()).collect())
    }
}
