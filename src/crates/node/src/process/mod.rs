//! The agent as a process on a host: its settings, its files, its lifecycle and its handover to a successor.

pub mod backup;
pub(crate) mod config;
pub(crate) mod data_dir;
pub mod handover;
pub(crate) mod identity;
pub(crate) mod lifecycle;
pub(crate) mod recovery;
pub(crate) mod startup;
pub(crate) mod supervisor;
