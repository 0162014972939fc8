//! The `arctic` program: the operator's commands, and the daemon that runs the agent on Linux.

#![forbid(unsafe_code)]

pub mod cli;
pub mod daemon;
