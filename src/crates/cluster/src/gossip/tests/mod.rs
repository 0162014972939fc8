//! Tests of the gossip state machine, rule by rule and in simulated clusters.

mod cluster;
mod copies;
mod departed;
mod fleet;
mod hostile;
mod machine;
mod merge;
mod network;
mod ranges;
mod rules;
mod tombstones;
