//! Reverse connections (cluster.md §12): a host that others cannot call opens some to them, and they make their calls by
//! these as if they had begun them.

use super::{
    Reachability,
    peer_client::{CallError, Connection, PeerAnswer, PeerCall},
};
use crate::node::state::peers;
use arctic_cluster::handshake::{Reason, Refusal};
use arctic_core::{
    model::{Mono, PeerId, Refused, lock},
    wire::{
        detour::{HANDSHAKE_REVERSE_PATH, HEADER_CALL_BACK, HandshakeReverse, READY, REVERSE_PATH},
        handshake::SessionId,
    },
};
use arctic_host::env::{BoxFuture, BoxListener, BoxStream, Listener};
use hyper::upgrade::OnUpgrade;
use hyper_util::rt::TokioIo;
use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    io,
    net::{Ipv4Addr, SocketAddr},
    pin::{Pin, pin},
    sync::{Arc, Mutex},
    task::{Context, Waker},
    time::Duration,
};
use tokio::{
    io::{AsyncRead, AsyncReadExt, AsyncWriteExt, ReadBuf},
    sync::{Notify, mpsc, watch},
    task::JoinSet,
    time::{sleep, timeout},
};
use tokio_util::{sync::CancellationToken, task::AbortOnDropHandle};

/// Unused ones that a host keeps open to one peer: twice as many as were used lately, within these.
const SPARE_MIN: usize = 4;
const SPARE_MAX: usize = 256;
const LATELY: Duration = Duration::from_secs(2);
/// A firewall may forget an idle connection: it is used for so long, and replaced a while later.
const USED_WITHIN: Duration = Duration::from_secs(40);
const REPLACED_AFTER: Duration = Duration::from_secs(55);
const RETRY_FIRST: Duration = Duration::from_millis(250);
const RETRY_LONGEST: Duration = Duration::from_secs(30);
const SWITCH_WITHIN: Duration = Duration::from_secs(5);
/// A peer that keeps connections open has another one here within so long.
const NEXT_WITHIN: Duration = Duration::from_secs(2);
/// Connections that others have begun to use, until the API takes them.
const USED_WAITING_MAX: usize = 64;
/// The initiator of a handshake opens a connection for the call back while it asks for that.
const OPENED_WITHIN: Duration = Duration::from_millis(300);

type Used = (BoxStream, SocketAddr);

/// Both ends of reverse connections.
pub struct Reverse {
    /// Opened by peers, for calls to them.
    held: Mutex<BTreeMap<PeerId, IdleStreams>>,
    /// For the call back of a handshake, as soon as they are ready.
    call_backs: Mutex<Vec<(SessionId, Option<BoxStream>)>>,
    came: Notify,
    /// Peers that cannot call this host.
    wished: watch::Sender<BTreeSet<PeerId>>,
    used: mpsc::Sender<Used>,
    arrivals: Mutex<Option<mpsc::Receiver<Used>>>,
}

struct IdleStreams {
    streams: VecDeque<(BoxStream, Mono)>,
    last_came: Mono,
}

impl Default for Reverse {
    fn default() -> Self {
        let (used, arrivals) = mpsc::channel(USED_WAITING_MAX);
        Self {
            held: Mutex::default(),
            call_backs: Mutex::default(),
            came: Notify::new(),
            wished: watch::Sender::default(),
            used,
            arrivals: Mutex::new(Some(arrivals)),
        }
    }
}

impl Reverse {
    /// A call that came by a data plane; with too many that wait, the connection ends.
    pub fn take_call(&self, stream: BoxStream) {
        let _ = self.used.try_send((stream, (Ipv4Addr::UNSPECIFIED, 0).into()));
    }

    /// A connection that the peer has opened; the newest, as the likeliest to be alive.
    fn take(&self, peer: PeerId, now: Mono) -> Option<BoxStream> {
        let mut held = lock(&self.held);
        let streams = &mut held.get_mut(&peer)?.streams;
        streams.retain(|(_, since)| now - *since < USED_WITHIN);
        while let Some((mut stream, _)) = streams.pop_back() {
            if !has_ended(&mut stream) {
                return Some(stream);
            }
        }
        None
    }

