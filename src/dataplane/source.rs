//! The source side of a flow: from the captured connection to the reply of the exit.

use super::{
    Core,
    carrier::{Carrier, Role},
    choice,
    counters::{Refusal, ServiceCounters},
    kcp::KcpStream,
    limits::{AFTER_CLIENT, SILENT_MIN, SILENT_ROUND_TRIPS, flows_max},
    opening::{Opening, ReplyError},
    pool::{DialError, Given, Target},
    relay::{self, Shape, Start, cut},
    tls_stream::TlsStream,
};
use crate::{
    env::FlowEnds,
    model::{PeerId, PublicKey, ServiceId, Transport, X25519Public},
    os::{open_files_max, sockets},
    routing::{ForwardedService, Forwarding},
    wire::{
        ip::TCP,
        stream::{StreamHeader, StreamRefusal},
    },
};
use std::{
    fmt,
    future::poll_fn,
    io,
    net::SocketAddr,
    sync::{Arc, atomic::Ordering::Relaxed},
    time::Duration,
};
use tokio::{
    net::TcpStream,
    time::{Instant, sleep, timeout},
};

/// Why a flow was not opened.
enum NotOpened {
    Refused {
        refusal: Refusal,
        detail: String,
    },
    /// Nobody is left to be refused; whether the destination would have answered.
    ClientLeft {
        answers: bool,
    },
    /// Its service or target went meanwhile.
    Cut,
}

impl NotOpened {
    /// Whether the connection is as good as before.
    fn leaves_connection(&self) -> bool {
        matches!(self, Self::ClientLeft { .. } | Self::Refused { refusal: Refusal::Exit(_), .. })
    }
}

fn refused(refusal: Refusal, detail: impl fmt::Display) -> NotOpened {
    NotOpened::Refused { refusal, detail: detail.to_string() }
}

/// Carries one captured connection, which is tuned, to its end. The client is reset unless the stream ends in order.
pub(super) async fn carry(core: Arc<Core>, client: TcpStream, source: SocketAddr, dest: SocketAddr) {
    let opened = core.welcome.take(source, dest);
    let forwarding = core.forwarding.borrow().clone();
    let service = opened.as_ref().map(|opened| opened.service).or_else(|| {
        let interface = entered_by(&forwarding, &client);
        forwarding.select(source.ip(), dest.ip(), interface.as_deref()).map(|route| route.service)
    });
    let Some((service, known)) = service.and_then(|id| Some((id, forwarding.services.get(&id)?))) else {
        return core.counters.refuse(Refusal::NoRoute, format_args!("{source} to {dest}"));
    };
    core.welcome.came(known, dest);
    let Some(opening_delivery) = relay::accept(&core, &client, source, dest) else { return };
    let permit = core.room.clone().try_acquire_owned();
    let begun = async {
        let permit = permit.map_err(|_| {
            let most = flows_max(open_files_max());
            refused(
                Refusal::Busy,
                format_args!("{most} at most: each takes two of the files that the agent may have open"),
            )
        })?;
        let flow = SourceFlow::new(&core, &forwarding, service, known)?;
        let opened = match opened {
            Some(opened) => opened,
            // What opening takes is free again while the flow is carried.
            None => Box::pin(flow.while_valid(flow.open(known, source, dest, Some(&client)))).await?,
        };
        Ok((permit, flow, opened))
    };
    let (_permit, flow, opened) = match begun.await {
        Ok(begun) => begun,
        Err(not_opened) => return report(&core, service, known, not_opened, (source, dest)),
    };
    drop(opening_delivery);
    // Many snapshots may follow this one while the flow goes on.
    drop(forwarding);
    let carried = async {
        flow.relay(Arc::new(client), opened).await;
        Ok(())
    };
    let _ = flow.while_valid(carried).await;
}

fn report(
    core: &Core,
    service: ServiceId,
    known: &ForwardedService,
    not_opened: NotOpened,
    (client, destination): (SocketAddr, SocketAddr),
) {
    if let NotOpened::Refused { refusal, detail } = not_opened {
        let (target, carrier) = (known.target, transport_of(core, known).into());
        let said = format_args!("{client} to {destination}: {detail}");
        core.counters.refuse_service(service, target, refusal, said);
        let reason = match refusal {
            Refusal::Exit(refusal) => refusal.text().into(),
            _ => format!("{refusal}: {detail}").into(),
        };
        core.counters.flows.refuse(FlowEnds { service, target, carrier, protocol: TCP, client, destination }, reason);
    }
}

