//! Probes a peer, or opens a stream to its API, with the sockets, ports, handshakes and sessions that services use.

use crate::{
    call::Called,
    session::Sessions,
    snapshots::Snapshots,
    stream::{self, Carrier, Received},
    tcp::{Pools, TlsStream},
};
use arctic_core::{
    model::{PeerId, ServiceId, Transport, lock},
    routing::{Forwarding, PeerPath},
    wire::stream::{REPLY_BYTES, StreamHeader, StreamRefusal, StreamReply, decode_reply},
};
use arctic_host::env::{BoxStream, Echo, EchoError, TunnelState};
use arctic_linux::sockets;
use arctic_transport::packet::PacketCounts;
use std::{
    collections::BTreeMap,
    io,
    sync::{Arc, Mutex},
    time::Duration,
};
use tokio::{net::TcpStream, sync::watch, time::Instant};

/// A kcp probe that begins this soon after the last one belongs to the same series.
const SERIES_GAP_MAX: Duration = Duration::from_secs(1);
const TUNNEL_OFF: &str = "the license does not include the IP tunnel, or this agent has an identity conflict";

pub(crate) struct Prober {
    pub forwarding: Snapshots,
    pub pools: Arc<Pools>,
    pub sessions: Arc<Sessions>,
    pub tunnel: watch::Receiver<TunnelState>,
    /// How long a probe or an API request waits for a kcp session or the IP tunnel to reach the peer.
    pub connect_timeout: Duration,
    /// When the last kcp probe of each peer ended, and the session's counts of sent and lost packets at that time. A loss is
    /// often detected only after its probe has ended, so the next probe of the series reports it.
    pub counted: Mutex<BTreeMap<PeerId, (Instant, PacketCounts)>>,
}

impl Prober {
    /// Measures the RTT to a peer over a transport, or over the IP tunnel if no transport is given. `auto` is probed over `kcp`.
    pub(crate) async fn echo(&self, peer: PeerId, by: Option<Transport>) -> Result<Echo, EchoError> {
        let forwarding = self.forwarding.borrow().clone();
        let path = path_to(&forwarding, peer)?;
        let header = StreamHeader::echo(ServiceId::from_bytes([0; 16])).encode();
        match by {
            Some(Transport::Tcp) => self.echo_tcp(peer, path, &header).await,
            Some(Transport::Kcp | Transport::Auto) => self.echo_kcp(peer, &header).await,
            None if !forwarding.ip_tunnel => Err(EchoError::Off(TUNNEL_OFF)),
            None if !matches!(*self.tunnel.borrow(), TunnelState::Ready { .. }) => {
                Err(EchoError::Off("the IP tunnel is not running"))
            }
            None => self.sessions.echo_tunnel(peer, self.connect_timeout).await,
        }
    }

    /// Probes a peer like [`Self::echo`], for an operator who wants to know which protocols get through. So a response
    /// does not count for kcp if it came inside TCP because UDP is blocked.
    pub(crate) async fn ping(&self, peer: PeerId, by: Option<Transport>) -> Result<Echo, EchoError> {
        let echo = self.echo(peer, by).await?;
        if by.is_some_and(|by| by != Transport::Tcp) && self.sessions.health(peer).is_some_and(|udp| udp.is_blocked) {
            return Err(EchoError::Silent("UDP is blocked, so kcp's datagrams travel over TCP".to_owned()));
        }
        Ok(echo)
    }

    /// Opens a stream to a peer's API over the given transport. `auto` always uses `kcp` here.
    pub(crate) async fn open_api_stream(&self, peer: PeerId, by: Transport) -> Result<BoxStream, EchoError> {
        let forwarding = self.forwarding.borrow().clone();
        let path = path_to(&forwarding, peer)?;
        match by {
            Transport::Tcp => {
                let carrier = self.connect_tcp(peer, path).await?;
                let tcp = carrier.tcp().clone();
                lead_to_api(carrier, Some(tcp)).await
            }
            Transport::Kcp | Transport::Auto => {
                lead_to_api(self.sessions.open_for_probe(peer, self.connect_timeout).await?, None).await
            }
        }
    }

