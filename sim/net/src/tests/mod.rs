//! The session on a small fixed set of links. `scripts/sweep --links` runs thousands.

mod datagrams;
mod flows;
mod offices;
mod ports;
mod programs;
mod runs;
mod shared_lines;
mod transfers;
mod uplinks;

use crate::{
    load::{HUB, SITE},
    path::Policer,
    *,
};
use arctic_core::model::UplinkRole::{self, Backup, Overflow, Primary};
use runs::{FEWER_SEEDS, Goal, Runs, SEEDS, at_least, at_most};
use std::time::Duration;

fn seconds(seconds: u64) -> Duration {
    Duration::from_secs(seconds)
}

fn ms(ms: u64) -> Duration {
    Duration::from_millis(ms)
}

fn link((mbps, rtt_ms): (u32, u64)) -> Link {
    Link::constant("constant", mbps.into(), rtt_ms)
}

fn with_second(role: UplinkRole) -> Transfer {
    Transfer::between(&[(link((10, 40)), Primary), (link((10, 60)), role)], &[link((1000, 0))], 1)
}
