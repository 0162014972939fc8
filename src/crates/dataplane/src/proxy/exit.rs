//! The target peer's side of Arctic's TCP proxy. It accepts connections from other peers, checks their stream headers,
//! and connects to the destinations.

use super::{
    admission::Place,
    carrier::ProxyCarrier,
    copy::{Copier, MAX_FLOWS, Shape, Start, start_small},
    flow_span,
    return_routes::ReturnRoutes,
    tickets::SeenTickets,
};
use crate::{
    call::Called,
    firewall::{Firewall, Permission, probe::Probe},
    host::{Host, is_local},
    lifecycle::{Lifecycle, Phase},
    permits::{Permit, Permits},
    proxy::Role,
    session::{KcpStream, Sessions, SubflowBytes, path_header, subflow_header},
    shaper::Shaper,
    snapshots::{self, Snapshots},
    stats::{Counters, Refusal},
    stream::{Received, receive, send},
    tcp::{Connections, Origin, TlsStream, tls},
    timing::Timing,
};
use arctic_core::{
    model::{Destination, Family, PeerId, PublicKey, Transport, lock},
    routing::{Forwarding, is_credible_client, shows_alias},
    wire::{
        ip::TCP,
        stream::{HEADER_MAX_BYTES, StreamError, StreamHeader, StreamRefusal, encode_reply},
    },
};
use arctic_host::{
    env::{Detours, FlowEnds, Handshake},
    kernel::shared_alias,
};
use arctic_linux::{
    listener::UplinkListener,
    net::EngineStream,
    ports,
    sockets::{self, EdgeOptions},
};
use arctic_transport::Instance;
use rustls::ServerConfig;
use std::{
    future::poll_fn,
    io,
    net::{IpAddr, Ipv4Addr, SocketAddr},
    sync::{Arc, Mutex},
    time::Duration,
};
use tokio::{
    net::TcpStream,
    sync::mpsc,
    time::{Instant, sleep, timeout, timeout_at},
};
use tracing::Instrument;

/// The limit on concurrent incoming TLS handshakes from all addresses together.
const MAX_HANDSHAKES: usize = 1024;
/// The limit on concurrent TLS handshakes from one address, so that one attacker cannot block all other peers.
const MAX_HANDSHAKES_PER_ADDRESS: usize = 512;
/// The limit on one peer's connections that are waiting for a stream header. These are its pooled connections and flows
/// whose header is still in flight.
pub(crate) const MAX_IDLE_PER_PEER: usize = 256;
/// How long a connection without a stream may stay silent despite keepalive probes. Only a flow is worth waiting out an
/// outage for, and dead connections would use up `MAX_IDLE_PER_PEER`.
const IDLE_SILENCE_MAX: Duration = Duration::from_secs(120);
/// How long an accept loop pauses after an error, such as running out of file descriptors.
pub(super) const ACCEPT_RETRY: Duration = Duration::from_millis(100);

/// The placeholder port in the header of a burst's stream.
const BURST_PORT: u16 = 4;

const UNROUTED: &str = "only the default route leads to this private address; add a kernel route, or use --fail-open";

/// The local and destination address of the target peer's connection to a server, tracked to detect forwarding loops.
/// Connections that use the client's address and port are not tracked.
type Dialled = (SocketAddr, SocketAddr);

/// What a connection to a destination server holds while it is open.
struct Taken {
    /// Its entry for loop detection.
    _dialled: Option<Permit<Dialled>>,
    _place: Place,
}

/// Takes the stream of an inline peer's burst, with the bytes that have followed its header.
pub(crate) type Feed = Arc<dyn Fn(KcpStream, PeerId, Vec<u8>) + Send + Sync>;

/// Returns the header of a stream that carries the segments of a connection between inline servers.
pub(crate) fn burst_header(ticket: u64) -> StreamHeader {
    let burst = SocketAddr::from((Ipv4Addr::LOCALHOST, BURST_PORT));
    StreamHeader { source: burst, dest: burst, ticket: Some(ticket), ..StreamHeader::call() }
}

