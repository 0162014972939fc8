//! What an agent needs from its host: traits for the kernel, the network, the clock and the data plane, and the log.
//!
//! `arctic-linux` and `arctic-dataplane` implement the traits for a real host, and the simulator has its own
//! implementations. The feature `test-support` adds an in-memory kernel and the contract tests that every kernel must pass.

#![forbid(unsafe_code)]

pub mod env;
pub mod inline;
pub mod kernel;
pub mod log;
pub mod race;
pub mod raw_keys;
pub mod recent;
pub mod system;
