//! `arctic perf` (cli.md §3).

pub(super) mod call;
