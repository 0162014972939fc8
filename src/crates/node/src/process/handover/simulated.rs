//! The old process of a simulated reload. Method calls replace the requests on its control socket.

use super::old_process::{Abandoned, OldProcess};
use crate::{
    process::lifecycle::{Event, Exit, Lifecycle, Phase},
    state::{EngineHandle, Shared},
};
use arctic_host::env::BoxStream;
use std::sync::Arc;
use tokio_util::sync::CancellationToken;

pub struct SimulatedHandover {
    process: OldProcess,
    lifecycle: Arc<Lifecycle>,
    engines: Arc<EngineHandle>,
}

impl SimulatedHandover {
    pub fn new(shared: &Shared) -> Self {
        let process = OldProcess::new(shared, &Arc::default(), |_| {});
        Self { process, lifecycle: shared.lifecycle.clone(), engines: shared.engines.clone() }
    }

    /// Makes the node stop for a reload.
    pub fn retire(&self) {
        self.lifecycle.handle(Event::ExitRequested(Exit::Handover));
    }

    /// Gives the retired engines a connection from those of the new process.
    pub fn reach(&self, stream: BoxStream) {
        self.engines.questions().inspect(|engines| engines.take_next(stream));
    }

    /// Drains the retired engines. Call this when the new process starts.
    pub async fn drain(&self) -> Result<(), Abandoned> {
        let served = async {
            self.lifecycle.wait_for(Phase::has_released).await;
            self.lifecycle.handle(Event::SuccessorServes);
        };
        tokio::join!(self.process.drain(CancellationToken::new()), served).0
    }
}
