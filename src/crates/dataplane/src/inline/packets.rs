//! Moves packets between the wire and the sessions, through the bandwidth limits.

use super::{
    Running,
    flows::{FlowKey, Flows, Placed, Sighting},
    short_cut::Segment,
};
use crate::{
    proxy::short_cuts::Next,
    session::{Batch, Unflushed},
    shaper::FlowId,
    stats::Refusal,
    tunnel::treatment_of,
};
use arctic_core::{
    model::{CollectMap, Doubt, Mono, PeerId, lock},
    routing::Forwarding,
    wire::{
        inline::{CAPTURE_PROBE, Report, Tag},
        ip::UDP,
    },
};
use arctic_transport::{
    datagrams::Received,
    inline::{
        nat::translate,
        segment::{Kind, kind_of},
    },
    iptun::{
        TunnelRefusal,
        offload::{FRAME_MAX_BYTES, GroBatch, GsoSegments, vouch_for_checksums},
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

/// The number of packets that are read before they are sent. The last GSO frame may exceed it.
const BATCH_PACKETS: usize = 64;
/// The largest datagram of a session, which holds a packet and its tag.
const DATAGRAM_MAX_BYTES: usize = 65_535;
const UDP_HEADER_BYTES: usize = 8;

thread_local! {
    /// The frames that this thread is about to write to the wire. Peers write in parallel.
    static GRO_BATCH: RefCell<GroBatch> = RefCell::default();
}

pub(super) struct Packets {
    forwarding: Arc<Forwarding>,
    owners: BTreeMap<IpAddr, PeerId>,
    /// The remote addresses that their peers have proven.
    credible: BTreeSet<IpAddr>,
    flows: Flows,
    /// The channel by which the rate limiters return queued packets once they may pass.
    admit: mpsc::UnboundedSender<QueuedPacket>,
}

/// A packet between this host and a peer. It has this host's offered address, and is followed by a byte for its tag.
pub(super) struct Packet<'a> {
    pub bytes: &'a mut [u8],
    pub header: Header,
    pub peer: PeerId,
    pub is_leaving: bool,
    /// This host's address on its interface.
    pub local: IpAddr,
}

/// A packet that waits for a bandwidth limit, or for the test of a stand-in.
pub(super) struct HeldPacket {
    bytes: Vec<u8>,
    header: Header,
    peer: PeerId,
    is_leaving: bool,
    local: IpAddr,
}

pub(super) type QueuedPacket = (HeldPacket, Placed);

/// Where the packets of one batch go.
pub(super) struct Output<'a> {
    now: Mono,
    frames: &'a mut GroBatch,
    joins: bool,
    unflushed: Unflushed,
}

impl Packet<'_> {
    pub(crate) fn hold(&self) -> HeldPacket {
        let Self { header, peer, is_leaving, local, .. } = *self;
        HeldPacket { bytes: self.bytes.to_vec(), header, peer, is_leaving, local }
    }

    pub(crate) fn key(&self) -> FlowKey {
        let Header { source, dest, protocol, len, .. } = self.header;
        let (from, to) = match self.header.role(&self.bytes[..len]) {
            Ok(Some(Role::Data { from, to })) => (from, to),
            _ => (0, 0),
        };
        let (source, dest) = (SocketAddr::new(source, from), SocketAddr::new(dest, to));
        let (local, remote) = if self.is_leaving { (source, dest) } else { (dest, source) };
        FlowKey { protocol, local, remote }
    }
}

impl HeldPacket {
    pub(crate) fn packet(&mut self) -> Packet<'_> {
        let Self { header, peer, is_leaving, local, .. } = *self;
        Packet { bytes: &mut self.bytes, header, peer, is_leaving, local }
    }
}

impl Packets {
    pub(crate) fn new(admit: mpsc::UnboundedSender<QueuedPacket>) -> Self {
        let (forwarding, owners, credible, flows) = Default::default();
        Self { forwarding, owners, credible, flows, admit }
    }

    pub(crate) fn follow(&mut self, forwarding: Arc<Forwarding>, credible: BTreeSet<IpAddr>) {
        self.credible = credible;
        if !Arc::ptr_eq(&self.forwarding, &forwarding) {
            let peers = forwarding.inline.peers.iter();
            self.owners =
                peers.flat_map(|(id, peer)| peer.addresses.iter().map(|address| (*address, *id))).collect_map();
            self.forwarding = forwarding;
        }
    }

    /// Returns the peer of a captured packet, and the address under which that peer knows its sender.
    fn route_leaving(&self, header: &Header) -> Option<(PeerId, IpAddr)> {
        Some((*self.owners.get(&header.dest)?, self.forwarding.inline.own.as_ref()?.with_local(header.source)?.offered))
    }