/// Serves the streams that peers open: checks each stream, connects to its destination and forwards its data.
pub(crate) struct Exit {
    pub host: Arc<Host>,
    pub forwarding: Snapshots,
    pub timing: Timing,
    pub lifecycle: Lifecycle,
    pub counters: Arc<Counters>,
    pub shaper: Arc<Shaper>,
    pub tls: Arc<ServerConfig>,
    pub copier: Arc<Copier>,
    pub detours: Arc<dyn Detours>,
    pub sessions: Arc<Sessions>,
    pub chooser: Arc<super::Chooser>,
    pub admission: Admission,
    /// The id of this process, which tells source peers which connections lead to the same record of seen tickets.
    pub instance: Instance,
    pub connections: Arc<Connections>,
    pub return_routes: Arc<ReturnRoutes>,
    pub firewall: Arc<Firewall>,
}

/// The concurrency limits and recently seen stream IDs (tickets) by which the target peer admits connections and
/// streams on all of its ports.
pub(crate) struct Admission {
    /// The permits that limit concurrent TLS handshakes, by source address.
    handshakes: Arc<Permits<IpAddr>>,
    /// The permits that limit the connections waiting for a stream header, by peer.
    idle: Arc<Permits<PeerId>>,
    dialled: Arc<Permits<Dialled>>,
    seen_tickets: Mutex<SeenTickets>,
}

impl Default for Admission {
    fn default() -> Self {
        Self {
            handshakes: Permits::new(MAX_HANDSHAKES_PER_ADDRESS, MAX_HANDSHAKES),
            idle: Permits::new(MAX_IDLE_PER_PEER, usize::MAX),
            dialled: Permits::new(usize::MAX, MAX_FLOWS),
            seen_tickets: Mutex::default(),
        }
    }
}

#[derive(Debug, thiserror::Error)]
enum HeaderError {
    #[error(transparent)]
    Codec(#[from] StreamError),
    #[error("the connection closed before the stream header was complete")]
    Ended,
    #[error("timed out waiting for the stream header")]
    TooSlow,
}

type HeaderRead = Result<Option<(StreamHeader, Vec<u8>)>, HeaderError>;

/// A connection that waits for a stream. If the wait ends without one, even by the cancellation of its task, the source
/// peer is told that nothing was read.
struct Idle<'a, S: ProxyCarrier> {
    carrier: &'a mut S,
    has_stream: bool,
}

impl<S: ProxyCarrier> Drop for Idle<'_, S> {
    fn drop(&mut self) {
        if let Some(connection) = self.carrier.as_tcp_mut().filter(|_| !self.has_stream) {
            connection.decline_streams();
        }
    }
}

impl Exit {
    pub(crate) fn accept_kcp(self: &Arc<Self>, mut stream: KcpStream, peer: PeerId, feed: Feed) {
        let exit = self.clone();
        self.lifecycle.spawn_flow(async move {
            match exit.read_header(&mut stream).await {
                Ok(Some((header, early))) if header.ticket.is_some_and(|ticket| header == burst_header(ticket)) => {
                    header.ticket.inspect(|ticket| stream.set_ticket(*ticket));
                    feed(stream, peer, early);
                }
                // A removed peer keeps its session only for its last bursts.
                _ if !exit.forwarding.borrow().peers.contains_key(&peer) => {}
                read => drop(exit.serve_header(stream, peer, read).await),
            }
        });
    }

    fn enter(self: &Arc<Self>, tcp: TcpStream, from: SocketAddr) {
        let Some(permit) = self.admission.handshakes.take(prefix(from.ip().to_canonical())) else {
            return self
                .counters
                .refuse(Refusal::Busy, format_args!("{from}: too many TLS handshakes are in progress"));
        };
        self.lifecycle.spawn_flow(self.clone().admit(permit, tcp, from));
    }

