//! The socket and the clock under an [`Endpoint`], and the tasks around it.

use super::{
    coalescing::{GATHER_FOR, Gathering},
    handover::Others,
    known_paths,
    stream::{KcpStream, Wakers},
};
use crate::{Core, Refusal, addresses, choice::UdpPath, each_snapshot, exit, tls};
use arctic_core::{
    model::{Mono, PeerId, Rng, SigningKey, Transport, lock},
    routing::{Forwarding, PeerPath},
    wire::detour::DatagramPort,
};
use arctic_linux::datagram::{Buffers, Datagrams};
use arctic_transport::kcp::{
    BASE_MTU_BYTES, COMMON_MTU_BYTES, MTU_BYTES,
    connection::{NetworkPath, Secured},
    endpoint::{Endpoint, Event, Handle, Reject},
    frame::StreamId,
    session::StreamEvent,
};
use arctic_transport::{Way, budget::Budget, noise::StaticKey};
use smallvec::SmallVec;
use std::{
    collections::{BTreeMap, BTreeSet},
    future::ready,
    io,
    net::{SocketAddr, UdpSocket},
    path::PathBuf,
    sync::{Arc, Mutex, MutexGuard},
    task::Waker,
    time::Duration,
};
use tokio::{
    sync::Notify,
    task::yield_now,
    time::{Instant, sleep, sleep_until, timeout},
};
use tokio_util::sync::CancellationToken;

/// Datagrams that leave in one call, and before arrivals are looked at again.
const BUNDLE_MAX: usize = 44;
const SENT_IN_A_ROW: usize = 4 * BUNDLE_MAX;
/// Batches taken from the socket in a row.
const RECEIVED_IN_A_ROW: usize = 4;
/// Names of endpoints are looked up again so often.
const RESOLVE_INTERVAL: Duration = Duration::from_secs(20);

/// What is learned meanwhile is lost with an agent that is killed.
const REMEMBER_INTERVAL: Duration = Duration::from_secs(300);

/// The kcp side of an engine.
pub(crate) struct Kcp {
    pub(super) shared: Arc<Shared>,
}

pub(super) struct Shared {
    state: Mutex<State>,
    /// There may be something to send.
    wake: Notify,
    /// A session was established or lost, or another process came or went.
    pub changed: Notify,
    start: Instant,
    known_paths: Option<PathBuf>,
}

pub(super) struct State {
    pub endpoint: Endpoint,
    pub wakers: BTreeMap<(Handle, StreamId), Wakers>,
    /// When the driver looks again by itself.
    next_turn: Option<Mono>,
    opened: Vec<(Handle, StreamId)>,
    /// Addresses of peers at which the IP tunnel listens too.
    beside_tunnel: BTreeSet<SocketAddr>,
    /// Ports of this host that lead to peers by a relay.
    detours: BTreeMap<PeerId, SocketAddr>,
    pub others: Others,
}

impl Shared {
    pub fn now(&self) -> Mono {
        Mono::from_duration(self.start.elapsed())
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        lock(&self.state)
    }

    /// Works on the state, then wakes whom it concerns, and the driver.
    pub fn run<T>(&self, work: impl FnOnce(&mut State) -> T) -> T {
        let result = self.run_as_driver(work);
        self.wake.notify_one();
        result
    }

    /// The same for one session; the driver sleeps on unless something is due there before it would wake.
    pub fn run_for<T>(&self, handle: Handle, work: impl FnOnce(&mut State) -> T) -> T {
        let (result, is_due) = self.run_as_driver(|state| {
            let result = work(state);
            let due = state.endpoint.session(handle).and_then(|session| session.poll_timeout());
            (result, due.is_some_and(|due| state.next_turn.is_none_or(|next| due < next)))
        });
        if is_due {
            self.wake.notify_one();
        }
        result
    }

    /// What a look finds, once it finds something. Looks when a session or another process has come or gone.
    pub async fn until<T>(&self, mut look: impl FnMut(&mut State) -> Option<T>) -> T {
        loop {
            let changed = self.changed.notified();
            tokio::pin!(changed);
            // Registered before the look: no change in between is missed.
            changed.as_mut().enable();
            if let Some(found) = look(&mut self.lock()) {
                return found;
            }
            changed.await;
        }
    }

