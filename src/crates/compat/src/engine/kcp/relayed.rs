//! Queues the datagrams that this host relays, so that its members share the socket fairly.

use arctic_core::model::PeerId;
use std::{
    collections::{BTreeMap, VecDeque},
    ops::Bound::{Excluded, Unbounded},
};

/// The most datagrams that wait. Further ones are dropped, as a router would drop them.
const WAITING_MAX: usize = 4096;

pub(super) struct Relayed<T> {
    /// The waiting datagrams by sender. No queue is empty.
    queues: BTreeMap<PeerId, VecDeque<T>>,
    waiting: usize,
    last_served: Option<PeerId>,
}

impl<T> Relayed<T> {
    pub fn new() -> Self {
        Self { queues: BTreeMap::new(), waiting: 0, last_served: None }
    }

    /// Queues a datagram, unless its sender already holds as many places as are free.
    pub fn push(&mut self, sender: PeerId, datagram: T) {
        if self.queues.get(&sender).map_or(0, VecDeque::len) < WAITING_MAX - self.waiting {
            self.queues.entry(sender).or_default().push_back(datagram);
            self.waiting += 1;
        }
    }

    /// Moves up to `most` datagrams of the member whose turn it is to `out`.
    pub fn take_turn(&mut self, most: usize, out: &mut VecDeque<T>) {
        let later = self.queues.range((self.last_served.map_or(Unbounded, Excluded), Unbounded));
        self.last_served = later.chain(&self.queues).next().map(|(sender, _)| *sender);
        let Some((sender, mut queue)) = self.last_served.and_then(|next| self.queues.remove_entry(&next)) else {
            return;
        };
        let count = most.min(queue.len());
        out.extend(queue.drain(..count));
        self.waiting -= count;
        if !queue.is_empty() {
            self.queues.insert(sender, queue);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_flood_from_one_member_neither_displaces_nor_delays_the_datagrams_of_another() {
        let ([flooding, quiet], mut relayed) = ([1, 2].map(|n| PeerId::from_bytes([n; 16])), Relayed::new());
        for _ in 0..10 {
            (0..WAITING_MAX).for_each(|_| relayed.push(flooding, flooding));
            (0..20).for_each(|_| relayed.push(quiet, quiet));
            let mut sent = VecDeque::new();
            (0..2).for_each(|_| relayed.take_turn(20, &mut sent));
            assert_eq!(sent, [[flooding; 20], [quiet; 20]].concat());
            assert!(relayed.waiting <= WAITING_MAX / 2);
        }
    }
}
