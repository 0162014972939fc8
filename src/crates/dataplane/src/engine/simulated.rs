//! Starts an engine on a simulated host. It has the sessions, the IP tunnel and the reload, but no TCP proxy.

pub use crate::platform::{SimulatedSocket, Simulator};
pub use arctic_linux::conntrack::{Entry, Tuple};

use super::{Engine, EngineError, Resources};
use crate::{
    lifecycle::Phase,
    platform::{Bound, Platform},
    session,
    snapshots::Snapshots,
    timing::Timing,
};
use arctic_core::model::Rng;
use arctic_host::env::{EngineSetup, InterceptPorts};
use std::sync::Arc;

pub async fn start(
    config: &EngineSetup,
    forwarding: Snapshots,
    host: Arc<dyn Simulator>,
    rng: Rng,
) -> Result<Engine, EngineError> {
    let timing = Timing::default();
    let predecessors = session::greet((config.retired)(), timing.greeting).await;
    let resources = Resources {
        platform: Platform::Simulated(host.clone()),
        rng,
        memory_bytes: 1 << 30,
        stream_port: config.ports.tproxy,
        port: config.ports.iptun,
        socket: Some(Bound::Simulated(host.bind(config.ports.iptun))),
        intercept: Some(InterceptPorts { v4: 40001, v6: Some(40001) }),
    };
    let engine = Engine::start_parts(config, forwarding, timing, predecessors, resources)?;
    let sessions = engine.exit.sessions.clone();
    engine.control.lifecycle().spawn_service(async move {
        while let Some((peer, stream)) = sessions.lifecycle.run_until(Phase::is_retired, host.accept()).await {
            sessions.accept_path(peer, stream);
        }
    });
    let _ = engine.tunnel.clone().changed().await;
    Ok(engine)
}