    /// Returns this host's address for a peer's packet, if the packet goes from a proven address of that peer to an offered one.
    fn route_arriving(&self, peer: PeerId, header: &Header) -> Result<IpAddr, TunnelRefusal> {
        if self.owners.get(&header.source) != Some(&peer) || !self.credible.contains(&header.source) {
            return Err(TunnelRefusal::ForbiddenSource);
        }
        let own = self.forwarding.inline.own.as_ref().and_then(|own| own.with_offered(header.dest));
        own.map(|own| own.local).ok_or(TunnelRefusal::ForbiddenDestination)
    }
}

impl Running {
    /// Reads the wire, and sends the packets that the bandwidth limits release.
    pub(super) async fn carry(self: &Arc<Self>, mut admitted: mpsc::UnboundedReceiver<QueuedPacket>) -> Infallible {
        let (mut frame, mut packet) = (vec![0; FRAME_MAX_BYTES], vec![0; DATAGRAM_MAX_BYTES + 1]);
        loop {
            tokio::select! {
                biased;
                Some(first) = admitted.recv() => self.with_output(|out| {
                    let waiting = iter::once(first).chain(iter::from_fn(|| admitted.try_recv().ok()));
                    let forwarding = self.source.forwarding.borrow().clone();
                    for (mut held, placed) in waiting.take(BATCH_PACKETS) {
                        self.hand_on(out, &forwarding, held.packet(), placed);
                    }
                }),
                () = poll_fn(|cx| self.poll_batch(cx, &mut frame, &mut packet)) => {}
            }
            yield_now().await;
        }
    }

    /// Handles the captured packets. It is ready if it has handled a whole batch, so that there may be more.
    fn poll_batch(self: &Arc<Self>, cx: &mut Context<'_>, frame: &mut [u8], packet: &mut [u8]) -> Poll<()> {
        self.with_output(|out| {
            let mut count = 0;
            while count < BATCH_PACKETS {
                let frame_bytes = std::task::ready!(self.wire.poll_read(cx, frame));
                count += 1;
                let Ok(mut segments) = GsoSegments::of(&mut frame[..frame_bytes]) else {
                    self.refuse(TunnelRefusal::Malformed);
                    continue;
                };
                while let Some(length) = segments.next_into(packet) {
                    count += 1;
                    self.take_from_wire(out, packet, length);
                }
                count -= 1;
            }
            Poll::Ready(())
        })
    }

