//! All simulator tests are in one binary, so that they are built once and run in parallel. To run a single file, use
//! for example `scripts/sweep --tests lock::`.

mod chaos;
mod cluster;
mod company;
mod endpoints;
mod fleet;
mod guards;
mod host_first;
mod inline;
mod leaks;
mod lock;
mod membership;
mod one_way;
mod recovery;
mod reports;
mod restricted;
mod scenarios;
mod tickless_scenarios;
mod traffic;
mod twins;
mod undo;