    fn run_as_driver<T>(&self, work: impl FnOnce(&mut State) -> T) -> T {
        let mut state = self.lock();
        let result = work(&mut state);
        let (wakers, changed) = state.settle();
        drop(state);
        wakers.into_iter().for_each(Waker::wake);
        if changed {
            self.changed.notify_waiters();
        }
        result
    }
}

impl State {
    /// Addresses that lead to peers only as long as the node is there.
    pub fn ways(&self) -> BTreeSet<SocketAddr> {
        self.detours.values().copied().collect()
    }

    fn settle(&mut self) -> (SmallVec<[Waker; 4]>, bool) {
        let (mut woken, mut changed) = (SmallVec::new(), false);
        while let Some(event) = self.endpoint.poll_event() {
            match event {
                Event::Established(_) | Event::Lost(_) => changed = true,
                Event::Stream(handle, StreamEvent::Opened(stream)) => self.opened.push((handle, stream)),
                Event::Stream(handle, StreamEvent::Readable(stream)) => {
                    if let Some(wakers) = self.wakers.get_mut(&(handle, stream)) {
                        woken.extend([wakers.reader.take(), wakers.failure.take()].into_iter().flatten());
                    }
                }
                Event::Stream(handle, StreamEvent::Writable(stream)) => {
                    woken.extend(self.wakers.get_mut(&(handle, stream)).and_then(|wakers| wakers.writer.take()));
                }
            }
        }
        (woken, changed)
    }
}

impl Kcp {
    /// `seed` has to be from a good source: keys come of it.
    pub fn new(key: &SigningKey, seed: [u8; 32], known_paths: Option<PathBuf>, budget: Arc<Budget>) -> Self {
        let known = known_paths.as_deref().map(known_paths::load).unwrap_or_default();
        let endpoint = Endpoint::with_budget(key.x25519_secret(), tls::has_aes(), Rng::from_seed(seed), known, budget);
        let state = State {
            endpoint,
            wakers: BTreeMap::new(),
            next_turn: None,
            opened: vec![],
            beside_tunnel: BTreeSet::new(),
            detours: BTreeMap::new(),
            others: Others::default(),
        };
        let shared = Shared {
            state: Mutex::new(state),
            wake: Notify::new(),
            changed: Notify::new(),
            start: Instant::now(),
            known_paths,
        };
        Self { shared: Arc::new(shared) }
    }

    /// Starts the tasks of the sockets: the own one, and one at the port of the IP tunnel.
    pub fn start(&self, core: &Arc<Core>, own: UdpSocket, beside_tunnel: Option<UdpSocket>) -> io::Result<()> {
        let socket = Socket::new(own, beside_tunnel)?;
        core.tasks.spawn(drive(core.clone(), self.shared.clone(), socket));
        core.sessions.spawn(follow(core.clone(), self.shared.clone()));
        core.tasks.spawn(remember(core.clone(), self.shared.clone()));
        Ok(())
    }

    /// How the session with the peer does, if one stands.
    pub fn health(&self, key: &StaticKey) -> Option<UdpPath> {
        let (state, now) = (self.shared.lock(), self.shared.now());
        let connection = state.endpoint.connection(key)?;
        let round_trip = connection.secured()?.session.shortest_round_trip();
        Some(UdpPath { round_trip, unanswered: connection.unanswered(now) })
    }

    /// How long the peer has owed an answer; zero where it is not asked.
    pub fn unanswered(&self, key: &StaticKey) -> Duration {
        let (state, now) = (self.shared.lock(), self.shared.now());
        state.endpoint.connection(key).map_or(Duration::ZERO, |connection| connection.unanswered(now))
    }

    /// Where the peer with this key is, and how large datagrams on the way there are, if a session to it stands.
    pub fn path(&self, key: &StaticKey) -> Option<(SocketAddr, u32)> {
        let state = self.shared.lock();
        let Secured { session, path, .. } = state.endpoint.connection(key)?.secured()?;
        Some((path.remote, u32::try_from(session.datagram_max()).ok()?))
    }

