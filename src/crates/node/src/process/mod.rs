//! The agent as a process on a host: its settings, its files, its lifecycle and its handover to a successor.

pub mod backup;
pub mod config;
pub mod data_dir;
pub mod handover;
pub mod identity;
pub mod lifecycle;
pub mod recovery;
pub mod startup;
pub mod supervisor;