    /// What `look` finds, as soon as it does.
    async fn until<T>(&self, look: impl Fn() -> Option<T>) -> T {
        loop {
            let mut came = pin!(self.came.notified());
            // Registered before the look: none comes in between.
            came.as_mut().enable();
            if let Some(found) = look() {
                return found;
            }
            came.await;
        }
    }

    /// Whether the peer keeps some open now.
    fn expects(&self, peer: PeerId, now: Mono) -> bool {
        lock(&self.held).get(&peer).is_some_and(|held| now - held.last_came < REPLACED_AFTER)
    }

    fn put(&self, peer: PeerId, stream: BoxStream, now: Mono) {
        let mut held = lock(&self.held);
        held.retain(|_, held| now - held.last_came < REPLACED_AFTER);
        let held = held.entry(peer).or_insert_with(|| IdleStreams { streams: VecDeque::new(), last_came: now });
        held.last_came = now;
        held.streams.push_back((stream, now));
        if held.streams.len() > SPARE_MAX {
            held.streams.pop_front();
        }
        self.came.notify_waiters();
    }
}

/// The other end says nothing before it is asked: what can be read is the end.
fn has_ended(stream: &mut BoxStream) -> bool {
    let mut byte = [0];
    Pin::new(stream).poll_read(&mut Context::from_waker(Waker::noop()), &mut ReadBuf::new(&mut byte)).is_ready()
}

/// The port of the API, and the connections of this host that others use to call it.
pub struct BothWays {
    port: BoxListener,
    used: mpsc::Receiver<Used>,
}

impl Listener for BothWays {
    fn accept(&mut self) -> BoxFuture<'_, io::Result<(BoxStream, SocketAddr)>> {
        Box::pin(async {
            tokio::select! {
                biased;
                Some(used) = self.used.recv() => Ok(used),
                accepted = self.port.accept() => accepted,
            }
        })
    }
}

impl Reachability {
    pub fn listen_both_ways(&self, port: BoxListener) -> BoxListener {
        match lock(&self.reverse.arrivals).take() {
            Some(used) => Box::new(BothWays { port, used }),
            None => port,
        }
    }

    /// `POST /v1/gossip/reverse`: a connection for calls to that peer.
    pub fn hold_reverse(self: &Arc<Self>, peer: PeerId, switched: OnUpgrade) {
        let this = self.clone();
        tokio::spawn(async move {
            match ready(switched).await {
                Ok(stream) => this.reverse.put(peer, stream, this.clock.mono()),
                Err(e) => tracing::debug!(%peer, error = %e, "cannot accept a reverse connection"),
            }
        });
    }

    /// `POST /v1/handshake/reverse`: the same for the call back of a handshake that is under way.
    pub fn hold_call_back(
        self: &Arc<Self>,
        session: SessionId,
        switched: OnUpgrade,
        is_open: impl Fn(&SessionId) -> bool,
    ) -> Result<(), Refused> {
        {
            if !is_open(&session) {
                return Err(Refusal::from(Reason::SessionExpired).into());
            }
            let mut call_backs = lock(&self.reverse.call_backs);
            call_backs.retain(|(of, _)| *of != session && is_open(of));
            call_backs.push((session, None));
        }
        self.reverse.came.notify_waiters();
        let this = self.clone();
        tokio::spawn(async move {
            let opened = ready(switched).await;
            let reverse = &this.reverse;
            let mut call_backs = lock(&reverse.call_backs);
            match (opened, call_backs.iter().position(|(of, _)| *of == session)) {
                (Ok(stream), Some(at)) => call_backs[at].1 = Some(stream),
                (_, Some(at)) => drop(call_backs.remove(at)),
                _ => {}
            }
            reverse.came.notify_waiters();
        });
        Ok(())
    }

    /// A connection that the initiator has opened for the call back, or is about to.
    pub async fn take_call_back(&self, session: SessionId) -> Option<Connection> {
        let reverse = &self.reverse;
        let is_coming = || lock(&reverse.call_backs).iter().any(|(of, _)| *of == session).then_some(());
        timeout(OPENED_WITHIN, reverse.until(is_coming)).await.ok()?;
        let ready = || match lock(&reverse.call_backs).iter_mut().find(|(of, _)| *of == session) {
            Some((_, stream)) => stream.take().map(Some),
            None => Some(None),
        };
        reverse.until(ready).await.map(Connection::to_caller)
    }

