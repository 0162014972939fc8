//! The source peer's side of a flow, from the captured connection to the target peer's reply.

mod diversion;

use super::{
    admission::Place,
    attempt::{Attempt, Stream, Via},
    carrier::ProxyCarrier,
    choice::Chooser,
    copy::{Copier, Shape, Start, charge_while_opening, start_small},
    cut_off::{Outcome, Targets},
    deliveries::Delivery,
    destinations::Destinations,
    flow_span,
    hedge::{NotOpened, refused},
    moves::Moves,
    opening::{Opening, Progress},
    outages::Outages,
    reachability::{Reachability, service_with_mark},
    reported_syns::ReportedSyns,
};
use crate::{
    buffers::WINDOW_MIN_BYTES,
    lifecycle::Lifecycle,
    proxy::Role,
    session::Sessions,
    shaper::Shaper,
    snapshots::{self, Snapshots},
    stats::{Counters, Refusal, ServiceCounters},
    tcp::Pools,
    timing::Timing,
};
use arctic_core::{
    model::{Destination, PeerId, PublicKey, ServiceId, Transport, lock},
    routing::{ForwardedService, Forwarding, PublicSource, ServerAddress},
    wire::{
        ip::TCP,
        stream::{StreamHeader, StreamRefusal},
    },
};
use arctic_host::{
    env::FlowEnds,
    kernel::{Label, MarkMask},
};
use arctic_linux::{conntrack::MarkReader, sockets};
use arctic_transport::budget::Share;
use arctic_transport::packet::OUTAGE_MAX;
use std::{
    future::pending,
    net::{IpAddr, SocketAddr},
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};
use tokio::{
    net::TcpStream,
    time::{Instant, sleep},
};
use tracing::{Instrument, Span};

/// The pause before an unreachable target peer is tried again.
const RETRY_PAUSE: Duration = Duration::from_millis(500);

/// The source peer's side of Arctic's TCP proxy, which opens a stream to the target peer for each captured connection
/// and forwards its data.
pub(crate) struct Source {
    pub local: PeerId,
    pub forwarding: Snapshots,
    pub timing: Timing,
    pub lifecycle: Lifecycle,
    pub counters: Arc<Counters>,
    pub shaper: Arc<Shaper>,
    pub pools: Arc<Pools>,
    pub sessions: Arc<Sessions>,
    pub chooser: Arc<Chooser>,
    pub copier: Arc<Copier>,
    pub reachability: Arc<Reachability>,
    pub destinations: Destinations,
    pub reported_syns: ReportedSyns,
    pub marks: Mutex<MarkReader>,
    pub targets: Targets,
    pub outages: Outages,
    pub moves: Moves,
    /// The next stream ticket, which is the number by which a target peer detects a stream that was sent twice. Each
    /// engine starts at a random number, so that its tickets differ from those of the previous process.
    pub next_ticket: AtomicU64,
}

/// A stream that the target peer has accepted.
pub(super) struct Opened {
    service: ServiceId,
    target: PeerId,
    target_key: PublicKey,
    stream: Stream,
    opening: Opening,
    progress: Progress,
}

/// What a flow holds from its admission on.
struct Admitted {
    place: Place,
    memory: Share,
    delivery: Delivery,
}

/// The result of opening a stream for a client whose SYN-ACK is held back.
pub(super) enum Ahead {
    Opened(Box<Opened>),
    /// The stream could not be opened, so the client's connection must be refused.
    Refused,
    /// The target peer wants the connection as packets.
    Declined,
    /// The target peer has no way to the destination's host.
    Unreachable,
    /// The target peer or the destination did not respond, or the fwmark is unknown. The client gets no response.
    Unanswered,
}

/// Whether a stream goes on to the service's other targets if its target cannot reach the destination.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Divert {
    Yes,
    No,
}

impl Source {
    /// Spawns a task that forwards a captured connection. A clean shutdown waits for the connection as soon as this returns.
    pub(super) fn spawn(
        self: &Arc<Self>,
        client: TcpStream,
        source: SocketAddr,
        dest: SocketAddr,
        opened: Option<Box<Opened>>,
    ) {
        let Some(admitted) = self.admit(source, dest) else { return };
        self.lifecycle.spawn_flow(self.clone().carry(client, source, dest, opened, admitted));
    }

