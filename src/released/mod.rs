//! Released types that the product has outgrown, with their functions. They are frozen, and convert to the product's own
//! types, where the fields and the behaviour are documented. The `arctic` program does not use them.
//!
//! Every function is `#[inline]`, so that only a program that calls it has to generate its code.

pub(crate) mod cli;
pub(crate) mod compose;
pub(crate) mod config;
pub(crate) mod daemon;
pub(crate) mod events;
pub(crate) mod firewall;
pub(crate) mod kernel;
pub(crate) mod model;
pub(crate) mod node;
pub(crate) mod reconcile;
pub(crate) mod responses;
pub(crate) mod ruleset;
pub(crate) mod sockets;
pub(crate) mod tables;

/// Converts between a released struct and the product's struct `own::$name`, which has these fields and may have more. A field
/// whose type differs follows the list, with the expressions that convert it from and to the product's type.
macro_rules! conversions {
    ($name:ident [$($field:ident)*] $($other:ident: $from_own:expr, $to_own:expr)?) => {
        impl $name {
            #[inline]
            pub(super) fn from_own(own: &own::$name) -> Self {
                $(let $other = &own.$other;)?
                Self { $($field: own.$field.clone(),)* $($other: $from_own)? }
            }
            /// Takes the fields that only the product has from `rest`.
            #[inline]
            #[allow(unused_variables, clippy::needless_update, reason = "the product's struct may gain fields")]
            pub(super) fn joined_with(&self, rest: own::$name) -> own::$name {
                $(let $other = &self.$other;)?
                own::$name { $($field: self.$field.clone(),)* $($other: $to_own,)? ..rest }
            }
        }
    };
}
use conversions;