    /// By a connection that the peer keeps open for this host.
    pub async fn take_reverse(&self, peer: PeerId) -> Option<BoxStream> {
        let (reverse, clock) = (&self.reverse, &self.clock);
        let next = || {
            let now = clock.mono();
            let taken = reverse.take(peer, now);
            (taken.is_some() || !reverse.expects(peer, now)).then_some(taken)
        };
        timeout(NEXT_WITHIN, reverse.until(next)).await.ok().flatten()
    }

    /// Whether `peer` is to open connections to this host.
    pub fn must_call_back(&self, peer: PeerId) -> bool {
        self.reached().is_silent(peer)
    }

    /// Whether `peer` can call this host only by connections that it opens.
    pub fn is_called_by_reverse(&self, peer: PeerId) -> bool {
        self.reverse.wished.borrow().contains(&peer)
    }

    /// Goes by what a peer said of that with its answer.
    pub fn note_call_back(&self, peer: PeerId, answer: &PeerAnswer) {
        let is_wished = answer.headers.contains_key(HEADER_CALL_BACK);
        self.reverse.wished.send_if_modified(|wished| match is_wished {
            true => wished.insert(peer),
            false => wished.remove(&peer),
        });
    }

    /// Keeps connections open to those who cannot call this host.
    pub async fn drive_reverse(self: Arc<Self>, stop: CancellationToken) {
        let mut wished = self.reverse.wished.subscribe();
        let mut keeping: BTreeMap<PeerId, AbortOnDropHandle<()>> = BTreeMap::new();
        loop {
            let now = wished.borrow_and_update().clone();
            keeping.retain(|peer, _| now.contains(peer));
            for peer in now {
                keeping.entry(peer).or_insert_with(|| {
                    tracing::info!(%peer, "the peer cannot connect to this host, so this agent keeps reverse connections open to it");
                    AbortOnDropHandle::new(tokio::spawn(self.clone().keep_open(peer)))
                });
            }
            tokio::select! {
                biased;
                () = stop.cancelled() => return,
                _ = wished.changed() => {}
            }
        }
    }

    async fn keep_open(self: Arc<Self>, peer: PeerId) {
        let clock = self.clock.clone();
        let mut opened: JoinSet<Result<bool, CallError>> = JoinSet::new();
        let (mut used, mut pause) = (VecDeque::new(), None);
        loop {
            while used.front().is_some_and(|at| clock.mono() - *at > LATELY) {
                used.pop_front();
            }
            // After a failure one at a time asks whether the peer is back.
            let wanted = if pause.is_some() { 1 } else { (2 * used.len()).clamp(SPARE_MIN, SPARE_MAX) };
            while opened.len() < wanted {
                let this = self.clone();
                opened.spawn(async move { this.open_reverse(peer).await });
            }
            match opened.join_next().await {
                Some(Ok(Ok(was_used))) => {
                    used.extend(was_used.then(|| clock.mono()));
                    pause = None;
                }
                Some(Ok(Err(e))) => {
                    tracing::debug!(%peer, error = %e, "cannot open a reverse connection");
                    if !peers::is_trusted(&self.store, peer) {
                        self.reverse.wished.send_if_modified(|wished| wished.remove(&peer));
                        return;
                    }
                    let now = pause.map_or(RETRY_FIRST, |pause: Duration| (2 * pause).min(RETRY_LONGEST));
                    pause = Some(now);
                    sleep(now).await;
                }
                Some(Err(e)) => tracing::error!(%peer, "a reverse connection task ended unexpectedly: {e}"),
                None => {}
            }
        }
    }

    /// Ends once the peer has begun to use it, or nobody did.
    async fn open_reverse(&self, peer: PeerId) -> Result<bool, CallError> {
        let identity = self.local.identity().ok_or(CallError::NotAnotherHost)?;
        let connection = self.connect_to_endpoint(peer, false).await?;
        let call = PeerCall::post(REVERSE_PATH, "");
        let switched = self.client().switch(Some((&identity, peer)), connection, &call).await?;
        self.serve_reverse(switched, REPLACED_AFTER).await
    }

