//! Opens 2,000 new connections per second for 30 s, or as many as possible. The client and the server use one thread each,
//! because a thread per connection would use more CPU than the software being measured.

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
const PEAK_CONNECTIONS: u32 = 12_000;
const PEAK_CLIENTS: u32 = 32;
const ECHO: SocketAddr = at(SERVER, 7002);
const BACKLOG: i32 = 4096;
/// The client's source addresses. Every connection needs its own address and port, because the side that closes first
/// keeps the port in TIME_WAIT for a minute.
const CLIENTS: [Ipv4Addr; 4] = [client(101), client(102), client(103), client(104)];
const FIRST_PORT: u16 = 20_000;

const fn client(host: u8) -> Ipv4Addr {
    Ipv4Addr::new(10, 71, 1, host)
}

pub(crate) fn run(sites: &TwoSites) -> Result<Latency> {
    with_server(sites, ask_all()).map(Latency::of)
}

/// Returns how many connections complete in a second if each client opens its next one at once (closed loop).
pub(crate) fn peak_rate(sites: &TwoSites) -> Result<f64> {
    with_server(sites, async {
        let (start, mut clients) = (Instant::now(), JoinSet::new());
        for first in 0..PEAK_CLIENTS {
            clients.spawn(async move {
                for n in (first..PEAK_CONNECTIONS).step_by(PEAK_CLIENTS as usize) {
                    timeout_at(Instant::now() + REQUEST_TIMEOUT, ask(n)).await??;
                }
                anyhow::Ok(())
            });
        }
        clients.join_all().await.into_iter().collect::<Result<()>>()?;
        Ok(f64::from(PEAK_CONNECTIONS) / start.elapsed().as_secs_f64())
    })?
}

fn with_server<T: Send>(sites: &TwoSites, client: impl Future<Output = T> + Send) -> Result<T> {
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
        Ok(sites.client.run(|| asking.block_on(client)))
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
