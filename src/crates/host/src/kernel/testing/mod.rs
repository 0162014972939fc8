//! An in-memory kernel for tests and the simulator, and the contract tests that both it and the real kernel must pass.

pub mod classify;
pub mod contract;
pub mod fake;
pub mod gateways;
pub mod text;
