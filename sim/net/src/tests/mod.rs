//! The session on a small fixed set of links. `scripts/sweep --links` runs thousands.

mod datagrams;
mod flows;
mod offices;
mod ports;
mod programs;
mod shared_lines;
mod transfers;
mod uplinks;

use crate::{
    load::{HUB, SITE},
    path::Policer,
    *,
};
use arctic_core::model::UplinkRole::{self, Backup, Overflow, Primary};
use std::{cell::Cell, time::Duration};

thread_local! {
    /// Whether the sessions of this thread's test must not try other ports.
    pub(crate) static HOLDS_PORTS: Cell<bool> = const { Cell::new(false) };
}

/// Runs a scenario in which only congestion control is at work, as during a measurement.
fn without_port_trials<T>(scenario: impl FnOnce() -> T) -> T {
    HOLDS_PORTS.set(true);
    let outcome = scenario();
    HOLDS_PORTS.set(false);
    outcome
}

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
