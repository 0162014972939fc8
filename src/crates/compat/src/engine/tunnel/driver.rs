//! The task that opens and sends the IP tunnel's datagrams, finds the peers' addresses and runs the timers.

use super::{
    Arrival, State, Tunnel, now,
    ports::Ports,
    probes::{Probes, TunnelProbe, outer_mtu},
};
use crate::{
    engine::{
        context::{BATCH_MAX, Context, Found, Packet, Refused, distinct},
        kcp::Kcp,
        lifecycle::Phase,
    },
    iptun::{
        Outbox, Received,
        paths::{Path, Port},
    },
};
use arctic_core::{
    model::PeerId,
    routing::{Forwarding, PeerPath},
    wire::detour::DatagramPort,
};
use arctic_host::env::{Clock, SystemClock};
use arctic_linux::sockets;
use arctic_transport::iptun::{TunnelRefusal, packet::Ecn};
use std::{
    collections::{BTreeMap, BTreeSet},
    io, iter,
    net::IpAddr,
    sync::Arc,
    time::Duration,
};
use tokio::{
    sync::mpsc,
    task::{JoinSet, coop::consume_budget},
    time::{MissedTickBehavior, interval, sleep},
};

const TICK: Duration = Duration::from_millis(250);
/// How often path MTUs and bridges are updated.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// How often the host names of endpoints are resolved again.
const RESOLVE_INTERVAL: Duration = Duration::from_secs(20);
/// The most datagrams from the main port that are opened before sending resumes.
const RECEIVED_IN_A_ROW: usize = 128;

pub(super) struct Driver {
    tunnel: Arc<Tunnel>,
    context: Arc<Context>,
    kcp: Arc<Kcp>,
    ports: Ports,
    /// The datagrams that are being sent, while the data plane fills the other outbox.
    sending: Outbox,
    probed: Probes,
    /// The released peers, or none while the IP tunnel is off.
    peers: BTreeMap<PeerId, PeerPath>,
    /// The addresses of each peer's endpoints.
    endpoints: BTreeMap<PeerId, Vec<IpAddr>>,
}

impl Driver {
    pub fn new(tunnel: Arc<Tunnel>, kcp: Arc<Kcp>) -> Self {
        let (context, (sending, probed, peers, endpoints)) = (kcp.traversal.context.clone(), Default::default());
        Self { tunnel, ports: Ports::new(context.clone()), context, kcp, sending, probed, peers, endpoints }
    }

    pub async fn run(mut self, arrivals: mpsc::Receiver<Arrival>, requests: mpsc::Receiver<TunnelProbe>) {
        self.context.clone().lifecycle.run_until(Phase::Retired, self.carry(arrivals, requests)).await;
        self.tunnel.lock().sessions.follow(&BTreeMap::new());
    }

    async fn carry(&mut self, mut arrivals: mpsc::Receiver<Arrival>, mut requests: mpsc::Receiver<TunnelProbe>) {
        let mut forwarding = self.context.forwarding.clone();
        let [mut tick, mut check, mut resolve] = [TICK, CHECK_INTERVAL, RESOLVE_INTERVAL].map(|period| {
            let mut timer = interval(period);
            timer.set_missed_tick_behavior(MissedTickBehavior::Delay);
            timer
        });
        let (mut resolving, mut arrived, wall) = (JoinSet::new(), vec![], SystemClock::new());
        forwarding.mark_changed();
        loop {
            let (has_peers, parity_due) = (!self.peers.is_empty(), self.tunnel.lock().sessions.parity_due());
            tokio::select! {
                biased;
                Ok(()) = forwarding.changed() => {
                    let snapshot = forwarding.borrow_and_update().clone();
                    self.follow(&snapshot);
                    resolving = self.context.resolve_each(&self.peers);
                }
                _ = tick.tick(), if has_peers => {
                    let usage = self.tunnel.with(|sessions, out| {
                        sessions.tick(now(), wall.unix(), out);
                        sessions.take_usage(|peer| self.kcp.traversal.route(peer).is_some())
                    });
                    self.context.usage.add(usage);
                    // The tunnel takes the preferred uplink, and only kcp finds out which one works.
                    let busy = std::mem::take(&mut self.tunnel.lock().busy);
                    busy.into_iter().for_each(|peer| self.kcp.probe_uplinks(peer));
                }
                _ = resolve.tick(), if has_peers => resolving = self.context.resolve_each(&self.peers),
                Some(first) = resolving.join_next() => {
                    let resolved = iter::successors(Some(first), |_| resolving.try_join_next());
                    self.locate(resolved.flatten().map(|(peer, _, found)| (peer, found)));
                }
                _ = check.tick(), if has_peers => self.check(),
                Some(probe) = requests.recv() => self.tunnel.with(|sessions, out| self.probed.start(probe, sessions, now(), out)),
                _ = arrivals.recv_many(&mut arrived, RECEIVED_IN_A_ROW) => {}
                () = async { sleep(parity_due.unwrap_or_default() - now()).await }, if parity_due.is_some() => {}
                () = self.ports.readable() => {}
                () = self.tunnel.wake.notified() => {}
            }
            self.receive(&mut arrived);
            self.send().await;
            consume_budget().await;
        }
    }