    /// Counts a flow before its task is spawned, because many clients can be accepted before any of their tasks runs.
    fn admit(&self, source: SocketAddr, dest: SocketAddr) -> Option<Admitted> {
        let place = self.copier.admission.take((None, source.ip())).inspect_err(|cause| {
            self.counters.refuse(Refusal::Busy, format_args!("{source} to {dest}: {cause}"));
        });
        Some(Admitted {
            place: place.ok()?,
            memory: self.copier.reserve_memory(WINDOW_MIN_BYTES),
            delivery: self.copier.deliveries.track(source, dest),
        })
    }

    /// Aborts a stream that was opened at the target peer but will not be used, for example because its client never
    /// completed the TCP handshake.
    pub(super) fn release(&self, opened: Opened) {
        opened.stream.release(&self.copier);
    }

    /// Forwards one captured connection until it ends. The socket must already be tuned. The client is reset unless the
    /// stream ends cleanly.
    async fn carry(
        self: Arc<Self>,
        client: TcpStream,
        source: SocketAddr,
        dest: SocketAddr,
        opened: Option<Box<Opened>>,
        Admitted { place: _place, memory, delivery }: Admitted,
    ) {
        let forwarding = self.forwarding.borrow().clone();
        let span = || flow_span(source, dest);
        let service = opened.as_ref().map(|opened| opened.service);
        let service = service.or_else(|| self.service_of_syn(&forwarding, source, dest)).or_else(|| {
            let interface = entered_by(&forwarding, &client);
            forwarding.route_for(source.ip(), Destination::tcp(dest), interface.as_deref()).map(|route| route.service)
        });
        let Some((service, known)) = service.and_then(|id| Some((id, forwarding.services.get(&id)?))) else {
            return self.counters.refuse(Refusal::NoRoute, format_args!("{source} to {dest}"));
        };
        self.destinations.client_connected(known, dest);
        // This fails only if the connection has failed, which the first read reports.
        let _ = start_small(&client);
        let opened = match opened {
            Some(opened) => {
                drop(memory);
                Ok(*opened)
            }
            // Boxing frees the memory of these futures before the flow is forwarded.
            None => tokio::select! {
                biased;
                never = Box::pin(charge_while_opening(&client, memory)) => match never {},
                opened = Box::pin(self.open(service, source, dest, Some(&client), Divert::Yes).instrument(span())) => opened,
            },
        };
        let opened = match opened {
            Ok(opened) => opened,
            Err(not_opened) => return self.report(service, known, not_opened, (source, dest)),
        };
        // Do not keep an outdated snapshot in memory for the life of the flow.
        drop(forwarding);
        let flow = SourceFlow::new(&self, service, opened.target, opened.target_key);
        let carried = async {
            flow.copy(Arc::new(client), opened, delivery).await;
            Ok(())
        };
        let _ = flow.while_valid(carried, span).await;
    }

    /// Returns the service that the nftables rules chose for a connection's SYN, by its conntrack mark, if any route names an
    /// interface. The socket knows only the interface of the final ACK, which the forward rules have not judged.
    fn service_of_syn(&self, forwarding: &Forwarding, client: SocketAddr, dest: SocketAddr) -> Option<ServiceId> {
        let mask = MarkMask::new(self.sessions.sockets.mark).filter(|_| forwarding.has_interfaces())?;
        let tracked = lock(&self.marks).read(dest, client).inspect_err(|e| tracing::debug!("{e}")).ok().flatten();
        let mark = self.service_mark(forwarding, mask.number(tracked.unwrap_or(0)), client, dest)?;
        service_with_mark(forwarding, self.local, mark).map(|(service, _)| service)
    }

    /// Returns the mark of the service for a connection that has `mark`, which a firewall may have overwritten.
    pub(super) fn service_mark(
        &self,
        forwarding: &Forwarding,
        mark: u32,
        client: SocketAddr,
        dest: SocketAddr,
    ) -> Option<u32> {
        if service_with_mark(forwarding, self.local, mark).is_some() {
            return Some(mark);
        }
        if forwarding.has_interfaces() {
            return self.reported_syns.mark_of((client, dest), Instant::now());
        }
        forwarding.services.get(&forwarding.route_for(client.ip(), Destination::tcp(dest), None)?.service)?.mark
    }