    /// Accepts connections from other peers until a reload or shutdown closes the listeners.
    pub(crate) async fn serve(self: Arc<Self>, listener: UplinkListener) {
        while let Some(accepted) = self.lifecycle.run_until(Phase::is_retired, listener.accept()).await {
            match accepted {
                Ok((tcp, from)) => self.enter(tcp, from),
                Err(e) => {
                    self.counters.refuse(Refusal::Busy, format_args!("cannot accept a connection from a peer: {e}"));
                    sleep(ACCEPT_RETRY).await;
                }
            }
        }
    }

    /// Accepts the `tcp` transport connections that peers make to the API port, until a reload or shutdown closes the listeners.
    pub(crate) async fn serve_api_port(
        self: Arc<Self>,
        streams: Arc<tokio::sync::Mutex<mpsc::Receiver<EngineStream>>>,
    ) {
        let taken = async {
            while let Some((tcp, from)) = streams.lock().await.recv().await {
                self.enter(tcp, from);
            }
        };
        self.lifecycle.run_until(Phase::is_retired, taken).await;
    }

    async fn admit(self: Arc<Self>, permit: Permit<IpAddr>, tcp: TcpStream, from: SocketAddr) {
        let (mut carrier, peer, key) = match timeout(self.timing.handshake, self.handshake(tcp)).await {
            Ok(Ok(admitted)) => admitted,
            Ok(Err(e)) => return self.counters.refuse(Refusal::Handshake, format_args!("{from}: {e}")),
            Err(_) => {
                return self.counters.refuse(Refusal::Handshake, format_args!("{from}: the TLS handshake timed out"));
            }
        };
        drop(permit);
        self.connections.watch(&mut carrier, peer, Origin::Accepted);
        let Some(idle) = self.admission.idle.take(peer) else {
            carrier.decline_streams();
            return self.counters.refuse(Refusal::Busy, format_args!("peer {peer} has too many idle connections"));
        };
        let revoked =
            snapshots::until(&self.forwarding, move |f| f.peers.get(&peer).is_none_or(|p| p.public_key != key));
        tokio::select! {
            biased;
            () = revoked => tracing::debug!(%peer, "closed a connection because the peer or its key is no longer trusted"),
            () = self.serve_streams(carrier, peer, idle) => {}
        }
    }

    /// Serves consecutive streams on one TLS connection.
    async fn serve_streams(&self, carrier: TlsStream, peer: PeerId, idle: Permit<PeerId>) {
        let mut next = Some((carrier, idle));
        while let Some((carrier, idle)) = next {
            let Some(mut carrier) = self.serve_stream(carrier, peer, idle).await else { return };
            let Some(idle) = self.admission.idle.take(peer) else { return carrier.decline_streams() };
            next = Some((carrier, idle));
        }
    }

    async fn handshake(&self, mut tcp: TcpStream) -> io::Result<(TlsStream, PeerId, PublicKey)> {
        // Wait for the first snapshot, because a new process listens before it knows its peers. Refusing a peer would reset a
        // flow whose data that peer has already sent.
        snapshots::until(&self.forwarding, |f| f.revision > 0 || !f.peers.is_empty()).await;
        let secured = tls::accept(self.tls.clone(), &mut tcp).await?;
        let unknown =
            || io::Error::new(io::ErrorKind::PermissionDenied, "the presented key does not belong to a trusted peer");
        let key = secured.certificate.as_ref().and_then(tls::presented_key).ok_or_else(unknown)?;
        let forwarding = self.forwarding.borrow().clone();
        let (peer, _) = forwarding.peers.iter().find(|(_, path)| path.public_key == key).ok_or_else(unknown)?;
        sockets::set_reset_on_drop(&tcp, true)?;
        let mut carrier = TlsStream::new(tcp, secured);
        carrier.greet(self.instance)?;
        Ok((carrier, *peer, key))
    }

