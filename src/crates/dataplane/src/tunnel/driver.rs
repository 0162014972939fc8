//! The task that moves batches of packets between the TUN device and the UDP socket.

use super::{
    exchanges::Exchanges,
    ports::Ports,
    probes::{Probes, TunnelProbe, outer_mtu},
};
use crate::{
    addresses,
    host::Host,
    kcp::Kcp,
    shaper::{FlowId, Shaper},
    snapshots::Snapshots,
    stats::{Counters, Refusal, ServiceCounters},
    traversal::Traversal,
};
use arctic_compat::iptun::{
    outbox::Outbox,
    paths::{Path, Port},
    sessions::{Received, Sessions},
};
use arctic_core::{
    model::{Mono, PeerId, Rng, ServiceId, SigningKey},
    routing::Forwarding,
    wire::detour::DatagramPort,
};
use arctic_host::env::{Clock, Detours, SystemClock, TunnelState, UsageMeter};
use arctic_linux::{
    datagram::{Buffers, Datagrams},
    egress, since_boot, sockets,
    tun::Tun,
};
use arctic_transport::iptun::{
    INNER_MTU, TunnelRefusal,
    gate::{Gate, Passed, Stop},
    packet::{Ecn, End, Header, Role, too_big},
    train::{FRAME_MAX_BYTES, Pieces, Trains},
};
use std::{
    collections::{BTreeMap, BTreeSet},
    convert::Infallible,
    hash::{DefaultHasher, Hash, Hasher},
    io, iter,
    net::IpAddr,
    sync::{Arc, atomic::Ordering::Relaxed},
    time::Duration,
};
use tokio::{
    sync::{mpsc, watch},
    task::JoinSet,
    time::{MissedTickBehavior, interval, sleep},
};

const TICK: Duration = Duration::from_millis(250);
/// How often the IP tunnel checks that its TUN device exists, updates path MTUs, bridges and the list of unresponsive
/// peers, and expires idle flows.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// How often the host names of endpoints are resolved again.
const RESOLVE_INTERVAL: Duration = Duration::from_secs(20);
const MAX_ADDRESSES_PER_PEER: usize = 16;
/// The number of packets that the IP tunnel processes in one direction before flushing and switching to the other
/// direction. The last GSO frame may exceed this number.
const BATCH_PACKETS: usize = 64;
/// The size of the largest packet that the TUN device delivers.
const PACKET_MAX_BYTES: usize = 65_535;

/// The parts of the engine that the IP tunnel uses.
pub(crate) struct Tunnel {
    pub host: Arc<Host>,
    pub forwarding: Snapshots,
    pub counters: Arc<Counters>,
    pub shaper: Arc<Shaper>,
    pub detours: Arc<dyn Detours>,
    pub traversal: Arc<Traversal>,
    pub kcp: Arc<Kcp>,
    pub parity: bool,
    pub usage: Arc<UsageMeter>,
}

