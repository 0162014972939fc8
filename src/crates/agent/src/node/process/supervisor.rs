//! What systemd hears of the agent (operations.md §5): that it answers, that it still does, and that it stops.

use super::handover::{Handover, Other};
use sd_notify::NotifyState;
use std::{
    net::{Ipv4Addr, SocketAddr},
    sync::Arc,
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

/// Tells systemd, if it listens, as long as the agent's API at `bound` answers; and first the agent that this one replaces.
pub async fn report(bound: SocketAddr, handover: Arc<Handover>, predecessor: Option<Other>) {
    let api = address_of(bound);
    while !answers(api).await {
        sleep(START_INTERVAL).await;
    }
    if let Some(mut predecessor) = predecessor {
        if let Err(e) = predecessor.succeed().await {
            tracing::warn!(error = %e, "the agent before this one is gone, with its connections");
        }
        handover.tell_retired(predecessor);
    }
    handover.serves();
    if std::env::var_os("NOTIFY_SOCKET").is_none() {
        return;
    }
    tell(NotifyState::Ready);
    let Some(patience) = sd_notify::watchdog_enabled() else { return };
    loop {
        sleep(patience / 3).await;
        if answers(api).await {
            tell(NotifyState::Watchdog);
        }
    }
}

pub fn tell(state: NotifyState<'_>) {
    if let Err(e) = sd_notify::notify(&[state]) {
        tracing::warn!(error = %e, "systemd cannot be told how the agent is");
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
