//! Notifies systemd that the agent is ready, that it is still alive, and that it is stopping (operations.md §5).

use arctic_host::env::DELIVERY_MAX;
use sd_notify::NotifyState;
use std::{
    net::{Ipv4Addr, SocketAddr},
    time::Duration,
};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpStream,
    time::{Instant, sleep, timeout},
};

const LIVEZ_REQUEST: &[u8] = b"GET /livez HTTP/1.0\r\nHost: localhost\r\n\r\n";
/// The HTTP status code that the agent expects when it polls its own API for systemd's readiness and watchdog
/// notifications. The HTTP version before the code is the server's choice and is not checked.
const STATUS_OK: &[u8] = b" 200";
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);
/// How often a starting agent polls its own API until the API responds for the first time.
const START_INTERVAL: Duration = Duration::from_millis(50);
const STOP_EXTENSION: Duration = Duration::from_secs(20);

/// Waits until this agent's own API, which listens on the address `bound`, has responded to a request.
pub(crate) async fn wait_for_api(bound: SocketAddr) {
    while !is_responding(address_of(bound)).await {
        sleep(START_INTERVAL).await;
    }
}

/// Tells systemd that the agent is ready, and then feeds the watchdog for as long as the API responds.
pub(crate) async fn notify_ready_and_alive(bound: SocketAddr) {
    if !is_supervised() {
        return;
    }
    notify(NotifyState::Ready);
    let Some(watchdog_timeout) = sd_notify::watchdog_enabled() else { return };
    loop {
        sleep(watchdog_timeout / 3).await;
        if is_responding(address_of(bound)).await {
            notify(NotifyState::Watchdog);
        }
    }
}

/// Tells systemd that the process `pid`, the new process of a reload, is the agent's main process from now on.
pub(crate) fn notify_main_pid(pid: u32) {
    notify(NotifyState::MainPid(pid));
}

/// Tells systemd, if it runs the agent, that the agent has begun to stop. It then keeps extending the unit's timeout for as long
/// as a stop may deliver data, so that only a process that hangs is killed earlier.
pub async fn notify_stopping() {
    notify(NotifyState::Stopping);
    extend_timeout().await;
}

/// Keeps extending systemd's timeout for a stop or a reload, for as long as a delivery may take.
pub(crate) async fn extend_timeout() {
    let deadline = Instant::now() + DELIVERY_MAX;
    while is_supervised() && Instant::now() < deadline {
        notify(NotifyState::ExtendTimeoutUsec(STOP_EXTENSION.as_micros() as u32));
        sleep(STOP_EXTENSION / 4).await;
    }
}

/// Returns whether systemd or Arctic's own supervisor runs this process.
pub(crate) fn is_supervised() -> bool {
    std::env::var_os("NOTIFY_SOCKET").is_some()
}

fn notify(state: NotifyState<'_>) {
    if let Err(e) = sd_notify::notify(&[state]) {
        tracing::warn!(error = %e, "cannot send a status notification to systemd");
    }
}

/// Returns the address at which this host can connect to a socket that is bound to `bound`.
fn address_of(mut bound: SocketAddr) -> SocketAddr {
    if bound.ip().is_unspecified() {
        // A socket on the IPv6 wildcard address also accepts IPv4, and IPv4 loopback is never disabled.
        bound.set_ip(Ipv4Addr::LOCALHOST.into());
    }
    bound
}

async fn is_responding(api: SocketAddr) -> bool {
    let ask = async {
        let mut stream = TcpStream::connect(api).await?;
        stream.write_all(LIVEZ_REQUEST).await?;
        let mut answer = [0; "HTTP/1.1 200".len()];
        stream.read_exact(&mut answer).await?;
        Ok::<_, std::io::Error>(answer.ends_with(STATUS_OK))
    };
    matches!(timeout(RESPONSE_TIMEOUT, ask).await, Ok(Ok(true)))
}
