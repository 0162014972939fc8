//! Passes datagrams between the old and the new process during a reload (docs/internals/reload.md).
//!
//! The old process greets each connection with `GREETING instance:8`, and the new one responds with the connection's
//! purpose. On a connection for sessions, the new process then sends `path datagram` for what it has received, and the
//! old one `peer:16 hop_limit:u8 path datagram` for what it cannot send itself. The two may be different releases.

use super::{
    Sessions,
    batch::Outbox,
    inside_tcp::{put_datagram, read_datagram},
    until,
};
use crate::tcp::Connections;
use arctic_core::model::{CollectMap, LocalPort, Path, PeerId, lock};
use arctic_host::env::BoxStream;
use arctic_transport::{Instance, session::Transmit};
use std::{convert::Infallible, io, net::IpAddr, sync::Arc, time::Duration};
use tokio::{
    io::{AsyncRead, AsyncReadExt, AsyncWriteExt, BufReader, split},
    time::{sleep, timeout},
};

/// The old process's first bytes.
const GREETING: [u8; 2] = [2, 0];
/// The only purpose that is served. A successor of version 0.7.0 first opens a connection with the purpose 1, for protocols that
/// this process does not run, and goes on when that connection is closed.
const FOR_SESSIONS: u8 = 0;
const READ_BYTES: usize = 64 << 10;
/// How long the old process waits for the new one to start its engine, from when that process begins serving.
const BEGINS_WITHIN: Duration = Duration::from_secs(10);
/// How long a draining process keeps its sessions while no newer process is connected to it.
const ABANDONED_AFTER: Duration = Duration::from_secs(2);
/// How often a draining process checks which sessions its flows by `tcp` depend on.
const HOLD_INTERVAL: Duration = Duration::from_secs(1);

/// A reserved path that no real connection has. A one-byte datagram on it tells the old process on which uplinks the new one
/// carries calls.
const CALLS_PATH: Path = Path::Tcp { connection: u64::MAX };
const CALLS_INTERVAL: Duration = Duration::from_millis(500);

const MAIN_PORT: u8 = 0;
const SPARE_PORT: u8 = 1;
const RELAYED: u8 = 2;
const TCP: u8 = 3;

/// The connections to the older processes that are still draining.
#[derive(Default)]
pub(crate) struct Predecessors {
    /// Whether any older process exists, even one that has not responded. Such a process still holds the UDP ports.
    pub exist: bool,
    pub sessions: Vec<(Instance, BoxStream)>,
}

/// Exchanges greetings on the connections to the older processes.
pub(crate) async fn greet(streams: Vec<BoxStream>, limit: Duration) -> Predecessors {
    let mut found = Predecessors { exist: !streams.is_empty(), sessions: Vec::new() };
    for stream in streams {
        let mut stream: BoxStream = Box::new(BufReader::with_capacity(READ_BYTES, stream));
        match timeout(limit, answer_greeting(&mut stream)).await {
            Ok(Ok(instance)) => found.sessions.push((instance, stream)),
            _ => tracing::warn!("a draining agent process did not respond, so its kcp flows will end"),
        }
    }
    found
}

async fn answer_greeting(stream: &mut BoxStream) -> io::Result<Instance> {
    if stream.read_u8().await? != GREETING[0] {
        return Err(io::ErrorKind::InvalidData.into());
    }
    let [_, instance @ ..] = read_array::<9>(stream).await?;

    stream.write_u8(FOR_SESSIONS).await?;
    stream.flush().await?;
    Ok(Instance(instance))
}

/// The other agent processes of this host.
#[derive(Default)]
pub(super) struct Processes {
    predecessors: Vec<(Instance, Arc<Outbox>)>,
    /// The newer processes. The last one owns the ports.
    successors: Vec<Arc<Outbox>>,
}

impl Processes {
    pub(crate) fn predecessors(&self) -> Vec<Instance> {
        self.predecessors.iter().map(|(instance, _)| *instance).collect()
    }

    /// Passes a datagram that no session here accepts to the older processes. Returns whether any other agent process is
    /// connected.
    pub(crate) fn pass_to_predecessors(&self, arrival: Path, datagram: &[u8]) -> bool {
        // Only the newest process passes datagrams on, because it has a connection to each of the older ones.
        for (_, process) in self.predecessors.iter().filter(|_| self.successors.is_empty()) {
            process.push(|out| {
                put_path(out, arrival);
                put_datagram(out, datagram);
            });
        }
        !self.predecessors.is_empty() || !self.successors.is_empty()
    }

