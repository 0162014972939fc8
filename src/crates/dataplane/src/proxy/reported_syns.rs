//! Remembers what the rules have reported about a client's SYN, until the stream for its connection is opened.

use arctic_core::model::lock;
use std::{collections::BTreeMap, net::SocketAddr, sync::Mutex, time::Duration};
use tokio::time::Instant;

/// The stream is opened for the SYN-ACK, or at the latest for the client's ACK.
const KEPT_FOR: Duration = Duration::from_secs(4);
const KEPT_MAX: usize = 4096;

/// The client and the server of a connection.
type Ends = (SocketAddr, SocketAddr);

#[derive(Debug, Clone, Copy)]
pub(super) struct ReportedSyn {
    pub dscp: u8,
    /// The number of its service in the fwmark.
    pub mark: u32,
    pub at: Instant,
}

#[derive(Default)]
pub(crate) struct ReportedSyns(Mutex<BTreeMap<Ends, ReportedSyn>>);

impl ReportedSyns {
    pub(super) fn note(&self, ends: Ends, syn: ReportedSyn) {
        let mut kept = lock(&self.0);
        if kept.len() >= KEPT_MAX {
            kept.clear();
        }
        kept.insert(ends, syn);
    }

    pub(super) fn mark_of(&self, ends: Ends, now: Instant) -> Option<u32> {
        lock(&self.0).get(&ends).filter(|syn| now - syn.at < KEPT_FOR).map(|syn| syn.mark)
    }

    /// Forgets a SYN, and returns its DSCP.
    pub(super) fn take_dscp(&self, ends: Ends, now: Instant) -> u8 {
        lock(&self.0).remove(&ends).filter(|syn| now - syn.at < KEPT_FOR).map_or(0, |syn| syn.dscp)
    }
}
