//! On a path that loses packets, small segments of `tcp` leave twice (dataplane.md §2): a request or an answer that got lost
//! costs its flow two round trips at least, for nothing follows that would show the loss.

use super::pacing::PATH_MIN;
use arctic_core::{
    model::{PeerId, lock},
    routing::Forwarding,
};
use arctic_linux::{Repeater, sockets::DataSegments};
use std::{
    collections::BTreeMap,
    sync::{Mutex, MutexGuard},
    time::Duration,
};
use tokio::{net::TcpStream, time::Instant};

/// A path loses packets if it has lost so many since the count began, and this part of all.
const LOST_MIN: u64 = 2;
const LOST_PART: u64 = 500;
/// Who only reads sees it by what comes behind a gap: after a loss all segments of a round trip do. So many segments, of which
/// half came so, are of a path that loses packets in every second round trip.
const READ_MIN: u32 = 1000;
const READ_EARLY_PART: u32 = 2;
/// The count begins anew.
const COUNTED_MAX: u64 = 5000;
/// Repeated segments hide what is lost: it shows again after this time.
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
        // The kernel also sends again what is only acknowledged late.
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
    /// Absent without privileges, and where the kernel cannot.
    repeater: Option<Repeater>,
    paths: Mutex<BTreeMap<PeerId, PathLoss>>,
}

impl Duplication {
    pub fn new(repeater: Option<Repeater>) -> Self {
        Self { repeater, paths: Mutex::default() }
    }

    /// What is known of removed peers goes.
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

    /// Counts the segments of a stream that has ended.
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
    fn a_host_that_answers_late_is_no_path_that_loses() {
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
    fn a_path_loses_packets_for_a_while_after_it_has_lost_some() {
        let (start, mut path) = (Instant::now(), PathLoss::default());
        let sent = |sent, sent_again| DataSegments { sent, sent_again, ..far() };
        path.count(start, &sent(2000, 1));
        path.count(start, &sent(2000, 2));
        assert!(!path.loses(start), "3 of 4,000");
        path.count(start, &sent(1000, 0));
        path.count(start, &sent(60, 1));
        assert!(!path.loses(start), "a single one may be chance");
        path.count(start, &sent(60, 1));
        assert!(path.loses(start));
        assert!(path.loses(start + LOSES_FOR / 2) && !path.loses(start + LOSES_FOR));
    }

    #[test]
    fn a_download_shows_the_loss_too() {
        let loses = |received, received_early| {
            let (start, mut path) = (Instant::now(), PathLoss::default());
            path.count(start, &DataSegments { sent: 3, received, received_early, ..far() });
            path.loses(start)
        };
        assert!(loses(60_000, 55_000));
        assert!(!loses(60_000, 1600), "one was lost");
        assert!(!loses(40, 30), "too few to tell");
    }
}
