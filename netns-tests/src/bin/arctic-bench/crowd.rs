//! 2,000 new connections a second, for half a minute. Client and server are one thread each: with a thread for each connection
//! they would take more of the processors than what is measured.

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

use crate::latency::{Latency, PATIENCE, WORD_BYTES};

const CONNECTIONS: u32 = 60_000;
const EACH: Duration = Duration::from_micros(500);
const ECHO: SocketAddr = at(SERVER, 7002);
const BACKLOG: i32 = 4096;
/// Each connection has a port of its own at one of these, for who closes first keeps it for a minute.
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
        // Without files: who is not served counts as unanswered.
        let Ok((mut stream, _)) = listener.accept().await else {
            tokio::time::sleep(EACH).await;
            continue;
        };
        tokio::spawn(async move {
            let mut word = [0; WORD_BYTES];
            stream.read_exact(&mut word).await?;
            stream.write_all(&word).await?;
            stream.read(&mut word).await
        });
    }
}

/// Open loop: each time counts from when its connection was due.
async fn ask_all() -> Vec<Option<Duration>> {
    let (start, mut asked) = (Instant::now(), JoinSet::new());
    for n in 0..CONNECTIONS {
        let due = start + n * EACH;
        sleep_until(due).await;
        asked.spawn(async move { timeout_at(due + PATIENCE, ask(n)).await.ok()?.ok().map(|()| due.elapsed()) });
    }
    asked.join_all().await
}

async fn ask(n: u32) -> io::Result<()> {
    let (client, nth) = (n as usize % CLIENTS.len(), n as usize / CLIENTS.len());
    let socket = TcpSocket::new_v4()?;
    socket.bind((CLIENTS[client], FIRST_PORT + nth as u16).into())?;
    let (mut stream, mut word) = (socket.connect(ECHO).await?, [7; WORD_BYTES]);
    stream.write_all(&word).await?;
    stream.read_exact(&mut word).await.map(drop)
}
