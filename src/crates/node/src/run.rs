//! Runs an agent. The API and the reconcilers run from the start, and the other drivers start once the agent is a
//! member of a cluster.

use super::{
    Inner, Node,
    events::kinds::{AgentVersion, NewEvent},
    process::{
        handover::{Handover, NewProcess, SimulatedHandover},
        lifecycle::{Event, Exit},
    },
    reachability::Reachability,
    state::Shared,
};
use arctic_host::env::{BoxListener, DELIVERY_MAX};
use std::{net::SocketAddr, time::Duration};
use tokio::{
    sync::oneshot,
    task::{JoinError, JoinSet},
    time::timeout,
};
use tokio_util::sync::CancellationToken;

/// How long the agent's background tasks may take to stop during a shutdown.
const STOP_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a stopping agent without a supervisor waits for the old processes that are still draining after a reload.
const RETIRED_STOP_TIMEOUT: Duration = Duration::from_secs(15);

/// Why a running agent exits without being asked to.
#[derive(Debug, thiserror::Error)]
pub enum RunError {
    #[error("cannot bind API port {addr}: free the port, or set API_PORT or API_BIND")]
    Bind { addr: SocketAddr, source: std::io::Error },
    #[error("a background task of the agent ended unexpectedly")]
    Driver(#[from] JoinError),
}

/// Closes the channels to all peers when the agent stops running, however it stops.
struct EndLinks<'a>(&'a Reachability);

impl Drop for EndLinks<'_> {
    fn drop(&mut self) {
        self.0.forget_all();
    }
}

impl SimulatedHandover {
    pub fn of(node: &Node) -> Self {
        Self::new(&node.inner.shared)
    }
}

impl Node {
    /// Opens the control socket on which the CLI and the new process of a reload reach this process, and starts
    /// reporting to systemd. A real agent calls this before [`Self::run`], and a simulated agent never does. `takeover`
    /// is present if this process replaces another one in a reload.
    pub fn start_handover(&self, takeover: Option<NewProcess>) -> Handover {
        Handover::start(&self.inner.shared, &self.inner.predecessors, takeover)
    }

