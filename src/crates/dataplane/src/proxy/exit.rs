//! The exit side: connections of other engines, their stream headers, the dial of the destination.

use crate::{
    Core,
    call::Called,
    carrier::{Carrier, Received},
    counters::Refusal,
    limits::ACCEPT_RETRY,
    relay::{self, Shape, Start},
    tls,
    tls_stream::TlsStream,
};
use arctic_core::{
    model::{PeerId, PublicKey, Transport, lock},
    routing::Forwarding,
    wire::{
        ip::TCP,
        stream::{HEADER_MAX_BYTES, StreamError, StreamHeader, StreamRefusal, encode_reply},
    },
};
use arctic_host::env::FlowEnds;
use arctic_linux::{net::EngineStream, ports, sockets};
use arctic_transport::Role;
use std::{
    collections::BTreeMap,
    future::poll_fn,
    io,
    net::{IpAddr, SocketAddr},
    sync::{Arc, Mutex},
};
use tokio::{
    net::{TcpListener, TcpStream},
    sync::{OwnedSemaphorePermit, mpsc},
    time::{sleep, timeout},
};

/// Counts under a key, each with a limit; a permit is given back when dropped.
pub(crate) struct Permits<K: Ord + Copy> {
    /// All, and those of each key.
    taken: Mutex<(usize, BTreeMap<K, usize>)>,
    limit_each: usize,
    limit_all: usize,
}

pub(crate) struct Permit<K: Ord + Copy> {
    permits: Arc<Permits<K>>,
    key: K,
}

impl<K: Ord + Copy> Permits<K> {
    pub fn new(limit_each: usize, limit_all: usize) -> Arc<Self> {
        Arc::new(Self { taken: Mutex::new((0, BTreeMap::new())), limit_each, limit_all })
    }

    pub fn take(self: &Arc<Self>, key: K) -> Option<Permit<K>> {
        let mut taken = lock(&self.taken);
        let (all, by_key) = &mut *taken;
        let each = by_key.get(&key).copied().unwrap_or(0);
        if *all >= self.limit_all || each >= self.limit_each {
            return None;
        }
        *all += 1;
        by_key.insert(key, each + 1);
        Some(Permit { permits: self.clone(), key })
    }

    pub fn holds(&self, key: &K) -> bool {
        lock(&self.taken).1.contains_key(key)
    }
}

impl<K: Ord + Copy> Drop for Permit<K> {
    fn drop(&mut self) {
        let mut taken = lock(&self.permits.taken);
        let (all, by_key) = &mut *taken;
        *all -= 1;
        match by_key.get_mut(&self.key) {
            Some(n) if *n > 1 => *n -= 1,
            _ => {
                by_key.remove(&self.key);
            }
        }
    }
}

fn enter(core: &Arc<Core>, tcp: TcpStream, from: SocketAddr) {
    let Some(permit) = core.handshakes.take(prefix(from.ip().to_canonical())) else {
        return core.counters.refuse(Refusal::Busy, format_args!("{from}: too many handshakes in progress"));
    };
    core.spawn(admit(core.clone(), permit, tcp, from));
}

/// Accepts connections of other engines until the engine retires.
pub(crate) async fn serve(core: Arc<Core>, listener: TcpListener) {
    while let Some(accepted) = core.retired.run_until_cancelled(listener.accept()).await {
        match accepted {
            Ok((tcp, from)) => enter(&core, tcp, from),
            Err(e) => {
                core.counters.refuse(Refusal::Busy, format_args!("cannot accept a connection of another engine: {e}"));
                sleep(ACCEPT_RETRY).await;
            }
        }
    }
}

/// The same for those that come to the port of the API.
pub(crate) async fn serve_beside_the_api(
    core: Arc<Core>,
    streams: Arc<tokio::sync::Mutex<mpsc::Receiver<EngineStream>>>,
) {
    let taken = async {
        while let Some((tcp, from)) = streams.lock().await.recv().await {
            enter(&core, tcp, from);
        }
    };
    core.retired.run_until_cancelled(taken).await;
}

/// What a source is counted by: an IPv4 address, an IPv6 /64.
fn prefix(ip: IpAddr) -> IpAddr {
    match ip {
        IpAddr::V4(_) => ip,
        IpAddr::V6(v6) => IpAddr::V6((v6.to_bits() & (u128::MAX << 64)).into()),
    }
}

