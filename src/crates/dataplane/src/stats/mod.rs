//! What the engine carried and refused.

pub(crate) mod counters;
pub(crate) mod flows;
pub(crate) mod meter;
