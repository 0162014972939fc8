//! Gives the rest of the engine streams and IP packets to a peer, and tells it the state of the session that carries them.

use super::{Driver, KcpStream, Sessions};
use crate::{TunnelRefusal, stats::Refusal};
use arctic_core::model::{Mono, Path, PeerId, TrafficClass};
use arctic_host::env::{Echo, EchoError, TunnelLoss, TunnelMtu, Upkeep};
use arctic_transport::{
    datagrams::{DatagramCounts, DatagramError},
    iptun::{INNER_MTU, packet::Header},
    multiplexer::Multiplexer,
    packet::PacketCounts,
};
use std::{
    collections::{BTreeMap, BTreeSet},
    net::SocketAddr,
    sync::Arc,
    time::Duration,
};
use tokio::time::timeout;

/// How long UDP to a peer must have been silent before the services with that peer report it.
const REPORTED_AFTER: Duration = Duration::from_secs(10);
const NO_SESSION: &str = "no kcp session: the peer does not respond over UDP, or does not trust this agent";
const SESSION_FULL: &str = "the kcp session with the peer has reached its limit of open flows";

/// What a peer's session knows about UDP to that peer.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct UdpHealth {
    /// The session's minimum RTT.
    pub round_trip: Duration,
    /// Whether the peer responds on no path at all.
    pub is_silent: bool,
    /// Whether the session runs inside TCP, because UDP does not get through.
    pub is_blocked: bool,
    /// Whether the session's datagrams go straight to a peer that TCP reaches only via a relay.
    pub bypasses_relay: bool,
    /// Whether no TCP connection reaches the peer.
    pub lacks_tcp: bool,
    /// Whether either peer has named uplinks. Only the session can bond them, so `auto` then chooses `kcp`.
    pub is_bonded: bool,
    /// Whether this host's processor limits the session, which has neither loss nor a call.
    pub is_limited_by_processor: bool,
    /// The bytes of stream data that the peer has acknowledged.
    pub acknowledged_bytes: u64,
    /// The bytes of stream data that have arrived from the peer.
    pub received_bytes: u64,
}

/// What the scheduler needs to know about an IP packet.
pub(crate) struct Treatment {
    pub flow: u64,
    pub avoids_metered: bool,
    pub class: TrafficClass,
}

/// The peers for which IP packets have been queued since the last [`Sessions::flush`].
#[derive(Default)]
pub(crate) struct Unflushed(smallvec::SmallVec<Arc<Driver>, 2>);

impl Sessions {
    // ---- streams

    /// Opens a stream to a peer, and waits at most `limit` for a session.
    pub(crate) async fn open_stream(
        self: &Arc<Self>,
        peer: PeerId,
        limit: Duration,
    ) -> Result<KcpStream, (Refusal, &'static str)> {
        let unreachable = (Refusal::TargetUnreachable, NO_SESSION);
        let driver = self.driver(peer).ok_or(unreachable)?;
        timeout(limit, driver.open()).await.map_err(|_| unreachable)?.ok_or((Refusal::Busy, SESSION_FULL))
    }

    /// Opens a stream like [`Self::open_stream`], for a probe or a request to the peer's API.
    pub(crate) async fn open_for_probe(
        self: &Arc<Self>,
        peer: PeerId,
        limit: Duration,
    ) -> Result<KcpStream, EchoError> {
        self.open_stream(peer, limit).await.map_err(|(_, detail)| EchoError::Silent(detail.to_owned()))
    }

    /// Returns the state of UDP to a peer, or `None` if no session with that peer has found a path.
    pub(crate) fn health(self: &Arc<Self>, peer: PeerId) -> Option<UdpHealth> {
        let driver = self.driver(peer)?;
        let report = driver.report()?;
        let (best, is_silent) = (report.paths.first()?, report.silent_for.is_some());
        let (acknowledged_bytes, received_bytes) = driver.with_session(|s| (s.acknowledged_bytes, s.received_bytes))?;
        Some(UdpHealth {
            round_trip: best.min_round_trip,
            is_silent,
            is_blocked: !is_silent && report.udp_silent_for.is_some(),
            bypasses_relay: best.path.remote().is_some() && self.detours.datagram_relay(peer).is_some(),
            lacks_tcp: self.detours.lacks_tcp(peer),
            is_bonded: report.is_bonded,
            is_limited_by_processor: driver.is_limited_by_processor() && !self.keeps_queue_short(peer),
            acknowledged_bytes,
            received_bytes,
        })
    }

    /// Returns whether either end has named uplinks, according to the session with the peer, which may still be connecting.
    pub(crate) fn is_bonded(&self, peer: PeerId) -> bool {
        self.report(peer).is_some_and(|report| report.is_bonded)
    }

    pub(crate) fn opens_on_demand(&self, peer: PeerId) -> bool {
        self.detours.upkeep(peer) == Upkeep::OnDemand
    }

    pub(crate) fn keeps_queue_short(self: &Arc<Self>, peer: PeerId) -> bool {
        self.driver(peer).and_then(|driver| driver.with_session(|session| session.keeps_queue_short())) == Some(true)
    }

    pub(crate) fn is_trying_ports(self: &Arc<Self>, peer: PeerId) -> bool {
        self.driver(peer).is_some_and(|driver| driver.is_trying_ports())
    }

    pub(crate) fn gives_way(&self, peer: PeerId) -> bool {
        self.report(peer).is_some_and(|report| report.giving_way.is_some())
    }

