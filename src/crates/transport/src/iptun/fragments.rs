//! Tells which kind of flow an IP fragment belongs to.
//!
//! Two hosts may send requests to each other, and only the first fragment of a datagram has the ports that show which it
//! is. The other fragments share its IP identification, and may overtake it.

use super::packet::DatagramId;
use arctic_core::model::Mono;
use std::{collections::VecDeque, time::Duration};

/// How far apart the fragments of a datagram may arrive. It is short, because a host uses its identifications again.
const LIFETIME: Duration = Duration::from_secs(2);
/// The most datagrams that are remembered for one peer, and the most fragments that wait.
const DATAGRAMS_MAX: usize = 1024;
const HELD_MAX: usize = 256;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Kind {
    /// A reply to a local client.
    Reply,
    /// The flow of a remote client that gets an alias.
    Translated,
    /// The flow of a remote client that keeps its address.
    Kept,
}

/// The kinds of recent first fragments, and the later fragments that await their first. Both queues are oldest first.
#[derive(Default)]
pub(super) struct Fragments {
    kinds: VecDeque<(Mono, DatagramId, Kind)>,
    held: VecDeque<(Mono, DatagramId, Vec<u8>)>,
}

impl Fragments {
    /// Records a first fragment, and returns the fragments that have waited for it.
    pub(crate) fn on_first(&mut self, now: Mono, id: DatagramId, kind: Kind) -> Vec<Vec<u8>> {
        self.expire(now);
        self.kinds.push_back((now, id, kind));
        let mut freed = vec![];
        self.held.retain_mut(|(_, of, fragment)| {
            freed.extend((*of == id).then(|| std::mem::take(fragment)));
            *of != id
        });
        freed
    }

    /// Returns the kind of a later fragment, or holds it if its first fragment has not arrived.
    pub(crate) fn on_later(&mut self, now: Mono, id: DatagramId, fragment: &[u8]) -> Option<Kind> {
        self.expire(now);
        let kind = self.kinds.iter().rfind(|(_, of, _)| *of == id).map(|(.., kind)| *kind);
        if kind.is_none() {
            self.held.push_back((now, id, fragment.to_vec()));
        }
        kind
    }

    fn expire(&mut self, now: Mono) {
        fn trim<T>(queue: &mut VecDeque<(Mono, DatagramId, T)>, now: Mono, most: usize) {
            let expired = queue.partition_point(|(at, ..)| now - *at >= LIFETIME);
            queue.drain(..expired.max(queue.len().saturating_sub(most - 1)));
        }
        trim(&mut self.kinds, now, DATAGRAMS_MAX);
        trim(&mut self.held, now, HELD_MAX);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::iptun::packet::Header;
    use arctic_testing::packets::{ip, packet};

    #[test]
    fn verdicts_and_waiting_fragments_are_bounded_in_number_and_in_time() {
        let (mut fragments, now) = (Fragments::default(), Mono::default());
        let id = |n| (n, ip("10.0.0.1"), ip("10.0.0.2"));
        for n in 0..2000 {
            fragments.on_first(now, id(2 * n), Kind::Reply);
            fragments.on_later(now, id(2 * n + 1), b"x");
        }
        assert!(fragments.kinds.len() <= DATAGRAMS_MAX && fragments.held.len() <= HELD_MAX);
        assert_eq!(fragments.on_first(now, id(3999), Kind::Translated), [b"x"]);
        assert!(fragments.on_first(now + LIFETIME, id(3997), Kind::Translated).is_empty());
        assert_eq!(fragments.on_later(now + LIFETIME, id(3998), b"x"), None);
    }

    #[test]
    fn an_ipv6_identification_is_found_between_other_extension_headers() {
        let headers = [[44, 0, 1, 4, 0, 0, 0, 0], [60, 0, 0, 1, 1, 2, 3, 4], [17, 0, 1, 4, 0, 0, 0, 0], [7; 8]];
        let first = packet(0, ip("fd01::2"), ip("fd09::2"), &headers.concat());
        assert_eq!(Header::parse(&first).unwrap().identification(&first), Some(0x0102_0304));
    }
}
