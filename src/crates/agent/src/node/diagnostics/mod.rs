//! The agent's side of `arctic ping`, `arctic perf` and `arctic doctor`.

pub mod doctor;
pub mod perf;
pub mod ping;

use super::{cluster::view::HealthView, reachability::Reachability, state::Shared};
use doctor::Doctor;
use perf::PerfRunner;
use ping::Pinger;
use std::sync::Arc;

pub struct Diagnostics {
    pub pinger: Arc<Pinger>,
    pub perf: Arc<PerfRunner>,
    pub doctor: Arc<Doctor>,
}

impl Diagnostics {
    pub fn new(shared: &Shared, reachability: &Arc<Reachability>, health: &Arc<HealthView>) -> Self {
        let pinger = Pinger::new(shared, reachability);
        Self {
            perf: PerfRunner::new(shared, reachability, health, &pinger),
            doctor: Doctor::new(shared, health),
            pinger,
        }
    }
}
