//! The task that moves one peer's datagrams between the engines and the peer's UDP path or bridge.

use super::{DATAGRAM_MAX_BYTES, Traversal, train::Trains};
use crate::{
    engine::{context::distinct, lifecycle::Phase},
    kcp::endpoint::switch_tag,
    traversal::{Action, Member, Paths, TICK, wire::Kind},
};
use arctic_core::{
    model::{Mono, PeerId, Rng, Usage, lock},
    routing::PeerPath,
    wire::detour::DatagramPort,
};
use arctic_host::env::system_seed;
use arctic_linux::{
    datagram::{Buffers, Datagrams, Way},
    sockets,
};
use arctic_transport::noise::StaticKey;
use std::{
    collections::BTreeMap,
    io,
    net::{Ipv4Addr, SocketAddr},
    sync::Arc,
    time::Duration,
};
use tokio::{
    task::JoinSet,
    time::{Instant, MissedTickBehavior, interval},
};

/// The task ends if nothing has needed it for this long.
const NEEDED_WITHIN: Duration = Duration::from_secs(60);
/// How often the relay's host names are resolved again.
const RESOLVE_INTERVAL: Duration = Duration::from_secs(20);

/// The loopback socket that stands for the peer in one engine.
struct Lane {
    port: DatagramPort,
    engine: SocketAddr,
    socket: Datagrams,
    out: Trains,
}

impl Lane {
    /// Returns whether a datagram may pass. The IP tunnel is told the limit, whereas kcp finds it by probing.
    fn fits(&self, datagram: &[u8]) -> bool {
        self.port == DatagramPort::Iptun || datagram.len() <= DATAGRAM_MAX_BYTES
    }
}

pub(super) struct Forwarder {
    traversal: Arc<Traversal>,
    peer: PeerId,
    key: StaticKey,
    start: Instant,
    paths: Paths,
    lanes: [Lane; 2],
    /// The socket of the UDP path. It has a random port, which no other traffic shares.
    wan: Datagrams,
    out: Trains,
    buffers: Buffers,
    /// The relay that the link has named, and when its addresses were last looked up.
    relay: Option<(PeerPath, Instant)>,
    resolving: JoinSet<Member>,
    /// The relay's addresses on the IP tunnel's port, to which datagrams need a tag.
    tagged: Vec<SocketAddr>,
    /// What has passed the socket of the UDP path since the last tick.
    usage: Usage,
}

impl Forwarder {
    pub fn new(traversal: Arc<Traversal>, peer: PeerId, key: StaticKey) -> io::Result<Self> {
        let lane = |port, engine: u16| -> io::Result<Lane> {
            let socket = Datagrams::new(sockets::loopback_datagrams()?)?;
            Ok(Lane { port, engine: (Ipv4Addr::LOCALHOST, engine).into(), socket, out: Trains::default() })
        };
        let rng = Rng::from_seed(system_seed().map_err(|e| io::Error::other(e.to_string()))?);
        Ok(Self {
            peer,
            key,
            start: Instant::now(),
            paths: Paths::new(Mono::default(), traversal.context.key.x25519_secret(), peer, &key, rng),
            lanes: [
                lane(DatagramPort::Kcp, traversal.context.ports.kcp)?,
                lane(DatagramPort::Iptun, traversal.context.ports.iptun)?,
            ],
            wan: traversal.context.open_random_port()?,
            out: Trains::default(),
            buffers: Buffers::default(),
            relay: None,
            resolving: JoinSet::new(),
            tagged: vec![],
            usage: Usage::default(),
            traversal,
        })
    }

    pub fn addresses(&self) -> BTreeMap<DatagramPort, SocketAddr> {
        self.lanes.iter().map(|lane| (lane.port, (Ipv4Addr::LOCALHOST, lane.socket.port()).into())).collect()
    }

    fn now(&self) -> Mono {
        Mono::from_duration(self.start.elapsed())
    }

    pub async fn run(mut self) {
        let lifecycle = self.traversal.context.lifecycle.clone();
        lifecycle.run_until(Phase::Retired, self.forward()).await;
    }

