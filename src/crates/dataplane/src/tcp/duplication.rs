//! Sends small segments of the `tcp` transport twice on lossy paths (dataplane.md §2). A lost request or response
//! otherwise costs its flow at least two RTTs, because no later segment reveals the loss.

use super::pacing::PATH_MIN;
use arctic_core::{
    model::{PeerId, lock},
    routing::Forwarding,
};
use arctic_linux::{Duplicator, sockets::DataSegments};
use std::{
    collections::BTreeMap,
    sync::{Mutex, MutexGuard},
    time::Duration,
};
use tokio::{net::TcpStream, time::Instant};

/// The fewest lost TCP segments for which a path counts as lossy, so that small segments are sent twice. A single loss
/// may be chance.
const LOST_MIN: u64 = 2;
/// A path counts as lossy only if at least one in this many sent TCP segments was lost.
const LOST_PART: u64 = 500;
/// The fewest TCP segments that a stream must have received before its share of out-of-order segments is used to decide
/// whether the path is lossy.
const READ_MIN: u32 = 1000;
/// A receiver treats a path as lossy if at least one in this many TCP segments arrived out of order. One loss puts a
/// whole RTT of segments out of order, so one in two means a loss in every second RTT.
const READ_EARLY_PART: u32 = 2;
/// The number of TCP segments sent to a peer after which the loss statistics of its path are reset, so that old traffic
/// does not hide new loss.
const COUNTED_MAX: u64 = 5000;
/// How long a path counts as lossy, so that small TCP segments are sent twice. Duplication hides losses, so it is
/// switched off after this time to measure again.
const LOSES_FOR: Duration = Duration::from_secs(600);

#[derive(Default)]
struct PathLoss {
    sent: u64,
    lost: u64,
    loses_until: Option<Instant>,
}

impl PathLoss {
    fn count(&mut self, now: Instant, segments: &DataSegments) {
        let DataSegments { shortest, sent, sent_again, arrived_twice, received, received_early } = *segments;
        if shortest < PATH_MIN {
            return;
        }
        // Do not count spurious retransmissions, whose originals were only acknowledged late.
        let lost = sent_again.saturating_sub(arrived_twice);
        (self.sent, self.lost) = (self.sent + u64::from(sent), self.lost + u64::from(lost));
        let loses = (self.lost >= LOST_MIN && self.lost * LOST_PART >= self.sent)
            || (received >= READ_MIN && received_early >= received / READ_EARLY_PART);
        if loses {
            self.loses_until = Some(now + LOSES_FOR);
        }
        if loses || self.sent >= COUNTED_MAX {
            (self.sent, self.lost) = (0, 0);
        }
    }

    fn loses(&self, now: Instant) -> bool {
        self.loses_until.is_some_and(|until| now < until)
    }
}

pub(crate) struct Duplication {
    /// The kernel facility that duplicates segments, or `None` without privileges or kernel support.
    repeater: Option<Duplicator>,
    paths: Mutex<BTreeMap<PeerId, PathLoss>>,
}

impl Duplication {
    pub fn new(repeater: Option<Duplicator>) -> Self {
        Self { repeater, paths: Mutex::default() }
    }

    /// Drops the loss history of removed peers.
    pub fn prune(&self, forwarding: &Forwarding) {
        self.lock().retain(|peer, _| forwarding.peers.contains_key(peer));
    }

    /// Duplicates the small segments of the connection if the path to the peer loses packets, and otherwise stops doing so.
    pub fn apply(&self, peer: PeerId, tcp: &TcpStream) {
        let Some(repeater) = &self.repeater else { return };
        let loses = self.lock().get(&peer).is_some_and(|path| path.loses(Instant::now()));
        if let Err(e) = repeater.set(tcp, loses) {
            tracing::debug!("cannot configure duplication of small TCP segments on a connection: {e}");
        }
    }

    /// Adds the TCP segment counts of a finished stream to the loss statistics of its path.
    pub fn record(&self, peer: PeerId, segments: &DataSegments) {
        self.lock().entry(peer).or_default().count(Instant::now(), segments);
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<PeerId, PathLoss>> {
        lock(&self.paths)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn far() -> DataSegments {
        DataSegments { shortest: Duration::from_millis(10), ..DataSegments::default() }
    }

    #[test]
    fn spurious_retransmissions_and_short_paths_do_not_count_as_lossy() {
        let loses = |segments: DataSegments| {
            let (start, mut path) = (Instant::now(), PathLoss::default());
            path.count(start, &DataSegments { sent: 100, sent_again: 10, ..segments });
            path.loses(start)
        };
        assert!(loses(far()));
        assert!(!loses(DataSegments { arrived_twice: 9, ..far() }));
        assert!(!loses(DataSegments { shortest: Duration::from_millis(9), ..far() }));
    }

    #[test]
    fn a_path_counts_as_lossy_for_a_while_after_several_losses() {
        let (start, mut path) = (Instant::now(), PathLoss::default());
        let sent = |sent, sent_again| DataSegments { sent, sent_again, ..far() };
        path.count(start, &sent(2000, 1));
        path.count(start, &sent(2000, 2));
        assert!(!path.loses(start), "3 of 4,000");
        path.count(start, &sent(1000, 0));
        path.count(start, &sent(60, 1));
        assert!(!path.loses(start), "a single loss may be chance");
        path.count(start, &sent(60, 1));
        assert!(path.loses(start));
        assert!(path.loses(start + LOSES_FOR / 2) && !path.loses(start + LOSES_FOR));
    }

    #[test]
    fn a_receiver_detects_loss_from_out_of_order_segments() {
        let loses = |received, received_early| {
            let (start, mut path) = (Instant::now(), PathLoss::default());
            path.count(start, &DataSegments { sent: 3, received, received_early, ..far() });
            path.loses(start)
        };
        assert!(loses(60_000, 55_000));
        assert!(!loses(60_000, 1600), "only one segment was lost");
        assert!(!loses(40, 30), "too few segments to tell");
    }
}
