//! Moves packets between the wire and the sessions, through the bandwidth limits.

use super::{
    Running,
    connections::Route,
    flows::{Flows, Placed, Seen, Sighting, TcpWay},
    segments::Deferred,
};
use crate::{
    output::{Output, with_output},
    proxy::Source,
    recycled::{FRAMES, Recycled},
    session::{Batch, Treatment},
    shaper::{FlowId, RateLimiter},
    stats::Refusal,
    tunnel::treatment_of,
};
use arctic_core::{
    model::{CollectMap, PeerId, ServiceId, TrafficClass, lock},
    routing::{Forwarding, InlineHost},
    wire::{
        inline::{CAPTURE_PROBE, Echo, Flow, Notice, Report, Tag, UdpLimit, Verdict},
        ip::{TCP, TcpEnds, UDP},
    },
};
use arctic_transport::{
    datagrams::Received,
    inline::nat::translate,
    iptun::{
        TunnelRefusal,
        offload::{GsoSegments, vouch_for_checksums},
        packet::{End, Header, Role},
    },
};
use std::{
    cell::RefCell,
    collections::{BTreeMap, BTreeSet},
    convert::Infallible,
    future::poll_fn,
    iter,
    net::{IpAddr, SocketAddr},
    sync::{Arc, atomic::Ordering::Relaxed},
    task::{Context, Poll},
};
use tokio::{sync::mpsc, task::yield_now};

/// The number of frames or packets that are handled before they are sent. The last GSO frame may exceed it.
const BATCH_PACKETS: usize = 64;
/// The largest datagram of a session, which holds a packet and its tag.
const DATAGRAM_MAX_BYTES: usize = 65_535;
const UDP_HEADER_BYTES: usize = 8;

const TCP_FLAGS_OFFSET: usize = 13;

thread_local! {
    /// The packet that this thread is cutting from a frame, with room for its tag.
    static PACKET: RefCell<Vec<u8>> = RefCell::new(vec![0; DATAGRAM_MAX_BYTES + 1]);
}

pub(super) struct Packets {
    forwarding: Arc<Forwarding>,
    /// This host's addresses, which the last bursts still need after it has ceased to be an inline server.
    own: InlineHost,
    owners: BTreeMap<IpAddr, PeerId>,
    /// The remote addresses that their peers have proven.
    credible: BTreeSet<IpAddr>,
    flows: Flows,
    /// The channel by which the rate limiters return queued packets once they may pass.
    admit: mpsc::UnboundedSender<QueuedPacket>,
}

/// What is known about a frame that leaves this host.
#[derive(Debug, Clone, Copy)]
pub(super) struct Leaving {
    /// The route of its TCP connection, if that is followed.
    pub route: Option<Route>,
    pub tag: Tag,
    pub way: Option<TcpWay>,
}

impl Default for Leaving {
    fn default() -> Self {
        Self { route: None, tag: Tag::Plain, way: None }
    }
}

/// A packet between this host and a peer. It has this host's offered address, and is followed by a byte for its tag.
struct Packet<'a> {
    bytes: &'a mut [u8],
    header: Header,
    peer: PeerId,
    is_leaving: bool,
    /// This host's address on its interface.
    local: IpAddr,
}

/// A packet that waits for a bandwidth limit.
pub(super) struct HeldPacket {
    bytes: Vec<u8>,
    header: Header,
    peer: PeerId,
    is_leaving: bool,
    local: IpAddr,
}

pub(super) type QueuedPacket = (HeldPacket, Placed);

/// Cuts a frame into packets, and gives each to `work` as the start of a buffer. Returns their number, unless the frame is malformed.
pub(super) fn with_packets_of(frame: &mut [u8], mut work: impl FnMut(&mut [u8], usize)) -> Option<usize> {
    let mut packets = GsoSegments::of(frame).ok()?;
    PACKET.with_borrow_mut(|buffer| {
        let mut count = 0;
        while let Some(length) = packets.next_into(buffer) {
            work(buffer, length);
            count += 1;
        }
        Some(count)
    })
}