    /// Serves one stream from an authenticated peer. Until the stream header has arrived, the `idle` permit counts the
    /// connection against that peer's limit on idle connections. Returns the connection if it can be reused.
    async fn serve_stream(&self, mut carrier: TlsStream, peer: PeerId, idle: Permit<PeerId>) -> Option<TlsStream> {
        let read = self.read_header(&mut carrier).await;
        drop(idle);
        self.serve_header(carrier, peer, read).await
    }

    async fn serve_header<S: ProxyCarrier>(&self, carrier: S, peer: PeerId, read: HeaderRead) -> Option<S> {
        match read {
            Ok(Some((header, early))) => self.open_and_copy(carrier, peer, header, early).await,
            Ok(None) => None,
            Err(e) => {
                self.counters.refuse(Refusal::Protocol, format_args!("stream from peer {peer}: {e}"));
                self.refuse(carrier, StreamRefusal::BadHeader).await
            }
        }
    }

    /// Reads a stream header, and returns it with the client's bytes that followed it. Returns `None` if the connection
    /// closed or timed out before its first byte.
    async fn read_header<S: ProxyCarrier>(&self, carrier: &mut S) -> HeaderRead {
        let mut arrived = Vec::new();
        let is_kcp = carrier.as_tcp().is_none();
        let drained = async {
            self.lifecycle.reached(Phase::is_draining).await;
            if is_kcp {
                // A kcp stream is opened only for a flow, so wait for its header, which is about to be retransmitted.
                sleep(self.timing.header).await;
            }
        };
        {
            let mut idle = Idle { carrier: &mut *carrier, has_stream: false };
            idle.has_stream = tokio::select! {
                biased;
                begun = timeout(self.timing.unused, receive_when_idle(idle.carrier, &mut arrived)) => {
                    matches!(begun, Ok(Ok(Received::Bytes)))
                }
                () = drained => false,
            };
            if !idle.has_stream {
                return Ok(None);
            }
        }
        let rest = async {
            loop {
                if let Some((header, length)) = StreamHeader::decode(&arrived)? {
                    arrived.drain(..length);
                    return Ok((header, std::mem::take(&mut arrived)));
                }
                debug_assert!(arrived.len() < HEADER_MAX_BYTES);
                match receive(carrier, &mut arrived).await {
                    Ok(Received::Bytes) => {}
                    _ => return Err(HeaderError::Ended),
                }
            }
        };
        timeout(self.timing.header, rest).await.unwrap_or(Err(HeaderError::TooSlow)).map(Some)
    }

    /// Sends the source peer a refusal of its stream, and then discards incoming data briefly, so that client data
    /// still in flight does not cause a reset that loses the refusal.
    async fn refuse<S: ProxyCarrier>(&self, mut carrier: S, refusal: StreamRefusal) -> Option<S> {
        let answer = async {
            send(&mut carrier, &encode_reply(Err(refusal))).await?;
            poll_fn(|cx| carrier.poll_close(cx)).await?;
            poll_fn(|cx| carrier.poll_discard(cx)).await;
            if carrier.is_over() { poll_fn(|cx| carrier.poll_cut(cx)).await } else { Ok(()) }
        };
        let _ = timeout(self.timing.drain, answer).await;
        if carrier.is_over() { carrier.reuse() } else { None }
    }

