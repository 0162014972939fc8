//! Everything that Arctic needs only to work with agents of version 0.2.0 and earlier, which are called released peers.
//!
//! This crate is frozen: it gets fixes for harm, and no improvements. The Cargo feature `compat` includes it, and is on
//! by default.

#![forbid(unsafe_code)]

pub mod control;