    fn report(
        &self,
        service: ServiceId,
        known: &ForwardedService,
        not_opened: NotOpened,
        (client, destination): (SocketAddr, SocketAddr),
    ) {
        if let NotOpened::Refused { refusal, detail } = not_opened {
            let _span = flow_span(client, destination).entered();
            let class = self.forwarding.borrow().classes.of_flow(service, client.ip(), Destination::tcp(destination));
            let (target, carrier) = (known.target, self.chooser.transport_for(known, class.unwrap_or_default()).into());
            let said = format_args!("{client} to {destination}: {detail}");
            self.counters.refuse_service(service, target, refusal, said);
            let reason = match refusal {
                Refusal::Exit(refusal) => refusal.text().into(),
                _ => format!("{refusal}: {detail}").into(),
            };
            self.counters
                .flows
                .refuse(FlowEnds { service, target, carrier, protocol: TCP, client, destination }, reason);
        }
    }

    /// Opens a stream for a client whose SYN-ACK is held back, using the service with this fwmark.
    ///
    /// If the target peer may be down, first waits for a probe for at most `probe_limit`.
    pub(super) async fn open_ahead(
        self: &Arc<Self>,
        mark: u32,
        client: SocketAddr,
        dest: SocketAddr,
        probe_limit: Duration,
    ) -> Ahead {
        let forwarding = self.forwarding.borrow().clone();
        // Just after a reload, the rules are still those of the previous process, and this one does not know their marks yet.
        let Some((service, known)) = service_with_mark(&forwarding, self.local, mark) else { return Ahead::Unanswered };
        let opened = if self.reachability.confirm(known, probe_limit).await {
            let Ok(_place) = self.copier.admission.take((None, client.ip())) else { return Ahead::Refused };
            self.open(service, client, dest, None, Divert::Yes).instrument(flow_span(client, dest)).await
        } else {
            Err(refused(
                Refusal::TargetUnreachable,
                "the client's SYN gets no response until the target peer is reachable again",
            ))
        };
        match opened {
            Ok(opened) => Ahead::Opened(Box::new(opened)),
            Err(NotOpened::Refused { refusal: Refusal::Exit(StreamRefusal::Declined), .. }) => Ahead::Declined,
            Err(not_opened) => {
                let ahead = match &not_opened {
                    NotOpened::Refused { refusal: Refusal::Exit(StreamRefusal::Unreachable), .. } => Ahead::Unreachable,
                    NotOpened::Refused { refusal: Refusal::Exit(StreamRefusal::ConnectionTimedOut), .. } => {
                        Ahead::Unanswered
                    }
                    failure if failure.blames_path() => Ahead::Unanswered,
                    _ => Ahead::Refused,
                };
                self.report(service, known, not_opened, (client, dest));
                ahead
            }
        }
    }

    /// Tests whether a client at `client` could connect to `dest`, by opening a stream at the current target of the matching
    /// service and aborting it again. Returns `None` if no route matches.
    pub(crate) async fn try_out(
        self: &Arc<Self>,
        client: SocketAddr,
        dest: SocketAddr,
    ) -> Option<Result<(), (Refusal, String)>> {
        let service = self.forwarding.borrow().route_for(client.ip(), Destination::tcp(dest), None)?.service;
        match self.open(service, client, dest, None, Divert::No).await {
            Ok(opened) => {
                self.release(opened);
                Some(Ok(()))
            }
            Err(NotOpened::Refused { refusal, detail }) => Some(Err((refusal, detail))),
            Err(NotOpened::ClientLeft { .. } | NotOpened::Cut) => None,
        }
    }

    /// Returns the address under which the target peer learns of a client.
    fn shown_address(&self, client: SocketAddr, dest: SocketAddr) -> IpAddr {
        let forwarding = self.forwarding.borrow().clone();
        self.masqueraded(&forwarding, client, dest)
            .unwrap_or_else(|| PublicSource::of(&forwarding, client.ip(), dest.ip()))
    }