    /// Asks the newest process to send datagrams on this one's behalf. Returns false if no newer process is connected.
    pub(crate) fn pass_to_successor<'a>(
        &self,
        to: PeerId,
        transmit: Transmit,
        datagrams: impl Iterator<Item = &'a [u8]>,
    ) -> bool {
        let write = |out: &mut Vec<u8>| {
            for datagram in datagrams {
                out.extend(to.to_bytes());
                out.push(transmit.hop_limit.unwrap_or(0));
                put_path(out, transmit.path);
                put_datagram(out, datagram);
            }
        };
        self.successors.last().map(|process| process.push(write)).is_some()
    }
}

impl Sessions {
    /// Receives and sends for a draining process, for as long as it runs. Call this before [`Self::start`].
    pub(crate) fn serve_predecessor(self: &Arc<Self>, instance: Instance, stream: BoxStream) {
        let (sessions, outbox) = (self.clone(), Arc::new(Outbox::default()));
        lock(&self.processes).predecessors.push((instance, outbox.clone()));
        self.spawn(async move {
            let (reader, writer) = split(stream);
            let _ = tokio::try_join!(biased; outbox.write_to(writer), sessions.send_for_predecessor(reader), sessions.report_calls(&outbox));
            lock(&sessions.processes).predecessors.retain(|(other, _)| *other != instance);
            sessions.tell_all(|peer, _| peer.set_predecessors(lock(&sessions.processes).predecessors()));
        });
    }

    /// Keeps telling the old process which uplinks carry voice or video calls. Calls move to the new process at once, but the
    /// bulk transfers that must slow down for them stay in the old one.
    async fn report_calls(&self, outbox: &Outbox) -> io::Result<Infallible> {
        loop {
            sleep(CALLS_INTERVAL).await;
            if let uplinks @ 1.. = self.identity.uplinks_with_calls(self.now()) {
                outbox.push(|out| {
                    put_path(out, CALLS_PATH);
                    put_datagram(out, &[uplinks]);
                });
            }
        }
    }

    async fn send_for_predecessor(self: &Arc<Self>, mut reader: impl AsyncRead + Unpin) -> io::Result<Infallible> {
        let mut datagram = vec![];
        loop {
            let [to @ .., hops] = read_array::<17>(&mut reader).await?;
            let transmit = Transmit { hop_limit: (hops > 0).then_some(hops), ..read_path(&mut reader).await?.into() };
            read_datagram(&mut reader, &mut datagram).await?;
            self.send(PeerId::from_bytes(to), transmit, &datagram, datagram.len().max(1));
        }
    }

    /// Takes a connection from a newer process.
    pub(crate) fn accept_successor(self: &Arc<Self>, stream: BoxStream) {
        if self.lifecycle.phase().is_retired() {
            let sessions = self.clone();
            self.spawn(async move { drop(sessions.serve_successor(stream).await) });
        }
    }

    async fn serve_successor(&self, mut stream: BoxStream) -> io::Result<()> {
        stream.write_all(&[&GREETING[..], &self.instance.0].concat()).await?;
        stream.flush().await?;
        if stream.read_u8().await? != FOR_SESSIONS {
            return Ok(());
        }
        let ((reader, writer), outbox) =
            (split(BufReader::with_capacity(READ_BYTES, stream)), Arc::new(Outbox::default()));
        lock(&self.processes).successors.push(outbox.clone());
        self.changed.notify_waiters();
        let _ = tokio::try_join!(biased; outbox.write_to(writer), self.receive_from_successor(reader));
        lock(&self.processes).successors.retain(|other| !Arc::ptr_eq(other, &outbox));
        self.changed.notify_waiters();
        Ok(())
    }

    async fn receive_from_successor(&self, mut reader: impl AsyncRead + Unpin) -> io::Result<Infallible> {
        let mut datagram = vec![];
        loop {
            let arrival = read_path(&mut reader).await?;
            read_datagram(&mut reader, &mut datagram).await?;
            match (arrival, &datagram[..]) {
                (CALLS_PATH, [uplinks]) => self.identity.add_calls(self.now(), *uplinks),
                _ => self.receive(arrival, 0, None, &datagram),
            }
            tokio::task::coop::consume_budget().await;
        }
    }

    async fn until_followed(&self, is_followed: bool) {
        until(&self.changed, || (lock(&self.processes).successors.is_empty() != is_followed).then_some(())).await;
    }

    /// Waits for the new process to connect, and returns whether it did so in time.
    pub(crate) async fn is_followed(&self) -> bool {
        timeout(BEGINS_WITHIN, self.until_followed(true)).await.is_ok()
    }

