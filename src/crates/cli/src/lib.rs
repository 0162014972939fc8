//! The `arctic` command: the operator's commands, the compose file, and the daemon that joins the agent to Linux.

#![forbid(unsafe_code)]

pub mod cli;
pub mod compose;
pub mod daemon;
