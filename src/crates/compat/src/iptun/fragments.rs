//! Carries a packet that exceeds the path MTU as two messages. IP fragments of the outer datagram would not do, because
//! many firewalls drop them, and the kernel cannot size them for a path that drops ICMP errors.

use super::control::Control;
use arctic_core::model::Mono;
use std::{collections::VecDeque, time::Duration};

/// The number of halves that may wait for their other half. The two are sent together, so a half waits only if the
/// other one is reordered or lost.
const WAITING_MAX: usize = 64;
const WAITING_TIMEOUT: Duration = Duration::from_secs(2);

struct Half {
    id: u32,
    is_second: bool,
    bytes: Vec<u8>,
    since: Mono,
}

pub(super) struct Fragments {
    next_id: u32,
    waiting: VecDeque<Half>,
}

impl Fragments {
    /// `first_id` should be random, so that a peer does not join halves from before and after a restart.
    pub fn new(first_id: u32) -> Self {
        Self { next_id: first_id, waiting: VecDeque::new() }
    }

    pub fn split(&mut self, packet: &[u8]) -> [Vec<u8>; 2] {
        let id = self.next_id;
        self.next_id = id.wrapping_add(1);
        let (first, second) = packet.split_at(packet.len().div_ceil(2));
        [(false, first), (true, second)].map(|(is_second, bytes)| Control::Fragment { id, is_second, bytes }.encode())
    }

    /// Takes one half of a packet, and returns the packet if the other half has arrived.
    pub fn join(&mut self, now: Mono, id: u32, is_second: bool, bytes: &[u8]) -> Option<Vec<u8>> {
        let other = self.waiting.iter().rposition(|half| half.id == id && half.is_second != is_second);
        if let Some(other) = other.and_then(|at| self.waiting.remove(at)) {
            return Some(if is_second { [&other.bytes, bytes] } else { [bytes, &other.bytes] }.concat());
        }
        if self.waiting.len() >= WAITING_MAX {
            self.waiting.pop_front();
        }
        self.waiting.push_back(Half { id, is_second, bytes: bytes.to_vec(), since: now });
        None
    }

    pub fn expire(&mut self, now: Mono) {
        self.waiting.retain(|half| now - half.since < WAITING_TIMEOUT);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn halves_are_joined_in_any_order_and_wait_within_bounds() {
        let (mut fragments, now) = (Fragments::new(0), Mono::default());
        assert_eq!(fragments.join(now, 1, true, b"cd"), None);
        assert_eq!(fragments.join(now, 2, false, b"ef"), None);
        assert_eq!(fragments.join(now, 1, false, b"ab").unwrap(), b"abcd");
        assert_eq!(fragments.join(now, 2, true, b"g").unwrap(), b"efg");
        (0..1000).for_each(|id| assert_eq!(fragments.join(now, id, false, b"x"), None));
        assert_eq!(fragments.waiting.len(), WAITING_MAX);
        fragments.expire(now + WAITING_TIMEOUT);
        assert_eq!(fragments.join(now, 999, true, b"y"), None);
    }
}
