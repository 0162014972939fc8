//! The `arctic` program: the operator's commands, the compose file, and the daemon that runs the agent on Linux.

#![forbid(unsafe_code)]

pub mod cli;
pub mod compose;
pub mod daemon;

// A released error names a type of this library, and its adapter in `src/released` repeats that.
pub use getrandom;
