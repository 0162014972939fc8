//! `arctic agent run`: the node on the real operating system.

use super::{
    Config, ConfigError, DataDirError, LogFormat, Node, RunError, StartError, data_dir, handover::Other, kernel::clear,
    recovery, supervisor,
};
use crate::{
    dataplane::LinuxEngines,
    env::{Env, Randomness, SystemClock},
    kernel::KernelError,
    license::TrustRoots,
    os::{HostClaim, LinuxKernel, log, net::TokioNet, recent},
};
use sd_notify::NotifyState;
use std::{io::IsTerminal, path::Path, sync::Arc};
use tokio::{
    signal::unix::{SignalKind, signal},
    sync::mpsc,
};
use tokio_util::sync::CancellationToken;
use tracing_subscriber::{EnvFilter, Layer, fmt, layer::SubscriberExt, util::SubscriberInitExt};

/// Connections of other engines at the port of the API, until the engines take them.
const STREAMS_WAITING_MAX: usize = 1024;

/// Why the agent ends with status 1.
#[derive(Debug, thiserror::Error)]
pub enum DaemonError {
    #[error(transparent)]
    Config(#[from] ConfigError),
    #[error("the operating system gives no randomness: {0}")]
    Randomness(getrandom::Error),
    #[error("another arctic agent runs on this host (in this network namespace): stop it first")]
    SecondAgent,
    #[error("kernel state of this host cannot be claimed")]
    Claim(#[source] std::io::Error),
    #[error("{}", if .0.is_forbidden() { "kernel access: run as root, or with CAP_NET_ADMIN" } else { "kernel access" })]
    Kernel(#[from] KernelError),
    #[error("the agent that runs as process {pid} cannot be replaced: stop it first")]
    Predecessor { pid: u32, source: std::io::Error },
    #[error("no other agent took over from this one")]
    NoSuccessor,
    #[error(transparent)]
    DataDir(#[from] DataDirError),
    #[error(transparent)]
    Start(#[from] StartError),
    #[error(transparent)]
    Run(#[from] RunError),
    #[error("signals cannot be received")]
    Signals(#[source] std::io::Error),
}

/// Reads the settings from the environment and runs until SIGTERM, SIGINT or SIGQUIT. The agent that it `replaces`, by the
/// number of its process, goes on with its connections.
pub async fn run(replaces: Option<u32>) -> Result<(), DaemonError> {
    let mut config = Config::read(|variable| std::env::var(variable).ok())?;
    start_log(&config);
    crate::os::raise_open_files();
    if config.default_name.is_empty() {
        config.default_name = host_name();
    }
    let (predecessor, retired) = match replaces {
        Some(pid) => retire(pid).await.map_err(|source| DaemonError::Predecessor { pid, source })?,
        None => (None, vec![]),
    };
    // Before anything is read or written: two agents would take the tables from each other for ever.
    let claim = claim()?;
    let (engines, streams) = mpsc::channel(STREAMS_WAITING_MAX);
    let env = Env::new(
        Arc::new(TokioNet::new(Some(config.fwmark_mask.own())).with_engines(engines)),
        Arc::new(LinuxKernel::open()?.remembering(config.data_dir.join("host-settings.json"))),
        Arc::new(SystemClock::new()),
        Arc::new(LinuxEngines::beside_the_api(streams)),
        Randomness::system().map_err(DaemonError::Randomness)?,
    );
    data_dir::create(&config.data_dir)?;
    let held = data_dir::lock_file(&config.data_dir)?;
    let stop = CancellationToken::new();
    let signals = stop_on_signal(stop.clone()).map_err(DaemonError::Signals)?;
    let token = recovery::renew(&config.recovery_token_path, &mut env.rng("recovery"));
    let node = Node::start(env, config, TrustRoots::embedded()).await?;
    if node.identity().is_none() {
        tracing::info!("this agent is no member of a cluster yet, and waits for: arctic up --name NAME");
    }
    node.findings().set("recovery", token.as_ref().err().cloned().into_iter().collect());
    let handover = node.handover();
    handover.follows(retired);
    if let Err(e) = handover.listen() {
        tracing::warn!(error = %e, "no other agent can take over from this one without an end of its connections");
    }
    let reporting = tokio::spawn(supervisor::report(node.config().api_bind, handover.clone(), predecessor));
    let outcome = node.run(token.ok(), stop.clone()).await;
    if outcome.is_ok() && handover.asked.is_cancelled() {
        // The data, the name and the kernel state of this host are the successor's from here on.
        drop((held, claim));
        tracing::info!("retired: connections that are open go on until they end");
        if !handover.finish(stop).await {
            return Err(DaemonError::NoSuccessor);
        }
    }
    reporting.abort();
    signals.abort();
    Ok(outcome?)
}

/// The process that has retired, and all that have and can be reached.
async fn retire(pid: u32) -> std::io::Result<(Option<Other>, Vec<u32>)> {
    let mut other = Other::reach(pid)?;
    let retired = other.retire_and_stay(pid).await?;
    Ok((Some(other), retired))
}

/// Removes what an agent left in the kernel that was killed, or ran with `ON_STOP=keep`.
pub async fn clear_kernel(data_dir: &Path) -> Result<(), DaemonError> {
    let _claim = claim()?;
    let kernel = LinuxKernel::open()?.remembering(data_dir.join("host-settings.json"));
    Ok(clear(&kernel, crate::kernel::MarkMask::default()).await?)
}

/// Held by who changes kernel state; one at a time.
pub fn claim() -> Result<HostClaim, DaemonError> {
    HostClaim::take().map_err(|e| match e.kind() {
        std::io::ErrorKind::AddrInUse => DaemonError::SecondAgent,
        _ => DaemonError::Claim(e),
    })
}

/// No signal that can be taken ends the agent without leaving the kernel in order. A terminal that closes, or who wants
/// files read anew, ends nothing.
fn stop_on_signal(stop: CancellationToken) -> std::io::Result<tokio::task::JoinHandle<()>> {
    let mut terminate = signal(SignalKind::terminate())?;
    let mut interrupt = signal(SignalKind::interrupt())?;
    let mut quit = signal(SignalKind::quit())?;
    let mut hangup = signal(SignalKind::hangup())?;
    let (mut user1, mut user2) = (signal(SignalKind::user_defined1())?, signal(SignalKind::user_defined2())?);
    Ok(tokio::spawn(async move {
        let ended_by = loop {
            let passed = tokio::select! {
                biased;
                _ = terminate.recv() => break "SIGTERM",
                _ = interrupt.recv() => break "SIGINT",
                _ = quit.recv() => break "SIGQUIT",
                _ = hangup.recv() => "SIGHUP",
                _ = user1.recv() => "SIGUSR1",
                _ = user2.recv() => "SIGUSR2",
            };
            tracing::info!("{passed}: there is nothing to read anew, the agent goes on");
        };
        tracing::info!("{ended_by}: stopping");
        supervisor::tell(NotifyState::Stopping);
        stop.cancel();
    }))
}

fn start_log(config: &Config) {
    let filter = EnvFilter::new(format!("warn,arctic={}", config.log_level));
    let registry = tracing_subscriber::registry().with(recent::layer(config.log_level));
    let layer = fmt::layer().with_writer(log::Output::start());
    let usual = if std::io::stdout().is_terminal() { LogFormat::Text } else { LogFormat::Json };
    match config.log_format.unwrap_or(usual) {
        LogFormat::Json => registry.with(layer.event_format(log::JsonLines).with_filter(filter)).init(),
        LogFormat::Text => registry.with(layer.with_ansi(false).with_filter(filter)).init(),
    }
}

fn host_name() -> String {
    std::fs::read_to_string("/proc/sys/kernel/hostname").unwrap_or_default().trim().to_owned()
}