    /// Returns the address to which this server would masquerade a forwarded connection, as the trial of its SYN has shown.
    fn masqueraded(&self, forwarding: &Forwarding, client: SocketAddr, dest: SocketAddr) -> Option<IpAddr> {
        let labelled = Vec::from_iter((0..).map(Label::Masqueraded).zip(ServerAddress::all(forwarding)));
        if labelled.is_empty() || labelled.iter().any(|(_, address)| address.own == client.ip()) {
            return None;
        }

        let found = lock(&self.marks).find_label(dest, client, labelled.iter().map(|(label, _)| *label));
        let found = found.inspect_err(|e| tracing::debug!("a forwarded connection keeps its source: {e}")).ok()??;
        labelled.iter().find(|(label, _)| *label == found).map(|(_, address)| address.shown)
    }

    fn opening(&self, service: ServiceId, source: SocketAddr, dest: SocketAddr) -> Opening {
        let source = SocketAddr::new(self.shown_address(source, dest), source.port());
        let header = StreamHeader { source, dest, ..StreamHeader::echo(service) };
        Opening::new(
            header,
            self.shaper.limiters(service).quota_to_target(),
            self.counters.service(service),
            self.copier.budget.charge(0),
        )
    }

    /// Opens a stream at the service's current target peer, which is its primary target or a fallback. If that peer
    /// goes down before any of the client's bytes have left, the stream moves to the target that takes over. If the
    /// client has already sent data, keeps retrying for up to `OUTAGE_MAX` while no target is reachable.
    async fn open(
        self: &Arc<Self>,
        service: ServiceId,
        source: SocketAddr,
        dest: SocketAddr,
        client: Option<&TcpStream>,
        divert: Divert,
    ) -> Result<Opened, NotOpened> {
        let started = Instant::now();
        self.counters.service(service).attempted.fetch_add(1, Relaxed);
        let mut opening = self.opening(service, source, dest);
        let dscp = self.reported_syns.take_dscp((source, dest), started);
        let mut needs_short_header = false;
        loop {
            let forwarding = self.forwarding.borrow().clone();
            let known = forwarding.services.get(&service).ok_or(NotOpened::Cut)?;
            let target = known.target;
            opening.header.transparent = known.transparent;
            opening.header.limited = known.limit_mbps > 0;
            let are_current =
                !needs_short_header && !known.targets().any(|target| forwarding.earlier_peers.contains(&target));
            opening.header.dscp = if are_current { dscp } else { 0 };
            // Only a client that has no SYN-ACK yet can still be carried as packets. A test connection has none.
            let is_held_back = client.is_none() && divert == Divert::Yes;
            opening.header.may_decline =
                are_current && is_held_back && forwarding.carries_tcp_packets && !known.transparent;
            let via = self.choose(&forwarding, known, &opening.header)?;
            let flow = SourceFlow::new(self, service, target, via.public_key());
            let can_move = !known.other_targets.is_empty();
            let has_data_left = &AtomicBool::new(false);
            let mut attempt =
                Attempt { source: self, peer: target, via: &via, client, opening: &mut opening, has_data_left };
            let opened = tokio::select! {
                biased;
                opened = flow.while_valid(attempt.run(), Span::none) => opened,
                () = flow.should_move(has_data_left), if can_move => continue,
            };
            // A target peer may have returned to the earlier release, and gossip may not have said so yet.
            let is_unreadable =
                matches!(opened, Err(NotOpened::Refused { refusal: Refusal::Exit(StreamRefusal::BadHeader), .. }));
            if is_unreadable && are_current && !has_data_left.load(Relaxed) {
                needs_short_header = true;
                continue;
            }
            let outcome = diversion::outcome(opened.as_ref().err());
            if can_move && outcome == Outcome::Reached {
                self.targets.handle_reached(service, target, diversion::example(&opening.header));
            }
            let opened = match opened {
                Err(failure) if can_move && outcome == Outcome::Failed && divert == Divert::Yes => {
                    let diverted = Box::pin(self.divert(known, opening, client, failure)).await;
                    self.learn(known, source, dest, diverted.as_ref().err());
                    return diverted;
                }
                opened => opened,
            };
            self.learn(known, source, dest, opened.as_ref().err());
            let not_opened = match opened {
                Ok((stream, progress)) => {
                    return Ok(Opened { service, target, target_key: flow.key, stream, opening, progress });
                }
                Err(not_opened) => not_opened,
            };
            let retry_for = match (opening.owes_delivery(client), can_move) {
                (true, _) => OUTAGE_MAX,
                // Keep retrying for a while, because the next target takes over as soon as this one is found to be down.
                (false, true) if client.is_some() => self.timing.peer_connect,
                (false, _) => Duration::ZERO,
            };
            let may_pass = match &not_opened {
                _ if has_data_left.load(Relaxed) => false,
                failure if failure.blames_path() => true,
                // Retry `Busy` during an outage, when it only means that waiting flows have used up the limit on connection
                // attempts.
                NotOpened::Refused { refusal: Refusal::Busy, .. } => {
                    self.forwarding.borrow().unreachable.contains(&target)
                }
                _ => false,
            };
            if !may_pass || started.elapsed() >= retry_for {
                return Err(not_opened);
            }
            sleep(RETRY_PAUSE).await;
        }
    }

