//! Replaces the allocator and `memcpy` of musl, the C library of static builds. With musl's, a stream takes 45 % more CPU time.

mod allocator;
#[cfg(target_arch = "x86_64")]
mod memcpy;

pub use allocator::Allocator;