    /// Runs `work`, and then writes and sends the packets that it has let pass.
    pub(super) fn with_output<T>(&self, work: impl FnOnce(&mut Output<'_>) -> T) -> T {
        let (result, mut unflushed) = GRO_BATCH.with_borrow_mut(|frames| {
            let (now, joins) = (self.sessions().now(), self.wire.joins_datagrams());
            let mut out = Output { now, frames, joins, unflushed: Unflushed::default() };
            let result = work(&mut out);

            vouch_for_checksums(out.frames);
            out.frames.drain(|frame| {
                if let Err(e) = self.wire.write(frame) {
                    tracing::debug!("cannot make a frame of {} bytes arrive on its interface: {e}", frame.len());
                }
            });
            (result, out.unflushed)
        });
        self.sessions().flush(&mut unflushed);
        result
    }

    /// Handles the packet in the first `length` bytes of `buffer`.
    fn take_from_wire(self: &Arc<Self>, out: &mut Output<'_>, buffer: &mut [u8], length: usize) {
        let mut header = match Header::parse(&buffer[..length]) {
            Ok(header) if header.len < DATAGRAM_MAX_BYTES => header,
            Ok(_) => return self.refuse(TunnelRefusal::TooBig),
            Err(reason) => return self.refuse(reason),
        };
        // The kernel may still capture a few packets for an address that has just been withdrawn.
        let routed = lock(&self.packets).route_leaving(&header);
        let payload = buffer.get(header.transport + UDP_HEADER_BYTES..header.len);
        if header.protocol == UDP && payload == Some(&CAPTURE_PROBE) {
            let peer = lock(&self.packets).owners.get(&header.dest).copied();
            return peer.into_iter().for_each(|peer| self.handle_capture_probe(peer, header.dest));
        }
        let Some((peer, offered)) = routed else { return };

        let local = header.source;
        translate(&mut buffer[..header.len], &mut header, End::Source, offered);
        self.take(out, Packet { bytes: &mut buffer[..=header.len], header, peer, is_leaving: true, local });
    }

    pub(super) fn deliver(self: &Arc<Self>, peer: PeerId, batch: &mut Batch<Received>) {
        self.with_output(|out| {
            batch.retain(|received, bytes| {
                match received.header {
                    Some(header) if bytes.len() == header.len + 1 => {
                        self.take_from_peer(out, peer, bytes, header, received.is_repaired);
                    }
                    None if Report::is_one(bytes) => self.handle_report(peer, bytes),
                    _ => return true,
                }
                false
            });
        });
    }

    fn take_from_peer(
        self: &Arc<Self>,
        out: &mut Output<'_>,
        peer: PeerId,
        bytes: &mut [u8],
        header: Header,
        is_repaired: bool,
    ) {
        let routed = lock(&self.packets).route_arriving(peer, &header);
        let local = match routed {
            Ok(local) => local,
            // This is normal for a moment after an address has changed, so it is no reason for a warning.
            Err(reason) => {
                let detail = format_args!("inline packet from {} to {}", header.source, header.dest);
                return self.source.counters.refuse_quietly(Refusal::Tunnel(reason), detail);
            }
        };
        let placed = self.take(out, Packet { bytes, header, peer, is_leaving: false, local });
        if let Some(Placed { service, .. }) = placed.filter(|_| is_repaired) {
            self.source.counters.service(service).tunnel_repaired.fetch_add(1, Relaxed);
        }
    }

    fn take(self: &Arc<Self>, out: &mut Output<'_>, packet: Packet<'_>) -> Option<Placed> {
        let Some(kind) = kind_of(packet.bytes, &packet.header) else { return self.pass(out, packet, Next::Pass(None)) };
        let next = self.judge_segment(Segment { packet: &packet, kind });
        self.pass(out, packet, next)
    }

    /// Tags and counts a packet that travels as one, and hands it on as its bandwidth limit allows.
    pub(super) fn pass(&self, out: &mut Output<'_>, packet: Packet<'_>, next: Next) -> Option<Placed> {
        let (tag, doubt) = match next {
            Next::Pass(doubt) => (doubt.map_or(Tag::Plain, Tag::Packets), doubt),
            Next::Offer => (Tag::ShortCut, None),
            Next::Test(_) | Next::Stray | Next::Drop => return None,
        };
        packet.bytes[packet.header.len] = tag.encode();

        let mut packets = lock(&self.packets);
        let Packets { forwarding, flows, admit, .. } = &mut *packets;
        let kind = kind_of(packet.bytes, &packet.header);
        let sighting = Sighting {
            key: packet.key(),
            local_id: self.source.local,
            peer_id: packet.peer,
            peer: forwarding.inline.peers.get(&packet.peer)?,
            is_leaving: packet.is_leaving,
            kind,
            is_response: kind == Some(Kind::SynAck) || doubt == Some(Doubt::Refused),
            bytes: packet.header.len,
            doubt,
            is_undecided: next == Next::Offer,
        };
        let placed = flows.count(&self.source.counters, &sighting);

        // Only the source peer of a service shapes its packets. A SYN-ACK for a stand-in must not wait.
        let service = forwarding.services.get(&placed.service)?;
        if service.limit_mbps > 0 && service.source == self.source.local && next != Next::Offer {
            self.wait(forwarding, admit.clone(), &packet, placed);
        } else {
            self.hand_on(out, forwarding, packet, placed);
        }
        Some(placed)
    }

    fn wait(
        &self,
        forwarding: &Forwarding,
        admit: mpsc::UnboundedSender<QueuedPacket>,
        packet: &Packet<'_>,
        placed: Placed,
    ) {
        let limiters = self.source.shaper.limiters(placed.service);
        let limiter = if placed.to_target { &limiters.to_target } else { &limiters.to_source };
        let flow = treatment_of(forwarding, placed.service, placed.to_target, packet.bytes, &packet.header).flow;
        let queued = (packet.hold(), placed);
        if !limiter.pass(FlowId(flow), packet.header.len, move || _ = admit.send(queued)) {
            self.drop_placed(TunnelRefusal::OverLimit, packet.peer, placed);
        }
    }

    fn hand_on(&self, out: &mut Output<'_>, forwarding: &Forwarding, packet: Packet<'_>, placed: Placed) {
        let Packet { bytes, mut header, peer, is_leaving, local } = packet;
        if !is_leaving {
            let bytes = &mut bytes[..header.len];
            translate(bytes, &mut header, End::Dest, local);
            return out.frames.push(bytes, out.joins);
        }

        let treatment = treatment_of(forwarding, placed.service, placed.to_target, bytes, &header);
        if let Err(reason) = self.sessions().queue_packet(&mut out.unflushed, out.now, peer, bytes, &header, treatment)
        {
            self.drop_placed(reason, peer, placed);
        }
    }

    pub(super) fn handle_second(&self) {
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
