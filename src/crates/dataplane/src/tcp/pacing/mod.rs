//! Bulk flows of `tcp` to one peer are paced together, so that the queue in front of the link stays short (dataplane.md §2).
//! Each by itself, flows under BBR find the link's whole rate, and several keep a round trip of packets waiting: whoever asks
//! something beside them waits for it twice as long. Beside others who yield to loss they take nearly all of the link, for BBR
//! does not yield: there they send by cubic. `path` says how fast they may be, and who is there; `restart` spares them the
//! pauses of BBR.

mod path;
mod restart;
#[cfg(test)]
mod tests;

pub(crate) use restart::Restart;

use arctic_core::{
    model::{PeerId, lock},
    routing::Forwarding,
};
use arctic_linux::sockets::{self, Bbr, Sending};
use path::{Path, STEP_MIN};
use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex},
    time::Duration,
};
use tokio::{net::TcpStream, time::Instant};

/// What a flow sends before it is looked at.
const BULK_BYTES: usize = 256 << 10;
/// On shorter paths hosts take longer than links: what looks like a queue or a loss is a busy host, and no answer waits for long.
pub(super) const PATH_MIN: Duration = Duration::from_millis(10);

#[derive(Default)]
pub(crate) struct Pacing(Mutex<BTreeMap<PeerId, Arc<Mutex<Path>>>>);

impl Pacing {
    /// What is known of removed peers goes.
    pub fn prune(&self, forwarding: &Forwarding) {
        lock(&self.0).retain(|peer, _| forwarding.peers.contains_key(peer));
    }

    /// Begins to pace a stream to or from the peer.
    pub fn begin(&self, peer: PeerId, connection: Arc<TcpStream>, restart: Arc<Mutex<Restart>>) -> Pace {
        let path = lock(&self.0).entry(peer).or_default().clone();
        Pace { connection, restart, path, flow: None, bytes: 0, next_look: None, yields: false }
    }
}

/// A flow on its path.
pub(crate) struct Pace {
    connection: Arc<TcpStream>,
    restart: Arc<Mutex<Restart>>,
    path: Arc<Mutex<Path>>,
    /// Once it is one of those that fill it.
    flow: Option<u64>,
    bytes: usize,
    next_look: Option<Instant>,
    /// It sends as those do who share the link.
    yields: bool,
}

impl Pace {
    /// So many bytes more were read to be sent.
    pub fn sends(&mut self, now: Instant, bytes: usize) {
        self.bytes = self.bytes.saturating_add(bytes);
        if self.bytes < BULK_BYTES || self.next_look.is_some_and(|at| now < at) {
            return;
        }
        // A connection that cannot be asked is about to fail, and the copy loop hears of it.
        let Ok(sending) = Sending::of(&*self.connection) else { return };
        self.next_look = Some(now + sending.shortest.max(STEP_MIN));
        // Before Linux 4.18 nobody tells what arrived.
        if sending.shortest < PATH_MIN || sending.arrived == 0 {
            return;
        }
        let mut path = lock(&self.path);
        let flow = *self.flow.get_or_insert_with(|| path.begin());
        let (rate, yields) = (path.look(now, flow, sending), path.yields_to_loss());
        drop(path);
        self.yield_to_loss(yields);
        let mut restart = lock(&self.restart);
        let is_due = restart.look(now, &sending, Bbr::of(&*self.connection));
        self.bound(rate.map(|rate| rate as u64).into_iter().chain(restart.held()).min());
        if is_due && let Err(e) = sockets::restart_congestion_control(&*self.connection) {
            tracing::debug!("cannot restart congestion control on a connection: {e}");
        }
    }

    fn yield_to_loss(&mut self, yields: bool) {
        if yields == self.yields {
            return;
        }
        if let Err(e) = sockets::yield_to_loss(&*self.connection, yields) {
            tracing::debug!("cannot switch the congestion control of a connection: {e}");
        }
        self.yields = yields;
    }

    fn bound(&self, bytes_per_s: Option<u64>) {
        if let Err(e) = sockets::set_rate_max(&*self.connection, bytes_per_s) {
            tracing::debug!("cannot set the pacing rate of a connection: {e}");
        }
    }
}

impl Drop for Pace {
    fn drop(&mut self) {
        if let Some(flow) = self.flow {
            lock(&self.path).end(flow);
            self.bound(None);
            self.yield_to_loss(false);
        }
    }
}
