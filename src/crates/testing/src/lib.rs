//! A global allocator that counts allocations, for the tests that keep the packet path free of them.
//!
//! A test program gets this allocator by using any function of this crate, which is only ever a dev-dependency.

#![expect(clippy::disallowed_methods, reason = "`print_cost` measures real time")]

use std::{
    alloc::{GlobalAlloc, Layout, System},
    cell::Cell,
    time::{Duration, Instant},
};

thread_local!(static ALLOCATIONS: Cell<u64> = const { Cell::new(0) });
thread_local!(static HELD_BYTES: Cell<i64> = const { Cell::new(0) });

struct Counting;

/// A thread that ends has no counters any more.
fn note(allocations: u64, bytes: i64) {
    let _ = ALLOCATIONS.try_with(|count| count.set(count.get() + allocations));
    let _ = HELD_BYTES.try_with(|held| held.set(held.get() + bytes));
}

#[global_allocator]
static ALLOCATOR: Counting = Counting;

// SAFETY: the system's allocator does all of it.
unsafe impl GlobalAlloc for Counting {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        note(1, layout.size() as i64);
        // SAFETY: as the caller promises.
        unsafe { System.alloc(layout) }
    }

    unsafe fn dealloc(&self, at: *mut u8, layout: Layout) {
        note(0, -(layout.size() as i64));
        // SAFETY: as the caller promises.
        unsafe { System.dealloc(at, layout) }
    }

    unsafe fn realloc(&self, at: *mut u8, layout: Layout, size: usize) -> *mut u8 {
        note(1, size as i64 - layout.size() as i64);
        // SAFETY: as the caller promises.
        unsafe { System.realloc(at, layout, size) }
    }
}

/// How often this thread asked for memory while it did the work.
pub fn count(work: impl FnOnce()) -> u64 {
    let before = ALLOCATIONS.get();
    work();
    ALLOCATIONS.get() - before
}

/// Bytes that this thread has got and not given back.
pub fn held_bytes() -> i64 {
    HELD_BYTES.get()
}

/// Prints what the work takes each time, in nanoseconds and in calls for memory; for tests named `cost_of_…`, which
/// docs/benchmarks.md tells how to run.
pub fn print_cost(what: &str, mut work: impl FnMut()) {
    const TURNS: u32 = 1000;
    (0..TURNS).for_each(|_| work());
    let (began, mut turns, mut allocations) = (Instant::now(), 0, 0);
    while began.elapsed() < Duration::from_millis(300) {
        allocations += count(|| (0..TURNS).for_each(|_| work()));
        turns += TURNS;
    }
    let each = began.elapsed().as_nanos() / u128::from(turns);
    println!("{what:<50} {each:>9} ns {:>6.1} allocations", allocations as f64 / f64::from(turns));
}