    /// Begins a session to a peer that may be no target; it ends soon unless a service needs it.
    pub async fn connect(&self, core: &Core, peer: PeerId, path: &PeerPath) {
        if self.path(&path.x25519_key.0).is_none() {
            let found = addresses::resolve(&path.endpoints).await;
            connect(core, &self.shared, peer, path, &found);
        }
    }

    /// A new stream to the peer, over the session that stands; waits for it until `limit`.
    pub async fn open(&self, key: StaticKey, limit: Duration) -> Result<KcpStream, (Refusal, &'static str)> {
        let opened = self.shared.until(|state| {
            let handle = state.endpoint.handle(&key).filter(|handle| state.endpoint.is_established(*handle))?;
            Some((handle, state.endpoint.session(handle).and_then(|session| session.open(self.shared.now()))))
        });
        let unreachable = "no session with the peer: it does not answer on its kcp port, or does not trust this peer";
        let (handle, stream) = timeout(limit, opened).await.map_err(|_| (Refusal::TargetUnreachable, unreachable))?;
        let full = "as many flows are open in the session with the peer as may be";
        Ok(KcpStream::new(self.shared.clone(), handle, stream.ok_or((Refusal::Busy, full))?))
    }
}

/// Keeps trust and sessions to what the snapshots name. Sessions of peers not trusted any more end at once.
async fn follow(core: Arc<Core>, shared: Arc<Shared>) {
    let trust = |snapshot: &Forwarding| {
        let trusted = snapshot.peers.iter().map(|(id, path)| (path.x25519_key.0, *id)).collect();
        shared.run(|state| state.endpoint.trust(trusted));
    };
    let keep = |snapshot: Arc<Forwarding>| {
        trust(&snapshot);
        let (core, shared) = (&core, &shared);
        async move {
            loop {
                connect_all(core, shared, &snapshot).await;
                sleep(RESOLVE_INTERVAL).await;
            }
        }
    };
    each_snapshot(core.forwarding.clone(), &core.retired, keep).await;
    // Sessions that outlive the retirement still need it.
    let keep = |snapshot: Arc<Forwarding>| {
        trust(&snapshot);
        ready(())
    };
    each_snapshot(core.forwarding.clone(), &core.over, keep).await;
}

/// Keeps what the paths carry for the next start, now and then and in the end.
async fn remember(core: Arc<Core>, shared: Arc<Shared>) {
    let Some(file) = shared.known_paths.clone() else { return };
    let mut written = shared.lock().endpoint.known_paths();
    loop {
        let is_over = core.retired.run_until_cancelled(sleep(REMEMBER_INTERVAL)).await.is_none();
        let known = shared.lock().endpoint.known_paths();
        if known != written {
            let (file, paths) = (file.clone(), known.clone());
            let saved = tokio::task::spawn_blocking(move || known_paths::save(&file, &paths)).await;
            if let Ok(Err(e)) = saved {
                tracing::debug!("what paths carry is not kept: {e}");
            }
            written = known;
        }
        if is_over {
            return;
        }
    }
}

/// Begins or keeps a session to each target of an active service with this transport, and to each source that cannot begin
/// one; also to who is called by it now. Ends those to others.
async fn connect_all(core: &Core, shared: &Shared, snapshot: &Forwarding) {
    let others = snapshot.services.values().filter(|s| s.transport != Transport::Tcp).flat_map(|s| {
        if s.source == core.local {
            return s.targets().collect::<Vec<_>>();
        }
        Some(s.source).filter(|source| core.detours.keeps_open(*source)).into_iter().collect()
    });
    let called = snapshot.peers.keys().copied().filter(|peer| core.called.holds(peer));
    let others: BTreeSet<PeerId> = others.chain(called).collect();
    let paths = || snapshot.peers.iter().filter(|(peer, _)| others.contains(peer));
    let wanted: BTreeSet<StaticKey> = paths().map(|(_, path)| path.x25519_key.0).collect();
    shared.run(|state| state.endpoint.keep(shared.now(), &wanted));
    let (mut resolving, mut beside_tunnel) = (addresses::resolve_each(paths()), BTreeSet::new());
    while let Some(resolved) = resolving.join_next().await {
        if let Ok((peer, path, found)) = resolved {
            beside_tunnel.extend(connect(core, shared, peer, &path, &found));
        }
    }
    shared.run(|state| state.beside_tunnel = beside_tunnel);
}