/// Opens the stream of a client that has not been answered yet, for the service with this mark.
pub(super) async fn open_ahead(core: &Arc<Core>, mark: u32, client: SocketAddr, dest: SocketAddr) -> Option<Opened> {
    let _permit = core.room.clone().try_acquire_owned().ok()?;
    let forwarding = core.forwarding.borrow().clone();
    let mut services = forwarding.services.iter();
    let (service, known) = services.find(|(_, s)| s.source == core.local && s.mark == Some(mark))?;
    let opened = async {
        let flow = SourceFlow::new(core, &forwarding, *service, known)?;
        flow.while_valid(flow.open(known, client, dest, None)).await
    };
    match opened.await {
        Ok(opened) => Some(opened),
        Err(not_opened) => {
            report(core, *service, known, not_opened, (client, dest));
            None
        }
    }
}

/// Opens the stream of a client that is not there, and ends it. Absent where no route takes it.
pub(super) async fn try_out(
    core: &Arc<Core>,
    client: SocketAddr,
    dest: SocketAddr,
) -> Option<Result<(), (Refusal, String)>> {
    let forwarding = core.forwarding.borrow().clone();
    let service = forwarding.select(client.ip(), dest.ip(), None)?.service;
    let known = forwarding.services.get(&service)?;
    let opened = async {
        let flow = SourceFlow::new(core, &forwarding, service, known)?;
        flow.while_valid(flow.open(known, client, dest, None)).await
    };
    match opened.await {
        Ok(opened) => {
            opened.leave(core);
            Some(Ok(()))
        }
        Err(NotOpened::Refused { refusal, detail }) => Some(Err((refusal, detail))),
        Err(NotOpened::ClientLeft { .. } | NotOpened::Cut) => None,
    }
}

/// The interface by which the client's packets enter, where it matters.
fn entered_by(forwarding: &Forwarding, client: &TcpStream) -> Option<String> {
    if !forwarding.has_interfaces() {
        return None;
    }
    sockets::entered_by(client).unwrap_or_else(|e| {
        tracing::debug!("cannot tell by which interface a captured connection entered: {e}");
        None
    })
}

/// What carries the flows of a service to its target.
enum Via {
    Tcp(Arc<Target>),
    /// The session with the peer of these keys.
    Kcp {
        public_key: PublicKey,
        x25519_key: X25519Public,
        /// What carries the flow where UDP does not get through; only where the service leaves the choice.
        instead: Option<Arc<Target>>,
    },
}

/// What new flows of a service go by.
fn transport_of(core: &Core, known: &ForwardedService) -> Transport {
    if known.transport != Transport::Auto {
        return known.transport;
    }
    let key = core.forwarding.borrow().peers.get(&known.target).map(|path| path.x25519_key.0);
    choice::choose(key.and_then(|key| core.kcp.health(&key))).0
}

fn choose(core: &Arc<Core>, forwarding: &Forwarding, known: &ForwardedService) -> Result<Via, NotOpened> {
    if known.transparent && known.transport != Transport::Tcp {
        return Err(refused(Refusal::TransportUnavailable, "kcp does not keep the client's address"));
    }
    let target = known.target;
    let path = forwarding.peers.get(&target).ok_or_else(|| refused(Refusal::UnknownTarget, target))?;
    let by_tcp = || core.pools.target(core, target, path).ok_or_else(|| refused(Refusal::UnknownTarget, target));
    let by_kcp = |instead| Via::Kcp { public_key: path.public_key, x25519_key: path.x25519_key, instead };
    match known.transport {
        Transport::Tcp => Ok(Via::Tcp(by_tcp()?)),
        Transport::Kcp => Ok(by_kcp(None)),
        Transport::Auto if transport_of(core, known) == Transport::Kcp => Ok(by_kcp(Some(by_tcp()?))),
        Transport::Auto => Ok(Via::Tcp(by_tcp()?)),
    }
}

/// A stream that the exit has opened.
pub(super) struct Opened {
    service: ServiceId,
    stream: Stream,
    opening: Opening,
}

enum Stream {
    Tcp(TlsStream, Arc<Target>),
    Kcp(KcpStream),
}

impl Opened {
    /// For a client that does not come.
    pub fn leave(self, core: &Core) {
        if let Stream::Tcp(carrier, target) = self.stream {
            leave(core, carrier, target);
        }
    }
}

/// Cuts a stream that carried nothing, and gives its connection back.
fn leave(core: &Core, carrier: TlsStream, target: Arc<Target>) {
    let drain = core.timing.drain;
    core.spawn(async move {
        if let Some(carrier) = cut(carrier, drain).await {
            target.give_back(carrier);
        }
    });
}