    /// Returns how long the peer has been silent over UDP. The result is zero if the peer responds, or if no session is needed.
    pub(crate) fn unanswered(&self, peer: PeerId) -> Duration {
        self.report(peer).and_then(|report| report.udp_silent_for).unwrap_or_default()
    }

    pub(crate) fn packet_counts(self: &Arc<Self>, peer: PeerId) -> Option<PacketCounts> {
        self.driver(peer)?.with_session(|session| session.packet_counts())
    }

    /// Returns the address to which the datagrams for a peer go, which may be a relay's, and the path MTU.
    pub(crate) fn path(&self, peer: PeerId) -> Option<(SocketAddr, u32)> {
        let best = |peer| self.report(peer)?.paths.first().copied();
        let own = best(peer)?;
        let first_hop = if let Path::Relayed { relay } = own.path { best(relay)? } else { own };
        let remote = first_hop.path.remote()?;
        let ip_and_udp_bytes = if remote.is_ipv4() { 28 } else { 48 };
        Some((remote, u32::try_from(own.mtu).ok()? + ip_and_udp_bytes))
    }

    // ---- IP packets

    /// Returns the largest IP packet size that fits the path to a peer, or `None` if `bytes` fits or that size is not known yet.
    pub(crate) fn exceeded_mtu(self: &Arc<Self>, peer: PeerId, bytes: usize) -> Option<u16> {
        let mtu = self.driver(peer)?.with_session(|session| session.datagram_mtu())?;
        (mtu.is_settled && bytes > mtu.inner.into()).then_some(mtu.inner)
    }

    /// Returns whether a session with the peer is established. It takes any packet that fits the TUN device.
    pub(crate) fn is_established(self: &Arc<Self>, peer: PeerId) -> bool {
        self.driver(peer).and_then(|driver| driver.with_session(|_| ())).is_some()
    }

    pub(crate) fn queue_packet(
        self: &Arc<Self>,
        unflushed: &mut Unflushed,
        now: Mono,
        peer: PeerId,
        packet: &[u8],
        header: &Header,
        Treatment { flow, avoids_metered, class }: Treatment,
    ) -> Result<(), TunnelRefusal> {
        let at = unflushed.0.iter().position(|driver| driver.id == peer).unwrap_or(unflushed.0.len());
        if at == unflushed.0.len() {
            unflushed.0.push(self.driver(peer).ok_or(TunnelRefusal::Unreachable)?);
        }
        unflushed.0[at]
            .with_peer(|peer| peer.send_classified(now, packet, Some(header), flow, avoids_metered, class))
            .map_err(|e| match e {
                DatagramError::Metered => TunnelRefusal::Metered,
                DatagramError::QueueFull => TunnelRefusal::Unreachable,
            })
    }

    /// Sends the queued packets. For one peer this task sends them; for several it wakes their tasks, so that they run in
    /// parallel.
    pub(crate) fn flush(self: &Arc<Self>, unflushed: &mut Unflushed) {
        match unflushed.0.as_slice() {
            [only] => only.pass(self),
            several => several.iter().for_each(|driver| driver.wake()),
        }
        unflushed.0.clear();
    }

    pub(crate) fn take_datagram_counts(self: &Arc<Self>, peer: PeerId) -> Option<DatagramCounts> {
        self.driver(peer)?.with_session(Multiplexer::take_datagram_counts)
    }

    /// Returns the peers that have been silent over UDP for `REPORTED_AFTER`, each with its first address. The second value lists
    /// those among them that still respond inside TCP.
    pub(crate) fn silent(&self) -> (BTreeMap<PeerId, SocketAddr>, BTreeSet<PeerId>) {
        let (mut silent, mut over_tcp) = (BTreeMap::new(), BTreeSet::new());
        for driver in self.drivers() {
            if let Some(report) = driver.report().filter(|report| report.udp_silent_for >= Some(REPORTED_AFTER))
                && let Some(address) = driver.first_address()
            {
                silent.insert(driver.id, address);
                over_tcp.extend(report.preferred().map(|_| driver.id));
            }
        }
        (silent, over_tcp)
    }

    /// Measures the IP tunnel's RTT to a peer with one probe. Like an IP packet, the probe is not retransmitted if it is lost.
    pub(crate) async fn echo_tunnel(self: &Arc<Self>, peer: PeerId, limit: Duration) -> Result<Echo, EchoError> {
        let answered = async { self.driver(peer)?.echo().await.await.ok() };
        let silent = |why: &str| EchoError::Silent(why.to_owned());
        let round_trip = timeout(limit, answered).await.ok().flatten().ok_or_else(|| silent("no response"))?;
        let without_udp = match self.forwarding.borrow().inline.peers.contains_key(&peer) {
            true => "no response over UDP, so inline traffic takes the wire",
            false => "no response over UDP, so datagrams go over TCP",
        };
        let (at, _) = self.path(peer).ok_or_else(|| silent(without_udp))?;
        let mtu = self.exceeded_mtu(peer, INNER_MTU.into()).unwrap_or(INNER_MTU);
        Ok(Echo { round_trip, at: Some(at), mtu: Some(mtu.into()), sent: 1, lost: 0 })
    }

    pub(crate) async fn tunnel_mtu(self: &Arc<Self>, peer: PeerId) -> Option<TunnelMtu> {
        self.driver(peer)?.measure_mtu(&self.platform, self.sockets.mark).await
    }

    pub(crate) async fn tunnel_loss(self: &Arc<Self>, peer: PeerId) -> Option<TunnelLoss> {
        self.driver(peer)?.measure_loss().await
    }
}
