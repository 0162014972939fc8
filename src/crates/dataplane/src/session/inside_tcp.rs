//! Carries the datagrams of a session in a TLS connection, where UDP is blocked. After the stream header, each datagram
//! is `length:u16 bytes`.

use super::{Sessions, batch::Outbox};
use crate::{call::Called, platform::Platform, snapshots, stream, tcp::TlsStream};
use arctic_core::{
    model::{Path, PeerId, lock},
    wire::stream::StreamHeader,
};
use arctic_host::env::Stream;
use std::{
    collections::BTreeMap,
    convert::Infallible,
    io,
    net::{Ipv4Addr, SocketAddr},
    sync::{
        Arc, Mutex,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};
use tokio::{
    io::{AsyncRead, AsyncReadExt, split},
    sync::watch,
    time::timeout,
};

/// How long a connection stays open while nothing arrives. A path that is in use has keepalives.
const IDLE_MAX: Duration = Duration::from_secs(60);
/// The limit on the connections with one peer, for each end that dials.
const CONNECTIONS_MAX: usize = 32;
/// The placeholder port that marks a stream header as opening a path of the session instead of a flow.
const SESSION_PORT: u16 = 2;

/// Returns the stream header that turns a connection into a path of the session.
pub(crate) fn path_header() -> StreamHeader {
    let session = SocketAddr::from((Ipv4Addr::LOCALHOST, SESSION_PORT));
    StreamHeader { source: session, dest: session, ..StreamHeader::call() }
}

pub(super) struct Connections {
    open: Mutex<BTreeMap<(PeerId, u64), Arc<Connection>>>,
    /// The number of the next accepted connection. Accepted ones are odd and dialled ones even. The start is random, so that a
    /// draining process does not confuse the new process's numbers with its own.
    next_accepted: AtomicU64,
    closing: watch::Sender<()>,
}

#[derive(Default)]
pub(super) struct Connection(Outbox);

impl Connection {
    pub(crate) fn send<'a>(&self, datagrams: impl Iterator<Item = &'a [u8]>) {
        self.0.push(|out| datagrams.for_each(|datagram| put_datagram(out, datagram)));
    }
}

impl Connections {
    pub(crate) fn new(random: u64) -> Self {
        Self { open: Mutex::default(), next_accepted: AtomicU64::new(random | 1), closing: watch::Sender::default() }
    }

    /// Closes every connection. A session that still needs one dials again.
    pub(crate) fn close_all(&self) {
        self.closing.send_replace(());
    }

    pub(crate) fn get(&self, peer: PeerId, number: u64) -> Option<Arc<Connection>> {
        lock(&self.open).get(&(peer, number)).cloned()
    }

    fn add(&self, peer: PeerId, number: u64) -> Option<Arc<Connection>> {
        let mut open = lock(&self.open);
        let alike = open.range((peer, 0)..=(peer, u64::MAX)).filter(|((_, other), _)| other % 2 == number % 2).count();
        (alike < CONNECTIONS_MAX).then(|| open.entry((peer, number)).or_default().clone())
    }
}

impl Sessions {
    /// Takes over a connection on which a peer has sent [`path_header`].
    pub(crate) fn accept_path(self: &Arc<Self>, peer: PeerId, stream: impl Stream) {
        let number = self.connections.next_accepted.fetch_add(2, Relaxed);
        self.carry(peer, number, async { Ok(stream) });
    }

    /// Begins to dial a connection for the session. Returns `None` for an odd number, which belongs to an accepted connection.
    pub(super) fn dial(self: &Arc<Self>, peer: PeerId, number: u64) -> Option<Arc<Connection>> {
        let path = self.forwarding.borrow().peers.get(&peer).filter(|_| number.is_multiple_of(2))?.clone();
        if let Platform::Simulated(host) = self.platform.clone() {
            return self.carry(peer, number, async move { host.connect(peer, path).await });
        }
        let target = self.callees.get()?.pools.upgrade()?.for_probe(peer, &path)?;
        self.carry(peer, number, async move {
            let mut carrier: TlsStream = target.dial_for_flow().await.map_err(io::Error::other)?;
            stream::send(&mut carrier, &path_header().encode()).await?;
            Ok(Called::new(carrier, None, vec![]))
        })
    }

    fn carry(
        self: &Arc<Self>,
        peer: PeerId,
        number: u64,
        connect: impl Future<Output = io::Result<impl Stream>> + Send + 'static,
    ) -> Option<Arc<Connection>> {
        let driver = self.existing(peer)?;
        let connection = self.connections.add(peer, number)?;
        let (sessions, outbox, path) = (self.clone(), connection.clone(), Path::Tcp { connection: number });
        let mut closing = self.connections.closing.subscribe();
        // The task outlasts the sessions, so that it can still send their last datagrams.
        self.lifecycle.spawn_background(async move {
            let carried = async {
                let (reader, writer) = split(connect.await?);
                tokio::try_join!(biased; outbox.0.write_to(writer), sessions.read_connection(peer, path, reader))
            };
            let distrusted = snapshots::until(&sessions.forwarding, |snapshot| {
                snapshot.peers.get(&peer).is_none_or(|known| known.x25519_key.0 != driver.key)
            });
            tokio::select! {
                biased;
                () = distrusted => {}
                _ = closing.changed() => {}
                Err(e) = carried => tracing::debug!(%peer, "a TCP connection for the session has ended: {e}"),
            }
            lock(&sessions.connections.open).remove(&(peer, number));
            driver.tell(|peer, now| peer.handle_path_lost(now, path));
        });
        Some(connection)
    }

    async fn read_connection(
        &self,
        peer: PeerId,
        path: Path,
        mut reader: impl AsyncRead + Unpin,
    ) -> io::Result<Infallible> {
        let mut datagram = vec![];
        loop {
            timeout(IDLE_MAX, read_datagram(&mut reader, &mut datagram)).await??;
            self.receive(path, 0, Some(peer), &datagram);
            tokio::task::coop::consume_budget().await;
        }
    }
}

pub(super) fn put_datagram(out: &mut Vec<u8>, datagram: &[u8]) {
    out.extend((datagram.len() as u16).to_be_bytes());
    out.extend_from_slice(datagram);
}

pub(super) async fn read_datagram(stream: &mut (impl AsyncRead + Unpin), datagram: &mut Vec<u8>) -> io::Result<()> {
    datagram.resize(stream.read_u16().await?.into(), 0);
    stream.read_exact(datagram).await.map(drop)
}
