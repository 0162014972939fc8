mod gaps;
mod layout;
mod plan;
mod reading;
mod schema;
mod stages;
pub mod world;
