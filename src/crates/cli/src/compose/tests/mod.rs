mod gaps;
mod layout;
mod plan;
mod reading;
mod schema;
mod stages;
pub(crate) mod world;
