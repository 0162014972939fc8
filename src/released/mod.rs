//! Released types that the product has outgrown, with their functions. They are frozen, and convert to the product's own
//! types, where the fields and the behaviour are documented. The `arctic` program does not use them.
//!
//! Every function is `#[inline]`, so that only a program that calls it has to generate its code.

pub(crate) mod cli;
pub(crate) mod compose;
pub(crate) mod config;
pub(crate) mod daemon;
pub(crate) mod model;
pub(crate) mod node;
pub(crate) mod reconcile;
pub(crate) mod responses;
pub(crate) mod sockets;

/// Converts between a released struct and the product's struct `own::$name`, which has these fields and further ones.
macro_rules! conversions {
    ($name:ident [$($field:ident)*]) => {
        impl $name {
            #[inline]
            pub(super) fn from_own(own: &own::$name) -> Self {
                Self { $($field: own.$field.clone(),)* }
            }
            /// Takes the fields that only the product has from `rest`.
            #[inline]
            pub(super) fn joined_with(&self, rest: own::$name) -> own::$name {
                own::$name { $($field: self.$field.clone(),)* ..rest }
            }
        }
    };
}
use conversions;
