//! Reads the host's routes and policy rules, and writes Arctic's own.

mod decoy;
pub mod host_routes;
pub mod host_routing;
pub mod lock;
pub mod main_table;
mod other_tables;
pub mod policy;
pub mod route;
pub mod rule;
pub(crate) mod socket_routes;
pub mod spare_routes;