    async fn open_and_copy<S: ProxyCarrier>(
        &self,
        mut carrier: S,
        peer: PeerId,
        header: StreamHeader,
        early: Vec<u8>,
    ) -> Option<S> {
        let service = header.service;
        if header.is_echo() {
            return self.refuse(carrier, StreamRefusal::ForbiddenDestination).await;
        }
        if header == path_header() && carrier.as_tcp().is_some() {
            self.sessions.accept_path(peer, Called::new(carrier, None, early));
            return None;
        }
        if let Some(ticket) = header.ticket.filter(|ticket| header == subflow_header(*ticket)) {
            Box::pin(self.serve_subflow(carrier, peer, ticket, early)).await;
            return None;
        }
        if header.is_call() {
            if send(&mut carrier, &encode_reply(Ok(()))).await.is_ok() {
                let tcp = carrier.as_tcp().map(|stream| stream.tcp().clone());
                self.detours.take_call(Box::new(Called::new(carrier, tcp, early)));
            }
            return None;
        }
        if header.ticket.is_some_and(|ticket| !lock(&self.admission.seen_tickets).insert(peer, ticket)) {
            return self.refuse(carrier, StreamRefusal::Repeated).await;
        }
        let span = || tracing::debug_span!("flow", %peer, client = %header.source, destination = %header.dest);
        let delivery = self.copier.deliveries.track(header.source, header.dest);
        let opened = tokio::select! {
            biased;
            // Boxing frees this future's memory before the flow is forwarded.
            opened = Box::pin(self.open(peer, &header).instrument(span())) => opened,
            // The source peer gave up while the destination was not responding.
            () = carrier.failed() => return None,
        };
        let (server, _taken, permission) = match opened {
            Ok((server, taken, permission)) => (Arc::new(server), taken, permission),
            Err(refusal) => {
                drop(delivery);
                if refusal != StreamRefusal::Declined {
                    flow_span(header.source, header.dest)
                        .in_scope(|| self.report(peer, &header, carrier.transport(), refusal));
                }
                return self.refuse(carrier, refusal).await;
            }
        };
        if self.forwarding.borrow().avoids_metered(service) {
            carrier.avoid_metered();
        }
        let class = self.forwarding.borrow().classes.of_stream(&header);
        carrier.set_class(class);
        header.ticket.inspect(|ticket| carrier.allow_moves(*ticket));
        let by = carrier.transport();
        let (ends, counters) = (self.ends_of(&header, by), self.counters.service(service));
        let flow = self.counters.flows.open(ends, Some(counters), carrier.round_trip()).with_peer(peer);
        let still_valid =
            |f: &Forwarding| f.services.get(&service).is_some_and(|s| s.source == peer && s.target == self.host.id);
        let is_denied = |f: &Forwarding| {
            let checked = f.check_delivery(peer, Some(header.source.ip()), Destination::tcp(header.dest));
            f.peers.contains_key(&peer) && checked.is_err_and(|why| why.is_by_policy())
        };
        let limiters = header.limited.then(|| self.shaper.limiters(service));
        let shape = limiters.map(|limiters| Shape { outward: limiters.quota_to_source(), inward: None });
        let (role, to_carrier) = (Role::Exit, encode_reply(Ok(())).to_vec());
        let supervision = flow.supervision();
        let start = Start { role, flow, delivery, to_carrier, to_edge: early, shape, edge_was_reset: false };
        let socket = Arc::downgrade(&server);
        // Boxing keeps this memory out of idle connections that wait for their next stream.
        let mut copying = Box::pin(self.copier.carry(carrier, server, start, (Some(peer), header.source.ip())));
        let is_asked = || self.firewall.is_asked(&self.forwarding.borrow());
        let supervised = self.firewall.supervise(permission, socket, is_asked, &mut copying);
        tokio::select! {
            biased;
            () = snapshots::until(&self.forwarding, |f| !still_valid(f) || is_denied(f)) => {
                let _span = span().entered();
                if is_denied(&self.forwarding.borrow().clone()) {
                    self.report(peer, &header, by, StreamRefusal::Policy);
                    return None;
                }
                tracing::debug!(%service, "reset a flow because its service was removed or now has a different source peer or target peer");
                None
            }
            ended = Box::pin(supervised) => ended.unwrap_or_else(|| {
                supervision.blame_firewall();
                span().in_scope(|| tracing::debug!("reset a flow because the host's firewall no longer accepts it"));
                None
            }),
        }
    }

