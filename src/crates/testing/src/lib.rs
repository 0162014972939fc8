//! A global allocator that counts allocations, for the tests that check that the packet path does not allocate.
//!
//! A test binary gets this allocator by using any function of this crate. The crate is only ever a dev-dependency.

#![expect(clippy::disallowed_methods, reason = "`print_cost` measures real time")]

pub mod packets;

use std::{
    alloc::{GlobalAlloc, Layout, System},
    cell::Cell,
    time::{Duration, Instant},
};

thread_local!(static ALLOCATIONS: Cell<u64> = const { Cell::new(0) });
thread_local!(static HELD_BYTES: Cell<i64> = const { Cell::new(0) });

struct Counting;

/// Updates this thread's counters. It does nothing if the thread is exiting and its counters are already destroyed.
fn note(allocations: u64, bytes: i64) {
    let _ = ALLOCATIONS.try_with(|count| count.set(count.get() + allocations));
    let _ = HELD_BYTES.try_with(|held| held.set(held.get() + bytes));
}

#[global_allocator]
static ALLOCATOR: Counting = Counting;

// SAFETY: every method forwards its arguments unchanged to the system allocator.
unsafe impl GlobalAlloc for Counting {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        note(1, layout.size() as i64);
        // SAFETY: the caller upholds the contract of `GlobalAlloc::alloc`.
        unsafe { System.alloc(layout) }
    }

    unsafe fn dealloc(&self, at: *mut u8, layout: Layout) {
        note(0, -(layout.size() as i64));
        // SAFETY: the caller upholds the contract of `GlobalAlloc::dealloc`.
        unsafe { System.dealloc(at, layout) }
    }

    unsafe fn realloc(&self, at: *mut u8, layout: Layout, size: usize) -> *mut u8 {
        note(1, size as i64 - layout.size() as i64);
        // SAFETY: the caller upholds the contract of `GlobalAlloc::realloc`.
        unsafe { System.realloc(at, layout, size) }
    }
}

/// Runs `work`, and returns the number of allocations and reallocations that this thread made meanwhile.
pub fn count(work: impl FnOnce()) -> u64 {
    let before = ALLOCATIONS.get();
    work();
    ALLOCATIONS.get() - before
}

/// Returns the number of bytes that this thread has allocated and not freed.
pub fn held_bytes() -> i64 {
    HELD_BYTES.get()
}

/// Prints the average time in nanoseconds and the average number of allocations of one call to `work`. Tests named
/// `cost_of_…` use it, and docs/benchmarks.md explains how to run them.
pub fn print_cost(what: &str, mut work: impl FnMut()) {
    const BATCH: u32 = 1000;
    (0..BATCH).for_each(|_| work());
    let (began, mut calls, mut allocations) = (Instant::now(), 0, 0);
    while began.elapsed() < Duration::from_millis(300) {
        allocations += count(|| (0..BATCH).for_each(|_| work()));
        calls += BATCH;
    }
    let each = began.elapsed().as_nanos() / u128::from(calls);
    println!("{what:<50} {each:>9} ns {:>6.1} allocations", allocations as f64 / f64::from(calls));
}