    async fn forward(&mut self) {
        let mut tick = interval(TICK);
        tick.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            tokio::select! {
                biased;
                _ = tick.tick() => {
                    self.traversal.context.usage.add([(self.peer, std::mem::take(&mut self.usage))].into());
                    if self.end_if_unneeded() {
                        return;
                    }
                    self.follow_relay();
                    self.paths.tick(self.now());
                }
                Some(Ok(member)) = self.resolving.join_next() => self.set_relay(member),
                _ = self.wan.readable() => {}
                _ = self.lanes[0].socket.readable() => {}
                _ = self.lanes[1].socket.readable() => {}
            }
            self.read_wan();
            self.act().await;
            let bridges = self.publish_route();
            for lane in 0..self.lanes.len() {
                self.read_lane(lane, &bridges);
                let Lane { socket, out, .. } = &mut self.lanes[lane];
                out.send(socket).await;
            }
            self.out.send(&self.wan).await;
            // A flood that causes no sending must not keep other tasks from running.
            tokio::task::coop::consume_budget().await;
        }
    }

    fn end_if_unneeded(&self) -> bool {
        let is_trusted = self
            .traversal
            .context
            .forwarding
            .borrow()
            .peers
            .get(&self.peer)
            .is_some_and(|p| p.x25519_key.0 == self.key);
        let mut peers = lock(&self.traversal.peers);
        let is_needed = is_trusted && peers.get(&self.peer).is_some_and(|own| own.needed_at.elapsed() < NEEDED_WITHIN);
        if !is_needed {
            peers.remove(&self.peer);
        }
        !is_needed
    }

    /// Tells the engines the UDP path, and returns the bridges that they have asked the agent for.
    fn publish_route(&self) -> [Option<SocketAddr>; 2] {
        let mut peers = lock(&self.traversal.peers);
        let Some(own) = peers.get_mut(&self.peer) else { return [None; 2] };
        let route = self.paths.route();
        if std::mem::replace(&mut own.route, route) != route {
            tracing::debug!(peer = %self.peer, ?route, "the UDP path to the relayed peer has changed");
        }
        self.lanes.each_ref().map(|lane| own.bridges.get(&lane.port).copied())
    }

    fn follow_relay(&mut self) {
        let named = self.traversal.context.detours.datagram_relay(self.peer);
        let Some(relay) = named.and_then(|relay| self.traversal.context.forwarding.borrow().peers.get(&relay).cloned())
        else {
            (self.relay, self.resolving) = (None, JoinSet::new());
            return self.paths.set_relay(self.now(), None);
        };
        if self.relay.as_ref().is_some_and(|(known, at)| *known == relay && at.elapsed() < RESOLVE_INTERVAL) {
            return;
        }
        (self.relay, self.resolving) = (Some((relay.clone(), Instant::now())), JoinSet::new());
        let found = self.traversal.context.data_plane.resolve(relay.endpoints.clone());
        self.resolving.spawn(async move {
            let found = found.await;
            let ports = [relay.data_ports.kcp, relay.data_ports.iptun];
            let all = ports.into_iter().flat_map(|port| found.iter().map(move |(ip, _)| SocketAddr::new(*ip, port)));
            Member { key: relay.x25519_key.0, addresses: distinct(all) }
        });
    }

    fn set_relay(&mut self, member: Member) {
        let tunnel_port = self.relay.as_ref().map(|(relay, _)| relay.data_ports.iptun);
        // A path through the previous relay stays in use for as long as it works.
        let in_use = self.paths.route().map(|route| route.remote);
        self.tagged.retain(|address| Some(*address) == in_use);
        self.tagged.extend(member.addresses.iter().filter(|address| Some(address.port()) == tunnel_port));
        self.paths.set_relay(self.now(), Some(member));
    }

    fn read_wan(&mut self) {
        // An error concerns an earlier datagram, as ICMP's port unreachable does.
        let (Ok(()), now) = (self.wan.receive(&mut self.buffers), self.now()) else { return };
        for (Way { remote, .. }, datagram) in self.buffers.datagrams() {
            self.usage.count_received(remote, datagram.len());
            if let Some((port, payload)) = self.paths.handle_datagram(now, remote, datagram)
                && let Some(lane) = self.lanes.iter_mut().find(|lane| lane.port == port)
            {
                lane.out.push(lane.engine, &[], payload);
            }
        }
    }

    fn read_lane(&mut self, at: usize, bridges: &[Option<SocketAddr>; 2]) {
        let now = self.now();
        let lane = &mut self.lanes[at];
        if lane.socket.receive(&mut self.buffers).is_err() {
            return;
        }
        for (Way { remote, .. }, datagram) in self.buffers.datagrams() {
            if !lane.fits(datagram) {
                continue;
            }
            if remote != lane.engine {
                lane.out.push(lane.engine, &[], datagram);
            } else if let Some(to) = self.paths.on_payload(now) {
                let mut header = Kind::Payload(lane.port).header();
                if self.tagged.contains(&to) {
                    switch_tag(&mut header);
                }
                self.usage.count_sent(to, header.len() + datagram.len());
                self.out.push(to, &header, datagram);
            } else if let Some(bridge) = bridges[at] {
                lane.out.push(bridge, &[], datagram);
            }
        }
    }

    async fn act(&mut self) {
        while let Some(action) = self.paths.poll_action() {
            let done = match action {
                Action::ChangePort => self.traversal.context.open_random_port().map(|wan| self.wan = wan),
                Action::Send { to, mut datagram, hop_limit } => {
                    if self.tagged.contains(&to) {
                        switch_tag(&mut datagram);
                    }
                    self.usage.count_sent(to, datagram.len());
                    send_alone(&self.wan, to, &datagram, hop_limit).await
                }
            };
            if let Err(e) = done {
                tracing::trace!(peer = %self.peer, "cannot probe a UDP path to the peer: {e}");
            }
        }
    }
}

async fn send_alone(wan: &Datagrams, to: SocketAddr, datagram: &[u8], hop_limit: Option<u8>) -> io::Result<()> {
    if hop_limit.is_none() {
        return wan.send(Way::to(to), datagram, datagram.len()).await;
    }
    wan.set_hop_limit(hop_limit)?;
    let sent = wan.send(Way::to(to), datagram, datagram.len()).await;
    wan.set_hop_limit(None).and(sent)
}