/// Begins a session to a peer, or tells that which stands where the peer is; the addresses beside the IP tunnel.
fn connect(core: &Core, shared: &Shared, peer: PeerId, path: &PeerPath, found: &[addresses::Found]) -> Vec<SocketAddr> {
    let led_by = core.detours.datagrams_to(peer, DatagramPort::Kcp);
    let at = |port| addresses::distinct(found.iter().map(|(ip, _)| SocketAddr::new(*ip, port)));
    let (addresses, mut beside_tunnel) = (at(path.data_ports.kcp), at(path.data_ports.iptun));
    beside_tunnel.retain(|addr| !addresses.contains(addr));
    let now = shared.now();
    shared.run(|state| {
        state.beside_tunnel.extend(&beside_tunnel);
        state.detours.retain(|to, _| *to != peer);
        state.detours.extend(led_by.map(|at| (peer, at)));
        let addresses = [led_by.as_slice(), &addresses, &beside_tunnel].concat();
        state.endpoint.connect(now, path.x25519_key.0, &addresses)
    });
    beside_tunnel
}

/// Moves datagrams until the engine retires, and has sessions go on behind the port that the next process is to bind too.
async fn drive(core: Arc<Core>, shared: Arc<Shared>, mut socket: Socket) {
    move_until(&core.retired, &core, &shared, &mut socket).await;
    socket.ports.truncate(1);
    if let Err(e) = socket.ports[0].share_port() {
        tracing::warn!("the next agent cannot use the port of kcp before this one has ended: {e}");
    }
    shared.run_as_driver(|state| state.endpoint.retire(&state.ways()));
    core.sessions.spawn(drive_to_end(core.clone(), shared, socket));
}

/// Moves datagrams until nothing needs a session any more; then says goodbye.
async fn drive_to_end(core: Arc<Core>, shared: Arc<Shared>, mut socket: Socket) {
    move_until(&core.over, &core, &shared, &mut socket).await;
    shared.run_as_driver(|state| state.endpoint.close());
    while socket.fill(&shared) {
        socket.flush().await;
    }
}

async fn move_until(over: &CancellationToken, core: &Arc<Core>, shared: &Arc<Shared>, socket: &mut Socket) {
    let mut gathering = Gathering::default();
    while !over.is_cancelled() {
        let Turn { received, has_more, due } = turn(core, shared, socket).await;
        let now = shared.now();
        let gathers = gathering.fetched(now, received, || shared.lock().endpoint.shortest_round_trip());
        let next_look = (!socket.watch(!gathers)).then_some(now + GATHER_FOR);
        if has_more {
            // Those who read and write the streams have their turn; a timer would wait for the next tick.
            yield_now().await;
            continue;
        }
        let timer = async {
            match due.into_iter().chain(next_look).min() {
                Some(at) => sleep_until(shared.start + at.since_start()).await,
                None => std::future::pending().await,
            }
        };
        tokio::select! {
            biased;
            () = over.cancelled() => {}
            () = socket.readable() => {}
            () = shared.wake.notified() => {}
            () = timer => {}
        }
    }
}

struct Turn {
    /// Datagrams.
    received: u32,
    /// To receive or to send, at once.
    has_more: bool,
    /// When to come back at the latest.
    due: Option<Mono>,
}

/// Takes what arrived, does what is due, sends what there is.
async fn turn(core: &Arc<Core>, shared: &Arc<Shared>, socket: &mut Socket) -> Turn {
    let (mut received, mut batches) = (0, 0);
    while batches < RECEIVED_IN_A_ROW
        && let Some(datagrams) = receive(core, shared, socket)
    {
        (received, batches) = (received + datagrams, batches + 1);
    }
    let now = shared.now();
    shared.run_as_driver(|state| state.endpoint.handle_timeout(now));
    let mut sent = 0;
    while sent < SENT_IN_A_ROW && socket.fill(shared) {
        sent += socket.parts.len();
        socket.flush().await;
    }
    serve_opened(core, shared);
    let mut state = shared.lock();
    state.next_turn = state.endpoint.poll_timeout();
    Turn { received, has_more: batches == RECEIVED_IN_A_ROW || sent >= SENT_IN_A_ROW, due: state.next_turn }
}