fn carried_by(carrier: TlsStream, target: &Arc<Target>) -> Stream {
    // From here the reader at the other end may pause as long as it likes.
    let _ = sockets::set_user_timeout(carrier.tcp(), None);
    Stream::Tcp(carrier, target.clone())
}

struct SourceFlow<'a> {
    core: &'a Arc<Core>,
    service: ServiceId,
    target: PeerId,
    via: Via,
    counters: Arc<ServiceCounters>,
}

impl<'a> SourceFlow<'a> {
    fn new(
        core: &'a Arc<Core>,
        forwarding: &Forwarding,
        service: ServiceId,
        known: &ForwardedService,
    ) -> Result<Self, NotOpened> {
        let via = choose(core, forwarding, known)?;
        Ok(Self { core, service, target: known.target, via, counters: core.counters.service(service) })
    }

    /// Does the work unless service or target go.
    async fn while_valid<T>(&self, work: impl Future<Output = Result<T, NotOpened>>) -> Result<T, NotOpened> {
        let (local, service, target) = (self.core.local, self.service, self.target);
        let key = match &self.via {
            Via::Tcp(target) => target.public_key,
            Via::Kcp { public_key, .. } => *public_key,
        };
        let still_valid = move |f: &Forwarding| {
            f.services.get(&service).is_some_and(|s| s.source == local && s.targets().any(|t| t == target))
                && f.peers.get(&target).is_some_and(|p| p.public_key == key)
        };
        tokio::select! {
            biased;
            () = self.core.until(|f| !still_valid(f)) => {
                tracing::debug!(service = %self.service, "flow cut: its service or its target is gone");
                Err(NotOpened::Cut)
            }
            done = work => done,
        }
    }

    async fn open(
        &self,
        known: &ForwardedService,
        source: SocketAddr,
        dest: SocketAddr,
        client: Option<&TcpStream>,
    ) -> Result<Opened, NotOpened> {
        let (transparent, limited) = (known.transparent, known.limit_mbps > 0);
        let ticket = Some(self.core.next_ticket.fetch_add(1, Relaxed));
        let header = StreamHeader { service: self.service, source, dest, transparent, limited, ticket };
        let lanes = self.core.shaper.lanes(self.core, self.service);
        let opening = Opening::new(header, lanes.turns_to_target(), self.counters.clone());
        let mut attempt = Attempt { core: self.core, peer: self.target, client, opening };
        let opened = match &self.via {
            Via::Tcp(target) => attempt.by_tcp(target).await.map(|carrier| carried_by(carrier, target)),
            Via::Kcp { x25519_key, instead: Some(target), .. } => attempt.by_either(x25519_key, target).await,
            Via::Kcp { x25519_key, instead: None, .. } => attempt.by_kcp(x25519_key).await.map(Stream::Kcp),
        };
        let answers = match &opened {
            Ok(_) => Some(true),
            Err(NotOpened::ClientLeft { answers }) => Some(*answers),
            Err(NotOpened::Refused { refusal, .. }) => (!refusal.is_passing()).then_some(false),
            Err(NotOpened::Cut) => None,
        };
        if let Some(answers) = answers {
            self.core.welcome.learn(known, dest, answers, Instant::now());
        }
        opened.map(|stream| Opened { service: self.service, stream, opening: attempt.opening })
    }

    async fn relay(&self, client: Arc<TcpStream>, opened: Opened) {
        match opened.stream {
            Stream::Tcp(carrier, target) => {
                if let Some(carrier) = Box::pin(self.relay_over(carrier, client, opened.opening)).await {
                    target.give_back(carrier);
                }
            }
            Stream::Kcp(stream) => drop(Box::pin(self.relay_over(stream, client, opened.opening)).await),
        }
    }

    async fn relay_over<S: Carrier>(&self, carrier: S, client: Arc<TcpStream>, opening: Opening) -> Option<S> {
        let StreamHeader { service, source, dest: destination, .. } = opening.header;
        let (target, by) = (self.target, carrier.transport().into());
        let ends = FlowEnds { service, target, carrier: by, protocol: TCP, client: source, destination };
        let delivery = self.core.deliveries.track(source, destination);
        let flow = self.core.counters.flows.open(ends, Some(self.counters.clone()), carrier.round_trip());
        flow.has_sent(opening.held.len() - opening.header_bytes);
        let mut inward = self.core.shaper.lanes(self.core, self.service).turns_to_source();
        // What came with the reply did not wait.
        inward.went(opening.arrived.len());
        let mut unsent = opening.held;
        unsent.drain(..opening.sent);
        let start = Start {
            role: Role::Source,
            peer: target,
            flow,
            delivery,
            to_carrier: unsent,
            to_edge: opening.arrived,
            shape: Some(Shape { outward: opening.turns, inward: Some(inward) }),
            edge_was_reset: false,
        };
        relay::carry(self.core, carrier, client, start).await
    }
}

