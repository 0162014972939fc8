//! The engine's traffic and refusal statistics, for metrics, status and `arctic flows`.
//!
//! `counters` is the entry point. It holds the counters of each `service` and the table of `flows`. `meter` turns byte
//! counts into rates, and `refusal` names and counts the reasons for refusals. `load` notices that the agent
//! lacks processor time.

mod counters;
mod flows;
mod load;
mod meter;
mod refusal;
mod service;

pub use counters::Counters;
pub(crate) use flows::{FlowTable, OpenFlow};
pub(crate) use meter::Meter;
pub use refusal::Refusal;
pub(crate) use service::ServiceCounters;