/// One batch: how many datagrams that were.
fn receive(core: &Core, shared: &Shared, socket: &mut Socket) -> Option<u32> {
    let port = socket.receive()?;
    let is_beside_tunnel = port != socket.ports[0].port();
    let now = shared.now();
    let (mut datagrams, mut rejected) = (0, vec![]);
    shared.run_as_driver(|state| {
        for (Way { remote, local }, datagram) in socket.buffers.datagrams() {
            datagrams += 1;
            let local = local.map(|ip| SocketAddr::new(ip, port));
            if is_beside_tunnel {
                switch_tag(datagram);
            }
            if let Err(reject) = state.endpoint.handle_datagram(now, remote, local, datagram) {
                if matches!(reject, Reject::Index | Reject::Elsewhere) {
                    state.others.keep(NetworkPath { remote, local }, datagram);
                }
                rejected.push((remote, reject));
            }
        }
        state.others.hand_on();
    });
    for (from, reject) in rejected {
        match reject {
            Reject::Handshake => core.counters.refuse(Refusal::Handshake, format_args!("{from}: {reject}")),
            Reject::Busy => core.counters.refuse(Refusal::Busy, format_args!("{from}: {reject}")),
            Reject::Violation(_) => core.counters.refuse(Refusal::Protocol, format_args!("{from}: {reject}")),
            _ => tracing::trace!("datagram of {from} dropped: {reject}"),
        }
    }
    Some(datagrams)
}

fn serve_opened(core: &Arc<Core>, shared: &Arc<Shared>) {
    let opened: Vec<_> = {
        let mut state = shared.lock();
        let opened = std::mem::take(&mut state.opened);
        opened.into_iter().map(|(handle, stream)| (handle, stream, state.endpoint.peer(handle))).collect()
    };
    for (handle, id, peer) in opened {
        let stream = KcpStream::new(shared.clone(), handle, id);
        // Without a peer the session is over already, and dropping the stream is all there is to do.
        let Some(peer) = peer else { continue };
        let serving = core.clone();
        core.spawn(async move { drop(exit::serve_stream(&serving, stream, peer, None).await) });
    }
}

/// What goes to a port at which the IP tunnel listens too has this as its fourth byte, by which the kernel tells it from
/// packets of WireGuard's protocol.
const TAG: u8 = 1;

/// Sets it, or takes it away: what had none is then refused, as no datagram of this transport.
fn switch_tag(datagram: &mut [u8]) {
    if let Some(tag) = datagram.get_mut(3) {
        *tag ^= TAG;
    }
}

struct Socket {
    /// The own one first.
    ports: Vec<Datagrams>,
    buffers: Buffers,
    out: Vec<u8>,
    parts: Vec<(NetworkPath, usize)>,
}

impl Socket {
    fn new(own: UdpSocket, beside_tunnel: Option<UdpSocket>) -> io::Result<Self> {
        Ok(Self {
            ports: std::iter::once(own).chain(beside_tunnel).map(Datagrams::new).collect::<io::Result<_>>()?,
            buffers: Buffers::default(),
            out: Vec::with_capacity(BUNDLE_MAX * MTU_BYTES),
            parts: Vec::with_capacity(BUNDLE_MAX),
        })
    }

    /// Whether arrivals wake the driver from now on; where the kernel refuses that, it has to look by the clock.
    fn watch(&mut self, watches: bool) -> bool {
        self.ports.iter_mut().try_for_each(|port| port.watch(watches)).is_ok() && watches
    }

    async fn readable(&self) {
        let _ = match &self.ports[..] {
            [own, beside_tunnel] => tokio::select! {
                biased;
                ready = own.readable() => ready,
                ready = beside_tunnel.readable() => ready,
            },
            ports => ports[0].readable().await,
        };
    }

    /// At which port something was received; `None` if nothing is there.
    fn receive(&mut self) -> Option<u16> {
        self.ports.iter().find_map(|port| match port.receive(&mut self.buffers) {
            Ok(()) => Some(port.port()),
            Err(e) if e.kind() == io::ErrorKind::WouldBlock => None,
            Err(e) => {
                // News of an earlier datagram, for example that its port is closed.
                tracing::trace!("receiving datagrams: {e}");
                None
            }
        })
    }