impl Packet<'_> {
    fn hold(&self) -> HeldPacket {
        let Self { header, peer, is_leaving, local, .. } = *self;
        HeldPacket { bytes: self.bytes.to_vec(), header, peer, is_leaving, local }
    }

    fn seen(&self, way: Option<TcpWay>) -> Seen {
        let Header { source, dest, protocol, len, .. } = self.header;
        let (from, to) = match self.header.role(&self.bytes[..len]) {
            Ok(Some(Role::Data { from, to })) => (from, to),
            _ => (0, 0),
        };
        let (source, dest) = (SocketAddr::new(source, from), SocketAddr::new(dest, to));
        let (local, remote) = if self.is_leaving { (source, dest) } else { (dest, source) };
        let flags = way.and(self.bytes.get(self.header.transport + TCP_FLAGS_OFFSET)).copied().unwrap_or(0);
        Seen {
            key: Flow { protocol, local, remote },
            peer: self.peer,
            is_leaving: self.is_leaving,
            bytes: len,
            flags,
            way,
        }
    }
}

impl HeldPacket {
    fn packet(&mut self) -> Packet<'_> {
        let Self { header, peer, is_leaving, local, .. } = *self;
        Packet { bytes: &mut self.bytes, header, peer, is_leaving, local }
    }
}

impl Packets {
    pub(crate) fn new(admit: mpsc::UnboundedSender<QueuedPacket>) -> Self {
        let (forwarding, own, owners, credible, flows) = Default::default();
        Self { forwarding, own, owners, credible, flows, admit }
    }

    pub(crate) fn follow(&mut self, forwarding: Arc<Forwarding>, own: &InlineHost, credible: BTreeSet<IpAddr>) {
        self.credible = credible;
        if !Arc::ptr_eq(&self.forwarding, &forwarding) {
            let peers = forwarding.inline.peers.iter();
            self.owners =
                peers.flat_map(|(id, peer)| peer.addresses.iter().map(|address| (*address, *id))).collect_map();
            self.own.clone_from(own);
            self.forwarding = forwarding;
        }
    }

    /// Returns the peer of a captured packet, and the address under which that peer knows its sender.
    pub(super) fn route_leaving(&self, source: IpAddr, dest: IpAddr) -> Option<(PeerId, IpAddr)> {
        let peer = *self.owners.get(&dest)?;
        let own = self.own.with_local(source)?;
        Some((peer, own.offered))
    }

    /// Returns whether a peer has proven an address, and may therefore send from it.
    pub(super) fn is_credible(&self, peer: PeerId, source: IpAddr) -> bool {
        self.owners.get(&source) == Some(&peer) && self.credible.contains(&source)
    }

    /// Returns whether a direct route leaves a flow on the wire. The flow has the offered addresses.
    pub(super) fn is_direct(&self, peer: PeerId, flow: Flow) -> bool {
        self.forwarding.inline.peers.get(&peer).is_some_and(|peer| peer.is_direct(flow))
    }

    /// Returns the service that carries this server's own flows to a peer. It has the limit of the whole server.
    pub(super) fn outgoing(&self, peer: PeerId) -> Option<ServiceId> {
        self.forwarding.inline.peers.get(&peer).map(|peer| peer.outgoing)
    }

    /// Returns the limiters that a packet must pass: that of its service, and that of this server if it leaves.
    fn limiters_of(&self, source: &Source, packet: &Packet<'_>, placed: Placed) -> Vec<Arc<RateLimiter>> {
        // Only the source peer of a service shapes its packets.
        let is_limited = |id: &ServiceId| {
            self.forwarding.services.get(id).is_some_and(|known| known.source == source.local && known.limit_mbps > 0)
        };
        let of_server = self.outgoing(packet.peer).filter(|_| packet.is_leaving);

        let mut limiters = vec![];
        if of_server != Some(placed.service) && is_limited(&placed.service) {
            let of_service = source.shaper.limiters(placed.service);
            limiters.push(if placed.to_target { of_service.to_target } else { of_service.to_source });
        }
        limiters.extend(of_server.filter(is_limited).map(|_| source.shaper.limiters_of_server().to_target));
        limiters
    }

    /// Returns the address on the interface that stands for an offered one.
    pub(super) fn local_address(&self, offered: IpAddr) -> Result<IpAddr, TunnelRefusal> {
        self.own.with_offered(offered).map(|own| own.local).ok_or(TunnelRefusal::ForbiddenDestination)
    }

