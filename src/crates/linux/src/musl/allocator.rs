//! An allocator that keeps a few large freed blocks for reuse. musl returns each to the kernel at once, so a stream whose buffer
//! keeps emptying would spend its time on page faults. Other blocks are left to musl, whose low memory use suits a router.

use std::{
    alloc::{GlobalAlloc, Layout, System},
    ptr::{self, null_mut},
    sync::atomic::{AtomicPtr, Ordering},
};

/// The sizes of kept blocks are the powers of two from 16 KiB to 8 MiB.
const SMALLEST_BITS: u32 = 14;
const SIZES: usize = 10;
/// This many blocks of each size are kept, but only one of each size from `SINGLE_FROM_BYTES` on. Together they have at
/// most 19 MiB.
const SLOTS: usize = 4;
const SINGLE_FROM_BYTES: usize = 1 << 20;
const ALIGNMENT: usize = 16;

static KEPT: [[AtomicPtr<u8>; SLOTS]; SIZES] = [const { [const { AtomicPtr::new(null_mut()) }; SLOTS] }; SIZES];

pub struct Allocator;

/// Returns the layout of the system's block for a request, and the slots for such blocks.
#[inline]
fn block_for(request: Layout) -> (Layout, &'static [AtomicPtr<u8>]) {
    let kept = || {
        let size = request.size().next_power_of_two();
        let slots = KEPT.get(size.trailing_zeros().checked_sub(SMALLEST_BITS)? as usize)?;
        let block = Layout::from_size_align(size, ALIGNMENT).ok().filter(|_| request.align() <= ALIGNMENT)?;
        Some((block, &slots[..if size < SINGLE_FROM_BYTES { SLOTS } else { 1 }]))
    };
    kept().unwrap_or((request, &[]))
}

// SAFETY: each block comes from the system's allocator with the layout of `block_for`, which covers the request. A slot
// holds only unused blocks of its own layout, and an atomic swap gives each to a single caller.
unsafe impl GlobalAlloc for Allocator {
    unsafe fn alloc(&self, request: Layout) -> *mut u8 {
        let (block, slots) = block_for(request);
        let kept = slots.iter().map(|slot| slot.swap(null_mut(), Ordering::Acquire)).find(|kept| !kept.is_null());
        // SAFETY: the request is not empty, so neither is the block.
        kept.unwrap_or_else(|| unsafe { System.alloc(block) })
    }

    /// Bypasses the kept blocks, which would have to be cleared. A fresh block takes no memory until it is written.
    unsafe fn alloc_zeroed(&self, request: Layout) -> *mut u8 {
        // SAFETY: as in `alloc`.
        unsafe { System.alloc_zeroed(block_for(request).0) }
    }

    unsafe fn dealloc(&self, old: *mut u8, request: Layout) {
        let (block, slots) = block_for(request);
        if slots
            .iter()
            .all(|slot| slot.compare_exchange(null_mut(), old, Ordering::Release, Ordering::Relaxed).is_err())
        {
            // SAFETY: the block was allocated with this layout, and no slot has taken it.
            unsafe { System.dealloc(old, block) }
        }
    }

    unsafe fn realloc(&self, old: *mut u8, request: Layout, size: usize) -> *mut u8 {
        let Ok(resized) = Layout::from_size_align(size, request.align()) else { return null_mut() };
        match (block_for(request), block_for(resized)) {
            ((before, _), (after, _)) if before == after => old,
            // SAFETY: the block was allocated with the layout of the request.
            ((_, []), (_, [])) => unsafe { System.realloc(old, request, size) },
            // SAFETY: the blocks are distinct, and both hold the bytes that are copied.
            _ => unsafe {
                let new = self.alloc(resized);
                if !new.is_null() {
                    ptr::copy_nonoverlapping(old, new, size.min(request.size()));
                    self.dealloc(old, request);
                }
                new
            },
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_block_keeps_its_content_through_every_size_and_is_reused() {
        let bytes = |size| Layout::array::<u8>(size).unwrap();
        // SAFETY: each block is used within its size, and released once with its layout.
        unsafe {
            let (mut block, mut size) = (Allocator.alloc(bytes(1)), 1);
            for (fill, next) in (1..).zip([8192, 8193, 16_384, 300_000, 8 << 20, 9 << 20, 10 << 20, 70_000, 5, 70_000])
            {
                block.write_bytes(fill, size);
                block = Allocator.realloc(block, bytes(size), next);
                assert!(
                    std::slice::from_raw_parts(block, size.min(next)) == vec![fill; size.min(next)],
                    "{size} to {next}"
                );
                size = next;
            }
            Allocator.dealloc(block, bytes(size));
            let zeroed = Allocator.alloc_zeroed(bytes(size));
            assert!(std::slice::from_raw_parts(zeroed, size) == vec![0; size]);
            assert_eq!(Allocator.alloc(bytes(100_000)), block);
        }
    }
}
