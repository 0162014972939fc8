//! Outgoing datagrams, batched for UDP GSO. Consecutive datagrams with the same size and the same envelope share
//! one buffer.

use super::paths::Path;
use arctic_transport::{Way, iptun::packet::Ecn};

/// The maximum size of one GSO batch in bytes.
const BATCH_MAX_BYTES: usize = 65_000;

/// What the outer IP and UDP headers of a datagram say.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Envelope {
    pub path: Path,
    pub ecn: Ecn,
    /// Whether the datagram may be fragmented, which is false only for MTU probes.
    pub may_fragment: bool,
}

impl From<Path> for Envelope {
    fn from(path: Path) -> Self {
        Self { path, ecn: Ecn::NotCapable, may_fragment: true }
    }
}

#[derive(Default)]
pub struct Outbox {
    bytes: Vec<u8>,
    trains: Vec<Batch>,
}

struct Batch {
    envelope: Envelope,
    /// The size of each datagram in bytes. The last datagram may be shorter.
    size: usize,
    start: usize,
    end: usize,
    is_closed: bool,
}

impl Outbox {
    /// Queues the datagram that `write` appends, if any. A datagram of more than `unfragmented_max` bytes is sent
    /// alone, because the kernel rejects a GSO batch whose datagrams need fragmentation.
    pub(super) fn push<T>(
        &mut self,
        envelope: Envelope,
        unfragmented_max: usize,
        write: impl FnOnce(&mut Vec<u8>) -> T,
    ) -> T {
        let start = self.bytes.len();
        let written = write(&mut self.bytes);
        let (end, size) = (self.bytes.len(), self.bytes.len() - start);
        match self.trains.last_mut() {
            _ if size == 0 => {}
            Some(last)
                if !last.is_closed
                    && last.envelope == envelope
                    && size <= last.size
                    && end - last.start <= BATCH_MAX_BYTES =>
            {
                (last.end, last.is_closed) = (end, size < last.size);
            }
            _ => self.trains.push(Batch {
                envelope,
                size,
                start,
                end,
                is_closed: size > unfragmented_max || !envelope.may_fragment,
            }),
        }
        written
    }

    pub(super) fn push_alone(&mut self, path: Path, datagram: &[u8]) {
        self.trains.last_mut().into_iter().for_each(|last| last.is_closed = true);
        self.push(path.into(), 0, |out| out.extend_from_slice(datagram));
    }

    /// Returns the envelope, bytes and segment size of each GSO batch. A batch has at most `count` datagrams.
    pub fn batches(&self, count: usize) -> impl Iterator<Item = (Envelope, &[u8], usize)> {
        self.trains.iter().flat_map(move |&Batch { envelope, size, start, end, .. }| {
            self.bytes[start..end].chunks(size * count.max(1)).map(move |bytes| (envelope, bytes, size))
        })
    }

    /// Returns [`Self::batches`] with only the addresses of each envelope.
    pub fn trains(&self, count: usize) -> impl Iterator<Item = (Way, &[u8], usize)> {
        self.batches(count).map(|(envelope, bytes, size)| (envelope.path.way, bytes, size))
    }

    pub fn datagrams(&self) -> impl Iterator<Item = (Way, &[u8])> {
        self.trains(1).map(|(way, datagram, _)| (way, datagram))
    }

    /// Removes all datagrams but keeps the allocated memory.
    pub fn clear(&mut self) {
        self.bytes.clear();
        self.trains.clear();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn trains(datagrams: &[(u16, usize)], count: usize) -> Vec<(usize, usize)> {
        let mut outbox = Outbox::default();
        for (port, size) in datagrams {
            outbox.push(Path::main(Way::to(([192, 0, 2, 1], *port).into())).into(), 1452, |out| {
                out.extend(vec![7; *size])
            });
        }
        let sizes: Vec<_> = outbox.datagrams().map(|(way, datagram)| (way.remote.port(), datagram.len())).collect();
        assert_eq!(sizes, datagrams, "batching must not change any datagram");
        outbox.trains(count).map(|(_, bytes, size)| (bytes.len(), size)).collect()
    }

    #[test]
    fn a_batch_has_one_path_and_one_size_except_for_a_shorter_last_datagram() {
        assert_eq!(trains(&[(1, 100), (1, 100), (1, 60), (1, 60)], 64), [(260, 100), (60, 60)]);
        assert_eq!(trains(&[(1, 100), (2, 100), (2, 101)], 64), [(100, 100), (100, 100), (101, 101)]);
    }

    #[test]
    fn a_batch_stays_within_the_kernels_gso_limits() {
        assert_eq!(trains(&[(1, 100); 5], 2), [(200, 100), (200, 100), (100, 100)]);
        assert_eq!(trains(&[(1, 1300); 51], 64), [(65_000, 1300), (1300, 1300)]);
        assert_eq!(trains(&[(1, 1453), (1, 1453), (1, 9)], 64), [(1453, 1453), (1453, 1453), (9, 9)]);
    }
}
