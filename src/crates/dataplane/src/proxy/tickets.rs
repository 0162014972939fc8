//! The stream tickets that a target peer has seen, by which it opens only the first copy of a stream.
//!
//! A source peer's process counts its tickets up from a random number, so the upper half of a ticket names a *series*.
//! To bound its memory, the target peer forgets the oldest tickets of a series, and from then on refuses all tickets
//! that are as old. Forgetting can thus reset a very late stream, but does not open one twice.

use arctic_core::model::PeerId;
use std::collections::{BTreeMap, BTreeSet};

/// The number of tickets that are remembered for all peers together.
const TICKETS_MAX: usize = 131_072;
/// The number of series that are remembered for one peer. It has several only while its old processes drain.
const SERIES_MAX: usize = 64;

#[derive(Default)]
struct Series {
    id: u32,
    forgotten_up_to: Option<u32>,
    seen: BTreeSet<u32>,
}

#[derive(Default)]
pub(super) struct SeenTickets {
    /// The series of each peer, with the most recently used one last.
    peers: BTreeMap<PeerId, Vec<Series>>,
    count: usize,
}

impl SeenTickets {
    /// Records a ticket, and returns whether it is certainly new.
    pub(crate) fn insert(&mut self, peer: PeerId, ticket: u64) -> bool {
        let (id, number, all) = ((ticket >> 32) as u32, ticket as u32, self.peers.entry(peer).or_default());
        let known = all.iter().rposition(|series| series.id == id);
        let mut series = known.map_or_else(|| Series { id, ..Series::default() }, |at| all.remove(at));
        let is_new = Some(number) > series.forgotten_up_to && series.seen.insert(number);
        all.push(series);
        self.count += usize::from(is_new);
        if all.len() > SERIES_MAX {
            self.count -= all.remove(0).seen.len();
        }
        if self.count > TICKETS_MAX {
            self.forget();
        }
        is_new
    }

    /// Forgets half of the tickets of the peer that has the most, so that no peer can displace those of another.
    fn forget(&mut self) {
        let busiest = self.peers.values_mut().max_by_key(|all| all.iter().map(|s| s.seen.len()).sum::<usize>());
        for series in busiest.into_iter().flatten() {
            let half = series.seen.len().div_ceil(2);
            (0..half).for_each(|_| series.forgotten_up_to = series.seen.pop_first());
            self.count -= half;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_flood_of_streams_makes_no_ticket_new_again_and_affects_no_other_peer() {
        let ([quiet, busy], mut seen) = ([1, 2].map(|n| PeerId::from_bytes([n; 16])), SeenTickets::default());
        assert!(seen.insert(quiet, 7));
        let flood = || 0..TICKETS_MAX as u64 + 10;
        assert!(flood().all(|ticket| seen.insert(busy, ticket)));
        assert!(seen.count <= TICKETS_MAX);
        assert!(!flood().any(|ticket| seen.insert(busy, ticket)));
        assert!(!seen.insert(quiet, 7) && seen.insert(quiet, 6));
        assert!((1..1000).all(|process| seen.insert(busy, process << 32)));
        assert_eq!(seen.count, 2 + SERIES_MAX);
    }
}
