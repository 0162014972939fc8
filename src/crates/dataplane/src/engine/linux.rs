//! Implements the agent's [`arctic_host::env`] traits for the engine.

use super::Engine;
use crate::{diagnostics::measurement, proxy::synack};
use arctic_core::{
    model::{DataPorts, Finding, Findings},
    routing::Forwarding,
};
use arctic_host::env::{
    BoxFuture, BoxStream, EngineSetup, Engines, InterceptPorts, MeasuredStream, Questions, RunningEngines, TunnelState,
};
use arctic_linux::{
    net::EngineStream,
    sockets::{self, Buffer},
};
use std::{io, sync::Arc};
use tokio::sync::{mpsc, watch};

/// Checks whether a new engine could delay the SYN-ACKs of captured connections until the destination has responded,
/// and returns a finding if it could not.
pub fn examine_answers(own_mark: u32) -> Option<Finding> {
    let findings = Findings::default();
    drop(synack::listen(own_mark, &findings));
    findings.all().pop()
}

/// Returns a finding if this process may not set the socket buffers that a fast or long path needs.
pub fn examine_buffers() -> Option<Finding> {
    let granted = [Buffer::Send, Buffer::Receive].into_iter().flat_map(Buffer::granted_max).min()?;
    let cause = format!(
        "this unprivileged container limits socket buffers to {} KiB, so Arctic gains less on fast or long paths",
        granted >> 10
    );
    let fix = format!(
        "On the container's host, run `sysctl -w net.core.rmem_max={0} net.core.wmem_max={0}`. Then reload the agent.",
        sockets::WAN_BUFFER_BYTES
    );
    (granted < sockets::DATAGRAM_BUFFER_BYTES).then(|| Finding::new("kernel.buffers", cause, fix))
}

/// Starts data plane engines on a real Linux host.
pub struct LinuxEngines {
    /// The `tcp` transport connections that peers made to this agent's API port. Whichever engine is running accepts them.
    streams: Arc<tokio::sync::Mutex<mpsc::Receiver<EngineStream>>>,
}

impl LinuxEngines {
    pub fn beside_the_api(streams: mpsc::Receiver<EngineStream>) -> Self {
        Self { streams: Arc::new(streams.into()) }
    }
}

impl Engines for LinuxEngines {
    fn offers_bbr(&self) -> bool {
        sockets::offers_bbr()
    }

    fn prepare_measurement(&self, stream: BoxStream, bbr: bool) -> io::Result<MeasuredStream> {
        measurement::prepare(stream, bbr)
    }

    fn reserve(&self, ports: DataPorts, own_mark: u32) -> io::Result<Box<dyn Send>> {
        match sockets::wan_datagrams(ports.iptun, own_mark) {
            Ok(socket) => Ok(Box::new(socket)),
            // A draining process may still hold the port and must go on receiving. So only test a shared bind, and close that
            // socket again.
            Err(_) => sockets::wan_datagrams_after(ports.iptun, own_mark).map(|_| Box::new(()) as _),
        }
    }

    fn start(
        &self,
        setup: EngineSetup,
        forwarding: watch::Receiver<Arc<Forwarding>>,
    ) -> BoxFuture<'_, io::Result<Box<dyn RunningEngines>>> {
        Box::pin(async move {
            setup.findings.set("buffers", Vec::from_iter(examine_buffers()));
            let engine = Engine::start(setup, forwarding).await.map_err(io::Error::other)?;
            engine.control.lifecycle().spawn_service(engine.exit.clone().serve_api_port(self.streams.clone()));
            Ok(Box::new(engine) as Box<dyn RunningEngines>)
        })
    }
}

impl RunningEngines for Engine {
    fn intercept_ports(&self) -> InterceptPorts {
        Engine::intercept_ports(self)
    }

    fn answers_clients(&self) -> bool {
        self.answers_clients
    }

    fn tunnel(&self) -> watch::Receiver<TunnelState> {
        self.tunnel.clone()
    }

    fn questions(&self) -> Option<Arc<dyn Questions>> {
        Some(Arc::new(self.queries()))
    }

    fn retire(&self) -> BoxFuture<'_, ()> {
        Box::pin(Engine::retire(self))
    }

    fn finished(&self) -> BoxFuture<'_, ()> {
        Box::pin(Engine::finished(self, true))
    }

    fn finish_deliveries(&self) -> BoxFuture<'_, ()> {
        Box::pin(Engine::finish_deliveries(self))
    }

    fn shutdown(self: Box<Self>) -> BoxFuture<'static, ()> {
        Box::pin(Engine::shutdown(*self))
    }
}