    /// By which datagrams leave for a path.
    fn port(&self, path: &NetworkPath) -> &Datagrams {
        let known = path.local.and_then(|local| self.ports.iter().find(|port| port.port() == local.port()));
        known.unwrap_or(&self.ports[0])
    }

    /// Takes the next datagrams from the machine; whether there are any.
    fn fill(&mut self, shared: &Shared) -> bool {
        self.out.clear();
        self.parts.clear();
        let now = shared.now();
        shared.run_as_driver(|state| {
            while self.parts.len() < BUNDLE_MAX {
                let before = self.out.len();
                if let Some((path, datagram)) = state.others.leaving.pop_front() {
                    self.out.extend_from_slice(&datagram);
                    self.parts.push((path, datagram.len()));
                    continue;
                }
                let Some(path) = state.endpoint.poll_transmit(now, &mut self.out) else { break };
                if state.beside_tunnel.contains(&path.remote) {
                    switch_tag(&mut self.out[before..]);
                }
                if path.local.is_some_and(|local| self.ports.iter().all(|port| port.port() != local.port())) {
                    state.others.send(path, &self.out[before..]);
                    self.out.truncate(before);
                    continue;
                }
                self.parts.push((path, self.out.len() - before));
            }
        });
        !self.parts.is_empty()
    }

    /// Sends them, datagrams of one size to one place in one call. What the kernel refuses is lost like on the way.
    async fn flush(&self) {
        let (mut at, mut parts) = (0, self.parts.as_slice());
        while let Some(&(path, size)) = parts.first() {
            let bundle = self.port(&path).train_max();
            let mut count = parts.iter().take_while(|part| **part == (path, size)).count().min(bundle);
            let mut bytes = count * size;
            // The last of a bundle may be shorter. A probe goes alone: a bundle that the kernel refuses would be the last one.
            if let Some(&(other, shorter)) = parts.get(count)
                && other == path
                && shorter < size
                && (2..bundle).contains(&count)
            {
                count += 1;
                bytes += shorter;
            }
            self.send(path, size, &self.out[at..at + bytes]).await;
            at += bytes;
            parts = &parts[count..];
        }
    }

    async fn send(&self, path: NetworkPath, size: usize, contents: &[u8]) {
        let port = self.port(&path);
        let way = Way { remote: path.remote, local: path.local.map(|local| local.ip()) };
        // In fragments a probe would cross a path that is too narrow. Short datagrams fit either way.
        if size > BASE_MTU_BYTES / 2
            && let Err(e) = port.allow_fragments(size <= COMMON_MTU_BYTES)
        {
            return tracing::debug!("datagrams to {} were not sent: {e}", path.remote);
        }
        let mut sent = port.send(way, contents, size).await;
        if contents.len() > size && sent.as_ref().is_err_and(|e| e.kind() != io::ErrorKind::AddrNotAvailable) {
            // The device does not take bundles, or not of this size.
            sent = Ok(());
            for datagram in contents.chunks(size) {
                sent = sent.and(port.send(way, datagram, size).await);
            }
            if sent.as_ref().is_err_and(|e| e.raw_os_error() == Some(libc::EMSGSIZE)) {
                // It has become narrower, and takes bundles of the size that is found next.
                port.try_trains_again();
            }
        }
        if let Err(e) = sent {
            tracing::trace!("not all datagrams to {} were sent: {e}", path.remote);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use arctic_linux::sockets;

    #[tokio::test]
    async fn bundles_outlive_a_source_address() {
        let remote: SocketAddr = "[::1]:9".parse().unwrap();
        if !sockets::local_addresses().unwrap().contains(&remote.ip()) {
            return;
        }
        let socket = Socket::new(sockets::wan_datagrams(0, 0).unwrap(), None).unwrap();
        let bundle = socket.ports[0].train_max();
        assert!(bundle > 1);
        let local = Some("[2001:db8::77]:9".parse().unwrap());
        socket.send(NetworkPath { remote, local }, 100, &[7; 300]).await;
        assert_eq!(socket.ports[0].train_max(), bundle);
    }
}
