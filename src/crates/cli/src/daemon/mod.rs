//! `arctic agent run`: runs the agent on the real operating system. [`arctic_node::handover`] describes the
//! sequence of a reload.

pub(crate) mod boot_service;
mod first_start;
pub mod ports;
pub(crate) mod preflight;
pub(crate) mod settings_file;
pub(crate) mod supervisor;

use arctic_api::tls::{CertificateError, api_certificate};
use arctic_cluster::license::TrustRoots;
use arctic_core::model::{Finding, Findings};
use arctic_dataplane::LinuxEngines;
use arctic_host::{
    env::{BoxFuture, Env, Randomness, SystemClock},
    kernel::KernelError,
    log, recent,
};
use arctic_linux::{HostClaim, LinuxKernel, net::TokioNet};
use arctic_node::{
    Config, ConfigError, DataDirError, LogFormat, Node, RecoveryToken, RunError, StartError, clear_kernel_state,
    handover::{NewProcess, Other},
    lock_data_dir, notify_stopping,
};
use settings_file::{Problem, SettingsFile};
use std::{io::IsTerminal, os::unix::process::CommandExt, process::Command, sync::Arc, time::Duration};
use tokio::{
    signal::unix::{SignalKind, signal},
    sync::mpsc,
};
use tokio_util::sync::CancellationToken;
use tracing_subscriber::{Layer, filter::Targets, fmt, layer::SubscriberExt, util::SubscriberInitExt};