async fn admit(core: Arc<Core>, permit: Permit<IpAddr>, tcp: TcpStream, from: SocketAddr) {
    let (carrier, peer, key) = match timeout(core.timing.handshake, handshake(&core, tcp)).await {
        Ok(Ok(admitted)) => admitted,
        Ok(Err(e)) => return core.counters.refuse(Refusal::Handshake, format_args!("{from}: {e}")),
        Err(_) => return core.counters.refuse(Refusal::Handshake, format_args!("{from}: no handshake in time")),
    };
    drop(permit);
    let Some(idle) = core.idle.take(peer) else {
        return core.counters.refuse(Refusal::Busy, format_args!("{peer} keeps too many connections without a stream"));
    };
    let revoked = core.until(move |f| f.peers.get(&peer).is_none_or(|p| p.public_key != key));
    tokio::select! {
        biased;
        () = revoked => tracing::debug!(%peer, "connection cut: the peer or its key is not trusted any more"),
        () = serve_streams(&core, carrier, peer, idle) => {}
    }
}

/// One stream after the other.
async fn serve_streams(core: &Core, carrier: TlsStream, peer: PeerId, idle: Permit<PeerId>) {
    let mut next = Some((carrier, idle));
    while let Some((carrier, idle)) = next {
        let Some(carrier) = serve_stream(core, carrier, peer, Some(idle)).await else { return };
        let Some(idle) = core.idle.take(peer) else { return carrier.let_go() };
        next = Some((carrier, idle));
    }
}

async fn handshake(core: &Core, mut tcp: TcpStream) -> io::Result<(TlsStream, PeerId, PublicKey)> {
    let secured = tls::accept(core.identity.server.clone(), &mut tcp).await?;
    let unknown = || io::Error::new(io::ErrorKind::PermissionDenied, "the key belongs to no trusted peer");
    let key = secured.certificate.as_ref().and_then(tls::presented_key).ok_or_else(unknown)?;
    let forwarding = core.forwarding.borrow().clone();
    let (peer, _) = forwarding.peers.iter().find(|(_, path)| path.public_key == key).ok_or_else(unknown)?;
    sockets::set_reset_on_drop(&tcp, true)?;
    Ok((TlsStream::new(tcp, secured), *peer, key))
}

/// Serves a stream of a peer that proved its key; it keeps its permit until the header is there. Gives the carrier back
/// where another stream may follow.
pub(crate) async fn serve_stream<S: Carrier>(
    core: &Core,
    mut carrier: S,
    peer: PeerId,
    idle: Option<Permit<PeerId>>,
) -> Option<S> {
    let read = read_header(core, &mut carrier).await;
    drop(idle);
    match read {
        Ok(Some((header, early))) => open_and_relay(core, carrier, peer, header, early).await,
        Ok(None) => {
            // Not used: renewed, or its client stopped.
            carrier.let_go();
            None
        }
        Err(e) => {
            core.counters.refuse(Refusal::Protocol, format_args!("stream of {peer}: {e}"));
            refuse(core, carrier, StreamRefusal::BadHeader).await
        }
    }
}

