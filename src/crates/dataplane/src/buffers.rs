//! Buffers for flow data. Data passes through thread-local scratch space, and a flow allocates its own memory only
//! while a write is blocked.

use std::{cell::RefCell, thread::LocalKey};

/// The maximum size of one read from a socket.
pub(crate) const READ_BYTES: usize = 128 << 10;
/// The size of a scratch buffer: one read, plus a TLS record left over from an earlier read or the overhead of encryption.
pub(crate) const SCRATCH_BYTES: usize = READ_BYTES + (20 << 10);
const PAGE_BYTES: usize = 4096;
/// The receive buffer size in bytes that a flow's sockets get without drawing on the memory budget that all flows share.
pub(crate) const WINDOW_MIN_BYTES: usize = 64 << 10;

thread_local! {
    static PLAIN: RefCell<Vec<u8>> = RefCell::new(vec![0; SCRATCH_BYTES + PAGE_BYTES]);
    static SEALED: RefCell<Vec<u8>> = RefCell::new(vec![0; SCRATCH_BYTES + PAGE_BYTES]);
}

/// Runs `work` with the thread's scratch buffer for plaintext. The contents are valid only within one poll.
pub(crate) fn with_plain<T>(work: impl FnOnce(&mut [u8]) -> T) -> T {
    with(&PLAIN, work)
}

/// Runs `work` with the thread's scratch buffer for encrypted TLS records.
pub(crate) fn with_sealed<T>(work: impl FnOnce(&mut [u8]) -> T) -> T {
    with(&SEALED, work)
}

/// Runs `work` with a page-aligned scratch buffer. On AMD Zen 3 and 4, a kernel copy takes up to thirty times as long
/// if its destination starts 1 to 31 bytes further into a page than its source.
fn with<T>(space: &'static LocalKey<RefCell<Vec<u8>>>, work: impl FnOnce(&mut [u8]) -> T) -> T {
    space.with_borrow_mut(|space| {
        let page = space.as_ptr().align_offset(PAGE_BYTES);
        work(&mut space[page..][..SCRATCH_BYTES])
    })
}

/// Bytes that a socket has not accepted yet.
#[derive(Default)]
pub(crate) struct Buffered {
    bytes: Vec<u8>,
    from: usize,
}

impl Buffered {
    pub(crate) fn new(bytes: Vec<u8>) -> Self {
        if bytes.is_empty() { Self::default() } else { Self { bytes, from: 0 } }
    }

    pub(crate) fn rest(&self) -> &[u8] {
        &self.bytes[self.from..]
    }

    pub(crate) fn append(&mut self, bytes: &[u8]) {
        self.bytes.extend_from_slice(bytes);
    }

    pub(crate) fn advance(&mut self, n: usize) {
        self.from += n;
        if self.rest().is_empty() {
            // Free the buffer, so that an idle stream holds no memory.
            *self = Self::default();
        }
    }
}