    /// Counts traffic in its flow. Returns `None` if its peer is no inline server any more, as while a last burst drains.
    pub(super) fn count(&mut self, source: &Source, seen: &Seen) -> Option<Placed> {
        let peer = self.forwarding.inline.peers.get(&seen.peer)?;
        Some(self.flows.count(&source.counters, &Sighting { seen, local_id: source.local, peer }))
    }

    /// Returns the place of a connection's leaving segments. One that is not listed counts as begun by this host.
    pub(super) fn placement(&self, route: &Route) -> Option<Placed> {
        let TcpEnds { local, remote } = route.offered_ends();
        let unlisted =
            || Some(Placed { service: self.forwarding.inline.peers.get(&route.peer)?.outgoing, to_target: true });
        self.flows.placement(&Flow { protocol: TCP, local, remote }).or_else(unlisted)
    }
}

impl Running {
    /// Reads the wire, and sends the packets that the bandwidth limits release.
    pub(super) async fn carry(self: &Arc<Self>, mut admitted: mpsc::UnboundedReceiver<QueuedPacket>) -> Infallible {
        let mut frame = FRAMES.take();
        loop {
            tokio::select! {
                biased;
                Some(first) = admitted.recv() => self.with_output(|out| {
                    let waiting = iter::once(first).chain(iter::from_fn(|| admitted.try_recv().ok()));
                    let forwarding = self.source.forwarding.borrow().clone();
                    for (mut held, placed) in waiting.take(BATCH_PACKETS) {
                        self.hand_on(out, &forwarding, held.packet(), Some(placed));
                    }
                }),
                () = poll_fn(|cx| self.poll_batch(cx, &mut frame)) => {}
            }
            yield_now().await;
        }
    }

    /// Handles the captured packets. It is ready if it has handled a whole batch, so that there may be more.
    fn poll_batch(self: &Arc<Self>, cx: &mut Context<'_>, buffer: &mut Recycled) -> Poll<()> {
        self.with_output(|out| {
            let mut deferred = vec![];
            let mut count = 0;
            while count < BATCH_PACKETS
                && let Poll::Ready(length) = self.wire.poll_read(cx, buffer.as_mut())
            {
                count += self.handle_frame(out, buffer, length, &mut deferred).unwrap_or(0).max(1);
            }
            self.send_deferred(out, &mut deferred);
            if count < BATCH_PACKETS { Poll::Pending } else { Poll::Ready(()) }
        })
    }

    /// Handles the captured frame at the start of a buffer. Returns the number of its packets, if it has been sent as such.
    fn handle_frame(
        self: &Arc<Self>,
        out: &mut Output<'_>,
        buffer: &mut Recycled,
        length: usize,
        deferred: &mut Vec<Deferred>,
    ) -> Option<usize> {
        if !self.admit_leaving(out, &mut buffer.as_mut()[..length]) {
            return None;
        }

        // A burst probably takes this frame, and then keeps its buffer.
        if buffer.is_worth_sharing(length) && !lock(&self.connections.busy).is_empty() {
            let frame = std::mem::replace(buffer, FRAMES.take()).share(length);
            let leaving = self.follow_leaving(out, &frame, Some(&frame), deferred)?;
            return Some(self.send_frame(out, &mut frame.to_vec(), leaving));
        }

        let frame = &mut buffer.as_mut()[..length];
        let leaving = self.follow_leaving(out, frame, None, deferred)?;
        Some(self.send_frame(out, frame, leaving))
    }