    fn follow(&mut self, snapshot: &Forwarding) {
        let released = snapshot.released_peers.iter().filter(|_| snapshot.ip_tunnel);
        self.peers = released.filter_map(|peer| Some((*peer, snapshot.peers.get(peer)?.clone()))).collect();
        self.tunnel.lock().sessions.follow(&self.peers);
        self.endpoints.retain(|peer, _| self.peers.contains_key(peer));
        if self.peers.is_empty() {
            (self.ports, self.probed) = (Ports::new(self.context.clone()), Probes::default());
        }
    }

    /// Updates the addresses of peers, in the order of their endpoints and without this host's own addresses.
    fn locate(&mut self, found: impl Iterator<Item = (PeerId, Vec<Found>)>) {
        let local = sockets::local_addresses().unwrap_or_default();
        let is_there = |ip: &IpAddr| !local.contains(ip) && !ip.is_loopback() && !ip.is_unspecified();
        let mut located = BTreeSet::new();
        for (peer, found) in found {
            let addresses = distinct(found.into_iter().map(|(ip, _)| ip).filter(is_there));
            self.endpoints.insert(peer, addresses.clone());
            self.tunnel.with(|sessions, out| sessions.set_addresses(peer, addresses, now(), out));
            located.insert(peer);
        }
        self.greet(&located);
    }

    /// Starts handshakes with the peers whose addresses were just resolved and that share a service with this host.
    fn greet(&self, located: &BTreeSet<PeerId>) {
        let snapshot = self.context.forwarding.borrow().clone();
        let partners = &self.context.partners(&snapshot) & located;
        for &peer in &partners {
            let relay = self.kcp.traversal.datagrams_to(peer, DatagramPort::Iptun);
            let is_closed = self.context.detours.keeps_open(peer);
            let State { sessions, out, .. } = &mut *self.tunnel.lock();
            sessions.lead(peer, relay);
            sessions.keep_open(peer, is_closed, now(), out);
        }
        let State { sessions, out, .. } = &mut *self.tunnel.lock();
        // A target that is passed over gets no traffic, and its services return only once its UDP is seen to work.
        let outgoing = snapshot.services.values().filter(|s| s.source == self.context.local);
        for peer in outgoing.flat_map(|s| &s.other_targets).filter(|peer| located.contains(peer)) {
            sessions.retry_udp(*peer, now());
        }
        sessions.greet(partners.into_iter(), now(), out);
    }

