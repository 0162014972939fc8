//! Parses and formats the compose file (compose.md), computes what has to change, and orders the changes. This crate
//! does no I/O.
//!
//! ```text
//! text --yaml, comments--> Document --read, types, fields--> ClusterFile --+
//!                              | layout                                    | plan --> Plan --order, stages--> Step…
//!                              v                                    Live --+
//!                         canonical text <--export--           \--saved: SavedPlan
//! ```

#![forbid(unsafe_code)]

mod comments;
mod diagnostic;
mod export;
mod fields;
mod graph;
mod layout;
mod live;
mod model;
mod options;
mod order;
mod plan;
mod policy;
mod read;
mod revert;
mod saved;
mod saved_settings;
mod schema;
mod show;
mod sites;
mod steps;
mod types;
mod uplinks;
mod yaml;

#[cfg(test)]
pub mod tests;

pub use diagnostic::Diagnostic;
pub(crate) use diagnostic::TextSpan;
pub use export::{Export, SCHEMA_LINE, export, peer_ids};
pub use fields::{Field, Table};
pub use graph::{dot, mermaid};
pub use layout::{format, text_scalar};
pub use live::{Contact, Live, LivePeer, LiveRoute, LiveService, View};
pub use model::{ClusterFile, Interface, Peer, Route, Service, Site, Uplink};
pub use options::options_in;
pub use order::is_retired_as;
pub use order::steps;
pub(crate) use plan::RouteChange;
pub use plan::lasting_differences;
pub use plan::{Change, Counts, FALLBACKS, Plan, Symbol, left_alone, plan};
pub use policy::{allows_nothing, check_policy_names, names_in};
pub use read::{Rules, read};
pub use revert::{PolicyEdit, reverted_policy};
pub use saved::SavedPlan;
pub use schema::schema;
pub use show::{plan_object, plan_text};
pub use sites::{changed_options, rule_key};
pub use steps::{Need, Scope, ServiceSteps, Step, Work, stages};
pub use yaml::{Document, parse};
