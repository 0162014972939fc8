//! The transparent TCP proxy.

pub(crate) mod attempt;
pub(crate) mod choice;
pub(crate) mod copy;
pub(crate) mod deliveries;
pub(crate) mod exit;
pub(crate) mod intercept;
pub(crate) mod opening;
pub(crate) mod reachability;
pub(crate) mod source;
pub(crate) mod synack;
