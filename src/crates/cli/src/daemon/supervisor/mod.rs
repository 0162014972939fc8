//! `arctic agent supervise` runs the agent on a host without systemd (operations.md §5).
//!
//! Other init systems follow a single process, but a reload replaces the agent's. So this process stays, and does what the
//! systemd unit does: it reads the settings file, starts each agent, and watches it by the same notifications. It exits
//! when the serving agent does, and leaves the restart to the init system.

mod agent;
mod log;

use agent::{Agent, Heard};
use log::Log;
use rustix::process::{Signal, set_parent_process_death_signal, umask};
use std::{
    fs::{self, DirBuilder, File},
    io,
    os::unix::fs::DirBuilderExt,
    path::{Path, PathBuf},
    time::Duration,
};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{UnixListener, UnixStream},
    signal::unix::{SignalKind, signal},
    time::{Instant, timeout_at},
};

/// OpenWrt has no `/run`.
const DIRECTORY: &str = "/var/run/arctic";
/// Each connection to this socket asks for a reload. The response is [`RELOADED`] or the reason for a failure.
const RELOAD_SOCKET: &str = "/var/run/arctic/reload";
const RELOADED: &str = "reloaded";
const START_TIMEOUT: Duration = Duration::from_secs(90);
const WATCHDOG_TIMEOUT: Duration = Duration::from_secs(30);
const STOP_TIMEOUT: Duration = arctic_host::env::DELIVERY_MAX.saturating_add(Duration::from_secs(20));

struct Supervisor {
    /// The path is taken at the start, because an upgrade replaces the file.
    program: PathBuf,
    log: Log,
    starts: u64,
    /// The agents in the order in which they were started. The last one is starting or serving, and the others drain.
    agents: Vec<Agent>,
}

/// Runs the agent until it exits or a signal asks for a stop.
pub(crate) async fn run(to_syslog: bool) -> io::Result<()> {
    let log = Log { to_syslog };
    supervise(log).await.inspect_err(|e| log.copy_error(e))
}

async fn supervise(log: Log) -> io::Result<()> {
    let (mut terminate, mut interrupt) = (signal(SignalKind::terminate())?, signal(SignalKind::interrupt())?);
    // As for the agent, these signals do nothing.
    for ignored in [SignalKind::hangup(), SignalKind::user_defined1(), SignalKind::user_defined2()] {
        drop(signal(ignored)?);
    }
    let _lock = claim_directory()?;
    let requests = UnixListener::bind(RELOAD_SOCKET)?;
    let mut supervisor = Supervisor { program: std::env::current_exe()?, log, starts: 0, agents: vec![] };
    let outcome = tokio::select! {
        biased;
        _ = terminate.recv() => Ok(()),
        _ = interrupt.recv() => Ok(()),
        outcome = supervisor.serve(requests) => outcome,
    };
    supervisor.stop().await;
    outcome
}

fn claim_directory() -> io::Result<File> {
    let directory =
        DirBuilder::new().recursive(true).mode(0o700).create(DIRECTORY).and_then(|()| File::open(DIRECTORY));
    let directory =
        directory.map_err(|e| io::Error::other(format!("cannot open {DIRECTORY}, which needs root: {e}")))?;
    directory.try_lock().map_err(|_| io::Error::other("`arctic agent supervise` is already running on this host"))?;
    umask(0o077.into());
    fs::read_dir(DIRECTORY)?.try_for_each(|socket| fs::remove_file(socket?.path()))?;
    Ok(directory)
}

impl Supervisor {
    async fn serve(&mut self, requests: UnixListener) -> io::Result<()> {
        self.start().await?;
        loop {
            let (mut request, _) = tokio::select! {
                biased;
                outcome = self.watch() => return outcome,
                request = requests.accept() => request?,
            };
            let started = self.start().await.inspect_err(|e| self.log.copy_error(e));
            let response = started.map_or_else(|e| e.to_string(), |()| RELOADED.to_owned());
            // The operator may have stopped waiting.
            drop(request.write_all(response.as_bytes()).await);
        }
    }

    /// Starts an agent, in place of the serving one if there is one, and waits until it serves.
    async fn start(&mut self) -> io::Result<()> {
        self.starts += 1;
        let socket = Path::new(DIRECTORY).join(format!("notify-{}", self.starts));
        let agent = Agent::spawn(&self.program, self.agents.last(), socket, self.log)?;
        // In a reload, the running agent of an inline server first delivers what it has acknowledged.
        let within =
            if self.agents.is_empty() { START_TIMEOUT } else { START_TIMEOUT + arctic_host::env::DELIVERY_MAX };
        let failure = match self.agents.push_mut(agent).wait_for("READY=1", within).await {
            Ok(Heard::State) => return Ok(()),
            Ok(Heard::Exit) => io::Error::other("the agent was stopped while it started"),
            Err(e) => e,
        };
        self.agents.pop();
        Err(failure)
    }

    /// Returns when the serving agent has exited or hangs.
    async fn watch(&mut self) -> io::Result<()> {
        // After a failed reload, that agent may be starting again.
        let started_by = Instant::now() + START_TIMEOUT;
        loop {
            let draining = self.agents.len() - 1;
            self.agents[..draining].iter().for_each(Agent::ignore_notifications);
            self.agents.extract_if(..draining, |agent| agent.has_exited()).for_each(drop);
            let serving = self.agents.last_mut().expect("an agent has been started");
            if let Heard::Exit =
                serving.wait_for("WATCHDOG=1", WATCHDOG_TIMEOUT.max(started_by - Instant::now())).await?
            {
                return Ok(());
            }
        }
    }

    async fn stop(mut self) {
        let deadline = Instant::now() + STOP_TIMEOUT;
        self.agents.iter().for_each(|agent| agent.signal(Signal::TERM));
        for agent in &mut self.agents {
            drop(timeout_at(deadline, agent.exited()).await);
        }
    }
}

/// Asks the supervisor for a reload and waits for its end. The inner error says why the new agent did not start.
pub(crate) async fn reload() -> io::Result<Result<(), String>> {
    let mut response = String::new();
    UnixStream::connect(RELOAD_SOCKET).await?.read_to_string(&mut response).await?;
    Ok(match response.as_str() {
        RELOADED => Ok(()),
        "" => Err("the service was stopped meanwhile".to_owned()),
        _ => Err(response),
    })
}

/// Returns whether a supervisor has run on this host since it booted.
pub(crate) fn is_in_use() -> bool {
    Path::new(DIRECTORY).exists()
}

/// Returns whether a supervisor has started this process.
pub(super) fn is_parent() -> bool {
    std::env::var_os("NOTIFY_SOCKET").is_some_and(|socket| Path::new(&socket).starts_with(DIRECTORY))
}

/// Makes this agent stop if its supervisor is killed. It would otherwise keep the next supervisor's agent from starting.
pub(super) fn stop_with_parent() -> io::Result<()> {
    if is_parent() { Ok(set_parent_process_death_signal(Some(Signal::TERM))?) } else { Ok(()) }
}
