//! Applies the contents of the store to the kernel and the engines, reports the progress, and reverts changes that were
//! not confirmed.

pub(crate) mod applied;
pub(crate) mod boot;
pub(crate) mod confirm;
pub(crate) mod fallbacks;
pub(crate) mod kernel;
pub(crate) mod without_proxy;

use super::{process::handover::Predecessors, reachability::Reachability, state::Shared, uplinks::Uplinks};
use applied::ApplyProgress;
use confirm::ConfirmTimer;
use fallbacks::Fallbacks;
use kernel::Applier;
use std::sync::Arc;

pub struct Apply {
    pub applier: Arc<Applier>,
    pub progress: Arc<ApplyProgress>,
    pub confirm: Arc<ConfirmTimer>,
    pub fallbacks: Arc<Fallbacks>,
}

impl Apply {
    pub fn new(
        shared: &Shared,
        reachability: &Arc<Reachability>,
        predecessors: &Arc<Predecessors>,
        uplinks: &Arc<Uplinks>,
    ) -> Self {
        Self {
            applier: Applier::new(shared, reachability, predecessors),
            progress: ApplyProgress::new(shared, reachability),
            fallbacks: Fallbacks::new(shared, reachability),
            confirm: ConfirmTimer::new(shared, reachability, uplinks),
        }
    }
}
