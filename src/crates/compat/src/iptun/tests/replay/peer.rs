//! One simulated peer of the IP tunnel. It drives the packet filter (`Gate`) and the encryption sessions
//! (`Sessions`) as the engine does.

use crate::iptun::{Outbox, Received, Sessions};
use arctic_core::{
    model::{
        DataPorts, Endpoint, Mono, PeerId, Rng, Route, Service, ServiceBody, ServiceId, SigningKey, Transport, UnixTime,
    },
    routing::{ForwardedService, Forwarding, PeerPath},
};
use arctic_transport::{
    Way,
    iptun::{Gate, INNER_MTU, Passed, Stop},
};
use sha2::{Digest, Sha256};
use std::{
    collections::BTreeMap,
    net::{IpAddr, Ipv4Addr, SocketAddr},
    sync::Arc,
};

pub const PEERS: usize = 3;
/// The index of the simulated peer that is the target peer of both services. Peers 0 and 2 are the source peers.
pub const EXIT: usize = 1;
pub const PORT: u16 = 51840;
/// The IPv4 and IPv6 destination CIDRs of the simulated services, which contain the servers behind the target peer.
const SERVERS: [&str; 2] = ["10.9.0.0/16", "fd09::/16"];

/// Derives an independent seed for one purpose.
pub fn derive(seed: u64, label: &str, n: u64) -> [u8; 32] {
    Sha256::new().chain_update(seed.to_be_bytes()).chain_update(n.to_be_bytes()).chain_update(label).finalize().into()
}

/// Returns the wall-clock time, which is the same on all hosts.
fn wall(now: Mono) -> UnixTime {
    UnixTime::from_secs(1_800_000_000).plus(now.since_start())
}

pub struct Peer {
    index: usize,
    pub id: PeerId,
    key: SigningKey,
    rng: Rng,
    gate: Gate,
    sessions: Sessions,
    pub up: bool,
    /// The host's current IP address, which changes when the host moves.
    pub host: IpAddr,
    /// The UDP port at which other peers see this peer's tunnel. A NAT in front of the host may have assigned it.
    pub nat_port: u16,
}

/// The result of delivering an IP tunnel datagram to a simulated peer.
pub enum Taken {
    Handled,
    Refused,
    /// The datagram held an authentic packet. The fields are the peer that sent it, the packet, and the verdict of the
    /// packet filter (`Gate`).
    Packet(PeerId, Vec<u8>, Result<Passed, Stop>),
}

impl Peer {
    /// Creates a peer whose identity depends only on the seed and its index.
    pub fn new(seed: u64, index: usize) -> Self {
        let mut rng = Rng::from_seed(derive(seed, "tunnel", index as u64));
        let (id, key) = (peer_id(seed, index), key(seed, index));
        let gate = Gate::new(id, Box::new(|_| false));
        let sessions = Sessions::new(&key, INNER_MTU, rng.fork(), Mono::default(), wall(Mono::default()));
        let host = home(index);
        Self { index, id, key, rng, gate, sessions, up: false, host, nat_port: PORT }
    }

    /// Returns the peer's address and port as the other peers see them.
    pub fn address(&self) -> SocketAddr {
        SocketAddr::new(self.host, self.nat_port)
    }

    /// Simulates the start of a new agent process on this peer, which knows only its keys and the contents of its
    /// store.
    pub fn start(&mut self, seed: u64, known: &[Vec<IpAddr>], now: Mono, out: &mut Outbox) {
        let snapshot = snapshot(seed, self.index);
        self.sessions = Sessions::new(&self.key, INNER_MTU, self.rng.fork(), now, wall(now));
        self.sessions.follow(&snapshot.peers);
        self.gate = Gate::new(self.id, Box::new(|_| false));
        let served = snapshot.services.values().map(|s| if s.source == self.id { s.target } else { s.source });
        let served: Vec<PeerId> = served.collect();
        self.gate.follow(Arc::new(snapshot));
        self.up = true;
        for (other, addresses) in known.iter().enumerate().filter(|(other, _)| *other != self.index) {
            self.sessions.set_addresses(peer_id(seed, other), addresses.clone(), now, out);
        }
        self.sessions.greet(served.into_iter(), now, out);
    }

    pub fn learn(&mut self, peer: PeerId, addresses: Vec<IpAddr>, now: Mono, out: &mut Outbox) {
        self.sessions.set_addresses(peer, addresses, now, out);
    }

    pub fn tick(&mut self, now: Mono, out: &mut Outbox) {
        self.sessions.tick(now, wall(now), out);
        self.sessions.repair(now, out);
    }