/// The header and the client's bytes that came with it; `None` if the connection ended or grew old without a byte.
async fn read_header<S: Carrier>(core: &Core, carrier: &mut S) -> Result<Option<(StreamHeader, Vec<u8>)>, HeaderError> {
    let mut arrived = Vec::new();
    let begun = tokio::select! {
        biased;
        begun = timeout(core.timing.unused, receive(carrier, &mut arrived)) => begun,
        () = core.succeeded.cancelled() => return Ok(None),
    };
    if !matches!(begun, Ok(Ok(Received::Bytes))) {
        return Ok(None);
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
    timeout(core.timing.header, rest).await.unwrap_or(Err(HeaderError::TooSlow)).map(Some)
}

#[derive(Debug, thiserror::Error)]
enum HeaderError {
    #[error(transparent)]
    Codec(#[from] StreamError),
    #[error("connection ended within the header")]
    Ended,
    #[error("header did not arrive in time")]
    TooSlow,
}

pub(crate) async fn receive<S: Carrier>(carrier: &mut S, into: &mut Vec<u8>) -> io::Result<Received> {
    poll_fn(|cx| carrier.poll_append(cx, into)).await
}

/// Says no, and waits a little so that the answer is not lost to a reset by the client's bytes still arriving.
async fn refuse<S: Carrier>(core: &Core, mut carrier: S, refusal: StreamRefusal) -> Option<S> {
    let answer = async {
        send(&mut carrier, &encode_reply(Err(refusal))).await?;
        poll_fn(|cx| carrier.poll_close(cx)).await?;
        poll_fn(|cx| carrier.poll_discard(cx)).await;
        if carrier.is_over() { poll_fn(|cx| carrier.poll_cut(cx)).await } else { Ok(()) }
    };
    let _ = timeout(core.timing.drain, answer).await;
    if carrier.is_over() { carrier.next_stream() } else { None }
}

pub(crate) async fn send<S: Carrier>(carrier: &mut S, mut bytes: &[u8]) -> io::Result<()> {
    while !bytes.is_empty() {
        let sent = poll_fn(|cx| carrier.poll_send(cx, bytes)).await?;
        bytes = &bytes[sent..];
    }
    poll_fn(|cx| carrier.poll_flush(cx)).await
}

async fn open_and_relay<S: Carrier>(
    core: &Core,
    mut carrier: S,
    peer: PeerId,
    header: StreamHeader,
    early: Vec<u8>,
) -> Option<S> {
    let service = header.service;
    if header.is_echo() {
        return refuse(core, carrier, StreamRefusal::ForbiddenDestination).await;
    }
    if header.is_call() {
        if send(&mut carrier, &encode_reply(Ok(()))).await.is_ok() {
            core.detours.take_call(Box::new(Called::new(carrier, early, None)));
        }
        return None;
    }
    if header.ticket.is_some_and(|ticket| !is_first(core, peer, ticket)) {
        return refuse(core, carrier, StreamRefusal::Repeated).await;
    }
    core.repeats.begin(peer, &carrier);
    let delivery = core.deliveries.track(header.source, header.dest);
    let opened = tokio::select! {
        biased;
        // What opening takes is free again while the flow is carried.
        opened = Box::pin(open(core, peer, &header)) => opened,
        // The source gave up while the destination was silent.
        () = carrier.failed() => return None,
    };
    let (server, _taken) = match opened {
        Ok((server, taken)) => (Arc::new(server), taken),
        Err(refusal) => {
            drop(delivery);
            report(core, peer, &header, carrier.transport(), refusal);
            return refuse(core, carrier, refusal).await;
        }
    };
    let (ends, counters) = (ends_of(core, &header, carrier.transport()), core.counters.service(service));
    let flow = core.counters.flows.open(ends, Some(counters), carrier.round_trip());
    let still_valid =
        |f: &Forwarding| f.services.get(&service).is_some_and(|s| s.source == peer && s.target == core.local);
    let lanes = header.limited.then(|| core.shaper.lanes(core, service));
    let shape = lanes.map(|lanes| Shape { outward: lanes.turns_to_source(), inward: None });
    let (role, to_carrier) = (Role::Exit, encode_reply(Ok(())).to_vec());
    let start = Start { role, peer, flow, delivery, to_carrier, to_edge: early, shape, edge_was_reset: false };
    tokio::select! {
        biased;
        () = core.until(|f| !still_valid(f)) => {
            tracing::debug!(%service, "flow cut: its service is gone");
            None
        }
        // A connection that waits for its next stream does not hold this memory.
        carrier = Box::pin(relay::carry(core, carrier, server, start)) => carrier,
    }
}

fn is_first(core: &Core, peer: PeerId, ticket: u64) -> bool {
    let mut seen = lock(&core.seen_tickets);
    let is_first = !seen.contains(&(peer, ticket));
    seen.insert((peer, ticket));
    is_first
}

fn ends_of(core: &Core, header: &StreamHeader, by: Transport) -> FlowEnds {
    let StreamHeader { service, source: client, dest: destination, .. } = *header;
    FlowEnds { service, target: core.local, carrier: by.into(), protocol: TCP, client, destination }
}

fn report(core: &Core, peer: PeerId, header: &StreamHeader, by: Transport, refusal: StreamRefusal) {
    let StreamHeader { service, source, dest, .. } = header;
    if core.forwarding.borrow().services.contains_key(service) {
        let detail = format_args!("{source} to {dest}");
        core.counters.refuse_service(*service, peer, Refusal::Exit(refusal), detail);
        core.counters.flows.refuse(ends_of(core, header, by), refusal.text().into());
    } else {
        core.counters.refuse(Refusal::Exit(refusal), format_args!("{source} to {dest} for {service} of {peer}"));
    }
}

/// Own address and destination of connections to servers, but for those under the address of a client.
pub(crate) type Dialled = (SocketAddr, SocketAddr);

/// What a connection to a server takes here.
type Taken = (Option<Permit<Dialled>>, OwnedSemaphorePermit);

async fn open(core: &Core, peer: PeerId, header: &StreamHeader) -> Result<(TcpStream, Taken), StreamRefusal> {
    // An engine that has only retired still serves the streams that reach it.
    let is_stopping = core.closed.is_cancelled() && core.deliveries.stopping.is_cancelled();
    if is_stopping || !relay::has_memory(core, header.source, header.dest) {
        return Err(StreamRefusal::Busy);
    }
    let permit = core.room.clone().try_acquire_owned().map_err(|_| StreamRefusal::Busy)?;
    let forwarding = permitting(core, peer, header).await?;
    if core.forbids(header.dest) {
        return Err(StreamRefusal::ForbiddenDestination);
    }
    // Captured by the source on its way to the server, it would be dialled again, and so on.
    if core.dialled.holds(&(header.source, header.dest)) {
        return Err(StreamRefusal::Loop);
    }
    // A header that asks for less than the service promises is no way around it either.
    let transparent = forwarding.services.get(&header.service).is_some_and(|s| s.transparent);
    if transparent && core.is_local(header.source.ip()) {
        return Err(StreamRefusal::ForbiddenSource);
    }
    // Without the agent's mark, the connection is captured like any other that starts on this host.
    let mark = match forwarding.passes_on(peer, header.dest.ip()) {
        // The engine would answer to the client's address, which is not on this host.
        true if transparent => return Err(StreamRefusal::Unreachable),
        true => 0,
        false => core.own_mark,
    };
    let (server, dialled) = dial(core, header.source, header.dest, transparent, mark).await?;
    Ok((server, (dialled, permit)))
}

/// The snapshot that permits the stream; one that does not know its service or route yet is given time to.
async fn permitting(core: &Core, peer: PeerId, header: &StreamHeader) -> Result<Arc<Forwarding>, StreamRefusal> {
    let check = |f: &Forwarding| {
        f.check_exit(peer, header.service, header.dest)?;
        f.check_source(header.service, header.transparent, header.source.ip(), header.dest.ip())
    };
    let behind = [StreamRefusal::UnknownService, StreamRefusal::OutsideRoutes, StreamRefusal::TransparentUnavailable];
    let may_change = |r: Result<(), StreamRefusal>| r.is_err_and(|refusal| behind.contains(&refusal));
    drop(timeout(core.timing.gossip_lag, core.until(|f| !may_change(check(f)))).await);
    let forwarding = core.forwarding.borrow().clone();
    check(&forwarding)?;
    Ok(forwarding)
}

/// `transparent`: the server is to see the client's address.
async fn dial(
    core: &Core,
    client: SocketAddr,
    named: SocketAddr,
    transparent: bool,
    mark: u32,
) -> Result<(TcpStream, Option<Permit<Dialled>>), StreamRefusal> {
    let dest = dialled(named);
    let connect = async {
        let (server, permit) = if transparent {
            (sockets::transparent_edge_socket(client, mark)?.connect(dest).await?, None)
        } else {
            // Before there is an answer: a source that captures it asks here before it gives one.
            let begun = |own| core.dialled.take((own, named));
            sockets::connect_edge(client.port(), dest, mark, begun).await?
        };
        sockets::tune_edge(&server)?;
        relay::start_small(&server)?;
        Ok((server, permit))
    };
    match timeout(core.timing.exit_connect, connect).await {
        Ok(Ok(dialled)) => Ok(dialled),
        Ok(Err(e)) if ports::are_exhausted(&e) => {
            core.counters.refuse(Refusal::NoPort, format_args!("{dest}"));
            Err(StreamRefusal::Busy)
        }
        Err(_) => Err(StreamRefusal::ConnectionTimedOut),
        Ok(Err(e)) => Err(refusal_of(&e)),
    }
}

#[cfg(not(test))]
fn dialled(dest: SocketAddr) -> SocketAddr {
    dest
}

/// Unit tests have servers on loopback only, which no exit dials: the benchmark networks stand for it (RFC 2544, 5180).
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
    fn permits_are_bounded_for_each_and_for_all_and_given_back() {
        let permits = Permits::new(2, 3);
        let held: Vec<_> = [1, 1, 2].into_iter().filter_map(|key| permits.take(key)).collect();
        assert_eq!(held.len(), 3);
        assert!(permits.take(2).is_none(), "all are taken");
        drop(held);
        let _two = [permits.take(1), permits.take(1)].map(Option::unwrap);
        assert!(permits.holds(&1) && !permits.holds(&2));
        assert!(permits.take(1).is_none(), "its own are taken");
        assert!(permits.take(2).is_some());
        assert_eq!(permits.taken.lock().unwrap().1.len(), 1, "keys without permits are forgotten");
    }

    #[test]
    fn a_stranger_with_a_whole_ipv6_network_counts_once() {
        let of = |ip: &str| prefix(ip.parse().unwrap());
        assert_eq!(of("2001:db8::1"), of("2001:db8::ffff:1"));
        assert_ne!(of("2001:db8::1"), of("2001:db8:0:1::1"));
        assert_ne!(of("10.0.0.1"), of("10.0.0.2"));
    }
}