/// The reason why the IP tunnel is not running.
#[derive(Debug, thiserror::Error)]
pub(super) enum TunnelError {
    #[error("port {port}/udp for the IP tunnel cannot be bound; free it, or set IPTUN_PORT to another port")]
    Bind { port: u16, source: io::Error },
    #[error("cannot create the IP tunnel's TUN device")]
    Device(#[source] io::Error),
    #[error("the IP tunnel's TUN device has disappeared")]
    DeviceGone(#[source] io::Error),
    #[error("the IP tunnel's UDP socket failed")]
    Socket(#[source] io::Error),
}

/// The IP tunnel's state, which survives when the TUN device is recreated.
pub(super) struct TunnelDriver {
    wall: SystemClock,
    gate: Gate,
    sessions: Sessions,
    /// The IP tunnel's datagrams to send on the UDP socket at the next flush.
    out: Outbox,
    /// The packets that the IP tunnel will write to the TUN device at the next flush.
    trains: Trains,
    frame: Box<[u8]>,
    packet: Box<[u8]>,
    /// The packet count and total size (`len`) of the latest consecutive packets of one flow. They are added to the
    /// traffic statistics together, which is cheaper than counting each packet.
    uncounted: Option<(u64, Passed)>,
    services: BTreeMap<ServiceId, Arc<ServiceCounters>>,
    /// The service of the last packet that the IP tunnel sent to a peer. Parity packets belong to no single service, so
    /// their bytes are added to this service's statistics.
    sent_last: Option<ServiceId>,
    /// The IP tunnel's flows from local clients, which `arctic flows` lists.
    exchanges: Exchanges,
    /// The channel of packets that their service's bandwidth limit has released. It is unbounded because the rate
    /// limiters bound how many packets wait.
    released: mpsc::UnboundedReceiver<QueuedPacket>,
    release: mpsc::UnboundedSender<QueuedPacket>,
    probes: mpsc::Receiver<TunnelProbe>,
    probed: Probes,
    /// The addresses of each peer's endpoints.
    endpoints: BTreeMap<PeerId, Vec<IpAddr>>,
}

/// A packet that was queued by a bandwidth limit (dataplane.md §9).
struct QueuedPacket {
    packet: Vec<u8>,
    passed: Passed,
}

impl TunnelDriver {
    pub fn new(tunnel: &Tunnel, key: &SigningKey, rng: Rng, probes: mpsc::Receiver<TunnelProbe>) -> Self {
        let host = tunnel.host.clone();
        let (release, released) = mpsc::unbounded_channel();
        let forbids = move |dest| host.forbids(dest);
        let wall = SystemClock::new();
        Self {
            gate: Gate::new(tunnel.host.id, Box::new(forbids)),
            sessions: Sessions::new(key, INNER_MTU, rng, now(), wall.unix()).with_parity(tunnel.parity),
            wall,
            out: Outbox::default(),
            frame: vec![0; FRAME_MAX_BYTES].into(),
            packet: vec![0; PACKET_MAX_BYTES].into(),
            trains: Trains::default(),
            uncounted: None,
            services: BTreeMap::new(),
            sent_last: None,
            exchanges: Exchanges::default(),
            released,
            release,
            probes,
            probed: Probes::default(),
            endpoints: BTreeMap::new(),
        }
    }

    pub fn state(&self, device: &Tun) -> TunnelState {
        let silent: BTreeMap<_, _> = self.sessions.silent().collect();
        let over_tcp = silent.keys().copied().filter(|peer| self.sessions.path(*peer).is_some()).collect();
        TunnelState::Ready { device: device.name().to_owned(), index: device.index(), silent, over_tcp }
    }

    /// Forwards packets until the TUN device or the socket fails, and publishes the unresponsive peers in `state`.
    pub async fn carry(
        &mut self,
        tunnel: &Tunnel,
        socket: &Datagrams,
        device: &Tun,
        state: &watch::Sender<TunnelState>,
    ) -> Result<Infallible, TunnelError> {
        let mut forwarding = tunnel.forwarding.clone();
        let mut tick = interval(TICK);
        tick.set_missed_tick_behavior(MissedTickBehavior::Delay);
        self.follow(&forwarding.borrow_and_update().clone());
        let (mut resolve, mut resolving) = (interval(RESOLVE_INTERVAL), JoinSet::new());
        let mut check_timer = interval(CHECK_INTERVAL);
        check_timer.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let (mut changes, mut buffers) = (true, Buffers::default());
        let mut ports = Ports::new(socket, tunnel.host.own_mark);
        // Discard the packets that were queued for the previous TUN device.
        self.trains.drain(|_| {});
        loop {
            let parity_due = self.sessions.parity_due();
            tokio::select! {
                biased;
                changed = forwarding.changed(), if changes => match changed {
                    Ok(()) => {
                        self.follow(&forwarding.borrow_and_update().clone());
                        resolve.reset_immediately();
                    }
                    Err(_) => changes = false,
                },
                _ = resolve.tick() => resolving = addresses::resolve_each(&forwarding.borrow().peers),
                Some(first) = resolving.join_next() => {
                    let resolved = iter::successors(Some(first), |_| resolving.try_join_next());
                    self.locate(tunnel, resolved.flatten().map(|(peer, _, found)| (peer, found)));
                }
                _ = tick.tick() => {
                    self.sessions.tick(now(), self.wall.unix(), &mut self.out);
                    tunnel.usage.add(self.sessions.take_usage(|peer| tunnel.traversal.route(peer).is_some()));
                }
                _ = check_timer.tick() => {
                    device.check().map_err(TunnelError::DeviceGone)?;
                    self.exchanges.expire_idle();
                    self.sessions.measure(|remote| outer_mtu(remote, tunnel.host.own_mark));
                    self.probed.expire();
                    self.renew_bridges(tunnel);
                    ports.expire_spare(self.sessions.uses_spare_port());
                    let latest = self.state(device);
                    state.send_if_modified(|state| std::mem::replace(state, latest) != *state);
                }
                queued = self.released.recv() => self.send_released(tunnel, device, queued),
                Some(probe) = self.probes.recv() => self.probed.start(probe, &mut self.sessions, now(), &mut self.out),
                () = async { sleep(parity_due.unwrap_or_default() - now()).await }, if parity_due.is_some() => {}
                ready = ports.readable() => ready.map_err(TunnelError::Socket)?,
                ready = device.readable() => ready.map_err(TunnelError::DeviceGone)?,
            }
            // Serve both the socket and the device after every wakeup, so that neither starves the other.
            for port in [Port::Main, Port::Spare] {
                self.read_socket(tunnel, &mut ports, port, device, &mut buffers).await?;
            }
            self.probed.complete(&mut self.sessions, tunnel.host.own_mark);
            self.flush_batch(tunnel, &mut ports, device).await?;
        }
    }

    /// Writes the pending packets to the TUN device, reads new packets from it, and sends the resulting datagrams.
    async fn flush_batch(&mut self, tunnel: &Tunnel, ports: &mut Ports<'_>, device: &Tun) -> Result<(), TunnelError> {
        self.write_device(device);
        self.read_device(tunnel, device)?;
        self.sessions.repair(now(), &mut self.out);
        // Write any ICMP errors about the packets that were just read.
        self.write_device(device);
        self.count(tunnel);
        self.send(tunnel, ports).await;
        Ok(())
    }

    fn follow(&mut self, snapshot: &Arc<Forwarding>) {
        // While the IP tunnel is off, keep no sessions.
        let peers = if snapshot.ip_tunnel { &snapshot.peers } else { &BTreeMap::new() };
        self.sessions.follow(peers);
        self.endpoints.retain(|peer, _| peers.contains_key(peer));
        self.gate.follow(snapshot.clone());
        self.services.retain(|id, _| snapshot.services.contains_key(id));
        self.sent_last = self.sent_last.filter(|id| snapshot.services.contains_key(id));
    }

    /// Updates the addresses at which the IP tunnel reaches each peer, in the order of the peer's endpoints, skipping
    /// this host's own addresses.
    fn locate(&mut self, tunnel: &Tunnel, found: impl Iterator<Item = (PeerId, Vec<addresses::Found>)>) {
        let local = sockets::local_addresses().unwrap_or_default();
        let mut located = BTreeSet::new();
        for (peer, found) in found {
            let mut seen = BTreeSet::new();
            let is_there = |ip: &IpAddr| !local.contains(ip) && !ip.is_loopback() && !ip.is_unspecified();
            let addresses = found.into_iter().map(|(ip, _)| ip).filter(|ip| is_there(ip) && seen.insert(*ip));
            let addresses: Vec<IpAddr> = addresses.take(MAX_ADDRESSES_PER_PEER).collect();
            self.endpoints.insert(peer, addresses.clone());
            self.sessions.set_addresses(peer, addresses, now(), &mut self.out);
            located.insert(peer);
        }
        self.greet(tunnel, &located);
    }

    /// Starts IP tunnel handshakes with the peers whose addresses were just resolved (`located`) and that share a
    /// service with this peer.
    fn greet(&mut self, tunnel: &Tunnel, located: &BTreeSet<PeerId>) {
        let snapshot = self.gate.snapshot().clone();
        let sources = snapshot.services.values().map(|s| s.source).filter(|source| *source != tunnel.host.id);
        let mut others: BTreeSet<PeerId> = snapshot.targets_of(tunnel.host.id).into_iter().chain(sources).collect();
        others.retain(|peer| located.contains(peer));
        for peer in &others {
            self.sessions.lead(*peer, tunnel.traversal.datagrams_to(*peer, DatagramPort::Iptun));
            self.sessions.keep_open(*peer, tunnel.detours.keeps_open(*peer), now(), &mut self.out);
        }
        // A target that is passed over gets no traffic, and its services return only once its UDP is seen to work.
        let outgoing = snapshot.services.values().filter(|s| s.source == tunnel.host.id);
        for peer in outgoing.flat_map(|s| &s.other_targets).filter(|peer| located.contains(peer)) {
            self.sessions.retry_udp(*peer, now());
        }
        self.sessions.greet(others.into_iter(), now(), &mut self.out);
    }

    /// Asks for a bridge over TCP to each peer that has no working UDP path. Asking also keeps the bridge open.
    fn renew_bridges(&mut self, tunnel: &Tunnel) {
        for (peer, accepts_fallback) in self.sessions.in_need_of_bridge(now()).collect::<Vec<_>>() {
            let relay = tunnel.traversal.datagrams_to(peer, DatagramPort::Iptun);
            let fallback = || tunnel.traversal.fallback_for_datagrams(peer, DatagramPort::Iptun);
            self.sessions.lead(peer, relay);
            self.sessions.set_fallback(peer, (relay.is_none() && accepts_fallback).then(fallback).flatten());
        }
    }

    fn read_device(&mut self, tunnel: &Tunnel, device: &Tun) -> Result<(), TunnelError> {
        let now = now();
        let mut frame = std::mem::take(&mut self.frame);
        let mut packets = 0;
        let mut end = Ok(());
        while packets < BATCH_PACKETS {
            let len = match device.try_read(&mut frame) {
                Ok(len) => len,
                Err(e) if e.kind() == io::ErrorKind::WouldBlock => break,
                Err(e) => {
                    end = Err(TunnelError::DeviceGone(e));
                    break;
                }
            };
            packets += 1;
            let Ok(mut pieces) = Pieces::of(&mut frame[..len]) else {
                refuse(tunnel, TunnelRefusal::Malformed, None);
                continue;
            };
            while let Some(len) = pieces.next_into(&mut self.packet) {
                packets += 1;
                self.take_from_device(tunnel, device, len, now);
            }
        }
        self.frame = frame;
        end
    }

    /// Handles the packet from the TUN device that is in the first `len` bytes of `self.packet`.
    fn take_from_device(&mut self, tunnel: &Tunnel, device: &Tun, len: usize, now: Mono) {
        match self.gate.take_from_device(&mut self.packet[..len], now) {
            Ok(passed) if self.must_spare_uplink(tunnel, &passed) => {
                refuse(tunnel, TunnelRefusal::Metered, Some((passed.service, passed.peer)));
            }
            Ok(passed) if self.must_wait(&passed, passed.to_target) => {
                let packet = self.packet[..passed.len].to_vec();
                self.wait(tunnel, QueuedPacket { packet, passed });
            }
            Ok(passed) => self.hand_to_peer(tunnel, device, &passed, now),
            Err(stop) => stopped(tunnel, stop),
        }
    }

    /// Returns whether a packet's service avoids metered uplinks, and the tunnel to its peer would use one.
    fn must_spare_uplink(&self, tunnel: &Tunnel, passed: &Passed) -> bool {
        let snapshot = self.gate.snapshot();
        snapshot.avoids_metered(passed.service)
            && snapshot.peers.get(&passed.peer).is_some_and(|path| tunnel.kcp.prefers_metered(&path.x25519_key.0))
    }

    fn write_device(&mut self, device: &Tun) {
        self.trains.drain(|frame| {
            if let Err(e) = device.write(frame) {
                // Either the kernel rejected this frame, or the device has disappeared, which the next read reports.
                tracing::debug!("cannot write a frame of {} bytes to the TUN device: {e}", frame.len());
            }
        });
    }

    fn hand_to_peer(&mut self, tunnel: &Tunnel, device: &Tun, passed: &Passed, now: Mono) {
        if let Some(error) = self.error_about(passed) {
            self.sessions.on_too_big(passed.peer, passed.len);
            // The kernel routes the ICMP error back to the sender, which will then send smaller packets.
            self.trains.push(&error, device.joins_datagrams());
            return refuse(tunnel, TunnelRefusal::TooBig, Some((passed.service, passed.peer)));
        }
        if self.sessions.send(passed.peer, &self.packet[..passed.len], now, &mut self.out) {
            self.sent_last = Some(passed.service);
            self.note(tunnel, passed);
        } else {
            refuse(tunnel, TunnelRefusal::Unreachable, Some((passed.service, passed.peer)));
        }
    }

    /// Returns the ICMP error for a packet that exceeds the MTU of the path to the peer and must not be fragmented.
    fn error_about(&mut self, passed: &Passed) -> Option<Vec<u8>> {
        let mtu = self.sessions.mtu(passed.peer).filter(|mtu| passed.len > usize::from(*mtu))?;
        let packet = &mut self.packet[..passed.len];
        let header = Header::parse(packet).ok().filter(|h| !h.may_be_fragmented)?;
        // Restore the destination from before translation, which is the address that the kernel knows.
        header.set_address(packet, End::Dest, passed.was_for);
        too_big(packet, &Header { dest: passed.was_for, ..header }, mtu)
    }

    async fn read_socket(
        &mut self,
        tunnel: &Tunnel,
        ports: &mut Ports<'_>,
        port: Port,
        device: &Tun,
        buffers: &mut Buffers,
    ) -> Result<(), TunnelError> {
        let Some(socket) = ports.socket(port) else { return Ok(()) };
        match socket.receive(buffers) {
            Ok(()) => {}
            Err(e) if e.kind() == io::ErrorKind::WouldBlock || is_transient(&e) => return Ok(()),
            Err(e) => return Err(TunnelError::Socket(e)),
        }
        let (now, mut packets) = (now(), 0);
        let mut sender = None;
        for (mut way, ecn, datagram) in buffers.datagrams_with_ecn() {
            let from = way.remote.ip();
            sender = sender.filter(|(ip, _)| *ip == from).or_else(|| Some((from, self.follows_preferred_uplink(from))));
            way.local = way.local.filter(|_| sender != Some((from, true)));
            match self.sessions.receive_on(Path { way, port }, Ecn::from_bits(ecn), datagram, now, &mut self.out) {
                Received::Handled => {
                    for (peer, mut packet) in self.sessions.take_reassembled() {
                        self.take_from_peer(tunnel, device, peer, &mut packet, now);
                    }
                }
                Received::Packet(peer, packet) => _ = self.take_from_peer(tunnel, device, peer, packet, now),
                Received::Refused => refuse(tunnel, TunnelRefusal::NotAuthentic, None),
            }
            packets += 1;
            // Flush regularly, so that a sender that waits for responses does not wait for the whole batch.
            if packets % BATCH_PACKETS == 0 {
                self.flush_batch(tunnel, ports, device).await?;
            }
        }
        for (peer, mut packet) in self.sessions.take_repaired() {
            if let Some(service) = self.take_from_peer(tunnel, device, peer, &mut packet, now) {
                self.counters(tunnel, service).tunnel_repaired.fetch_add(1, Relaxed);
            }
        }
        Ok(())
    }

    /// Returns whether datagrams to `remote` leave by the preferred uplink, wherever the peer's have arrived. A peer
    /// that sends from one of its endpoints follows this host to another address, whereas a NAT would not.
    fn follows_preferred_uplink(&self, remote: IpAddr) -> bool {
        egress::applies_to(remote) && self.endpoints.values().flatten().any(|ip| *ip == remote)
    }

    /// Handles a decrypted packet from a peer. Returns its service if the tunnel's packet filter lets it pass.
    fn take_from_peer(
        &mut self,
        tunnel: &Tunnel,
        device: &Tun,
        peer: PeerId,
        packet: &mut [u8],
        now: Mono,
    ) -> Option<ServiceId> {
        let passed = self.gate.take_from_peer(peer, packet, now);
        if let Some(denied) = self.gate.poll_denied() {
            let ends = super::exchanges::ends_of(denied.flow, denied.service, tunnel.host.id);
            tunnel.counters.deny(ends, self.gate.snapshot(), denied.denial);
        }
        let passed = passed.map_err(|stop| stopped(tunnel, stop)).ok()?;
        if self.must_wait(&passed, !passed.to_target) {
            self.wait(tunnel, QueuedPacket { packet: packet[..passed.len].to_vec(), passed });
        } else {
            self.hand_to_device(tunnel, device, &packet[..passed.len], &passed);
        }
        Some(passed.service)
    }

    fn hand_to_device(&mut self, tunnel: &Tunnel, device: &Tun, packet: &[u8], passed: &Passed) {
        self.trains.push(packet, device.joins_datagrams());
        self.note(tunnel, passed);
    }

    /// Returns whether a packet must queue for its service's bandwidth limit. Only the source peer shapes packets.
    fn must_wait(&self, passed: &Passed, is_at_source: bool) -> bool {
        is_at_source && self.gate.snapshot().services.get(&passed.service).is_some_and(|s| s.limit_mbps > 0)
    }

    fn wait(&self, tunnel: &Tunnel, queued: QueuedPacket) {
        let (passed, bytes, flow) = (queued.passed, queued.packet.len(), flow_of(&queued.packet));
        let lanes = tunnel.shaper.lanes(passed.service);
        let lane = if passed.to_target { &lanes.to_target } else { &lanes.to_source };
        let release = self.release.clone();
        if !lane.pass(flow, bytes, move || _ = release.send(queued)) {
            refuse(tunnel, TunnelRefusal::OverLimit, Some((passed.service, passed.peer)));
        }
    }

    fn send_released(&mut self, tunnel: &Tunnel, device: &Tun, first: Option<QueuedPacket>) {
        first.into_iter().for_each(|queued| self.hand_on(tunnel, device, &queued));
        for _ in 1..BATCH_PACKETS {
            let Ok(queued) = self.released.try_recv() else { return };
            self.hand_on(tunnel, device, &queued);
        }
    }

    fn hand_on(&mut self, tunnel: &Tunnel, device: &Tun, QueuedPacket { packet, passed }: &QueuedPacket) {
        if passed.to_target {
            self.packet[..passed.len].copy_from_slice(packet);
            self.hand_to_peer(tunnel, device, passed, now());
        } else {
            self.hand_to_device(tunnel, device, packet, passed);
        }
    }

    fn note(&mut self, tunnel: &Tunnel, passed: &Passed) {
        match &mut self.uncounted {
            Some((packets, sum)) if *sum == (Passed { len: sum.len, ..*passed }) => {
                *packets += 1;
                sum.len += passed.len;
            }
            _ => {
                self.count(tunnel);
                self.uncounted = Some((1, *passed));
            }
        }
    }

    fn count(&mut self, tunnel: &Tunnel) {
        if let Some((packets, sum)) = self.uncounted.take() {
            self.exchanges.count(&tunnel.counters.flows, &sum);
            let counters = self.counters(tunnel, sum.service);
            counters.meter.count(sum.to_target, sum.len as u64);
            counters.tunnel_packets.fetch_add(packets, Relaxed);
        }
        let parity = self.sessions.take_parity_bytes();
        if let Some(service) = self.sent_last.filter(|_| parity > 0) {
            self.counters(tunnel, service).tunnel_parity_bytes.fetch_add(parity, Relaxed);
        }
    }

    fn counters(&mut self, tunnel: &Tunnel, service: ServiceId) -> &ServiceCounters {
        self.services.entry(service).or_insert_with(|| tunnel.counters.service(service))
    }

    async fn send(&mut self, tunnel: &Tunnel, ports: &mut Ports<'_>) {
        for (mut envelope, train, size) in self.out.batches(ports.main.train_max()) {
            let way = envelope.path.way;
            let mut sent = ports.send(envelope, train, size).await;
            if way.local.is_some() && sent.as_ref().is_err_and(is_source_address_gone) {
                envelope.path.way = self.sessions.leave(way);
                sent = ports.send(envelope, train, size).await;
            }
            // An MTU probe is expected to fail if it exceeds the MTU of the interface.
            if let Some(e) = sent.err().filter(|_| envelope.may_fragment) {
                refuse(tunnel, TunnelRefusal::Unreachable, None);
                tracing::debug!("cannot send IP tunnel datagrams to {}: {e}", way.remote);
            }
        }
        self.out.clear();
    }
}

/// Returns the time since boot. This clock includes suspend, so keys also expire while the host sleeps.
fn now() -> Mono {
    Mono::from_duration(since_boot())
}

/// Returns the shaper's flow ID for a packet. Non-first fragments have no ports, so they form a separate flow.
fn flow_of(packet: &[u8]) -> FlowId {
    let Ok(header) = Header::parse(packet) else { return FlowId(0) };
    let ports = match header.role(packet) {
        Ok(Some(Role::Data { from, to })) => (from, to),
        _ => (0, 0),
    };
    let mut hasher = DefaultHasher::new();
    (header.source, header.dest, header.protocol, ports).hash(&mut hasher);
    FlowId(hasher.finish() >> 32)
}

/// Returns whether a receive error is temporary, such as an ICMP error about an earlier datagram.
fn is_transient(e: &io::Error) -> bool {
    use io::ErrorKind::{ConnectionRefused, HostUnreachable, Interrupted, NetworkUnreachable};
    matches!(e.kind(), ConnectionRefused | HostUnreachable | NetworkUnreachable | Interrupted)
}

/// Returns whether a send error may mean that the host no longer has the source address. IPv4 reports this as
/// `NetworkUnreachable`, which can also have other causes.
fn is_source_address_gone(e: &io::Error) -> bool {
    use io::ErrorKind::{AddrNotAvailable, InvalidInput, NetworkUnreachable};
    matches!(e.kind(), InvalidInput | AddrNotAvailable | NetworkUnreachable)
}

fn stopped(tunnel: &Tunnel, stop: Stop) {
    match stop {
        Stop::Ignored => {}
        Stop::Refused { reason, service } => refuse(tunnel, reason, service),
    }
}

fn refuse(tunnel: &Tunnel, reason: TunnelRefusal, service: Option<(ServiceId, PeerId)>) {
    let refusal = Refusal::Tunnel(reason);
    match service {
        Some((service, peer)) => tunnel.counters.refuse_service(service, peer, refusal, format_args!("IP tunnel")),
        None => tunnel.counters.refuse(refusal, format_args!("IP tunnel")),
    }
}
