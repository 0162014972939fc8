//! The old process of a reload, which serves its control socket, hands over when it is asked to, and drains its
//! connections.

use super::{
    Predecessors,
    messages::{Counters, Request, Running, ServiceCounters, State, read_message, socket_of, write_message},
};
use crate::{
    process::{
        config::Config,
        lifecycle::{Event, Exit, Lifecycle, Phase},
    },
    state::{EngineHandle, LocalPeer, Shared},
    usage::Recorder,
};
use arctic_core::model::{CollectMap, ServiceId};
use arctic_host::system::is_root_or_own_user;
use std::{
    collections::BTreeMap,
    io,
    sync::{Arc, OnceLock},
    time::Duration,
};
use tokio::{
    io::BufStream,
    net::{UnixListener, UnixStream},
    sync::watch,
    time::{sleep, timeout},
};
use tokio_util::{sync::CancellationToken, task::TaskTracker};

/// How long the old process of a reload waits, after the new process has disconnected without taking over, before it
/// considers the reload abandoned.
pub(crate) const ABANDONED_AFTER: Duration = Duration::from_secs(2);
const COUNTERS_INTERVAL: Duration = Duration::from_secs(1);
/// How long a process that has drained delays its exit to send its last counters.
const LAST_COUNTERS_TIMEOUT: Duration = Duration::from_secs(1);
const ACCEPT_RETRY: Duration = Duration::from_secs(1);
/// The environment variables that systemd sets for the agent, and that the new process of a reload needs.
const SYSTEMD_VARIABLES: [&str; 2] = ["NOTIFY_SOCKET", "WATCHDOG_USEC"];

/// The old process released its resources for a reload, but no new process took over.
#[derive(Debug, PartialEq, Eq)]
pub struct Abandoned;

pub(crate) struct OldProcess {
    config: Arc<Config>,
    local: Arc<LocalPeer>,
    lifecycle: Arc<Lifecycle>,
    engines: Arc<EngineHandle>,
    predecessors: Arc<Predecessors>,
    /// The function that tells systemd the process ID of the new process of a reload.
    announce_successor: fn(u32),
    /// The number of times that a connection to the control socket has asked this process to hand over for a reload.
    /// Each such connection holds a receiver of this watch channel while it is open, so the channel also shows whether
    /// any is left.
    requesters: watch::Sender<u64>,
    recorder: Arc<Recorder>,
    /// The tasks that send counters to newer processes.
    followers: TaskTracker,
    /// The counters with which the engines have ended. Relayed flows may go on after that.
    last_counters: OnceLock<BTreeMap<ServiceId, ServiceCounters>>,
    drained: CancellationToken,
}

impl OldProcess {
    pub(crate) fn new(shared: &Shared, predecessors: &Arc<Predecessors>, announce_successor: fn(u32)) -> Self {
        Self {
            config: shared.config.clone(),
            local: shared.local.clone(),
            lifecycle: shared.lifecycle.clone(),
            engines: shared.engines.clone(),
            predecessors: predecessors.clone(),
            announce_successor,
            requesters: watch::Sender::default(),
            recorder: shared.recorder.clone(),
            followers: TaskTracker::new(),
            last_counters: OnceLock::new(),
            drained: CancellationToken::new(),
        }
    }

    pub(crate) fn phase(&self) -> Phase {
        self.lifecycle.phase()
    }

    /// Serves requests from other agent processes and from local CLI commands for as long as this process lives.
    pub(crate) fn listen(self: &Arc<Self>) -> io::Result<()> {
        let listener = std::os::unix::net::UnixListener::bind_addr(&socket_of(std::process::id())?)?;
        listener.set_nonblocking(true)?;
        let (listener, this) = (UnixListener::from_std(listener)?, self.clone());
        tokio::spawn(async move {
            loop {
                match listener.accept().await {
                    Ok((stream, _)) => drop(tokio::spawn(this.clone().answer(stream))),
                    Err(_) => sleep(ACCEPT_RETRY).await,
                }
            }
        });
        Ok(())
    }

    /// Waits for a slow receiver while the agent still serves its API, which feeds the watchdog.
    async fn drain_bursts(&self) {
        let Some(engines) = self.engines.questions() else { return };
        let extending = async {
            crate::process::supervisor::extend_timeout().await;
            std::future::pending().await
        };
        tokio::select! {
            biased;
            () = engines.drain_bursts(arctic_host::inline::Ending::Reload) => {}
            () = extending => {}
        }
    }

