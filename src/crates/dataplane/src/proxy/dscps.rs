//! Remembers the DSCP of a client's SYN until the stream for its connection is opened.

use arctic_core::model::lock;
use std::{collections::BTreeMap, net::SocketAddr, sync::Mutex, time::Duration};
use tokio::time::Instant;

/// The stream is opened for the SYN-ACK, or at the latest for the client's ACK.
const KEPT_FOR: Duration = Duration::from_secs(4);
const KEPT_MAX: usize = 4096;

/// The client and the server of a connection.
type Ends = (SocketAddr, SocketAddr);

#[derive(Default)]
pub(crate) struct Dscps(Mutex<BTreeMap<Ends, (u8, Instant)>>);

impl Dscps {
    pub(super) fn note(&self, ends: Ends, dscp: u8, now: Instant) {
        let mut kept = lock(&self.0);
        if kept.len() >= KEPT_MAX {
            kept.clear();
        }
        kept.insert(ends, (dscp, now));
    }

    pub(super) fn take(&self, ends: Ends, now: Instant) -> u8 {
        lock(&self.0).remove(&ends).filter(|(_, at)| now - *at < KEPT_FOR).map_or(0, |(dscp, _)| dscp)
    }
}