    /// Runs `work`, and then writes and sends the packets that it has let pass.
    pub(super) fn with_output<T>(&self, work: impl FnOnce(&mut Output<'_>) -> T) -> T {
        with_output(self.sessions(), self.wire.joins_datagrams(), |out| {
            let result = work(out);
            vouch_for_checksums(out.gro_batch);
            out.gro_batch.drain(|frame| {
                if let Err(e) = self.wire.write(frame, &[]) {
                    tracing::debug!("cannot make a frame of {} bytes arrive on its interface: {e}", frame.len());
                }
            });
            result
        })
    }

    /// Sends the packets of a frame, and returns their number.
    pub(super) fn send_frame(&self, out: &mut Output<'_>, frame: &mut [u8], leaving: Leaving) -> usize {
        with_packets_of(frame, |buffer, length| self.send_packet(out, buffer, length, leaving)).unwrap_or_else(|| {
            self.refuse(TunnelRefusal::Malformed);
            0
        })
    }

    /// Returns whether a captured packet is one of this agent's capture probes.
    pub(super) fn take_capture_probe(&self, packet: &[u8], header: &Header) -> bool {
        let payload = packet.get(header.transport + UDP_HEADER_BYTES..header.len);
        let is_one = header.protocol == UDP && payload == Some(&CAPTURE_PROBE);
        if is_one {
            let peer = lock(&self.packets).owners.get(&header.dest).copied();
            peer.into_iter().for_each(|peer| self.handle_capture_probe(peer, header.dest));
        }
        is_one
    }

    /// Sends the packet in the first `length` bytes of `buffer`.
    fn send_packet(&self, out: &mut Output<'_>, buffer: &mut [u8], length: usize, leaving: Leaving) {
        let mut header = match Header::parse(&buffer[..length]) {
            Ok(header) if header.len < DATAGRAM_MAX_BYTES => header,
            Ok(_) => return self.refuse(TunnelRefusal::TooBig),
            Err(reason) => return self.refuse(reason),
        };

        // The kernel may still capture a few packets for an address that has just been withdrawn.
        let routed = lock(&self.packets).route_leaving(header.source, header.dest);
        let Some((peer, offered)) = leaving.route.map(|route| (route.peer, route.offered)).or(routed) else { return };
        let local = header.source;
        translate(&mut buffer[..header.len], &mut header, End::Source, offered);
        buffer[header.len] = leaving.tag.encode();
        self.pass(
            out,
            Packet { bytes: &mut buffer[..=header.len], header, peer, is_leaving: true, local },
            leaving.way,
        );
    }

    pub(super) fn deliver(self: &Arc<Self>, peer: PeerId, batch: &mut Batch<Received>) {
        self.with_output(|out| {
            batch.retain(|received, bytes| {
                if let Some(header) = received.header {
                    let Some(tag) = Tag::of(bytes, header.len) else { return true };
                    match self.admit_arriving(out, peer, bytes, &header) {
                        Ok(true) => self.take_admitted(out, peer, (bytes, header, tag), received.is_repaired),
                        Ok(false) => {}
                        Err(reason) => self.refuse_arriving(reason, &header),
                    }
                } else if let Some(Echo(nonce)) = Echo::decode(bytes) {
                    self.handle_echo(peer, nonce);
                } else if let Some((verdict, flow)) = Verdict::decode(bytes) {
                    self.handle_verdict(out, peer, verdict, flow);
                } else if let Some(limit) = UdpLimit::decode(bytes) {
                    self.handle_udp_limit(peer, limit);
                } else if Report::is_one(bytes) {
                    self.handle_report(peer, bytes);
                } else if let Some((notice, ends)) = Notice::decode(bytes) {
                    self.handle_notice(out, peer, notice, ends);
                } else {
                    return true;
                }
                false
            });
        });
    }

    /// This is normal for a moment after an address has changed, so it is no reason for a warning.
    fn refuse_arriving(&self, reason: TunnelRefusal, header: &Header) {
        let detail = format_args!("inline packet from {} to {}", header.source, header.dest);
        self.source.counters.refuse_quietly(Refusal::Tunnel(reason), detail);
    }

    pub(super) fn take_admitted(
        self: &Arc<Self>,
        out: &mut Output<'_>,
        peer: PeerId,
        (bytes, header, tag): (&mut [u8], Header, Tag),
        is_repaired: bool,
    ) {
        let (local, way) = match self.follow_arriving(out, peer, (bytes, &header, tag)) {
            Ok(Some(passing)) => passing,
            Ok(None) => return,
            Err(reason) => return self.refuse_arriving(reason, &header),
        };
        let placed = self.pass(out, Packet { bytes, header, peer, is_leaving: false, local }, way);
        if let Some(Placed { service, .. }) = placed.filter(|_| is_repaired) {
            self.source.counters.service(service).tunnel_repaired.fetch_add(1, Relaxed);
        }
    }

    /// Counts a packet that travels as one, and hands it on as its bandwidth limit allows.
    fn pass(&self, out: &mut Output<'_>, packet: Packet<'_>, way: Option<TcpWay>) -> Option<Placed> {
        let mut packets = lock(&self.packets);
        let placed = packets.count(&self.source, &packet.seen(way));

        let limiters = placed.map(|placed| packets.limiters_of(&self.source, &packet, placed)).unwrap_or_default();
        let Packets { forwarding, admit, .. } = &*packets;
        match placed.filter(|_| !limiters.is_empty()) {
            Some(placed) => self.wait(forwarding, admit.clone(), &packet, placed, &limiters),
            None => self.hand_on(out, forwarding, packet, placed),
        }
        placed
    }

    /// Queues a packet in one limiter, or in two one after the other.
    fn wait(
        &self,
        forwarding: &Forwarding,
        admit: mpsc::UnboundedSender<QueuedPacket>,
        packet: &Packet<'_>,
        placed: Placed,
        limiters: &[Arc<RateLimiter>],
    ) {
        let flow =
            FlowId(treatment_of(forwarding, placed.service, placed.to_target, packet.bytes, &packet.header).flow);
        let (bytes, queued) = (packet.header.len, (packet.hold(), placed));
        let second = limiters.get(1).cloned();
        let release = move || match second {
            Some(second) => _ = second.pass(flow, bytes, move || _ = admit.send(queued)),
            None => _ = admit.send(queued),
        };

        if !limiters[0].pass(flow, bytes, release) {
            self.drop_placed(TunnelRefusal::OverLimit, packet.peer, placed);
        }
    }

    fn hand_on(&self, out: &mut Output<'_>, forwarding: &Forwarding, packet: Packet<'_>, placed: Option<Placed>) {
        let Packet { bytes, mut header, peer, is_leaving, local } = packet;
        if !is_leaving {
            let bytes = &mut bytes[..header.len];
            translate(bytes, &mut header, End::Dest, local);
            return out.gro_batch.push(bytes, out.joins);
        }

        let treatment = match placed {
            Some(placed) => treatment_of(forwarding, placed.service, placed.to_target, bytes, &header),
            None => Treatment { flow: 0, avoids_metered: false, class: TrafficClass::Normal },
        };
        let queued = self.sessions().queue_packet(&mut out.unflushed, out.now, peer, bytes, &header, treatment);
        if let Some((reason, placed)) = queued.err().zip(placed) {
            self.drop_placed(reason, peer, placed);
        }
    }

    /// Lists a flow as refused if the wire has not passed its probes.
    fn end_blocked_flows(&self) {
        let unanswered = Vec::from_iter(lock(&self.packets).flows.unanswered());
        for key in unanswered {
            let Ok(local) = lock(&self.packets).local_address(key.local.ip()) else { continue };
            let on_interface = Flow { local: (local, key.local.port()).into(), ..key };
            let is_blocked = lock(&self.admission).gate.is_blocked(on_interface);
            if is_blocked {
                lock(&self.packets).flows.end_blocked(&key);
            }
        }
    }

    pub(super) fn handle_second(&self) {
        self.end_blocked_flows();

        let mut packets = lock(&self.packets);
        let Packets { forwarding, flows, .. } = &mut *packets;
        flows.expire(|service| forwarding.services.contains_key(&service));
        let forwarding = forwarding.clone();
        drop(packets);

        // Parity and the drops from a session's queue belong to no single service.
        for (&id, peer) in &forwarding.inline.peers {
            let counts = self.sessions().take_datagram_counts(id).unwrap_or_default();
            self.source.counters.service(peer.outgoing).tunnel_parity_bytes.fetch_add(counts.parity_bytes, Relaxed);
            let placed = Placed { service: peer.outgoing, to_target: true };
            (0..counts.dropped).for_each(|_| self.drop_placed(TunnelRefusal::Unreachable, id, placed));
        }
    }

    fn drop_placed(&self, reason: TunnelRefusal, peer: PeerId, placed: Placed) {
        self.source.counters.refuse_service(
            placed.service,
            peer,
            Refusal::Tunnel(reason),
            format_args!("inline packet"),
        );
    }

    fn refuse(&self, reason: TunnelRefusal) {
        self.source.counters.refuse(Refusal::Tunnel(reason), format_args!("inline packet"));
    }
}
