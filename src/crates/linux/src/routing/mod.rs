//! Reads the host's routes and policy rules, and writes Arctic's own.

mod decoy;
pub(crate) mod host_routes;
pub(crate) mod host_routing;
pub(crate) mod lock;
pub(crate) mod main_table;
mod other_tables;
pub(crate) mod policy;
pub(crate) mod route;
pub(crate) mod rule;
pub(crate) mod socket_routes;
pub(crate) mod spare_routes;