    /// Makes a TLS connection carry the data of the kcp stream that `peer` has opened with this ticket.
    async fn serve_subflow<S: ProxyCarrier>(&self, mut carrier: S, peer: PeerId, ticket: u64, early: Vec<u8>) {
        let Some(connection) = carrier.as_tcp_mut() else { return };
        let Some(subflow) = self.sessions.driver(peer).and_then(|driver| driver.accept_subflow(ticket)) else {
            return drop(self.refuse(carrier, StreamRefusal::Busy).await);
        };
        if send(connection, &encode_reply(Ok(()))).await.is_ok() {
            // If the peer follows this host's finding of throttled UDP, only its flows over `tcp` can prompt a recheck here.
            let meter = self.forwarding.borrow().shares_throttle_with(peer).then(|| self.chooser.tcp_meter(peer));
            let goes_on = |bytes: SubflowBytes| {
                if let Some(meter) = &meter {
                    meter.count(true, bytes.acknowledged);
                    meter.count(false, bytes.received);
                }
                true
            };
            let stop = subflow.carry(connection, early, self.copier.reserve_memory(0), goes_on).await;
            tracing::debug!(%peer, "a stream has left its TCP connection: {stop}");
        }
    }

    fn ends_of(&self, header: &StreamHeader, by: Transport) -> FlowEnds {
        let StreamHeader { service, source: client, dest: destination, .. } = *header;
        FlowEnds { service, target: self.host.id, carrier: by.into(), protocol: TCP, client, destination }
    }

    fn report(&self, peer: PeerId, header: &StreamHeader, by: Transport, refusal: StreamRefusal) {
        let StreamHeader { service, source, dest, .. } = header;
        let forwarding = self.forwarding.borrow().clone();
        if forwarding.services.contains_key(service) {
            let detail = format_args!("{source} to {dest}");
            self.counters.refuse_service(*service, peer, Refusal::Exit(refusal), detail);
            match forwarding.check_delivery(peer, Some(source.ip()), Destination::tcp(*dest)) {
                Err(why) if matches!(refusal, StreamRefusal::Policy | StreamRefusal::Unreachable) => {
                    self.counters.deny(self.ends_of(header, by), &forwarding, why)
                }
                _ if refusal == StreamRefusal::Unreachable && forwarding.is_unrouted(dest.ip()) => {
                    self.counters.flows.refuse(self.ends_of(header, by), UNROUTED.into())
                }
                _ => self.counters.flows.refuse(self.ends_of(header, by), refusal.text().into()),
            }
        } else {
            self.counters.refuse(
                Refusal::Exit(refusal),
                format_args!("{source} to {dest} for service {service} from peer {peer}"),
            );
        }
    }

