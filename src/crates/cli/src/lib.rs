//! The `arctic` program: the operator's commands, the compose file, and the daemon that runs the agent on Linux.

#![forbid(unsafe_code)]

pub mod cli;
pub mod daemon;
