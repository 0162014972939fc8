//! Engines that carry nothing, for tests of the control plane.

use super::{BoxFuture, EngineSetup, Engines, InterceptPorts, RunningEngines};
use arctic_core::routing::Forwarding;
use std::{io, sync::Arc};
use tokio::sync::watch;

pub struct IdleEngines;

impl Engines for IdleEngines {
    fn start(
        &self,
        _setup: EngineSetup,
        _forwarding: watch::Receiver<Arc<Forwarding>>,
    ) -> BoxFuture<'_, io::Result<Box<dyn RunningEngines>>> {
        Box::pin(async { Ok(Box::new(IdleEngines) as Box<dyn RunningEngines>) })
    }
}

impl RunningEngines for IdleEngines {
    fn intercept_ports(&self) -> InterceptPorts {
        InterceptPorts { v4: 1, v6: None }
    }
    fn retire(&self) -> BoxFuture<'_, ()> {
        Box::pin(async {})
    }
    fn finished(&self) -> BoxFuture<'_, ()> {
        Box::pin(async {})
    }
    fn shutdown(self: Box<Self>) -> BoxFuture<'static, ()> {
        Box::pin(async {})
    }
}