    /// Connects to the stream's destination.
    async fn open(&self, peer: PeerId, header: &StreamHeader) -> Result<(TcpStream, Taken, Permission), StreamRefusal> {
        if self.lifecycle.phase().refuses_streams() {
            return Err(StreamRefusal::Busy);
        }
        let permit = self.copier.admission.wait((Some(peer), header.source.ip())).await.map_err(|cause| {
            self.counters.refuse(Refusal::Busy, format_args!("{} to {}: {cause}", header.source, header.dest));
            StreamRefusal::Busy
        })?;
        let _memory = self.copier.reserve_memory(0);
        let forwarding = self.permitting(peer, header).await?;
        if self.host.forbids(header.dest) {
            return Err(StreamRefusal::ForbiddenDestination);
        }
        // The source peer captured this agent's own connection to the server. Connecting again would loop forever.
        if self.admission.dialled.holds(&(header.source, header.dest)) {
            return Err(StreamRefusal::Loop);
        }
        // The service's setting decides, so a header that omits the transparent flag cannot bypass this check.
        let transparent = forwarding.services.get(&header.service).is_some_and(|s| s.transparent);
        if transparent && is_local(header.source.ip()) {
            return Err(StreamRefusal::ForbiddenSource);
        }
        let (client, named) = (header.source, header.dest);
        let shown = Some(client.ip()).filter(|ip| is_credible_client(&forwarding, peer, *ip));
        let syn = Probe::syn(shown, client.port(), named, forwarding.passes_on(peer, named.ip()));
        let deadline = Instant::now() + self.timing.exit_connect;
        let permission = match self.firewall.is_asked(&forwarding) {
            true => self.firewall.judge_stream(syn, header.may_decline, deadline).await?,
            false => Permission::assumed(syn),
        };
        let dest = permission.dest();
        let is_translated = dest != named;
        if forwarding.is_unrouted(dest.ip()) {
            return Err(StreamRefusal::Unreachable);
        }
        if is_translated && self.host.forbids(dest) {
            return Err(StreamRefusal::ForbiddenDestination);
        }
        let is_onward = if is_translated { forwarding.passes_on(peer, dest.ip()) } else { syn.is_onward };
        // A connection that continues through one of this host's own services gets no fwmark, so that it is captured again.
        let mark = match is_onward {
            // A transparent flow cannot be chained: the engine would reply to the client's address, which is not on this host.
            true if transparent => return Err(StreamRefusal::Unreachable),
            true => 0,
            false => self.host.own_mark,
        };
        let is_kept = transparent || forwarding.keeps_address(peer, client.ip(), named.ip()) && !is_local(client.ip());
        let header = &StreamHeader { dest, ..*header };
        let handshake = Handshake { client: client.ip(), dest };
        // A probe must not repeat an onward connection, because it would take plain routing.
        if !is_onward {
            self.counters.handshakes.with_servers.begin(handshake, Instant::now());
        }
        let way = permission.followed.filter(|_| !is_onward);
        let options = EdgeOptions {
            mark: mark | way.map_or(0, |way| way.mark),
            mss: permission.mss,
            link: way.and_then(|way| way.link),
            dscp: header.dscp,
        };
        // With one of this host's own addresses, the client would count as local.
        let is_for_host = self.firewall.has_aliases(&forwarding)
            && forwarding.own_addresses().contains(&dest.ip())
            && is_local(dest.ip());
        let alias = SocketAddr::new(shared_alias(Family::of(dest.ip())), client.port());
        let dialling = match !is_kept && !is_onward && (is_for_host || shows_alias(&forwarding, peer, named.ip())) {
            true => self.dial(alias, dest, true, options),
            false => self.dial(client, dest, is_kept, options),
        };
        let dialling = timeout_at(deadline, dialling);
        let (server, dialled) = tokio::select! {
            biased;
            connected = dialling => connected.map_err(|_| StreamRefusal::ConnectionTimedOut)??,
            refusal = self.return_routes.examine(peer, header, mark), if is_kept => return Err(refusal),
        };
        self.counters.handshakes.with_servers.complete(handshake, Instant::now());
        if is_kept {
            self.return_routes.confirm(peer, header.dest.ip());
        }
        if self.host.forbids_after_nat(&server, header.dest.port()) {
            return Err(StreamRefusal::ForbiddenDestination);
        }
        Ok((server, Taken { _dialled: dialled, _place: permit }, permission))
    }

    /// Returns the forwarding snapshot whose service and route permit an incoming stream. If the service or route is
    /// not known yet, first waits briefly for gossip to deliver it.
    async fn permitting(&self, peer: PeerId, header: &StreamHeader) -> Result<Arc<Forwarding>, StreamRefusal> {
        let check = |f: &Forwarding| {
            f.check_exit(peer, header.service, Some(header.source.ip()), header.dest)?;
            f.check_source(header.service, header.transparent, header.source.ip(), header.dest.ip())
        };
        let behind =
            [StreamRefusal::UnknownService, StreamRefusal::OutsideRoutes, StreamRefusal::TransparentUnavailable];
        let may_change = |r: Result<(), StreamRefusal>| r.is_err_and(|refusal| behind.contains(&refusal));
        drop(timeout(self.timing.gossip_lag, snapshots::until(&self.forwarding, |f| !may_change(check(f)))).await);
        let forwarding = self.forwarding.borrow().clone();
        check(&forwarding)?;
        Ok(forwarding)
    }

