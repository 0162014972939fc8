//! Connects the protocols of version 0.2.0 and earlier, which `arctic-compat` runs, to the engine.

use super::{Protocols, UdpHealth};
use crate::{
    addresses,
    host::has_aes,
    lifecycle::Phase,
    session::{Batch, KcpStream, OtherProtocols, Sessions},
    stats::Refusal,
};
use arctic_compat::{Bound, DataPlane, OpenError, Packet, Refused, Released, Setup, Stream};
use arctic_core::model::{Endpoint, InterfaceId, LocalPort, PeerId, Way};
use arctic_host::env::{BoxFuture, BoxStream, EngineSetup};
use arctic_transport::{datagrams::Received, iptun::packet::Header};
use std::{fmt, io, sync::Arc, time::Duration};

/// A peer of version 0.2.0 or earlier counts as silent once it has not responded for this long plus three RTTs.
const OVERDUE: Duration = Duration::from_millis(500);

pub(crate) async fn bind(config: &EngineSetup, predecessors: Vec<BoxStream>, limit: Duration) -> io::Result<Bound> {
    Released::bind(config, arctic_compat::greet(predecessors, limit).await)
}

impl Protocols {
    pub fn start_released(self: &Arc<Self>, bound: Bound, config: &EngineSetup, seed: [u8; 32]) {
        let Sessions { forwarding, lifecycle, budget, instance, other_protocols, .. } = &*self.sessions;
        let (forwarding, data_plane, budget) = (forwarding.clone(), self.sessions.clone(), budget.clone());
        let setup = Setup { forwarding, data_plane, budget, instance: *instance, aes: has_aes(), seed };
        let released = self.released.get_or_init(|| Arc::new(bound.start(config, setup)));
        other_protocols.get_or_init(|| Arc::downgrade(released) as _);
        let (retiring, phases) = (released.clone(), lifecycle.clone());
        lifecycle.spawn_service(async move {
            phases.reached(Phase::is_retired).await;
            retiring.retire().await;
        });
        let (closing, phases) = (released.clone(), lifecycle.clone());
        lifecycle.spawn_session(async move {
            phases.reached(Phase::has_closed_sessions).await;
            closing.close().await;
        });
    }
}

pub(super) async fn open(
    released: &Released,
    peer: PeerId,
    limit: Duration,
) -> Result<KcpStream, (Refusal, &'static str)> {
    released.open(peer, limit).await.map(KcpStream::released).map_err(|e| match e {
        OpenError::Unreachable => (Refusal::TargetUnreachable, e.detail()),
        OpenError::Busy => (Refusal::Busy, e.detail()),
    })
}

pub(super) fn health(released: &Released, peer: PeerId) -> Option<UdpHealth> {
    released.health(peer).map(|udp| UdpHealth {
        round_trip: udp.round_trip,
        is_silent: !udp.is_blocked && udp.unanswered > OVERDUE + 3 * udp.round_trip,
        is_blocked: udp.is_blocked,
        bypasses_relay: udp.bypasses_relay,
        lacks_tcp: false,
        is_bonded: udp.is_bonded && (udp.is_blocked || udp.unanswered <= OVERDUE + 3 * udp.round_trip),
        is_limited_by_processor: false,
        acknowledged_bytes: udp.acknowledged_bytes,
        received_bytes: udp.received_bytes,
    })
}

impl OtherProtocols for Released {
    fn receive(&self, way: Way, ecn: u8, datagram: &[u8]) {
        Released::receive(self, way, ecn, datagram);
    }

    fn accept_successor(&self, stream: BoxStream) {
        self.take_from_next(stream);
    }
}

impl DataPlane for Sessions {
    fn send(
        &self,
        uplink: Option<InterfaceId>,
        way: Way,
        datagrams: &[u8],
        size: usize,
        may_fragment: bool,
    ) -> io::Result<()> {
        let socket = self.sockets.get(LocalPort::Main).ok_or(io::ErrorKind::NotConnected)?;
        socket.with_options(Some(may_fragment), None, |socket| socket.try_send_by(uplink, way, datagrams, size))
    }

    fn accept(&self, stream: Stream, peer: PeerId) {
        self.callees.get().inspect(|callees| (callees.accept)(KcpStream::released(stream), peer));
    }

    fn deliver(&self, packets: Vec<Packet>) {
        for of_peer in packets.chunk_by(|a, b| a.peer == b.peer) {
            let mut batch = Batch::default();
            for Packet { bytes, is_repaired, .. } in of_peer {
                batch.push(Received { header: Header::parse(bytes).ok(), is_repaired: *is_repaired }, bytes);
            }
            self.callees.get().inspect(|callees| (callees.deliver)(of_peer[0].peer, &mut batch));
        }
    }

    fn refuse(&self, refused: Refused, detail: fmt::Arguments<'_>) {
        let refusal = match refused {
            Refused::Handshake => Refusal::Handshake,
            Refused::Busy => Refusal::Busy,
            Refused::Protocol => Refusal::Protocol,
            Refused::Tunnel(reason) => Refusal::Tunnel(reason),
        };
        self.counters.refuse(refusal, detail);
    }

    fn resolve(&self, endpoints: Vec<Endpoint>) -> BoxFuture<'static, Vec<addresses::Found>> {
        let egress = self.egress.clone();
        Box::pin(async move { addresses::resolve_by(&endpoints, &egress).await })
    }
}