    async fn connect_tcp(&self, peer: PeerId, path: &PeerPath) -> Result<TlsStream, EchoError> {
        if !self.sessions.platform.has_tcp_proxy() {
            return Err(EchoError::Off("a simulated host has no `tcp` transport"));
        }
        let target = self
            .pools
            .for_probe(peer, path)
            .ok_or_else(|| EchoError::Silent("cannot create a TLS configuration for the peer".to_owned()))?;
        target.dial_for_flow().await.map_err(|e| EchoError::Silent(e.to_string()))
    }

    async fn echo_tcp(&self, peer: PeerId, path: &PeerPath, header: &[u8]) -> Result<Echo, EchoError> {
        let mut carrier = self.connect_tcp(peer, path).await?;
        let round_trip = exchange(&mut carrier, header).await?;
        let (sent, repeated) = sockets::segments(carrier.tcp()).unwrap_or_default();
        let mtu = sockets::path_mtu(carrier.tcp()).ok();
        let at = carrier.tcp().peer_addr().ok();
        Ok(Echo { round_trip, at, mtu, sent, lost: repeated })
    }

    async fn echo_kcp(&self, peer: PeerId, header: &[u8]) -> Result<Echo, EchoError> {
        let mut stream = self.sessions.open_for_probe(peer, self.connect_timeout).await?;
        let counts = || self.sessions.packet_counts(peer).unwrap_or_default();
        let before = {
            let mut counted = lock(&self.counted);
            counted.retain(|_, (at, _)| at.elapsed() < SERIES_GAP_MAX);
            counted.remove(&peer).map(|(_, counts)| counts)
        };
        let before = before.unwrap_or_else(counts);
        let round_trip = exchange(&mut stream, header).await?;
        let after = counts();
        lock(&self.counted).insert(peer, (Instant::now(), after));
        let [sent, lost] = [(after.settled, before.settled), (after.lost, before.lost)]
            .map(|(after, before)| u32::try_from(after.saturating_sub(before)).unwrap_or(u32::MAX));
        let (at, mtu) = self.sessions.path(peer).unzip();
        Ok(Echo { round_trip, at, mtu, sent, lost })
    }
}

fn path_to(forwarding: &Forwarding, peer: PeerId) -> Result<&PeerPath, EchoError> {
    forwarding.peers.get(&peer).ok_or_else(|| EchoError::Silent("this agent does not trust the peer".to_owned()))
}

async fn lead_to_api<S: Carrier>(mut carrier: S, tcp: Option<Arc<TcpStream>>) -> Result<BoxStream, EchoError> {
    let (reply, arrived) = ask(&mut carrier, &StreamHeader::call().encode()).await?;
    reply.map_err(|refusal| EchoError::Silent(format!("the peer refused the stream: {}", refusal.label())))?;
    Ok(Box::new(Called::new(carrier, tcp, arrived)))
}

/// Measures how long the peer takes to reply to a probe. A probe is a stream header with a destination that the peer is
/// expected to refuse.
async fn exchange<S: Carrier>(carrier: &mut S, header: &[u8]) -> Result<Duration, EchoError> {
    let asked_at = Instant::now();
    let (reply, _) = ask(carrier, header).await?;
    match reply {
        Err(StreamRefusal::ForbiddenDestination) => Ok(asked_at.elapsed()),
        answered => Err(EchoError::Silent(format!("unexpected response to the probe: {answered:?}"))),
    }
}

/// Sends a stream header, and returns the peer's reply and any bytes that followed it.
async fn ask<S: Carrier>(carrier: &mut S, header: &[u8]) -> Result<(StreamReply, Vec<u8>), EchoError> {
    let answer = async {
        stream::send(carrier, header).await?;
        let mut arrived = Vec::new();
        while arrived.len() < REPLY_BYTES {
            if stream::receive(carrier, &mut arrived).await? == Received::Closed {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
        }
        let reply = arrived.first_chunk::<REPLY_BYTES>().copied().unwrap_or_default();
        arrived.drain(..REPLY_BYTES);
        Ok((decode_reply(reply).map_err(io::Error::other)?, arrived))
    };
    answer.await.map_err(|e: io::Error| EchoError::Silent(e.to_string()))
}
