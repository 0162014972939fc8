//! An in-memory kernel for tests and the simulator, and the contract that both it and the real kernel must keep.

pub mod classify;
pub mod contract;
pub mod fake;