    /// Records what an attempt to open a stream has shown: whether the target peer is reachable, and whether the
    /// destination accepts connections.
    fn learn(&self, known: &ForwardedService, client: SocketAddr, dest: SocketAddr, failure: Option<&NotOpened>) {
        let answers = match failure {
            None => true,
            Some(not_opened) if not_opened.blames_path() => return self.reachability.handle_failure(known),
            Some(NotOpened::ClientLeft { answers }) => *answers,
            Some(NotOpened::Refused { refusal, .. }) if !refusal.is_transient() => false,
            Some(NotOpened::Refused { .. } | NotOpened::Cut) => return,
        };
        self.destinations.learn(known, client.ip(), dest, answers, Instant::now());
    }

    fn choose(
        &self,
        forwarding: &Forwarding,
        known: &ForwardedService,
        header: &StreamHeader,
    ) -> Result<Via, NotOpened> {
        if known.transparent && known.transport != Transport::Tcp {
            return Err(refused(
                Refusal::TransportUnavailable,
                "kcp cannot preserve the client's address, so a fully transparent service must use tcp",
            ));
        }
        let target = known.target;
        let path = forwarding.peers.get(&target).ok_or_else(|| refused(Refusal::UnknownTarget, target))?;
        let by_tcp = || self.pools.target(target, path).ok_or_else(|| refused(Refusal::UnknownTarget, target));
        let by_kcp = |instead| Via::Kcp { public_key: path.public_key, instead };
        let class = forwarding.classes.of_stream(header);
        match known.transport {
            Transport::Tcp => Ok(Via::Tcp(by_tcp()?)),
            Transport::Kcp => Ok(by_kcp(None)),
            Transport::Auto if self.chooser.awaits_session(target) => Ok(by_kcp(None)),
            Transport::Auto if self.chooser.transport_for(known, class) == Transport::Kcp => {
                Ok(by_kcp(Some(by_tcp()?)))
            }
            Transport::Auto => Ok(Via::Tcp(by_tcp()?)),
        }
    }
}

/// Returns whether a target peer is down, and another target of the service has taken over.
fn is_replaced(forwarding: &Forwarding, service: ServiceId, target: PeerId) -> bool {
    let is_down = |peer| forwarding.unreachable.contains(&peer);
    is_down(target) && forwarding.services.get(&service).is_some_and(|service| !is_down(service.target))
}

/// Returns the input interface of a client's connection, if any route depends on the interface.
fn entered_by(forwarding: &Forwarding, client: &TcpStream) -> Option<String> {
    if !forwarding.has_interfaces() {
        return None;
    }
    sockets::entered_by(client).unwrap_or_else(|e| {
        tracing::debug!("cannot determine the input interface of a captured connection: {e}");
        None
    })
}

struct SourceFlow<'a> {
    source: &'a Source,
    service: ServiceId,
    target: PeerId,
    key: PublicKey,
    counters: Arc<ServiceCounters>,
}

