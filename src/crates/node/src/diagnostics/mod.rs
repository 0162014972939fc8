//! The agent's side of `arctic ping`, `arctic perf`, `arctic test`, `arctic flows` and `arctic doctor`, and the figures of each peer.

pub mod decisions;
pub(crate) mod doctor;
pub(crate) mod figures;
pub mod flows;
mod liveness;
pub(crate) mod perf;
pub(crate) mod ping;
pub mod probe;
mod transports;

use super::{cluster::view::HealthView, reachability::Reachability, state::Shared};
use doctor::Doctor;
use figures::Figures;
use liveness::Liveness;
use perf::PerfRunner;
use ping::Pinger;
use probe::ProbeRunner;
use std::sync::Arc;

pub struct Diagnostics {
    pub pinger: Arc<Pinger>,
    pub perf: Arc<PerfRunner>,
    pub doctor: Arc<Doctor>,
    pub probes: Arc<ProbeRunner>,
    pub figures: Arc<Figures>,
    pub liveness: Liveness,
}

impl Diagnostics {
    pub fn new(
        shared: &Shared,
        reachability: &Arc<Reachability>,
        health: &Arc<HealthView>,
        uplinks: &Arc<super::Uplinks>,
    ) -> Self {
        let doctor = Doctor::new(shared, health);
        Self {
            probes: ProbeRunner::new(shared, reachability, &doctor),
            doctor,
            figures: Figures::new(shared, reachability, uplinks),
            liveness: Liveness::new(shared, reachability),
            pinger: Pinger::new(shared, reachability),
            perf: PerfRunner::new(shared, reachability),
        }
    }
}
