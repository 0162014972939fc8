//! The control plane of an agent: its store, its reconcilers, the drivers of the cluster protocols, the HTTP API and the
//! dashboard.
//!
//! This crate reaches the kernel, the network and the data plane only through the traits of `arctic-host`, so the simulator
//! runs it unchanged.

#![forbid(unsafe_code)]

pub mod amounts;
pub mod api;
pub mod explain;
pub mod node;
pub mod reconcile;
pub mod store;
pub mod ui;
