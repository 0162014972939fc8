//! Buffers that hold many datagrams, so that none needs an allocation of its own.

use arctic_core::model::lock;
use std::{convert::Infallible, io, sync::Mutex};
use tokio::{
    io::{AsyncWrite, AsyncWriteExt},
    sync::Notify,
};

/// The most bytes that wait for a task. Further datagrams are dropped, as a full socket buffer would drop them.
pub(super) const WAITING_MAX_BYTES: usize = 4 << 20;

/// Datagrams that lie back to back, each with a label.
pub(crate) struct Batch<T> {
    pub(super) bytes: Vec<u8>,
    /// The label and the length of each datagram.
    pub(super) parts: Vec<(T, usize)>,
}

impl<T> Default for Batch<T> {
    fn default() -> Self {
        Self { bytes: vec![], parts: vec![] }
    }
}

impl<T: Copy + PartialEq> Batch<T> {
    pub(crate) fn push(&mut self, label: T, datagram: &[u8]) {
        self.bytes.extend_from_slice(datagram);
        self.parts.push((label, datagram.len()));
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.parts.is_empty()
    }

    pub(crate) fn clear(&mut self) {
        self.bytes.clear();
        self.parts.clear();
    }

    pub(crate) fn iter_mut(&mut self) -> impl Iterator<Item = (T, &mut [u8])> {
        let mut rest = self.bytes.as_mut_slice();
        self.parts.iter().map_while(move |&(label, length)| Some((label, rest.split_off_mut(..length)?)))
    }

    /// Passes each datagram to `keep`, and removes those for which it returns false.
    pub(crate) fn retain(&mut self, mut keep: impl FnMut(T, &mut [u8]) -> bool) {
        let (mut read, mut written) = (0, 0);
        self.parts.retain(|&(label, length)| {
            let place = read..read + length;
            read += length;
            let is_kept = keep(label, &mut self.bytes[place.clone()]);
            if is_kept {
                self.bytes.copy_within(place, written);
                written += length;
            }
            is_kept
        });
        self.bytes.truncate(written);
    }

    /// Returns each run of datagrams that one system call can send (GSO), with the size of its datagrams.
    pub(super) fn runs(&self) -> impl Iterator<Item = (T, &[u8], usize)> {
        let (mut bytes, mut parts) = (self.bytes.as_slice(), self.parts.as_slice());
        std::iter::from_fn(move || {
            let &(label, size) = parts.first()?;
            let count = parts.iter().take_while(|part| **part == (label, size)).count();
            // A run may end with one shorter datagram, but not after a single one, which may be an MTU probe that must fail
            // alone.
            let last = parts.get(count).filter(|(other, shorter)| *other == label && *shorter < size && count > 1);
            parts = &parts[count + usize::from(last.is_some())..];
            Some((label, bytes.split_off(..count * size + last.map_or(0, |(_, shorter)| *shorter))?, size))
        })
    }
}

/// Messages that wait to be written to a byte stream. Adding one never blocks.
#[derive(Default)]
pub(super) struct Outbox {
    bytes: Mutex<Vec<u8>>,
    filled: Notify,
}

impl Outbox {
    /// Lets `write` append whole messages, unless the outbox is full.
    pub(crate) fn push(&self, write: impl FnOnce(&mut Vec<u8>)) {
        let mut bytes = lock(&self.bytes);
        if bytes.len() < WAITING_MAX_BYTES {
            write(&mut bytes);
            self.filled.notify_one();
        }
    }

    pub(crate) async fn write_to(&self, mut stream: impl AsyncWrite + Unpin) -> io::Result<Infallible> {
        loop {
            self.filled.notified().await;
            let bytes = std::mem::take(&mut *lock(&self.bytes));
            stream.write_all(&bytes).await?;
            stream.flush().await?;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_run_has_one_path_and_one_size_except_for_a_shorter_end() {
        let mut batch = Batch::default();
        for (path, size) in [('a', 9), ('a', 5), ('a', 5), ('a', 3), ('a', 3), ('a', 3), ('b', 2), ('b', 4)] {
            batch.push(path, &vec![0; size]);
        }
        let runs: Vec<_> = batch.runs().map(|(path, bytes, size)| (path, bytes.len(), size)).collect();
        assert_eq!(runs, [('a', 9, 9), ('a', 13, 5), ('a', 6, 3), ('b', 2, 2), ('b', 4, 4)]);
    }
}
