//! In a reload, a new agent process takes over from the old one on the same host, and the open connections survive
//! (operations.md §5).
//!
//! Only one process can own the ports, the data directory and the kernel state. The old process releases them when it
//! receives the "retire" request, and then drains: its engines keep running until their last connection has ended.
//! Every agent listens on an abstract Unix socket that is named after its process ID. Each message on that socket is
//! one line of JSON.
//!
//! ```text
//!  new process (NewProcess)                 old process (OldProcess)                its Phase
//!  ------------------------                 ------------------------                ---------
//!  `arctic agent reload` starts it.         Serves.                                 Serving
//!     |-- "state" ----------------------------->|
//!     |<------------------ settings and ports --|
//!  Checks that it could start. If not, it       |
//!  exits, and nothing has changed.              |
//!     |-- "will_reach" ------------------------>|
//!     |-- "keep_routing_lock" ----------------->|
//!     |-- "retire" ---------------------------->|                                   ShuttingDown(Handover)
//!     |                                     Ends its drivers, closes its ports and
//!     |                                     its database, and leaves the kernel
//!     |                                     rules in place.
//!     |<-------------------------------- done --|                                   AwaitingSuccessor
//!  Opens the database, binds the ports,         |
//!  and starts its own engines.                  |
//!     |== "reach" (a second connection) =======>|
//!     |   From now on it forwards the           |
//!     |   datagrams of the old kcp sessions.    |
//!     |== "follow" (a third connection) =======>|
//!     |<--------------- counters, each second --|
//!  Waits until its own API responds.            |
//!     |-- "serves" ---------------------------->|                                   Draining
//!     |                                     Tells systemd the new main PID.
//!     |-- {"trusts": ...} at each change ------>|
//!     |                                     Ends the flows of removed peers and
//!     |                                     services, and applies new limits.
//!  Serves.                                  Exits after its last connection.
//! ```
//!
//! The engines and the API start independently, so "reach" may also come after "serves". If the new process dies
//! between "retire" and "serves", the old one starts again with its old program and settings. Several reloads in a row
//! can leave several draining processes, and the newest process sends "reach", "follow" and "trusts" to all of them. It also
//! asks them for their flows and their usage whenever an operator does.
//!
//! Each process plays both roles: it is the new process when it starts, and the old one at the next reload.

mod client;
mod draining;
mod messages;
mod new_process;
mod old_process;
mod simulated;
#[cfg(test)]
mod tests;

pub use client::{Other, agent_processes};
pub use draining::Draining;
pub(crate) use messages::Listing;
pub use messages::{Running, State};
pub use new_process::NewProcess;
pub(crate) use new_process::Predecessors;
pub(crate) use old_process::Abandoned;
pub use simulated::SimulatedHandover;

use super::{lifecycle, supervisor};
use crate::state::Shared;
use old_process::OldProcess;
use std::sync::Arc;
use tokio_util::{sync::CancellationToken, task::AbortOnDropHandle};

/// Handles an agent's communication with other processes on its host: the new process of a reload, CLI commands and
/// systemd. It holds no reference to the `Node`, because the node's database must close when this process hands over in
/// a reload.
pub struct Handover {
    process: Arc<OldProcess>,
    _reporting: AbortOnDropHandle<()>,
}

/// Counts what the draining process `pid` carries, until it exits or this process has handed over too.
fn follow(shared: &Shared, pid: u32) {
    let Ok(process) = Other::reach(pid) else { return };
    let (engines, lifecycle) = (shared.engines.clone(), shared.lifecycle.clone());
    tokio::spawn(async move {
        tokio::select! {
            biased;
            _ = lifecycle.wait_for(lifecycle::Phase::has_released) => {}
            () = engines.draining.follow(pid, process) => {}
        }
    });
}

impl Handover {
    /// Opens the agent's local control socket and starts reporting to systemd. `takeover` is present if this process
    /// replaces another one in a reload.
    pub fn start(shared: &Shared, predecessors: &Arc<Predecessors>, takeover: Option<NewProcess>) -> Self {
        if let Some(takeover) = &takeover {
            predecessors.set(&takeover.retired);
            takeover.retired.iter().for_each(|pid| follow(shared, *pid));
        }
        let process = Arc::new(OldProcess::new(shared, predecessors, supervisor::notify_main_pid));
        if let Err(e) = process.listen() {
            tracing::warn!(error = %e, "cannot open the control socket, so this agent cannot be reloaded without closing its connections");
        }
        let (api, lifecycle) = (shared.config.api_bind, shared.lifecycle.clone());
        let forwarding = shared.engines.forwarding.clone();
        let reporting = tokio::spawn(async move {
            supervisor::wait_for_api(api).await;
            if let Some(takeover) = takeover {
                takeover.complete(&forwarding).await;
            }
            lifecycle.handle(lifecycle::Event::ApiAnswers);
            supervisor::notify_ready_and_alive(api).await;
        });
        Self { process, _reporting: AbortOnDropHandle::new(reporting) }
    }

    /// Returns whether this process has been asked to hand over to the new process of a reload.
    pub fn is_retiring(&self) -> bool {
        self.process.phase().is_retiring()
    }

    /// Lets the new process of a reload start, and carries this process's open connections until they have ended or
    /// `stop` is cancelled. Call this after the `Node` has stopped and the locks on the data directory and the kernel
    /// state have been released.
    pub async fn drain(&self, stop: CancellationToken) -> Result<(), Abandoned> {
        self.process.drain(stop).await
    }
}