    /// Waits until no newer process passes datagrams to this one any more.
    pub(crate) async fn abandoned(&self) {
        while timeout(ABANDONED_AFTER, self.until_followed(true)).await.is_ok() {
            self.until_followed(false).await;
        }
    }

    /// Keeps the session with each peer open while there are TCP connections to it, from this call until the result is
    /// dropped. Only a session can show that such a connection has lost its path.
    pub(crate) fn hold_for(&self, connections: &Connections) -> impl Future<Output = ()> {
        let hold = |peer| Some((peer, self.existing(peer)?.hold()?));
        let mut held = connections.peers().into_keys().filter_map(hold).collect_map();
        async move {
            loop {
                sleep(HOLD_INTERVAL).await;
                let peers = connections.peers();
                held.retain(|peer, _| peers.contains_key(peer));
                peers.into_iter().filter(|(_, has_stalled)| *has_stalled).for_each(|(peer, _)| self.watch(peer));
            }
        }
    }

    /// Tells the peers to open their next streams with the new process.
    pub(crate) fn leave(&self) {
        self.tell_all(|peer, _| peer.leave());
    }

    /// Waits until the peers have closed all sessions with this process.
    pub(crate) async fn left(&self) {
        let has_sessions = || self.drivers().iter().any(|driver| driver.with_peer(|peer| peer.has_sessions()));
        until(&self.changed, || (!has_sessions()).then_some(())).await;
    }
}

fn put_path(out: &mut Vec<u8>, path: Path) {
    let (kind, number) = match path {
        Path::Udp { port: LocalPort::Main, .. } => (MAIN_PORT, 0),
        Path::Udp { port: LocalPort::Spare(number), .. } => (SPARE_PORT, number.into()),
        Path::Relayed { relay } => (RELAYED, u128::from_be_bytes(relay.to_bytes())),
        Path::Tcp { connection } => (TCP, connection.into()),
    };
    out.push(kind);
    out.extend(number.to_be_bytes());
    if let Path::Udp { uplink, local, remote, .. } = path {
        let octets = |ip| match ip {
            IpAddr::V4(v4) => v4.to_ipv6_mapped().octets(),
            IpAddr::V6(v6) => v6.octets(),
        };
        out.extend(uplink.unwrap_or(0).to_be_bytes());
        out.extend(local.map_or([0; 16], octets));
        out.extend(octets(remote.ip()));
        out.extend(remote.port().to_be_bytes());
    }
}

async fn read_path(stream: &mut (impl AsyncRead + Unpin)) -> io::Result<Path> {
    let port = match (stream.read_u8().await?, stream.read_u128().await?) {
        (MAIN_PORT, _) => LocalPort::Main,
        (SPARE_PORT, number) => LocalPort::Spare(number as u64),
        (RELAYED, relay) => return Ok(Path::Relayed { relay: PeerId::from_bytes(relay.to_be_bytes()) }),
        (TCP, number) => return Ok(Path::Tcp { connection: number as u64 }),
        _ => return Err(io::ErrorKind::InvalidData.into()),
    };
    let ip = |octets: [u8; 16]| IpAddr::from(octets).to_canonical();
    let uplink = Some(stream.read_u32().await?).filter(|index| *index != 0);
    let local = Some(read_array(stream).await?).filter(|octets| *octets != [0; 16]).map(ip);
    Ok(Path::Udp { uplink, local, port, remote: (ip(read_array(stream).await?), stream.read_u16().await?).into() })
}

async fn read_array<const N: usize>(stream: &mut (impl AsyncRead + Unpin)) -> io::Result<[u8; N]> {
    let mut bytes = [0; N];
    stream.read_exact(&mut bytes).await.map(|_| bytes)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::net::SocketAddr;

    #[tokio::test]
    async fn every_kind_of_path_reaches_the_other_process_unchanged() {
        let [v4, v6] = ["192.0.2.1:4", "[2001:db8::1]:51840"].map(|text| text.parse::<SocketAddr>().unwrap());
        for path in [
            Path::Udp { uplink: None, local: None, port: LocalPort::Main, remote: v6 },
            Path::Udp { uplink: Some(7), local: Some(v4.ip()), port: LocalPort::Spare(u64::MAX), remote: v4 },
            Path::Relayed { relay: PeerId::from_bytes([9; 16]) },
            Path::Tcp { connection: 3 },
        ] {
            let mut bytes = vec![];
            put_path(&mut bytes, path);
            assert_eq!(read_path(&mut &bytes[..]).await.unwrap(), path);
            assert!(read_path(&mut &bytes[..bytes.len() - 1]).await.is_err());
        }
    }
}