    /// Sends a packet that the host's kernel has written to the TUN device. Returns the peer that it was sent to.
    pub fn send(&mut self, packet: &mut [u8], now: Mono, out: &mut Outbox) -> Option<PeerId> {
        let passed = self.gate.take_from_device(packet, now).ok()?;
        self.sessions.send(passed.peer, &packet[..passed.len], now, out).then_some(passed.peer)
    }

    /// Sends a packet through the tunnel without checking it in this peer's own packet filter (`Gate`).
    pub fn force(&mut self, to: PeerId, packet: &[u8], now: Mono, out: &mut Outbox) {
        self.sessions.send(to, packet, now, out);
    }

    pub fn receive(&mut self, way: Way, datagram: &mut [u8], now: Mono, out: &mut Outbox) -> Taken {
        match self.sessions.receive(way, datagram, now, out) {
            Received::Handled => Taken::Handled,
            Received::Refused => Taken::Refused,
            Received::Packet(peer, packet) => {
                let verdict = self.gate.take_from_peer(peer, packet, now);
                Taken::Packet(peer, packet.to_vec(), verdict)
            }
        }
    }

    /// Returns the packets that were joined from fragments or recovered from parity, each with its sender and the packet
    /// filter's verdict.
    pub fn take_rebuilt(&mut self, now: Mono) -> Vec<(PeerId, Vec<u8>, Result<Passed, Stop>)> {
        let repaired = self.sessions.take_reassembled().into_iter().chain(self.sessions.take_repaired());
        let judged = repaired.map(|(peer, mut packet)| {
            let verdict = self.gate.take_from_peer(peer, &mut packet, now);
            (peer, packet, verdict)
        });
        judged.collect()
    }

    /// Tells the tunnel sessions that the kernel cannot send from the local address in `way`, because the host no
    /// longer has that address. Returns the local and remote addresses to use instead.
    pub fn cannot_send(&mut self, way: Way) -> Way {
        self.sessions.leave(way)
    }
}

pub fn peer_id(seed: u64, index: usize) -> PeerId {
    PeerId::mint(UnixTime::from_ms(1), &mut Rng::from_seed(derive(seed, "tunnel id", index as u64)))
}

fn key(seed: u64, index: usize) -> SigningKey {
    SigningKey::from_seed(derive(seed, "tunnel key", index as u64))
}

/// Returns the initial address of a peer.
pub fn home(index: usize) -> IpAddr {
    Ipv4Addr::new(192, 0, 2, 1 + index as u8).into()
}

fn path(seed: u64, index: usize) -> PeerPath {
    let key = key(seed, index);
    let endpoints = Endpoint::new(&home(index).to_string(), 8080).into_iter().collect();
    PeerPath {
        public_key: key.public(),
        x25519_key: key.x25519_public(),
        endpoints,
        data_ports: DataPorts { iptun: PORT, ..DataPorts::default() },
    }
}

fn clients(index: usize) -> [String; 2] {
    [format!("10.{}.0.0/16", 1 + index), format!("fd{:02}::/16", 1 + index)]
}

/// Returns the IP tunnel's forwarding configuration on the peer `local` for two services, one from peer 0 and one from
/// peer 2.
fn snapshot(seed: u64, local: usize) -> Forwarding {
    let now = UnixTime::from_ms(1);
    let (mut services, mut own) = (BTreeMap::new(), Vec::new());
    for source in (0..PEERS).filter(|n| *n != EXIT) {
        let id = ServiceId::mint(now, &mut Rng::from_seed(derive(seed, "tunnel service", source as u64)));
        let nets: Vec<_> =
            clients(source).iter().map(|c| c.parse().ok()).zip(SERVERS.map(|s| s.parse().ok())).collect();
        let made = (1..).zip(&nets).map(|(id, (source_cidr, dest_cidr))| Route {
            id,
            source_cidr: *source_cidr,
            dest_cidr: *dest_cidr,
            priority: 100,
            version: 1,
            created_at: now,
            ports: Default::default(),
        });
        let (from, to) = (peer_id(seed, source), peer_id(seed, EXIT));
        let body = ServiceBody { routes: made.collect(), ..ServiceBody::plain("s", from, to, now) };
        if source == local {
            own.push(Service { id, version: 1, body });
        }
        let forwarded = ForwardedService {
            source: from,
            target: to,
            other_targets: vec![],
            transport: Transport::Tcp,
            transparent: false,
            avoids_metered: false,
            limit_mbps: 0,
            mark: Some(1),
            routes: nets,
            whole_interface: false,
            port_routes: Vec::new(),
        };
        services.insert(id, forwarded);
    }
    let others = (0..PEERS).filter(|n| *n != local).map(|n| (peer_id(seed, n), path(seed, n))).collect();
    Forwarding::new(1, others, services, &own)
}
