//! What systemd hears of the agent (operations.md §5): that it answers, that it still does, and that it stops.

use sd_notify::NotifyState;
use std::{
    net::{Ipv4Addr, SocketAddr},
    time::Duration,
};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpStream,
    time::{sleep, timeout},
};

const QUESTION: &[u8] = b"GET /livez HTTP/1.0\r\nHost: localhost\r\n\r\n";
/// Behind the version, which is the server's own.
const ANSWER: &[u8] = b" 200";
const ANSWER_TIMEOUT: Duration = Duration::from_secs(5);
/// Between two looks until it answers for the first time.
const START_INTERVAL: Duration = Duration::from_millis(50);

/// Returns once the API, which is bound to `bound`, has answered a request.
pub async fn wait_for_api(bound: SocketAddr) {
    while !answers(address_of(bound)).await {
        sleep(START_INTERVAL).await;
    }
}

/// Tells systemd that the agent is ready, and then feeds its watchdog for as long as the API answers.
pub async fn notify_ready_and_alive(bound: SocketAddr) {
    if std::env::var_os("NOTIFY_SOCKET").is_none() {
        return;
    }
    notify(NotifyState::Ready);
    let Some(watchdog_timeout) = sd_notify::watchdog_enabled() else { return };
    loop {
        sleep(watchdog_timeout / 3).await;
        if answers(address_of(bound)).await {
            notify(NotifyState::Watchdog);
        }
    }
}

/// Tells systemd that the process `pid` is the agent from now on.
pub fn notify_main_pid(pid: u32) {
    notify(NotifyState::MainPid(pid));
}

/// Tells systemd, if it runs the agent, that the agent has begun to stop.
pub fn notify_stopping() {
    notify(NotifyState::Stopping);
}

fn notify(state: NotifyState<'_>) {
    if let Err(e) = sd_notify::notify(&[state]) {
        tracing::warn!(error = %e, "cannot send a status notification to systemd");
    }
}

/// Where this host reaches what is bound to `bound`.
fn address_of(mut bound: SocketAddr) -> SocketAddr {
    if bound.ip().is_unspecified() {
        // Who takes all of IPv6 takes IPv4 too, which is never switched off.
        bound.set_ip(Ipv4Addr::LOCALHOST.into());
    }
    bound
}

async fn answers(api: SocketAddr) -> bool {
    let ask = async {
        let mut stream = TcpStream::connect(api).await?;
        stream.write_all(QUESTION).await?;
        let mut answer = [0; "HTTP/1.1 200".len()];
        stream.read_exact(&mut answer).await?;
        Ok::<_, std::io::Error>(answer.ends_with(ANSWER))
    };
    matches!(timeout(ANSWER_TIMEOUT, ask).await, Ok(Ok(true)))
}
