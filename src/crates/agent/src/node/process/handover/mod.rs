//! A reload: a new agent process takes over from the old one on the same host, and the open connections survive
//! (operations.md §5).
//!
//! Only one process can own the ports, the data directory and the kernel state. The old process gives them up, which is
//! called retiring, but it keeps its engines running until their last connection has ended. Every agent listens on an
//! abstract Unix socket that is named after its process ID. Each message on it is one line of JSON.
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
//!     |-- "retire" ---------------------------->|                                   ShuttingDown(Handover)
//!     |                                     Ends its drivers, closes its ports and
//!     |                                     its database, and leaves the kernel
//!     |                                     rules in place.
//!     |<-------------------------------- done --|                                   AwaitingSuccessor
//!  Opens the database, binds the ports,         |
//!  and starts its own engines.                  |
//!     |== "reach" (a second connection) =======>|
//!     |   From now on it passes on the          |
//!     |   datagrams of the old kcp sessions.    |
//!  Waits until its own API answers.             |
//!     |-- "serves" ---------------------------->|                                   Draining
//!     |                                     Tells systemd the new main PID.
//!     |-- {"trusts": ...} at each change ------>|
//!     |                                     Ends the flows of removed peers and
//!     |                                     services, and applies new limits.
//!  Serves.                                  Exits after its last connection.
//! ```
//!
//! The engines and the API start independently, so "reach" may also come after "serves". If the new process dies between
//! "retire" and "serves", the old one starts again with its old program and settings. Several reloads in a row can leave
//! several retired processes, and the newest process sends "reach" and "trusts" to all of them.
//!
//! One process plays both roles in turn: it is the new process when it starts, and the old one at the next reload.

mod client;
mod messages;
mod new_process;
mod old_process;
#[cfg(test)]
mod tests;

pub use client::{Other, agent_processes};
pub use messages::{Running, State};
pub use new_process::NewProcess;
pub(in crate::node) use new_process::Predecessors;
pub use old_process::Abandoned;

use super::{lifecycle, supervisor};
use crate::node::state::Shared;
use old_process::OldProcess;
use std::sync::Arc;
use tokio_util::{sync::CancellationToken, task::AbortOnDropHandle};

/// Makes a node known to the other processes of its host: to a successor, to the commands of the CLI, and to systemd.
/// It holds no reference to the node, whose database must close when the process retires.
pub struct Handover {
    process: Arc<OldProcess>,
    _reporting: AbortOnDropHandle<()>,
}

impl Handover {
    /// `takeover` is present if this process replaces another one.
    pub(in crate::node) fn start(
        shared: &Shared,
        predecessors: &Arc<Predecessors>,
        takeover: Option<NewProcess>,
    ) -> Self {
        if let Some(takeover) = &takeover {
            predecessors.set(takeover);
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

    /// Whether the process has been asked to make way for a successor.
    pub fn is_retiring(&self) -> bool {
        self.process.phase().is_retiring()
    }

    /// Lets the successor start, and carries the open connections until they have ended or until `stop`. Call it after
    /// the node has stopped and the locks on the data directory and the kernel state have been released.
    pub async fn drain(&self, stop: CancellationToken) -> Result<(), Abandoned> {
        self.process.drain(stop).await
    }
}
