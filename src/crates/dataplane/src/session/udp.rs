//! The UDP sockets: the main one on the announced port, and spare ones on random ports while paths need them.

use super::Sessions;
use crate::platform::{Bound, SimulatedSocket};
use arctic_core::{
    model::{InterfaceId, LocalPort, Path, Way, lock},
    wire::inline::is_plain_message,
};
use arctic_linux::datagram::{Buffers, Datagrams};
use arctic_transport::{
    coalescing::{Coalescing, UNTIL_TICK, affordable_ticks},
    packet::BASE_MTU_BYTES,
    session::Transmit,
};
use std::{
    cell::RefCell,
    collections::BTreeMap,
    io,
    pin::Pin,
    sync::{Arc, Mutex, PoisonError, RwLock},
    time::Duration,
};
use tokio::{
    sync::watch,
    task::yield_now,
    time::{Instant, sleep, timeout_at},
};

/// The most batches that are read from a socket before other tasks get their turn.
const RECEIVED_IN_A_ROW: usize = 4;
/// How long a spare socket stays open after it has last sent.
const SPARE_LIFETIME: Duration = Duration::from_secs(60);
/// How long after its last IP packet a session still counts as in use, so that its RTT limits receive coalescing.
const IN_USE_FOR: Duration = Duration::from_secs(10);

thread_local! {
    /// The receive buffers that all spare sockets share on this thread, because there can be a spare socket for each peer.
    static SPARE_BUFFERS: RefCell<Buffers> = RefCell::default();
}

/// The task that reads a socket.
type Reading = Pin<Box<dyn Future<Output = ()> + Send>>;

pub(crate) struct Sockets {
    pub port: u16,
    pub mark: u32,
    main: watch::Sender<Option<Arc<Socket>>>,
    /// Each spare socket, and when it has last sent.
    open: Mutex<BTreeMap<LocalPort, (Arc<Socket>, Instant)>>,
    /// Tells the task that reads the main socket to stop. That task drops its receiver when it ends, which `close` waits for.
    is_closed: watch::Sender<bool>,
}

/// A socket through which many tasks send at once.
pub(crate) enum Socket {
    Linux {
        datagrams: Datagrams,
        /// Whether fragments are allowed. Options apply to the whole socket, so a sender that changes one excludes all others.
        may_fragment: RwLock<bool>,
    },
    Simulated(Arc<dyn SimulatedSocket>),
}

impl Sockets {
    pub(super) fn new(port: u16, mark: u32) -> Self {
        Self { port, mark, main: watch::Sender::default(), open: Mutex::default(), is_closed: watch::Sender::default() }
    }

    /// Returns the socket on a port for sending. For a spare socket, this also restarts its idle timeout.
    pub(crate) fn get(&self, port: LocalPort) -> Option<Arc<Socket>> {
        if port == LocalPort::Main {
            return self.main.borrow().clone();
        }
        let mut open = lock(&self.open);
        let (socket, used_at) = open.get_mut(&port)?;
        *used_at = Instant::now();
        Some(socket.clone())
    }

    /// Lets the next process bind the main port. This one receives until then, and can still send afterwards.
    pub(super) fn share_port(&self) {
        if let Some(Socket::Linux { datagrams, .. }) = self.get(LocalPort::Main).as_deref()
            && let Err(e) = datagrams.share_port()
        {
            let port = self.port;
            tracing::warn!("cannot share port {port}/udp, so the new agent process lacks it until this one exits: {e}");
        }
    }

    /// Frees the main port.
    pub(crate) async fn close(&self) {
        self.is_closed.send_replace(true);
        self.is_closed.closed().await;
        lock(&self.open).clear();
        self.main.send_replace(None);
    }
}

impl Socket {
    fn new(datagrams: Datagrams) -> Arc<Self> {
        Arc::new(Self::Linux { datagrams, may_fragment: RwLock::new(true) })
    }

    pub(super) fn send(
        &self,
        uplink: Option<InterfaceId>,
        way: Way,
        Transmit { hop_limit, tos, may_fragment, .. }: Transmit,
        datagrams: &[u8],
        size: usize,
    ) -> io::Result<()> {
        if let Self::Simulated(socket) = self {
            datagrams.chunks(size).for_each(|datagram| socket.send(way.remote, hop_limit, datagram));
            return Ok(());
        }
        // A fragmented MTU probe would wrongly succeed on a path with a smaller MTU. Short datagrams fit regardless.
        let may_fragment = (size > BASE_MTU_BYTES / 2).then_some(may_fragment || size <= BASE_MTU_BYTES);
        self.with_options(may_fragment, hop_limit, |socket| {
            datagrams.chunks(size * socket.train_max()).try_for_each(|run| socket.send(uplink, way, tos, run, size))
        })
    }

    /// Calls `send`, which must not block, while the socket has the given options. `None` leaves an option as it is.
    pub(crate) fn with_options(
        &self,
        may_fragment: Option<bool>,
        hop_limit: Option<u8>,
        send: impl FnOnce(&Datagrams) -> io::Result<()>,
    ) -> io::Result<()> {
        let Self::Linux { datagrams, may_fragment: option } = self else {
            return Err(io::ErrorKind::Unsupported.into());
        };
        let current = option.read().unwrap_or_else(PoisonError::into_inner);
        if hop_limit.is_none() && may_fragment.is_none_or(|wanted| wanted == *current) {
            datagrams.allow_fragments(*current)?;
            return send(datagrams);
        }
        drop(current);
        let mut current = option.write().unwrap_or_else(PoisonError::into_inner);
        *current = may_fragment.unwrap_or(*current);
        datagrams.allow_fragments(*current)?;
        if hop_limit.is_none() {
            return send(datagrams);
        }
        let sent = datagrams.set_hop_limit(hop_limit).and_then(|()| send(datagrams));
        datagrams.set_hop_limit(None).and(sent)
    }
}

