//! Released types that the product has outgrown, with their functions. They are frozen, and convert to the product's own
//! types, where the fields and the behaviour are documented. The `arctic` program does not use them.
//!
//! Every function is `#[inline]`, so that only a program that calls it has to generate its code.

pub(crate) mod cli;
pub(crate) mod compose;