impl<'a> SourceFlow<'a> {
    fn new(source: &'a Source, service: ServiceId, target: PeerId, key: PublicKey) -> Self {
        Self { source, service, target, key, counters: source.counters.service(service) }
    }

    /// Runs `work`, and cancels it if the flow's service or target peer is removed. It logs that inside `span`.
    async fn while_valid<T>(
        &self,
        work: impl Future<Output = Result<T, NotOpened>>,
        span: impl FnOnce() -> Span,
    ) -> Result<T, NotOpened> {
        let (local, service, target, key) = (self.source.local, self.service, self.target, self.key);
        let still_valid = move |f: &Forwarding| {
            f.services.get(&service).is_some_and(|s| s.source == local && s.targets().any(|t| t == target))
                && f.peers.get(&target).is_some_and(|p| p.public_key == key)
        };
        tokio::select! {
            biased;
            () = snapshots::until(&self.source.forwarding, |f| !still_valid(f)) => {
                let _span = span().entered();
                tracing::debug!(service = %self.service, "reset a flow because its service or target peer was removed, or the target peer's key is no \
                     longer trusted");
                Err(NotOpened::Cut)
            }
            done = work => done,
        }
    }

    /// Completes when a stream that is being opened should fail over, because its target peer is down and another
    /// target of the service has taken over. Never completes if the client's bytes have left, because the destination
    /// could then get them twice.
    async fn should_move(&self, has_data_left: &AtomicBool) {
        snapshots::until(&self.source.forwarding, |f| is_replaced(f, self.service, self.target)).await;
        if has_data_left.load(Relaxed) {
            pending::<()>().await;
        }
    }

    async fn copy(&self, client: Arc<TcpStream>, opened: Opened, delivery: Delivery) {
        let Opened { stream, opening, progress, .. } = opened;
        match stream {
            Stream::Tcp(carrier, target) => {
                if let Some(carrier) = Box::pin(self.copy_over(carrier, client, opening, progress, delivery)).await {
                    target.give_back(carrier);
                }
            }
            Stream::Kcp(stream) => drop(Box::pin(self.copy_over(stream, client, opening, progress, delivery)).await),
        }
    }

    async fn copy_over<S: ProxyCarrier>(
        &self,
        carrier: S,
        client: Arc<TcpStream>,
        opening: Opening,
        progress: Progress,
        delivery: Delivery,
    ) -> Option<S> {
        let StreamHeader { service, source, dest: destination, .. } = opening.header;
        if self.source.forwarding.borrow().avoids_metered(service) {
            carrier.avoid_metered();
        }
        let class = self.source.forwarding.borrow().classes.of_stream(&opening.header);
        carrier.set_class(class);
        let is_auto = |known: &ForwardedService| known.transport == Transport::Auto;
        let may_move = self.source.forwarding.borrow().services.get(&service).is_some_and(is_auto);
        if let Some(ticket) = opening.header.ticket.filter(|_| may_move) {
            carrier.allow_moves(ticket);
        }
        let (target, by) = (self.target, carrier.transport().into());
        let ends = FlowEnds { service, target, carrier: by, protocol: TCP, client: source, destination };
        let mut flow = self
            .source
            .counters
            .flows
            .open(ends, Some(self.counters.clone()), carrier.round_trip())
            .with_peer(ends.target);
        flow.shared_meter = carrier.as_tcp().map(|_| self.source.chooser.tcp_meter(target));
        flow.has_sent(opening.held.len() - opening.header_bytes);
        let mut inward = self.source.shaper.limiters(self.service).quota_to_source();
        // The data that arrived with the reply bypassed the bandwidth limit, so charge for it now.
        inward.consume(progress.arrived.len());
        drop(opening.memory);
        let mut unsent = opening.held;
        unsent.drain(..progress.sent);
        let start = Start {
            role: Role::Source,
            flow,
            delivery,
            to_carrier: unsent,
            to_edge: progress.arrived,
            shape: Some(Shape { outward: opening.quota, inward: Some(inward) }),
            edge_was_reset: opening.client_was_reset,
        };
        self.source.copier.carry(carrier, client, start, (None, source.ip())).await
    }
}
