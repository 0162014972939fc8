//! Questions to a peer by the ways that services take: the same sockets, ports, handshakes and sessions.

use crate::{
    Core,
    call::Called,
    carrier::{Carrier, Received},
    choice,
    counters::Refusal,
    exit::{self, Permit},
    kcp::KcpStream,
    source,
    tls_stream::TlsStream,
};
use arctic_core::{
    model::{PeerId, ServiceId, Transport},
    routing::{Forwarding, PeerPath},
    wire::stream::{REPLY_BYTES, StreamHeader, StreamRefusal, StreamReply, decode_reply},
};
use arctic_host::env::{
    BoxFuture, BoxStream, Choice, Dialled, Echo, EchoError, FlowFilter, Flows, NotOpened, Questions, Traffic,
};
use arctic_linux::sockets;
use std::{
    io,
    net::SocketAddr,
    sync::{Arc, Weak},
    time::Duration,
};
use tokio::{
    sync::oneshot,
    time::{Instant, timeout},
};

/// A question for the task of the IP tunnel.
pub(crate) type TunnelQuestion = (PeerId, oneshot::Sender<Echo>);

/// Of an engine that may be gone.
pub(crate) struct OfEngine(pub Weak<Core>);

impl Questions for OfEngine {
    fn traffic(&self) -> Traffic {
        self.0.upgrade().map(|core| core.counters.services()).unwrap_or_default()
    }

    fn flows(&self, filter: &FlowFilter) -> Flows {
        let core = self.0.upgrade();
        core.map(|core| core.counters.flows.read(filter, Instant::now())).unwrap_or_default()
    }

    fn arrivals(&self, peer: PeerId) -> Vec<(Transport, SocketAddr)> {
        let Some(core) = self.0.upgrade() else { return vec![] };
        let key = core.forwarding.borrow().peers.get(&peer).map(|path| path.x25519_key.0);
        let tcp = core.pools.existing(peer).and_then(|target| target.last_good());
        let kcp = key.and_then(|key| core.kcp.path(&key));
        [tcp.map(|at| (Transport::Tcp, at)), kcp.map(|(at, _)| (Transport::Kcp, at))].into_iter().flatten().collect()
    }

    fn choice(&self, peer: PeerId) -> Option<Choice> {
        let core = self.0.upgrade()?;
        let key = core.forwarding.borrow().peers.get(&peer)?.x25519_key.0;
        let (transport, reason) = choice::choose(core.kcp.health(&key));
        Some(Choice { transport, reason, unanswered: core.kcp.unanswered(&key) })
    }

    fn ending(&self) -> u64 {
        self.0.upgrade().map_or(0, |core| core.kcp.ending() as u64)
    }

    fn take_next(&self, stream: BoxStream) {
        if let Some(core) = self.0.upgrade() {
            core.kcp.take_from_next(&core, stream);
        }
    }

    fn echo(&self, peer: PeerId, by: Option<Transport>) -> BoxFuture<'_, Result<Echo, EchoError>> {
        Box::pin(async move {
            match self.0.upgrade() {
                Some(core) => echo(&core, peer, by).await,
                None => Err(EchoError::Off("the engines do not run")),
            }
        })
    }

    fn call(&self, peer: PeerId, by: Transport) -> BoxFuture<'_, Result<BoxStream, EchoError>> {
        Box::pin(async move {
            match self.0.upgrade() {
                Some(core) => call(&core, peer, by).await,
                None => Err(EchoError::Off("the engines do not run")),
            }
        })
    }

    fn dial(&self, client: SocketAddr, dest: SocketAddr) -> BoxFuture<'_, Option<Dialled>> {
        Box::pin(async move {
            let core = self.0.upgrade()?;
            let asked_at = Instant::now();
            let refused = source::try_out(&core, client, dest).await?.err();
            let refused = refused.map(|(refusal, detail)| NotOpened {
                by: refuser(refusal),
                reason: refusal.label(),
                message: format!("{refusal} ({detail})"),
            });
            Some(Dialled { took: asked_at.elapsed(), refused })
        })
    }
}

/// Who did not open a connection.
fn refuser(refusal: Refusal) -> &'static str {
    match refusal {
        Refusal::Exit(StreamRefusal::ConnectionRefused | StreamRefusal::ConnectionTimedOut) => "server",
        Refusal::Exit(_) => "target",
        Refusal::TargetUnreachable | Refusal::NoReply => "path",
        _ => "agent",
    }
}

/// `by`: none is the IP tunnel.
pub(crate) async fn echo(core: &Arc<Core>, peer: PeerId, by: Option<Transport>) -> Result<Echo, EchoError> {
    let forwarding = core.forwarding.borrow().clone();
    let path = path_to(&forwarding, peer)?;
    let services = forwarding.services.iter().filter(|(_, s)| s.source == core.local && s.target == peer);
    // Exits of earlier releases answer at once only where they know the service.
    let service = services.map(|(id, _)| *id).next().unwrap_or(ServiceId::from_bytes([0; 16]));
    let header = StreamHeader::echo(service).encode();
    match by {
        Some(Transport::Tcp) => by_tcp(core, peer, path, &header).await,
        Some(Transport::Kcp | Transport::Auto) => by_kcp(core, peer, path, &header).await,
        None if !forwarding.ip_tunnel => Err(EchoError::Off("the license does not include the IP tunnel")),
        None => by_tunnel(core, peer).await,
    }
}