/// The most data plane connections from other peers that can be queued between the API port and the engines.
const STREAMS_WAITING_MAX: usize = 1024;
const SETTINGS_CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// An error that makes the agent exit with status 1.
#[derive(Debug, thiserror::Error)]
pub enum DaemonError {
    #[error(transparent)]
    Config(#[from] ConfigError),
    #[error(transparent)]
    Certificate(#[from] CertificateError),
    #[error("cannot get random bytes from the operating system: {0}")]
    Randomness(getrandom::Error),
    #[error("another arctic agent is already running in this host's network namespace; stop it first")]
    SecondAgent,
    #[error("cannot take the lock on this host's kernel state")]
    Claim(#[source] std::io::Error),
    #[error(
        "cannot access the kernel's network configuration{}",
        if .0.is_forbidden() { "; run as root or with CAP_NET_ADMIN" } else { "" }
    )]
    Kernel(#[from] KernelError),
    #[error("cannot take over from the agent with process id {pid}; stop it first")]
    Predecessor { pid: u32, source: std::io::Error },
    #[error("the new agent cannot start, so the running agent continues")]
    Preflight(#[from] preflight::Obstacle),
    #[error("no new agent took over, and this agent cannot restart itself")]
    NoSuccessor(#[source] std::io::Error),
    #[error(transparent)]
    DataDir(#[from] DataDirError),
    #[error(transparent)]
    Start(#[from] StartError),
    #[error(transparent)]
    Run(#[from] RunError),
    #[error("cannot install signal handlers")]
    Signals(#[source] std::io::Error),
}

/// Reads the settings from the environment and runs the agent until SIGTERM, SIGINT or SIGQUIT. `replaces` is the
/// process id of an agent to take over from, which keeps serving its open connections.
pub fn run(replaces: Option<u32>, trust_roots: TrustRoots) -> BoxFuture<'static, Result<(), DaemonError>> {
    // Without the box, every crate that awaits this future would compile the whole agent's async code again.
    Box::pin(serve(replaces, trust_roots))
}

async fn serve(replaces: Option<u32>, trust_roots: TrustRoots) -> Result<(), DaemonError> {
    let mut config = Config::read(|variable| std::env::var(variable).ok())?;
    start_log(&config);
    restore_process_name();
    arctic_linux::raise_open_files();
    if config.default_name.is_empty() {
        config.default_name = host_name();
    }
    // A signal must not kill this process once the old one has left the kernel state to it.
    let stop = CancellationToken::new();
    let signals = stop_on_signal(stop.clone()).map_err(DaemonError::Signals)?;
    supervisor::stop_with_parent().map_err(DaemonError::Signals)?;
    let mut takeover = None;
    if let Some(pid) = replaces {
        let checked = stop.run_until_cancelled(check_takeover(pid, &config, &trust_roots)).await;
        let Some(old) = checked.transpose()? else { return Ok(()) };
        let taken = NewProcess::take_over(old, pid).await;
        takeover = Some(taken.map_err(|source| DaemonError::Predecessor { pid, source })?);
    }
    // Take the host lock before reading or writing anything, because two agents would keep overwriting each other's
    // nftables tables.
    let claim = claim()?;
    arctic_linux::segmentation::allow(config.segments_udp);
    let (engines, streams) = mpsc::channel(STREAMS_WAITING_MAX);
    let env = Env::new(
        Arc::new(TokioNet::new(Some(config.fwmark_mask.own())).with_engines(engines)),
        Arc::new(open_kernel(&config)?),
        Arc::new(SystemClock::new()),
        Arc::new(LinuxEngines::beside_the_api(streams)),
        Randomness::system().map_err(DaemonError::Randomness)?,
    );
    let held = lock_data_dir(&config.data_dir)?;
    config.api_certificate = Some(api_certificate(&config, env.kernel.read_host().await?.addresses())?);
    let token = RecoveryToken::renew(&config.recovery_token_path, &mut env.rng("recovery"));
    let node = Node::start(env, config, trust_roots).await?;
    if node.identity().is_none() {
        tracing::info!("this agent is not a member of a cluster yet; to set it up, run: arctic up --name NAME");
    }
    node.findings().set("recovery", token.as_ref().err().cloned().into_iter().collect());
    let checking = tokio::spawn(report_settings(node.findings().clone()));
    let handover = node.start_handover(takeover);
    let joining = tokio::spawn(first_start::join(node.clone()));
    let drained = CancellationToken::new();
    let recording = node.record_usage_until(drained.clone());
    let restart = node.restart_request();
    let outcome = arctic_api::run_agent(node, token.ok(), stop.clone()).await;
    checking.abort();
    joining.abort();
    if outcome.is_ok() && restart.is_cancelled() && !stop.is_cancelled() {
        tracing::info!("starting again, so that this host can join under a new identity");
        return Err(DaemonError::NoSuccessor(start_again()));
    }
    if outcome.is_ok() && handover.is_retiring() {
        // From here on, the new process owns the data directory, the host lock and the kernel state.
        drop((held, claim));
        tracing::info!("draining: open connections continue until they close");
        let draining = async {
            let _drained = drained.drop_guard();
            handover.drain(stop).await
        };
        if tokio::join!(draining, recording).0.is_err() {
            tracing::error!(
                "the new agent failed after this agent had started draining; restarting with the old settings"
            );
            return Err(DaemonError::NoSuccessor(start_again()));
        }
    }
    signals.abort();
    Ok(outcome?)
}

/// Connects to the agent with process id `pid`, and checks that this process can start in its place.
async fn check_takeover(pid: u32, config: &Config, roots: &TrustRoots) -> Result<Other, DaemonError> {
    let failed = |source| DaemonError::Predecessor { pid, source };
    let mut other = Other::reach(pid).map_err(failed)?;
    preflight::check(config, &other.state().await.map_err(failed)?, roots).await?;
    Ok(other)
}

/// Restarts this agent with its current binary and settings, and returns only if the restart fails. After a failed
/// reload, exiting would not help, because a supervisor would start the new binary with the new settings, which have
/// just failed. `/proc/self/exe` still refers to the old binary after an upgrade has replaced its file.
fn start_again() -> std::io::Error {
    log::flush();
    Command::new("/proc/self/exe").arg0("arctic").args(["agent", "run"]).exec()
}

/// Sets the process name back to `arctic`, which operators look for, because the kernel names the process `exe` after
/// [`start_again`].
fn restore_process_name() {
    if std::fs::read("/proc/self/comm").is_ok_and(|name| name == b"exe\n")
        && let Err(e) = std::fs::write("/proc/self/comm", "arctic")
    {
        tracing::warn!(error = %e, "cannot set the process name, so ps shows this agent as exe");
    }
}

/// Periodically reports a finding for each line of the settings file that has no effect on this agent.
async fn report_settings(findings: Findings) {
    let apply = match std::env::var_os("NOTIFY_SOCKET") {
        Some(_) if supervisor::is_parent() => "arctic agent reload",
        Some(_) => "systemctl reload arctic",
        None => "only the service reads this file; set the variable in the environment of `arctic agent run`",
    };
    loop {
        match SettingsFile::read() {
            Ok(None) => findings.set("settings file", vec![]),
            Ok(Some(file)) => {
                let unused = file.not_in_effect(|name| std::env::var(name).ok());
                let unused = unused.iter().map(|problem| Finding { fix: apply.to_owned(), ..problem.finding() });
                findings.set("settings file", file.problems().iter().map(Problem::finding).chain(unused).collect());
            }
            // `arctic agent prepare` grants read access at the next start or reload, and logs the same problems itself.
            Err(e) => tracing::debug!(error = %e, "cannot read {}", settings_file::PATH),
        }
        tokio::time::sleep(SETTINGS_CHECK_INTERVAL).await;
    }
}

/// Removes the kernel state left by an agent that was killed or that ran with `ON_STOP=keep`.
pub(crate) async fn clear_kernel_of(config: &Config) -> Result<(), DaemonError> {
    let _claim = claim()?;
    Ok(clear_kernel_state(&open_kernel(config)?, config.fwmark_mask).await?)
}

pub(crate) fn open_kernel(config: &Config) -> Result<LinuxKernel, KernelError> {
    Ok(LinuxKernel::open()?.remembering(config.data_dir.join("host-settings.json")))
}

/// Takes the host lock, which ensures that only one process at a time changes Arctic's kernel state on this host.
pub fn claim() -> Result<HostClaim, DaemonError> {
    HostClaim::take().map_err(|e| match e.kind() {
        std::io::ErrorKind::AddrInUse => DaemonError::SecondAgent,
        _ => DaemonError::Claim(e),
    })
}

/// Makes SIGTERM, SIGINT and SIGQUIT shut the agent down cleanly, so that it cleans up its kernel state. SIGHUP,
/// SIGUSR1 and SIGUSR2 are logged and ignored, so closing a terminal or asking the agent to reread its files does not
/// stop it.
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
            tracing::info!("ignoring {passed}: the agent does not reread any files on a signal");
        };
        tracing::info!("received {ended_by}; shutting down");
        tokio::join!(notify_stopping(), async { stop.cancel() });
    }))
}

fn start_log(config: &Config) {
    let filter = Targets::new().with_default(tracing::Level::WARN).with_target("arctic", config.log_level);
    let registry = tracing_subscriber::registry().with(recent::layer(config.log_level));
    let layer = fmt::layer().with_writer(log::Output::start());
    let usual = if std::io::stdout().is_terminal() { LogFormat::Text } else { LogFormat::Json };
    match config.log_format.unwrap_or(usual) {
        LogFormat::Json => {
            let layer = layer.fmt_fields(fmt::format::JsonFields::new()).event_format(log::JsonLines);
            registry.with(layer.with_filter(filter)).init();
        }
        LogFormat::Text => registry.with(layer.with_ansi(false).with_filter(filter)).init(),
    }
}

fn host_name() -> String {
    std::fs::read_to_string("/proc/sys/kernel/hostname").unwrap_or_default().trim().to_owned()
}
