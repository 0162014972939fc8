//! The values that every other crate shares, their wire formats, and the rules that choose a route.
//!
//! This crate does no I/O. Time and randomness are arguments.

#![forbid(unsafe_code)]

pub mod dhcp;
pub mod model;
pub mod routing;
pub mod wire;
