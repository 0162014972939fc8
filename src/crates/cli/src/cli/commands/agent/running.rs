//! Replaces the running service with a new binary or new settings. If both versions support a reload, the old
//! process keeps serving its open connections (`node::handover`).

use super::{
    install::{command_to_start, is_supervised},
    systemd::{SERVICE, failed, property, started, systemctl},
};
use crate::{
    cli::{
        args::Globals,
        client::ApiRequest,
        errors::{CliError, Exit},
        session::{CliSession, agent_address, given, output_of, print_result},
    },
    daemon::{preflight, supervisor},
};
use arctic_cluster::license::TrustRoots;
use arctic_core::model::with_causes;
use arctic_node::{
    Config,
    handover::{Other, State},
};
use serde_json::json;
use std::{
    io,
    process::{Child, Command},
    time::Duration,
};
use tokio::time::{Instant, sleep, timeout};

const METRICS_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a reload waits for the new agent to start serving. It is shorter than systemd's own reload timeout.
const SERVES_WITHIN: Duration = Duration::from_secs(60);
const DELIVERY_POLL: Duration = Duration::from_secs(1);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The running systemd service whose binary is about to be replaced.
pub(crate) struct Running {
    /// The control connection to the agent that an upgrade replaces, if that agent can drain instead of stopping.
    drainable: Option<Other>,
    /// The number of connections that the upgrade closes, or `None` if the agent does not report it.
    pub ending: Option<u64>,
}

impl Running {
    /// Inspects the running agent. Fails if a new agent with the settings in `config` could not take over from it.
    pub(crate) async fn find(globals: &Globals, config: &Config) -> Result<Self, CliError> {
        if let Some(mut other) = reloadable_agent()
            && let Ok(state) = other.state().await
        {
            check_successor(config, &state, &globals.trust_roots).await?;
            return Ok(Self { drainable: Some(other), ending: Some(state.ending) });
        }
        Ok(Self { drainable: None, ending: open_connections(globals, config.api_bind.port()).await })
    }

    /// Makes the running agent drain or stop, so that it releases its data directory.
    pub(crate) async fn halt(&mut self) -> Result<(), CliError> {
        match &mut self.drainable {
            Some(other) => other.retire().await.map_err(|e| failed("the running agent", &e)),
            None => started(systemctl(&["stop", SERVICE])),
        }
    }

    /// Starts the installed arctic binary as the systemd service, by a reload if possible.
    pub(crate) fn begin(&self) -> Result<(), CliError> {
        if self.drainable.is_none() {
            return started(systemctl(&["start", SERVICE]));
        }
        started(systemctl(&["reload", SERVICE]))
    }

    /// Stops systemd's attempts to restart a binary that failed to start.
    pub(crate) fn give_up(&self) {
        if self.drainable.is_none() {
            drop(systemctl(&["stop", SERVICE]));
        }
    }
}

/// Connects to the systemd service's agent, if it is running and supports a reload.
pub(crate) fn reloadable_agent() -> Option<Other> {
    let pid = property("MainPID")?.parse().ok().filter(|_| property("CanReload").as_deref() == Some("yes"))?;
    Other::reach(pid).ok()
}

async fn check_successor(config: &Config, state: &State, roots: &TrustRoots) -> Result<(), CliError> {
    preflight::check(config, state, roots).await.map_err(|e| cannot_take_over(&e))
}

/// Builds the error for a new agent that cannot take over from the running agent.
fn cannot_take_over(reason: &dyn std::error::Error) -> CliError {
    host_unfit(format!("the new agent cannot start, so the running agent continues: {}", with_causes(reason)))
}

/// Counts the connections that run through the local agent. Returns `None` if its metrics are unavailable, as with
/// `API_ACCESS=internal`.
async fn open_connections(globals: &Globals, port: u16) -> Option<u64> {
    let here = agent_address(&format!("http://localhost:{port}"));
    let session = here.and_then(|agent| CliSession::for_bootstrap(globals, agent)).ok()?;
    let page = session.client.send(&ApiRequest::get("/metrics").public().min_timeout(METRICS_TIMEOUT)).await;
    let page = page.ok().filter(|response| response.is_success())?;
    let page = String::from_utf8_lossy(&page.body);
    let of_services = page.lines().filter(|line| line.starts_with("arctic_service_connections{"));
    Some(of_services.filter_map(|line| line.rsplit(' ').next()?.parse::<u64>().ok()).sum())
}

