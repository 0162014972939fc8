//! The source side of a flow: from the captured connection to the reply of the exit.

use super::attempt::{Attempt, Receipts};
use crate::{
    Core,
    carrier::Carrier,
    choice,
    counters::{Refusal, ServiceCounters},
    kcp::KcpStream,
    limits::flows_max,
    opening::Opening,
    pool::Target,
    relay::{self, Shape, Start, cut},
    tls_stream::TlsStream,
};
use arctic_core::{
    model::{PeerId, PublicKey, ServiceId, Transport, X25519Public, lock},
    routing::{ForwardedService, Forwarding},
    wire::{ip::TCP, stream::StreamHeader},
};
use arctic_host::env::FlowEnds;
use arctic_linux::{open_files_max, sockets};
use arctic_transport::Role;
use std::{
    fmt,
    future::pending,
    net::SocketAddr,
    sync::{Arc, Mutex, atomic::Ordering::Relaxed},
    time::Duration,
};
use tokio::{
    net::TcpStream,
    time::{Instant, sleep},
};

/// How long data that was acknowledged to a client waits for a target. Linux retransmits for about as long.
pub(super) const OUTAGE_MAX: Duration = Duration::from_secs(900);
/// The pause before a target that could not be connected is tried again.
const RETRY_PAUSE: Duration = Duration::from_millis(500);

/// Why a flow was not opened.
pub(super) enum NotOpened {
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
    /// Whether the target did not answer at all.
    fn blames_path(&self) -> bool {
        matches!(self, Self::Refused { refusal: Refusal::TargetUnreachable | Refusal::NoReply, .. })
    }

    /// Whether the connection is as good as before.
    pub fn leaves_connection(&self) -> bool {
        matches!(self, Self::ClientLeft { .. } | Self::Refused { refusal: Refusal::Exit(_), .. })
    }
}

pub(super) fn refused(refusal: Refusal, detail: impl fmt::Display) -> NotOpened {
    NotOpened::Refused { refusal, detail: detail.to_string() }
}

/// Carries one captured connection, which is tuned, to its end. The client is reset unless the stream ends in order.
pub(crate) async fn carry(core: Arc<Core>, client: TcpStream, source: SocketAddr, dest: SocketAddr) {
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
        let opened = match opened {
            Some(opened) => opened,
            // What opening takes is free again while the flow is carried.
            None => Box::pin(open(&core, service, source, dest, Some(&client))).await?,
        };
        Ok((permit, opened))
    };
    let (_permit, opened) = match begun.await {
        Ok(begun) => begun,
        Err(not_opened) => return report(&core, service, known, not_opened, (source, dest)),
    };
    drop(opening_delivery);
    // Many snapshots may follow this one while the flow goes on.
    drop(forwarding);
    let flow = SourceFlow::new(&core, service, opened.target, opened.target_key);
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

/// What became of a stream for a client that has not been answered yet.
pub(crate) enum Ahead {
    Opened(Box<Opened>),
    /// The client is to be refused.
    Refused,
    /// The target did not answer, so the client gets no answer either and sends its SYN again.
    Unanswered,
}

/// The outgoing service with this mark.
pub(crate) fn marked<'a>(
    core: &Core,
    forwarding: &'a Forwarding,
    mark: u32,
) -> Option<(ServiceId, &'a ForwardedService)> {
    let found = forwarding.services.iter().find(|(_, s)| s.source == core.local && s.mark == Some(mark));
    found.map(|(id, service)| (*id, service))
}

/// Opens the stream of a client that has not been answered yet, for the service with this mark.
pub(crate) async fn open_ahead(core: &Arc<Core>, mark: u32, client: SocketAddr, dest: SocketAddr) -> Ahead {
    let forwarding = core.forwarding.borrow().clone();
    let Some((service, known)) = marked(core, &forwarding, mark) else { return Ahead::Refused };
    let opened = if core.welcome.reachability.confirm(core, known).await {
        let Ok(_permit) = core.room.clone().try_acquire_owned() else { return Ahead::Refused };
        open(core, service, client, dest, None).await
    } else {
        Err(refused(Refusal::TargetUnreachable, "the client's SYN is not answered until the target is back"))
    };
    match opened {
        Ok(opened) => Ahead::Opened(Box::new(opened)),
        Err(not_opened) => {
            let ahead = if not_opened.blames_path() { Ahead::Unanswered } else { Ahead::Refused };
            report(core, service, known, not_opened, (client, dest));
            ahead
        }
    }
}

/// Opens the stream of a client that is not there, and ends it. Absent where no route takes it.
pub(crate) async fn try_out(
    core: &Arc<Core>,
    client: SocketAddr,
    dest: SocketAddr,
) -> Option<Result<(), (Refusal, String)>> {
    let service = core.forwarding.borrow().select(client.ip(), dest.ip(), None)?.service;
    match open(core, service, client, dest, None).await {
        Ok(opened) => {
            opened.leave(core);
            Some(Ok(()))
        }
        Err(NotOpened::Refused { refusal, detail }) => Some(Err((refusal, detail))),
        Err(NotOpened::ClientLeft { .. } | NotOpened::Cut) => None,
    }
}

