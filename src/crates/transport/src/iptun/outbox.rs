//! Datagrams that are to be sent, laid out as the kernel takes them: those of one size and way behind each other.

use crate::Way;

/// Bytes of one train.
const TRAIN_MAX_BYTES: usize = 65_000;

#[derive(Default)]
pub struct Outbox {
    bytes: Vec<u8>,
    trains: Vec<Train>,
}

struct Train {
    way: Way,
    /// Of each datagram; the last one may be shorter.
    size: usize,
    start: usize,
    end: usize,
    is_closed: bool,
}

impl Outbox {
    /// `write` appends one datagram, or nothing. One of more than `uncut_max` bytes goes alone: the kernel takes no train of
    /// datagrams that it has to cut.
    pub(super) fn push<T>(&mut self, way: Way, uncut_max: usize, write: impl FnOnce(&mut Vec<u8>) -> T) -> T {
        let start = self.bytes.len();
        let written = write(&mut self.bytes);
        let (end, size) = (self.bytes.len(), self.bytes.len() - start);
        match self.trains.last_mut() {
            _ if size == 0 => {}
            Some(last)
                if !last.is_closed && last.way == way && size <= last.size && end - last.start <= TRAIN_MAX_BYTES =>
            {
                (last.end, last.is_closed) = (end, size < last.size);
            }
            _ => self.trains.push(Train { way, size, start, end, is_closed: size > uncut_max }),
        }
        written
    }

    pub(super) fn push_alone(&mut self, way: Way, datagram: &[u8]) {
        self.trains.last_mut().into_iter().for_each(|last| last.is_closed = true);
        self.push(way, 0, |out| out.extend_from_slice(datagram));
    }

    /// Of at most `count` datagrams each: their way, their bytes, and the size of one.
    pub fn trains(&self, count: usize) -> impl Iterator<Item = (Way, &[u8], usize)> {
        self.trains.iter().flat_map(move |&Train { way, size, start, end, .. }| {
            self.bytes[start..end].chunks(size * count.max(1)).map(move |bytes| (way, bytes, size))
        })
    }

    pub fn datagrams(&self) -> impl Iterator<Item = (Way, &[u8])> {
        self.trains(1).map(|(way, datagram, _)| (way, datagram))
    }

    /// Keeps its memory.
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
            outbox.push(Way::to(([192, 0, 2, 1], *port).into()), 1452, |out| out.extend(vec![7; *size]));
        }
        let sizes: Vec<_> = outbox.datagrams().map(|(way, datagram)| (way.remote.port(), datagram.len())).collect();
        assert_eq!(sizes, datagrams, "each is as it was");
        outbox.trains(count).map(|(_, bytes, size)| (bytes.len(), size)).collect()
    }

    #[test]
    fn a_train_has_one_way_and_one_size_but_for_a_shorter_last_datagram() {
        assert_eq!(trains(&[(1, 100), (1, 100), (1, 60), (1, 60)], 64), [(260, 100), (60, 60)]);
        assert_eq!(trains(&[(1, 100), (2, 100), (2, 101)], 64), [(100, 100), (100, 100), (101, 101)]);
    }

    #[test]
    fn a_train_is_no_longer_than_the_kernel_takes() {
        assert_eq!(trains(&[(1, 100); 5], 2), [(200, 100), (200, 100), (100, 100)]);
        assert_eq!(trains(&[(1, 1300); 51], 64), [(65_000, 1300), (1300, 1300)]);
        assert_eq!(trains(&[(1, 1453), (1, 1453), (1, 9)], 64), [(1453, 1453), (1453, 1453), (9, 9)]);
    }
}