pub(crate) async fn supervise(globals: &Globals, to_syslog: bool) -> Result<(), CliError> {
    refuse_other_targets(globals)?;
    supervisor::run(to_syslog).await.map_err(host_unfit)
}

fn host_unfit(reason: impl ToString) -> CliError {
    CliError::new(Exit::General, "HOST_UNFIT", reason.to_string()).with_hint("arctic agent check")
}

pub(crate) fn refuse_other_targets(globals: &Globals) -> Result<(), CliError> {
    match globals.dry_run || given(&globals.peer).is_some() {
        true => Err(CliError::usage("this command acts on the local agent, and does not support --peer or --dry-run")),
        false => Ok(()),
    }
}

async fn reload_supervised(globals: &Globals) -> Result<(), CliError> {
    refuse_other_targets(globals)?;
    let (view, _) = output_of(globals)?;
    match supervisor::reload().await {
        Ok(Ok(())) => print_result(&view, "The agent was reloaded", json!({ "reloaded": true })),
        Ok(Err(reason)) => Err(host_unfit("the agent was not reloaded").with_fact("reason", reason)),
        Err(e) if e.kind() == io::ErrorKind::PermissionDenied => {
            Err(CliError::new(Exit::Denied, "FORBIDDEN", "this command must be run as root"))
        }
        Err(_) => {
            let hint = if is_supervised() { command_to_start() } else { "systemctl reload arctic" };
            Err(CliError::usage("no agent is running under `arctic agent supervise`").with_hint(hint))
        }
    }
}

/// Runs `arctic agent reload`, which `systemctl reload arctic` calls too. Returns once a new agent process is serving.
pub(crate) async fn reload(globals: &Globals) -> Result<(), CliError> {
    let (pid, roots) = (std::env::var("MAINPID").ok().and_then(|pid| pid.parse().ok()), &globals.trust_roots);
    let Some(pid) = pid else { return reload_supervised(globals).await };
    let state = async { Other::reach(pid)?.state().await }.await.map_err(|e| {
        let error = failed("the running agent", &e);
        error.with_hint("systemctl restart arctic")
    })?;
    // The new agent runs these checks too, but then this command could not report the reason for a failure.
    let config = Config::read(|name| std::env::var(name).ok()).map_err(|e| cannot_take_over(&e))?;
    check_successor(&config, &state, roots).await?;
    let program = std::env::current_exe().map_err(|e| failed("the arctic binary", &e))?;
    let mut next = Command::new(&program);
    next.args(["agent", "run", "--replace", &pid.to_string()]).envs(&state.of_systemd).env_remove("WATCHDOG_PID");
    let mut next = next.spawn().map_err(|e| failed(&program, &e))?;
    let served = tokio::select! {
        biased;
        served = serves(&mut next) => served,
        () = overdue(pid) => Err(not_started("timed out waiting for the new agent to start serving")),
    };
    if served.is_err() {
        drop(next.kill());
    }
    served
}

/// Returns when a new agent should have started. The time in which the running one delivers acknowledged data does not count.
async fn overdue(running: u32) {
    let mut deadline = Instant::now() + SERVES_WITHIN;
    while Instant::now() < deadline {
        sleep(DELIVERY_POLL).await;
        let state = timeout(DELIVERY_POLL, async { Other::reach(running)?.state().await }).await;
        if state.is_ok_and(|state| state.is_ok_and(|state| state.is_delivering)) {
            deadline += DELIVERY_POLL;
        }
    }
}

fn not_started(why: impl Into<String>) -> CliError {
    CliError::internal(why).with_hint("journalctl -u arctic")
}

async fn serves(agent: &mut Child) -> Result<(), CliError> {
    loop {
        if let Ok(Some(status)) = agent.try_wait() {
            return Err(not_started(format!("the new agent exited: {status}")));
        }
        if let Ok(mut other) = Other::reach(agent.id())
            && other.state().await.is_ok_and(|state| state.serves)
        {
            return Ok(());
        }
        sleep(POLL_INTERVAL).await;
    }
}