fn path_to(forwarding: &Forwarding, peer: PeerId) -> Result<&PeerPath, EchoError> {
    forwarding.peers.get(&peer).ok_or_else(|| EchoError::Silent("the peer is not trusted".to_owned()))
}

async fn call(core: &Arc<Core>, peer: PeerId, by: Transport) -> Result<BoxStream, EchoError> {
    let forwarding = core.forwarding.borrow().clone();
    let (path, needed) = (path_to(&forwarding, peer)?, core.called.take(peer));
    match by {
        Transport::Tcp => lead_to_api(connect_tcp(core, peer, path).await?, None).await,
        Transport::Kcp | Transport::Auto => lead_to_api(open_kcp(core, peer, path).await?, needed).await,
    }
}

async fn lead_to_api<S: Carrier>(mut carrier: S, needed: Option<Permit<PeerId>>) -> Result<BoxStream, EchoError> {
    match ask(&mut carrier, &StreamHeader::call().encode()).await? {
        (Ok(()), arrived) => Ok(Box::new(Called::new(carrier, arrived, needed))),
        (Err(_), _) => Err(EchoError::TooOld),
    }
}

async fn connect_tcp(core: &Arc<Core>, peer: PeerId, path: &PeerPath) -> Result<TlsStream, EchoError> {
    let target = core.pools.passing(core, peer, path).ok_or_else(|| EchoError::Silent("no TLS for it".to_owned()))?;
    target.dial_for_flow().await.map_err(|e| EchoError::Silent(e.to_string()))
}

async fn open_kcp(core: &Arc<Core>, peer: PeerId, path: &PeerPath) -> Result<KcpStream, EchoError> {
    core.kcp.connect(core, peer, path).await;
    let opened = core.kcp.open(path.x25519_key.0, core.timing.peer_connect).await;
    opened.map_err(|(_, detail)| EchoError::Silent(detail.to_owned()))
}

async fn by_tcp(core: &Arc<Core>, peer: PeerId, path: &PeerPath, header: &[u8]) -> Result<Echo, EchoError> {
    let mut carrier = connect_tcp(core, peer, path).await?;
    let round_trip = exchange(&mut carrier, header).await?;
    let (sent, repeated) = sockets::segments(carrier.tcp()).unwrap_or_default();
    let mtu = sockets::path_mtu(carrier.tcp()).ok();
    let at = carrier.tcp().peer_addr().ok();
    Ok(Echo { round_trip, at, mtu, sent, lost: repeated })
}

async fn by_kcp(core: &Arc<Core>, peer: PeerId, path: &PeerPath, header: &[u8]) -> Result<Echo, EchoError> {
    let mut stream = open_kcp(core, peer, path).await?;
    let round_trip = exchange(&mut stream, header).await?;
    let (at, mtu) = core.kcp.path(&path.x25519_key.0).unzip();
    Ok(Echo { round_trip, at, mtu, sent: 1, lost: 0 })
}

async fn by_tunnel(core: &Core, peer: PeerId) -> Result<Echo, EchoError> {
    let (answer, answered) = oneshot::channel();
    let asked = core.tunnel_questions.try_send((peer, answer)).is_ok();
    match timeout(core.timing.peer_connect, answered).await {
        Ok(Ok(echo)) => Ok(echo),
        Err(_) if asked => Err(EchoError::Silent("no answer".to_owned())),
        _ => Err(EchoError::Off("the IP tunnel does not run")),
    }
}

/// How long an answer takes: the exit says that it does not dial there, which every release does at once.
async fn exchange<S: Carrier>(carrier: &mut S, header: &[u8]) -> Result<Duration, EchoError> {
    let asked_at = Instant::now();
    match ask(carrier, header).await?.0 {
        Err(StreamRefusal::ForbiddenDestination) => Ok(asked_at.elapsed()),
        Err(StreamRefusal::UnknownService) => Err(EchoError::TooOld),
        answered => Err(EchoError::Silent(format!("an answer that does not fit: {answered:?}"))),
    }
}

/// The reply of the exit, and what came behind it.
async fn ask<S: Carrier>(carrier: &mut S, header: &[u8]) -> Result<(StreamReply, Vec<u8>), EchoError> {
    let answer = async {
        exit::send(carrier, header).await?;
        let mut arrived = Vec::new();
        while arrived.len() < REPLY_BYTES {
            if exit::receive(carrier, &mut arrived).await? == Received::Closed {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
        }
        let reply = arrived.first_chunk::<REPLY_BYTES>().copied().unwrap_or_default();
        arrived.drain(..REPLY_BYTES);
        Ok((decode_reply(reply).map_err(io::Error::other)?, arrived))
    };
    answer.await.map_err(|e: io::Error| EchoError::Silent(e.to_string()))
}
