//! Large buffers whose contents are handed on without a copy, and that are used again afterwards.
//!
//! The allocator would return such buffers to the system whenever a transfer's backlog shrinks, and each new one would fault in its pages.

use crate::buffers::SCRATCH_BYTES;
use arctic_core::model::lock;
use arctic_transport::iptun::offload::FRAME_MAX_BYTES;
use bytes::Bytes;
use std::{sync::Mutex, time::Duration};

/// The buffers for the frames of an inline server, and for what a subflow reads.
pub(crate) static FRAMES: Recycler = Recycler::new(FRAME_MAX_BYTES);
pub(crate) static READS: Recycler = Recycler::new(SCRATCH_BYTES);

/// The most unused memory that a recycler keeps, and for how long.
const SPARE_MAX_BYTES: usize = 8 << 20;
const SPARE_FOR: Duration = Duration::from_secs(30);

pub(crate) struct Recycler {
    buffer_bytes: usize,
    spare: Mutex<Vec<Box<[u8]>>>,
}

/// A buffer that returns to its recycler when it is dropped. It may still hold the bytes of its last use.
pub(crate) struct Recycled {
    buffer: Box<[u8]>,
    recycler: &'static Recycler,
}

impl Recycler {
    const fn new(buffer_bytes: usize) -> Self {
        Self { buffer_bytes, spare: Mutex::new(vec![]) }
    }

    pub(crate) fn take(&'static self) -> Recycled {
        let spare = lock(&self.spare).pop();
        Recycled { buffer: spare.unwrap_or_else(|| vec![0; self.buffer_bytes].into()), recycler: self }
    }
}

impl Recycled {
    /// Returns whether so many bytes justify keeping the whole buffer. Fewer are copied instead.
    pub(crate) fn is_worth_sharing(&self, length: usize) -> bool {
        length >= self.buffer.len() / 2
    }

    pub(crate) fn share(self, length: usize) -> Bytes {
        Bytes::from_owner(self).slice(..length)
    }
}

impl AsRef<[u8]> for Recycled {
    fn as_ref(&self) -> &[u8] {
        &self.buffer
    }
}

impl AsMut<[u8]> for Recycled {
    fn as_mut(&mut self) -> &mut [u8] {
        &mut self.buffer
    }
}

impl Drop for Recycled {
    fn drop(&mut self) {
        let mut spare = lock(&self.recycler.spare);
        if spare.len() * self.buffer.len() < SPARE_MAX_BYTES {
            spare.push(std::mem::take(&mut self.buffer));
        }
    }
}

/// Frees the unused buffers from time to time, until it is dropped.
pub(crate) async fn free_spares() {
    loop {
        tokio::time::sleep(SPARE_FOR).await;
        [&FRAMES, &READS].into_iter().for_each(|recycler| lock(&recycler.spare).clear());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_buffer_is_used_again_only_after_its_last_part_has_gone() {
        static SMALL: Recycler = Recycler::new(8);
        let mut buffer = SMALL.take();
        buffer.as_mut().fill(1);
        let part = buffer.share(6).slice(2..);

        let mut other = SMALL.take();
        other.as_mut().fill(2);
        assert_eq!(part, [1; 4][..]);

        drop(part);
        assert_eq!(SMALL.take().as_ref(), [1; 8]);
    }
}