    pub(crate) async fn answer(self: Arc<Self>, stream: UnixStream) {
        let Ok(caller) = stream.peer_cred() else { return };
        if !is_root_or_own_user(caller.uid()) {
            // The CLI of any user asks where the API listens, so this does not deserve a warning.
            return tracing::debug!("process {:?} of user {} may not control the agent", caller.pid(), caller.uid());
        }
        let mut stream = BufStream::new(stream);
        let mut requester = None;
        while let Ok(request) = read_message(&mut stream).await {
            let answered = match request {
                Request::State => write_message(&mut stream, &self.state()).await,
                Request::WillReach | Request::KeepRoutingLock => write_message(&mut stream, &()).await,
                Request::Retire => {
                    requester.get_or_insert_with(|| {
                        self.requesters.send_modify(|count| *count += 1);
                        self.requesters.subscribe()
                    });
                    self.drain_bursts().await;
                    self.lifecycle.handle(Event::ExitRequested(Exit::Handover));
                    self.lifecycle.wait_for(Phase::has_released).await;
                    write_message(&mut stream, &()).await
                }
                Request::Reach => {
                    if let Some(engines) = self.engines.questions() {
                        engines.take_next(Box::new(stream));
                    }
                    return;
                }
                Request::Serves => {
                    if let Some(pid) = caller.pid() {
                        (self.announce_successor)(pid.cast_unsigned());
                    }
                    self.lifecycle.handle(Event::SuccessorServes);
                    write_message(&mut stream, &()).await
                }
                Request::Trusts(trusted) => {
                    self.engines.forwarding.send_modify(|table| trusted.restrict(Arc::make_mut(table)));
                    self.engines.reached_by_successor.send_replace(trusted.responding);
                    Ok(())
                }
                Request::Follow => return self.followers.track_future(self.send_counters(stream)).await,
                Request::Flows(filter) => {
                    write_message(&mut stream, &self.engines.listing(self.local.start_id(), &filter)).await
                }
                Request::Observed(clients) => write_message(&mut stream, &self.engines.observed_flows(&clients)).await,
                Request::SaveUsage => {
                    self.recorder.sample_draining(true);
                    write_message(&mut stream, &()).await
                }
            };
            if answered.is_err() {
                return;
            }
        }
    }

    async fn send_counters(&self, mut stream: BufStream<UnixStream>) {
        loop {
            let is_last = self.drained.is_cancelled();
            self.recorder.sample_draining(false);
            let services = self.last_counters.get().cloned().unwrap_or_else(|| self.service_counters());
            let counters = Counters { services, wire: self.recorder.wire_while_draining() };
            if write_message(&mut stream, &counters).await.is_err() || is_last {
                return;
            }
            self.drained.run_until_cancelled(sleep(COUNTERS_INTERVAL)).await;
        }
    }

    fn service_counters(&self) -> BTreeMap<ServiceId, ServiceCounters> {
        let Some(engines) = self.engines.questions() else { return BTreeMap::new() };
        let waits = engines.waits_by_service();
        let services = engines.traffic().into_iter().map(|(id, traffic)| {
            let waits = waits.get(&id).copied().unwrap_or_default();
            (id, ServiceCounters { carried: traffic.carried, connections: traffic.active, waits })
        });
        services.collect_map()
    }

    fn state(&self) -> State {
        let variable = |name: &str| Some((name.to_owned(), std::env::var(name).ok()?));
        let (phase, token) = (self.phase(), &self.config.recovery_token_path);
        State {
            serves: phase == Phase::Serving || phase.is_retiring(),
            ending: 0,
            // A request to retire changes the phase only after that delivery.
            is_delivering: self.requesters.receiver_count() > 0 && phase.exit().is_none(),
            of_systemd: SYSTEMD_VARIABLES.into_iter().filter_map(variable).collect_map(),
            retired_before: self.predecessors.still_running(),
            needs_keep_routing_lock: false,
            running: Running {
                api_bind: self.config.api_bind,
                data_ports: self.config.data_ports,
                recovery_token_path: std::path::absolute(token).unwrap_or_else(|_| token.clone()),
                is_member: self.local.entitlement().is_some(),
                is_retired: phase.is_retiring(),
            },
        }
    }

    pub(crate) async fn drain(&self, stop: CancellationToken) -> Result<(), Abandoned> {
        let engines = self.engines.take_retired();
        self.lifecycle.handle(Event::Released);
        let drained = async {
            tokio::select! {
                biased;
                _ = self.lifecycle.wait_for(|phase| phase == Phase::Draining) => {}
                () = self.abandoned() => return Err(Abandoned),
            };
            if let Some(engines) = &engines {
                engines.finished().await;
            }
            Ok(())
        };
        let outcome = tokio::select! {
            biased;
            () = stop.cancelled() => Ok(()),
            outcome = drained => outcome,
        };
        self.last_counters.get_or_init(|| self.service_counters());
        if let Some(engines) = engines {
            engines.shutdown().await;
        }
        if outcome.is_ok() {
            self.engines.relayed_flows.close();
            stop.run_until_cancelled(self.engines.relayed_flows.wait()).await;
        }

        self.drained.cancel();
        self.followers.close();
        let _ = timeout(LAST_COUNTERS_TIMEOUT, self.followers.wait()).await;
        outcome
    }

    /// Waits until a reload has been abandoned. That is the case once every process that requested the handover has
    /// disconnected from the control socket, and no new request has arrived for [`ABANDONED_AFTER`].
    async fn abandoned(&self) {
        loop {
            self.requesters.closed().await;
            let count = *self.requesters.borrow();
            sleep(ABANDONED_AFTER).await;
            if self.requesters.is_closed() && *self.requesters.borrow() == count {
                return;
            }
        }
    }
}