    /// Updates the path MTUs, and asks for a bridge over TCP to each peer that has no working UDP path. Asking also keeps
    /// the bridge open.
    fn check(&mut self) {
        self.probed.expire();
        let in_need: Vec<_> = self.tunnel.with(|sessions, _| {
            sessions.measure(|remote| outer_mtu(remote, &self.context));
            self.ports.expire_spare(sessions.uses_spare_port());
            sessions.in_need_of_bridge(now()).collect()
        });
        for (peer, accepts_fallback) in in_need {
            let relay = self.kcp.traversal.datagrams_to(peer, DatagramPort::Iptun);
            let fallback = || self.kcp.traversal.fallback_for_datagrams(peer, DatagramPort::Iptun);
            let fallback = (relay.is_none() && accepts_fallback).then(fallback).flatten();
            let sessions = &mut self.tunnel.lock().sessions;
            sessions.lead(peer, relay);
            sessions.set_fallback(peer, fallback);
        }
    }

    /// Opens the datagrams in `arrived` and those that wait at the spare port, and delivers their packets.
    fn receive(&mut self, arrived: &mut Vec<Arrival>) {
        let Self { tunnel, context, ports, probed, endpoints, .. } = self;
        let main = arrived.iter_mut().map(|(way, ecn, datagram)| (Port::Main, (*way, *ecn, &mut datagram[..])));
        let spare = ports.receive().into_iter().flat_map(|buffers| buffers.datagrams_with_ecn());
        let (now, mut packets, mut refused) = (now(), vec![], 0);
        let packet = |is_repaired| move |(peer, bytes)| Packet { peer, bytes, is_repaired };
        tunnel.with(|sessions, out| {
            for (port, (mut way, ecn, datagram)) in main.chain(iter::repeat(Port::Spare).zip(spare)) {
                // Replies leave by the preferred uplink if the peer sends from one of its endpoints. Such a peer follows
                // this host to another address, whereas a NAT would not.
                let from = way.remote.ip();
                way.local.take_if(|_| context.needs_uplink(from) && endpoints.values().flatten().any(|ip| *ip == from));
                match sessions.receive_on(Path { way, port }, Ecn::from_bits(ecn), datagram, now, out) {
                    Received::Handled => packets.extend(sessions.take_reassembled().into_iter().map(packet(false))),
                    Received::Packet(peer, bytes) => packets.push(packet(false)((peer, bytes.to_vec()))),
                    Received::Refused => refused += 1,
                }
            }
            packets.extend(sessions.take_repaired().into_iter().map(packet(true)));
            probed.complete(sessions, context);
        });
        arrived.clear();
        (0..refused).for_each(|_| self.refuse(TunnelRefusal::NotAuthentic));
        if !packets.is_empty() {
            self.context.data_plane.deliver(packets);
        }
    }

    async fn send(&mut self) {
        {
            let State { sessions, out, queued, .. } = &mut *self.tunnel.lock();
            sessions.repair(now(), out);
            std::mem::swap(out, &mut self.sending);
            *queued = 0;
        }
        for (mut envelope, train, size) in self.sending.batches(BATCH_MAX) {
            let way = envelope.path.way;
            let mut sent = self.ports.send(envelope, train, size).await;
            if way.local.is_some() && sent.as_ref().is_err_and(is_source_address_gone) {
                envelope.path.way = self.tunnel.lock().sessions.leave(way);
                sent = self.ports.send(envelope, train, size).await;
            }
            // An MTU probe is expected to fail if it exceeds the MTU of the interface.
            if let Some(e) = sent.err().filter(|_| envelope.may_fragment) {
                self.refuse(TunnelRefusal::Unreachable);
                tracing::debug!("cannot send IP tunnel datagrams to {}: {e}", way.remote);
            }
        }
        self.sending.clear();
    }

    fn refuse(&self, reason: TunnelRefusal) {
        self.context.data_plane.refuse(Refused::Tunnel(reason), format_args!("IP tunnel"));
    }
}

/// Returns whether a send error may mean that the host no longer has the source address. IPv4 reports this as
/// `NetworkUnreachable`, which can also have other causes.
fn is_source_address_gone(e: &io::Error) -> bool {
    use io::ErrorKind::{AddrNotAvailable, InvalidInput, NetworkUnreachable};
    matches!(e.kind(), InvalidInput | AddrNotAvailable | NetworkUnreachable)
}
