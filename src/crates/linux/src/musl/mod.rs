//! Makes up for two parts of musl, the static program's C library, which would cost a stream 45 % more processor time.

mod allocator;
#[cfg(target_arch = "x86_64")]
mod memcpy;

pub use allocator::Allocator;