    async fn serve_reverse(&self, mut stream: BoxStream, within: Duration) -> Result<bool, CallError> {
        stream.write_all(&[READY]).await.map_err(CallError::Io)?;
        match timeout(within, self.net.turn_around(stream)).await {
            Ok(used) => {
                let _ = self.reverse.used.send(used.map_err(CallError::Io)?).await;
                Ok(true)
            }
            Err(_) => Ok(false),
        }
    }

    /// Lets the responder of a handshake call back by a connection from here.
    pub async fn offer_call_back(&self, connection: Connection, session: SessionId) -> Result<(), CallError> {
        let body = serde_json::to_vec(&HandshakeReverse { session }).expect("a session number serializes");
        let switched = self.client().switch(None, connection, &PeerCall::post(HANDSHAKE_REVERSE_PATH, body)).await?;
        self.serve_reverse(switched, SWITCH_WITHIN).await.map(drop)
    }
}

/// The connection below HTTP, once the other end is ready to be called.
pub async fn ready(switched: OnUpgrade) -> io::Result<BoxStream> {
    let switch = async {
        let mut upgraded = TokioIo::new(switched.await.map_err(io::Error::other)?);
        if upgraded.read_u8().await? != READY {
            return Err(io::ErrorKind::InvalidData.into());
        }
        match upgraded.into_inner().downcast::<TokioIo<crate::api::sniff::Sniffed>>() {
            Ok(parts) if parts.read_buf.is_empty() => Ok(parts.io.into_inner().into_inner()),
            _ => Err(io::ErrorKind::InvalidData.into()),
        }
    };
    timeout(SWITCH_WITHIN, switch).await.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::node::tests::{ScriptedNet, agent, identity, node_on};
    use arctic_cluster::handshake::{PendingReverse, REVERSE_BUDGET};
    use arctic_core::model::{Endpoint, Rng, UnixTime};
    use serde_json::from_value;
    use tokio::io::duplex;

    fn peer() -> PeerId {
        PeerId::mint(UnixTime::from_secs(1), &mut Rng::from_seed([1; 32]))
    }

    #[tokio::test]
    async fn the_newest_connection_that_is_alive_is_used_and_few_are_held() {
        let (reverse, peer, start) = (Reverse::default(), peer(), Mono::from_ms(0));
        let mut far = VecDeque::new();
        for _ in 0..SPARE_MAX + 10 {
            let (here, there) = duplex(8);
            reverse.put(peer, Box::new(here), start);
            far.push_back(there);
        }
        assert_eq!(lock(&reverse.held)[&peer].streams.len(), SPARE_MAX);
        assert_eq!(far.pop_front().unwrap().read(&mut [0]).await.unwrap(), 0, "the oldest is closed");
        drop(far.pop_back());
        let mut taken = reverse.take(peer, start).unwrap();
        taken.write_all(b"x").await.unwrap();
        assert_eq!(far.back_mut().unwrap().read_u8().await.unwrap(), b'x');
        assert!(reverse.take(peer, start + USED_WITHIN).is_none(), "a firewall may have forgotten it");
    }

    #[tokio::test(start_paused = true)]
    async fn a_call_back_that_is_under_way_outlives_those_to_endpoints() {
        let refused = |_: &Endpoint| {
            Box::pin(async {
                sleep(REVERSE_BUDGET / 2 + Duration::from_millis(200)).await;
                Err(io::ErrorKind::ConnectionRefused.into())
            }) as BoxFuture<_>
        };
        let (node, _dir) = node_on(ScriptedNet(refused)).await;
        let (identity, endpoint) = (identity(2), "10.0.0.2".parse::<Endpoint>().unwrap());
        let pending = PendingReverse {
            session: SessionId([1; 16]),
            peer_id: from_value(identity["peer_id"].clone()).unwrap(),
            public_key: from_value(identity["public_key"].clone()).unwrap(),
            endpoints: vec![endpoint.clone()],
            seen_at: endpoint,
        };
        let opened = agent(&identity, Duration::from_millis(600));
        lock(&node.inner.reachability.reverse.call_backs).push((pending.session, Some(opened)));
        let (answer, by_reverse) = node.inner.cluster.handshakes.call_back(&pending).await;
        assert!(by_reverse && pending.is_decided_by(&answer), "{answer:?}");
    }
}