    /// Runs the agent until `stop` is cancelled, the peer leaves its cluster, or a reload begins. A driver that panics
    /// also ends the agent, so that the supervisor restarts it. `serve_api` serves the API's port until its token is cancelled.
    pub async fn run<Serving: Future<Output = ()> + Send + 'static>(
        self,
        serve_api: impl FnOnce(BoxListener, CancellationToken) -> Serving,
        stop: CancellationToken,
    ) -> Result<(), RunError> {
        let Shared { env, config, events, lifecycle, .. } = &self.inner.shared;
        let addr = config.api_bind;
        let listener = env.net.listen(addr).await.map_err(|source| RunError::Bind { addr, source })?;
        let listener = self.inner.reachability.arrivals.join(listener);
        let _links = EndLinks(&self.inner.reachability);
        tracing::info!(%addr, version = arctic_core::model::VERSION, "agent started");
        events.record(&[NewEvent::AgentStarted(AgentVersion { version: arctic_core::model::VERSION })]);

        self.inner.uplinks.reload().await;
        // The IP tunnel's port must be open by the time that the API responds.
        let reserved = env.engines.reserve(config.data_ports, config.fwmark_mask.own());
        let mut drivers: JoinSet<Result<(), RunError>> = JoinSet::new();
        // The drivers have their own token, so that subscribers get `agent.stopping` before their streams end.
        let ending = CancellationToken::new();
        let serving = serve_api(listener, ending.clone());
        drivers.spawn(async move {
            serving.await;
            Ok(())
        });
        drivers.spawn(self.clone().run_as_member(ending.clone()));
        let (delivering, delivered) = oneshot::channel();
        let applying = self.inner.apply.applier.clone().drive_kernel(reserved, delivering, ending.clone());
        let (holding_engines, released_engines) = oneshot::channel::<()>();
        drivers.spawn(async move {
            applying.await;
            drop(holding_engines);
            Ok(())
        });

        let first = tokio::select! {
            biased;
            () = stop.cancelled() => None,
            _ = lifecycle.wait_for(|phase| phase.exit().is_some()) => None,
            ended = drivers.join_next() => ended,
        };
        events.record(&[NewEvent::AgentStopping(AgentVersion { version: arctic_core::model::VERSION })]);
        if stop.is_cancelled() {
            lifecycle.handle(Event::StopSignal);
            // A supervisor stops the old processes together with this one, and they need it to deliver their data.
            let patience =
                if crate::process::supervisor::is_supervised() { DELIVERY_MAX } else { RETIRED_STOP_TIMEOUT };
            let _ = tokio::join!(delivered, timeout(patience, self.inner.predecessors.exited()));
            // Notify the peers now, because a notice may travel in a session, and the engines are about to close the sessions.
            self.inner.cluster.gossip.send_shutdown_notices().await;
            lifecycle.handle(Event::Delivered);
        } else {
            // This changes the phase only if a driver has ended. Every other reason has changed it already.
            lifecycle.handle(Event::ExitRequested(Exit::Stop));
            if lifecycle.phase().exit() == Some(Exit::Leave) {
                self.drain_bursts().await;
            }
        }
        ending.cancel();
        let outcome = first.map_or(Ok(()), |ended| ended?);
        let all_ended = async { while drivers.join_next().await.is_some() {} };
        if timeout(STOP_TIMEOUT, all_ended).await.is_err() {
            tracing::warn!("some background tasks did not stop within {} s", STOP_TIMEOUT.as_secs());
            if lifecycle.phase().is_retiring() {
                // Aborting the driver that holds the engines would reset their connections and delete the TUN device.
                // If it never ends, the supervisor's watchdog restarts the agent.
                let _ = stop.run_until_cancelled(released_engines).await;
            }
        }
        tracing::info!("agent stopped");
        outcome
    }

    /// Delivers what an inline server has acknowledged, while its kernel state is still in place.
    async fn drain_bursts(&self) {
        if let Some(engines) = self.inner.shared.engines.questions() {
            engines.drain_bursts(arctic_host::inline::Ending::Stop).await;
        }
    }

    /// Waits until this agent is a member of a cluster, and then runs the background tasks that need a membership, such
    /// as gossip. These tasks retry when the store fails, so a task ends only if it panics or is stopped.
    async fn run_as_member(self, stop: CancellationToken) -> Result<(), RunError> {
        let Inner { shared, cluster, apply, observer, diagnostics, uplinks, reports, notifier, .. } = &*self.inner;
        let mut identity = shared.local.identity_watch();
        let is_new = identity.borrow().is_none();
        tokio::select! {
            biased;
            () = stop.cancelled() => return Ok(()),
            known = identity.wait_for(Option::is_some) => drop(known),
        }
        let mut drivers = JoinSet::new();
        drivers.spawn(cluster.gossip.clone().drive_gossip(stop.clone()));
        drivers.spawn(cluster.cluster_lock.clone().drive_lock(stop.clone()));
        drivers.spawn(observer.clone().drive_events(is_new, stop.clone()));
        drivers.spawn(apply.confirm.clone().drive_confirm(stop.clone()));
        drivers.spawn(apply.fallbacks.clone().drive_proofs(stop.clone()));
        drivers.spawn(cluster.licensing.clone().drive_license(stop.clone()));
        drivers.spawn(cluster.upkeep.clone().drive_store(stop.clone()));
        drivers.spawn(cluster.decisions.clone().drive_vouchers(stop.clone()));
        drivers.spawn(cluster.sites.clone().drive_sites(stop.clone()));
        drivers.spawn(self.inner.throttling.clone().drive_throttling(stop.clone()));
        drivers.spawn(diagnostics.figures.clone().drive_figures(stop.clone()));
        drivers.spawn(diagnostics.doctor.clone().drive_gauges(stop.clone()));
        drivers.spawn(cluster.membership.clone().drive_join(stop.clone()));
        drivers.spawn(uplinks.clone().drive_uplinks(stop.clone()));
        drivers.spawn(reports.clone().drive_reports(stop.clone()));
        drivers.spawn(notifier.clone().drive_notifications(stop.clone()));
        if shared.config.advertise_endpoints.is_empty() {
            drivers.spawn(cluster.addresses.clone().drive_addresses(stop.clone()));
        }
        let mut outcome = Ok(());
        while let Some(ended) = drivers.join_next().await {
            if outcome.is_ok() {
                outcome = ended.map_err(RunError::from);
            }
            stop.cancel();
        }
        outcome
    }
}