/// Opens a stream at the target that the service uses. If that target goes down before it has acknowledged any of the
/// stream, the stream moves on to the next target. If the client has already sent data, it waits for a target.
async fn open(
    core: &Arc<Core>,
    service: ServiceId,
    source: SocketAddr,
    dest: SocketAddr,
    client: Option<&TcpStream>,
) -> Result<Opened, NotOpened> {
    let started = Instant::now();
    let ticket = Some(core.next_ticket.fetch_add(1, Relaxed));
    let header = StreamHeader { service, source, dest, transparent: false, limited: false, ticket };
    let turns = core.shaper.lanes(core, service).turns_to_target();
    let mut opening = Opening::new(header, turns, core.counters.service(service));
    let receipts = Mutex::new(Receipts::default());
    let mut previous = None;
    loop {
        let forwarding = core.forwarding.borrow().clone();
        let known = forwarding.services.get(&service).ok_or(NotOpened::Cut)?;
        let target = known.target;
        if previous.replace(target).is_some_and(|previous| previous != target) && lock(&receipts).is_acknowledged() {
            return Err(refused(Refusal::NoReply, "the target failed after it had received the start of the stream"));
        }
        (opening.header.transparent, opening.header.limited) = (known.transparent, known.limit_mbps > 0);
        let via = choose(core, &forwarding, known)?;
        let flow = SourceFlow::new(core, service, target, via.public_key());
        let can_move = !known.other_targets.is_empty();
        let mut attempt =
            Attempt { core, peer: target, client, opening: &mut opening, receipts: can_move.then_some(&receipts) };
        let opened = tokio::select! {
            biased;
            opened = flow.while_valid(attempt.open(&via)) => opened,
            () = flow.should_move(&receipts), if can_move => {
                // The abandoned carriers are gone, and their checks would now give wrong answers.
                *lock(&receipts) = Receipts::default();
                continue;
            }
        };
        learn(core, known, dest, &opened);
        let not_opened = match opened {
            Ok(stream) => return Ok(Opened { service, target, target_key: flow.key, stream, opening }),
            Err(not_opened) => not_opened,
        };
        let patience = match (opening.owes_delivery(client), can_move) {
            (true, _) => OUTAGE_MAX,
            // The next target takes over as soon as this one is found to be down.
            (false, true) if client.is_some() => core.timing.peer_connect,
            (false, _) => Duration::ZERO,
        };
        let may_pass = match &not_opened {
            NotOpened::Refused { refusal: Refusal::TargetUnreachable, .. } => true,
            // During an outage, the dials of waiting flows use up the limit on concurrent dials.
            NotOpened::Refused { refusal: Refusal::Busy, .. } => core.forwarding.borrow().unreachable.contains(&target),
            _ => false,
        };
        if !may_pass || started.elapsed() >= patience {
            return Err(not_opened);
        }
        sleep(RETRY_PAUSE).await;
    }
}

/// Records what an attempt says about the path to the target and about the destination.
fn learn(core: &Core, known: &ForwardedService, dest: SocketAddr, opened: &Result<Stream, NotOpened>) {
    let answers = match opened {
        Ok(_) => true,
        Err(not_opened) if not_opened.blames_path() => return core.welcome.reachability.handle_failure(known),
        Err(NotOpened::ClientLeft { answers }) => *answers,
        Err(NotOpened::Refused { refusal, .. }) if !refusal.is_passing() => false,
        Err(NotOpened::Refused { .. } | NotOpened::Cut) => return,
    };
    core.welcome.learn(known, dest, answers, Instant::now());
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
pub(super) enum Via {
    Tcp(Arc<Target>),
    /// The session with the peer of these keys.
    Kcp {
        public_key: PublicKey,
        x25519_key: X25519Public,
        /// What carries the flow where UDP does not get through; only where the service leaves the choice.
        instead: Option<Arc<Target>>,
    },
}

impl Via {
    fn public_key(&self) -> PublicKey {
        match self {
            Self::Tcp(target) => target.public_key,
            Self::Kcp { public_key, .. } => *public_key,
        }
    }
}

/// What new flows of a service go by.
pub(crate) fn transport_of(core: &Core, known: &ForwardedService) -> Transport {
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
pub(crate) struct Opened {
    service: ServiceId,
    target: PeerId,
    target_key: PublicKey,
    stream: Stream,
    opening: Opening,
}

#[expect(clippy::large_enum_variant, reason = "a box would cost every TCP flow an allocation")]
pub(super) enum Stream {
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
pub(super) fn leave(core: &Core, carrier: TlsStream, target: Arc<Target>) {
    let drain = core.timing.drain;
    core.spawn(async move {
        if let Some(carrier) = cut(carrier, drain).await {
            target.give_back(carrier);
        }
    });
}

pub(super) fn carried_by(carrier: TlsStream, target: &Arc<Target>) -> Stream {
    // From here the reader at the other end may pause as long as it likes.
    let _ = sockets::set_user_timeout(carrier.tcp(), None);
    Stream::Tcp(carrier, target.clone())
}

struct SourceFlow<'a> {
    core: &'a Arc<Core>,
    service: ServiceId,
    target: PeerId,
    key: PublicKey,
    counters: Arc<ServiceCounters>,
}

impl<'a> SourceFlow<'a> {
    fn new(core: &'a Arc<Core>, service: ServiceId, target: PeerId, key: PublicKey) -> Self {
        Self { core, service, target, key, counters: core.counters.service(service) }
    }

    /// Does the work unless service or target go.
    async fn while_valid<T>(&self, work: impl Future<Output = Result<T, NotOpened>>) -> Result<T, NotOpened> {
        let (local, service, target, key) = (self.core.local, self.service, self.target, self.key);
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

    /// Ready when the target is down and another one has taken over, unless this one already has part of the stream.
    async fn should_move(&self, receipts: &Mutex<Receipts>) {
        let is_replaced = |f: &Forwarding| {
            f.unreachable.contains(&self.target)
                && f.services.get(&self.service).is_some_and(|service| !f.unreachable.contains(&service.target))
        };
        self.core.until(is_replaced).await;
        if lock(receipts).is_acknowledged() {
            pending::<()>().await;
        }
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
            edge_was_reset: opening.client_was_reset,
        };
        relay::carry(self.core, carrier, client, start).await
    }
}