/// A stream on its way to the exit.
struct Attempt<'a> {
    core: &'a Arc<Core>,
    peer: PeerId,
    /// Absent while it has not been answered.
    client: Option<&'a TcpStream>,
    opening: Opening,
}

impl Attempt<'_> {
    /// Opens the stream in the session with the target, and once more in the next one if that had forgotten it.
    async fn by_kcp(&mut self, key: &X25519Public) -> Result<KcpStream, NotOpened> {
        let mut again = false;
        loop {
            let opened = self.core.kcp.open(key.0, self.core.timing.peer_connect).await;
            let mut stream = opened.map_err(|(refusal, detail)| refused(refusal, detail))?;
            self.opening.begin(false);
            match self.await_reply(&mut stream).await? {
                Ok(()) => return Ok(stream),
                // Nothing of it ever reached the exit.
                Err(e) if e.kind() == io::ErrorKind::NotConnected && !again => again = true,
                Err(e) => return Err(refused(Refusal::NoReply, e)),
            }
        }
    }

    /// Opens the stream in the session with the target, and by TCP too where nothing of it gets there: the exit carries it
    /// once.
    async fn by_either(&mut self, key: &X25519Public, target: &Arc<Target>) -> Result<Stream, NotOpened> {
        if let Ok(mut stream) = self.core.kcp.open(key.0, Duration::ZERO).await {
            let knows_tickets = target.knows_tickets();
            self.opening.begin(knows_tickets);
            let silent = stream.silence();
            let answered = tokio::select! {
                biased;
                answered = self.await_reply(&mut stream) => answered?,
                () = silent, if knows_tickets => {
                    if let Some(other) = self.by_tcp_too(target).await? {
                        return Ok(carried_by(other, target));
                    }
                    self.await_reply(&mut stream).await?
                }
            };
            match answered {
                Ok(()) => return Ok(Stream::Kcp(stream)),
                Err(e) if e.kind() == io::ErrorKind::NotConnected => {}
                Err(e) => return Err(refused(Refusal::NoReply, e)),
            };
        }
        Ok(carried_by(self.by_tcp(target).await?, target))
    }

    /// Opens the stream: on a ready connection if there is one, and once more on a fresh one if that was dead.
    async fn by_tcp(&mut self, target: &Arc<Target>) -> Result<TlsStream, NotOpened> {
        let unreachable = |e: DialError| refused(e.refusal(), e);
        let mut carrier = match target.give(self.core).await.map_err(unreachable)? {
            Given::Dialled(carrier) => carrier,
            Given::Ready(carrier) => match self.by_ready(target, carrier).await? {
                Some(carrier) => return Ok(carrier),
                None => target.dial_for_flow().await.map_err(unreachable)?,
            },
        };
        self.opening.begin(carrier.knows_tickets());
        self.await_reply(&mut carrier).await?.map_err(|e| refused(Refusal::NoReply, e))?;
        Ok(carrier)
    }

    /// Opens the stream on a connection that stood ready; nothing if that was dead.
    async fn by_ready(&mut self, target: &Arc<Target>, mut ready: TlsStream) -> Result<Option<TlsStream>, NotOpened> {
        self.core.repeats.begin(self.peer, &ready);
        self.opening.begin(ready.knows_tickets());
        let silent = silence(ready.tcp().clone());
        let answered = tokio::select! {
            biased;
            answered = self.await_reply(&mut ready) => answered,
            () = silent, if ready.knows_tickets() => {
                if let Some(fresh) = self.by_fresh_too(target).await? {
                    return Ok(Some(fresh));
                }
                self.await_reply(&mut ready).await
            }
        };
        match answered {
            Ok(Ok(())) => Ok(Some(ready)),
            Ok(Err(e)) if says_dead(&e) => Ok(None),
            Ok(Err(e)) => Err(refused(Refusal::NoReply, e)),
            Err(final_word) => {
                if final_word.leaves_connection() {
                    leave(self.core, ready, target.clone());
                }
                Err(final_word)
            }
        }
    }

    /// Opens a stream that is not known to have arrived by kcp on a connection that stands ready. Nothing if the exit has it
    /// already, or is not reached like this either: then kcp is waited for.
    async fn by_tcp_too(&mut self, target: &Arc<Target>) -> Result<Option<TlsStream>, NotOpened> {
        let Some(mut ready) = target.take().filter(TlsStream::knows_tickets) else {
            return self.by_fresh_too(target).await;
        };
        self.core.repeats.begin(self.peer, &ready);
        let (sent, arrived) = (self.opening.sent, std::mem::take(&mut self.opening.arrived));
        self.opening.begin(true);
        let silent = silence(ready.tcp().clone());
        let answered = tokio::select! {
            biased;
            answered = self.await_reply(&mut ready) => answered,
            () = silent => match self.by_fresh_too(target).await? {
                Some(fresh) => return Ok(Some(fresh)),
                // The exit has the stream: by this connection, if all of it arrived meanwhile.
                None if sockets::unacknowledged_bytes(ready.tcp()).is_ok_and(|bytes| bytes == 0) => {
                    self.await_reply(&mut ready).await
                }
                None => Err(refused(Refusal::Exit(StreamRefusal::Repeated), self.peer)),
            },
        };
        let is_dead = match answered {
            Ok(Ok(())) => return Ok(Some(ready)),
            Ok(Err(_)) => true,
            Err(NotOpened::Refused { refusal: Refusal::Exit(StreamRefusal::Repeated), .. }) => false,
            Err(final_word) => return Err(final_word),
        };
        (self.opening.sent, self.opening.arrived) = (sent, arrived);
        if is_dead { self.by_fresh_too(target).await } else { Ok(None) }
    }

    /// Opens the stream by a fresh connection too: a firewall on the way may have forgotten the ready one. Nothing if the
    /// exit has the stream already, or is not reached like this either: then the ready one is waited for.
    async fn by_fresh_too(&mut self, target: &Arc<Target>) -> Result<Option<TlsStream>, NotOpened> {
        let fresh = target.dial_for_flow().await.ok().filter(TlsStream::knows_tickets);
        let Some(mut fresh) = fresh else { return Ok(None) };
        let (sent, arrived) = (self.opening.sent, std::mem::take(&mut self.opening.arrived));
        self.opening.begin(true);
        match self.await_reply(&mut fresh).await {
            Ok(Ok(())) => {
                target.distrust_ready();
                Ok(Some(fresh))
            }
            Ok(Err(_)) | Err(NotOpened::Refused { refusal: Refusal::Exit(StreamRefusal::Repeated), .. }) => {
                (self.opening.sent, self.opening.arrived) = (sent, arrived);
                Ok(None)
            }
            Err(final_word) => Err(final_word),
        }
    }

    /// The outer error is final; the inner one says that the connection ended without an answer.
    async fn await_reply<S: Carrier>(&mut self, carrier: &mut S) -> Result<io::Result<()>, NotOpened> {
        let Self { core, peer, client, opening } = self;
        match timeout(core.timing.reply, poll_fn(|cx| opening.poll(cx, carrier, *client))).await {
            Ok(Ok(Ok(()))) => Ok(Ok(())),
            Ok(Ok(Err(refusal))) => Err(refused(Refusal::Exit(refusal), peer)),
            Ok(Err(ReplyError::ClientLeft)) => {
                // Health checks come, see and go; the next one is to see what is there.
                let answered = timeout(AFTER_CLIENT, poll_fn(|cx| opening.poll(cx, carrier, None))).await;
                Err(NotOpened::ClientLeft { answers: matches!(answered, Ok(Ok(Ok(())))) })
            }
            Ok(Err(ReplyError::Protocol(e))) => Err(refused(Refusal::Protocol, e)),
            Ok(Err(ReplyError::Carrier(e))) => Ok(Err(e)),
            Err(_) => Err(refused(Refusal::NoReply, "the exit did not answer in time")),
        }
    }
}

/// Whether the error is the peer's word that it holds no such connection. A time-out is not: bytes may have arrived.
fn says_dead(e: &io::Error) -> bool {
    use io::ErrorKind::{BrokenPipe, ConnectionReset, NotConnected, UnexpectedEof};
    matches!(e.kind(), BrokenPipe | ConnectionReset | NotConnected | UnexpectedEof)
}

/// Ready when nothing has been acknowledged for long of what was sent at the beginning.
async fn silence(tcp: Arc<TcpStream>) {
    let round_trip = sockets::shortest_round_trip(&tcp).ok().flatten().unwrap_or_default();
    let limit = SILENT_MIN + SILENT_ROUND_TRIPS * round_trip;
    sleep(limit).await;
    let waits = sockets::unacknowledged_bytes(&tcp).is_ok_and(|bytes| bytes > 0);
    if !waits || sockets::last_acknowledged(&tcp).is_ok_and(|ago| ago < limit / 2) {
        std::future::pending::<()>().await;
    }
}