impl Sessions {
    /// Begins to send and receive on the main port's socket. Until then, the sessions use only their other paths.
    pub(crate) fn listen(self: &Arc<Self>, bound: Bound) -> io::Result<()> {
        let (socket, reading) = self.open(LocalPort::Main, bound)?;
        self.sockets.main.send_replace(Some(socket));
        let mut is_closed = self.sockets.is_closed.subscribe();
        self.spawn(async move {
            tokio::select! {
                biased;
                _ = is_closed.wait_for(|is_closed| *is_closed) => {}
                () = reading => {}
            }
        });
        Ok(())
    }

    /// Returns a socket for sending, and the task that reads it.
    fn open(self: &Arc<Self>, port: LocalPort, bound: Bound) -> io::Result<(Arc<Socket>, Reading)> {
        match bound {
            Bound::Linux(socket) => {
                let mut sender = Datagrams::new(socket.try_clone()?)?.with_egress(self.egress.clone());
                sender.watch(false)?;
                Ok((Socket::new(sender), Box::pin(self.clone().read_linux(port, Datagrams::new(socket)?))))
            }
            Bound::Simulated(socket) => {
                let socket: Arc<dyn SimulatedSocket> = socket.into();
                Ok((Arc::new(Socket::Simulated(socket.clone())), Box::pin(self.clone().read_simulated(port, socket))))
            }
        }
    }

    async fn read_linux(self: Arc<Self>, port: LocalPort, mut socket: Datagrams) {
        let mut own_buffers = (port == LocalPort::Main).then(Buffers::default);
        let mut coalescing = Coalescing::default();
        loop {
            let (received, has_more) = match &mut own_buffers {
                Some(buffers) => self.read(&socket, port, buffers),
                None => SPARE_BUFFERS.with_borrow_mut(|buffers| self.read(&socket, port, buffers)),
            };
            let delay = coalescing.fetched(self.now(), received, || self.affordable_ticks());
            let is_watched = socket.watch(delay.is_none()).is_ok() && delay.is_none();
            if has_more {
                yield_now().await;
            } else if !is_watched || socket.readable().await.is_err() {
                sleep(delay.unwrap_or(UNTIL_TICK)).await;
            }
        }
    }

    /// Handles the waiting datagrams. Returns their number, and whether there may be more.
    fn read(self: &Arc<Self>, socket: &Datagrams, port: LocalPort, buffers: &mut Buffers) -> (u32, bool) {
        let mut received = 0;
        for _ in 0..RECEIVED_IN_A_ROW {
            match socket.receive(buffers) {
                Ok(()) => {
                    self.meter_received(socket, port, buffers);
                    received += self.receive_batch(port, buffers);
                }
                Err(e) if e.kind() == io::ErrorKind::WouldBlock => return (received, false),
                // The error is about an earlier datagram, such as ICMP port unreachable.
                Err(e) => tracing::trace!("cannot receive datagrams: {e}"),
            }
        }
        (received, true)
    }

    /// Returns the least [`affordable_ticks`] of the sessions that carry something, or 0 if none does.
    fn affordable_ticks(&self) -> u32 {
        let now = self.now();
        let ticks = self.drivers().into_iter().filter_map(|driver| {
            driver.with_session(|session| {
                let is_used =
                    session.streams.count() > 0 || session.last_data().is_some_and(|at| now < at + IN_USE_FOR);
                is_used.then(|| affordable_ticks(session.shortest_round_trip(), session.keeps_queue_short()))
            })?
        });
        ticks.min().unwrap_or(0)
    }

    pub(super) fn open_spare(self: &Arc<Self>, port: LocalPort) -> Option<Arc<Socket>> {
        let mut open = lock(&self.sockets.open);
        if port != LocalPort::Main && !open.contains_key(&port) {
            let opened = self.platform.bind(0, self.sockets.mark).and_then(|bound| self.open(port, bound));
            let (socket, reading) = opened.inspect_err(|e| tracing::warn!("cannot open a spare UDP port: {e}")).ok()?;
            open.insert(port, (socket, Instant::now()));
            self.spawn(self.clone().read_spare(port, reading));
        }
        open.get(&port).map(|(socket, _)| socket.clone())
    }

    async fn read_simulated(self: Arc<Self>, port: LocalPort, socket: Arc<dyn SimulatedSocket>) {
        loop {
            let (Way { remote, local }, datagram) = socket.receive().await;
            if is_plain_message(&datagram) {
                self.receive_plain(Way { remote, local }, &datagram);
            } else {
                self.receive(Path::Udp { uplink: None, local, port, remote }, 0, None, &datagram);
            }
        }
    }

    async fn read_spare(self: Arc<Self>, port: LocalPort, mut reading: Reading) {
        let expiry = || lock(&self.sockets.open).get(&port).map(|(_, used_at)| *used_at + SPARE_LIFETIME);
        while let Some(expiry) = expiry().filter(|expiry| Instant::now() < *expiry) {
            if timeout_at(expiry, &mut reading).await.is_ok() {
                break;
            }
        }
        lock(&self.sockets.open).remove(&port);
        let lost = Path::Udp { uplink: None, local: None, port, remote: ([0; 4], 0).into() };
        self.tell_all(|peer, now| peer.handle_path_lost(now, lost));
    }
}
