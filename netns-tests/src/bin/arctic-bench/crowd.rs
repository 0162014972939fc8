//! Opens 2,000 new connections per second for 30 s. The client and the server use one thread each, because a thread per
//! connection would use more CPU than the software being measured.

use std::io;
use std::net::{Ipv4Addr, SocketAddr, TcpListener};
use std::thread;
use std::time::Duration;

use anyhow::Result;
use netns_tests::topology::{LONDON_LAN, SERVER, TwoSites, at};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpSocket;
use tokio::runtime::Builder;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep_until, timeout_at};
use tokio_util::sync::CancellationToken;

use crate::latency::{Latency, REQUEST_BYTES, REQUEST_TIMEOUT};

const CONNECTIONS: u32 = 60_000;
const INTERVAL: Duration = Duration::from_micros(500);
const ECHO: SocketAddr = at(SERVER, 7002);
const BACKLOG: i32 = 4096;
/// The client's source addresses. Every connection needs its own address and port, because the side that closes first
/// keeps the port in TIME_WAIT for a minute.
const CLIENTS: [Ipv4Addr; 4] = [client(101), client(102), client(103), client(104)];
const FIRST_PORT: u16 = 20_000;

const fn client(host: u8) -> Ipv4Addr {
    Ipv4Addr::new(10, 71, 1, host)
}

pub fn run(sites: &TwoSites) -> Result<Latency> {
    for address in CLIENTS {
        sites.client.sh(&format!(
            "ip address replace {address}/32 dev $(ip -o route get {LONDON_LAN} | sed 's/.* dev //; s/ .*//')"
        ))?;
    }
    let listener = sites.server.run(|| TcpListener::bind(ECHO))?;
    socket2::SockRef::from(&listener).listen(BACKLOG)?;
    listener.set_nonblocking(true)?;
    let runtime = || Builder::new_current_thread().enable_all().build();
    let (serving, asking, over) = (runtime()?, runtime()?, CancellationToken::new());
    thread::scope(|scope| {
        let _over = over.drop_guard_ref();
        scope.spawn(|| serving.block_on(over.run_until_cancelled(serve(listener))));
        Ok(Latency::of(sites.client.run(|| asking.block_on(ask_all()))))
    })
}

async fn serve(listener: TcpListener) -> io::Result<()> {
    let listener = tokio::net::TcpListener::from_std(listener)?;
    loop {
        // Accepting fails if the process runs out of file descriptors. Clients that are not served count as unanswered.
        let Ok((mut stream, _)) = listener.accept().await else {
            tokio::time::sleep(INTERVAL).await;
            continue;
        };
        tokio::spawn(async move {
            let mut payload = [0; REQUEST_BYTES];
            stream.read_exact(&mut payload).await?;
            stream.write_all(&payload).await?;
            stream.read(&mut payload).await
        });
    }
}

/// Opens all connections on a fixed schedule (open loop), and returns each one's latency from its scheduled start, or
/// `None` if it failed.
async fn ask_all() -> Vec<Option<Duration>> {
    let (start, mut asked) = (Instant::now(), JoinSet::new());
    for n in 0..CONNECTIONS {
        let due = start + n * INTERVAL;
        sleep_until(due).await;
        asked.spawn(async move { timeout_at(due + REQUEST_TIMEOUT, ask(n)).await.ok()?.ok().map(|()| due.elapsed()) });
    }
    asked.join_all().await
}

async fn ask(n: u32) -> io::Result<()> {
    let (client, nth) = (n as usize % CLIENTS.len(), n as usize / CLIENTS.len());
    let socket = TcpSocket::new_v4()?;
    socket.bind((CLIENTS[client], FIRST_PORT + nth as u16).into())?;
    let (mut stream, mut payload) = (socket.connect(ECHO).await?, [7; REQUEST_BYTES]);
    stream.write_all(&payload).await?;
    stream.read_exact(&mut payload).await.map(drop)
}
