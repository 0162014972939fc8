//! Where the bytes of flows are on their way through: in space of the thread, and in memory of their flow only while they
//! cannot go on.

use std::{cell::RefCell, thread::LocalKey};

/// What one read takes from a socket.
pub(crate) const READ_BYTES: usize = 128 << 10;
/// With room for a record of TLS that an earlier read began, or for what sealing adds.
const SCRATCH_BYTES: usize = READ_BYTES + (20 << 10);
const PAGE_BYTES: usize = 4096;
/// The receive buffer that a flow's sockets have without anything from the memory budget.
pub(crate) const WINDOW_MIN_BYTES: usize = 64 << 10;

thread_local! {
    static PLAIN: RefCell<Vec<u8>> = RefCell::new(vec![0; SCRATCH_BYTES + PAGE_BYTES]);
    static SEALED: RefCell<Vec<u8>> = RefCell::new(vec![0; SCRATCH_BYTES + PAGE_BYTES]);
}

/// Space for bytes as clients and servers have them, within one poll.
pub(crate) fn with_plain<T>(work: impl FnOnce(&mut [u8]) -> T) -> T {
    with(&PLAIN, work)
}

/// The same for records of TLS.
pub(crate) fn with_sealed<T>(work: impl FnOnce(&mut [u8]) -> T) -> T {
    with(&SEALED, work)
}

/// It begins with a page. On AMD's Zen 3 and 4 the kernel takes up to thirty times as long for a copy that begins 1 to 31 bytes
/// further into its page than the original.
fn with<T>(space: &'static LocalKey<RefCell<Vec<u8>>>, work: impl FnOnce(&mut [u8]) -> T) -> T {
    space.with_borrow_mut(|space| {
        let page = space.as_ptr().align_offset(PAGE_BYTES);
        work(&mut space[page..][..SCRATCH_BYTES])
    })
}

/// Bytes that a socket has not taken yet.
#[derive(Default)]
pub(crate) struct Buffered {
    bytes: Vec<u8>,
    from: usize,
}

impl Buffered {
    pub fn new(bytes: Vec<u8>) -> Self {
        if bytes.is_empty() { Self::default() } else { Self { bytes, from: 0 } }
    }

    pub fn rest(&self) -> &[u8] {
        &self.bytes[self.from..]
    }

    pub fn append(&mut self, bytes: &[u8]) {
        self.bytes.extend_from_slice(bytes);
    }

    pub fn advance(&mut self, n: usize) {
        self.from += n;
        if self.rest().is_empty() {
            // Gives the memory back: an idle stream holds none.
            *self = Self::default();
        }
    }
}