    /// Connects to the destination. If `transparent` is set, the connection uses the client's address as its source.
    async fn dial(
        &self,
        client: SocketAddr,
        named: SocketAddr,
        transparent: bool,
        options: EdgeOptions,
    ) -> Result<(TcpStream, Option<Permit<Dialled>>), StreamRefusal> {
        let dest = dialled(named);
        let connect = async {
            let (server, permit) = if transparent {
                let begun = |own| (own != client).then(|| self.admission.dialled.take((own, named))).flatten();
                sockets::connect_edge_as(client, dest, options, begun).await?
            } else {
                // Register the connection before it completes, because a source peer that captures it opens a stream
                // here before sending the SYN-ACK.
                let begun = |own| self.admission.dialled.take((own, named));
                sockets::connect_edge(client.port(), dest, options, begun).await?
            };
            sockets::tune_edge(&server)?;
            start_small(&server)?;
            Ok((server, permit))
        };
        connect.await.map_err(|e| {
            if ports::are_exhausted(&e) {
                self.counters.refuse(Refusal::NoPort, format_args!("{dest}"));
                return StreamRefusal::Busy;
            }
            refusal_of(&e)
        })
    }
}

/// Receives the first bytes of a stream. A TCP connection that has to wait long for them fails after `IDLE_SILENCE_MAX`
/// without a response to its keepalive probes.
async fn receive_when_idle<S: ProxyCarrier>(carrier: &mut S, arrived: &mut Vec<u8>) -> io::Result<Received> {
    // Wait without a user timeout first, so that a connection in constant use needs no system calls to set and clear it.
    if let Ok(received) = timeout(sockets::KEEPALIVE, receive(carrier, arrived)).await {
        return received;
    }
    let limit = |carrier: &S, limit| carrier.as_tcp().map_or(Ok(()), |tls| sockets::set_user_timeout(tls.tcp(), limit));
    limit(carrier, Some(IDLE_SILENCE_MAX))?;
    let received = receive(carrier, arrived).await?;
    limit(carrier, None).map(|()| received)
}

/// Returns the key under which the concurrent TLS handshakes from an address are counted: the IPv4 address itself, or
/// the /64 prefix of an IPv6 address.
fn prefix(ip: IpAddr) -> IpAddr {
    match ip {
        IpAddr::V4(_) => ip,
        IpAddr::V6(v6) => IpAddr::V6((v6.to_bits() & (u128::MAX << 64)).into()),
    }
}

#[cfg(not(test))]
fn dialled(dest: SocketAddr) -> SocketAddr {
    dest
}

/// Maps the benchmark networks (RFC 2544, RFC 5180) to loopback. Unit tests have servers only on loopback, to which a
/// target peer refuses to connect.
#[cfg(test)]
fn dialled(dest: SocketAddr) -> SocketAddr {
    use std::net::{Ipv4Addr, Ipv6Addr};
    match dest.ip() {
        IpAddr::V4(v4) if v4.octets()[..2] == [198, 18] => (Ipv4Addr::LOCALHOST, dest.port()).into(),
        IpAddr::V6(v6) if v6.segments()[..2] == [0x2001, 2] => (Ipv6Addr::LOCALHOST, dest.port()).into(),
        _ => dest,
    }
}

fn refusal_of(e: &io::Error) -> StreamRefusal {
    match e.kind() {
        io::ErrorKind::ConnectionRefused | io::ErrorKind::ConnectionReset => StreamRefusal::ConnectionRefused,
        io::ErrorKind::TimedOut => StreamRefusal::ConnectionTimedOut,
        _ => StreamRefusal::Unreachable,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_in_one_ipv6_64_count_as_one_source() {
        let of = |ip: &str| prefix(ip.parse().unwrap());
        assert_eq!(of("2001:db8::1"), of("2001:db8::ffff:1"));
        assert_ne!(of("2001:db8::1"), of("2001:db8:0:1::1"));
        assert_ne!(of("10.0.0.1"), of("10.0.0.2"));
    }
}
