//! Two hosts behind NATs and two relays, in virtual time.

use crate::{
    kcp::connection::NetworkPath,
    traversal::{Action, Member, Paths, Relay, Route, TICK, wire::Kind},
};
use arctic_core::{
    model::{Mono, PeerId, Rng},
    wire::detour::DatagramPort,
};
use arctic_transport::noise::StaticKey;
use sha2::{Digest, Sha256};
use std::{
    collections::BTreeMap,
    net::{IpAddr, SocketAddr},
    time::Duration,
};
use x25519_dalek::{PublicKey, StaticSecret};

const NAT_TIMEOUT: Duration = Duration::from_secs(30);

/// The behaviour of a NAT, in the terms of RFC 4787.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum NatKind {
    /// One port for all destinations, and no filtering.
    Open,
    /// One port for all destinations, and address-dependent filtering.
    FiltersAddresses,
    /// One port for all destinations, and address and port-dependent filtering.
    FiltersPorts,
    /// The same, but an unsolicited datagram takes the port for its sender. Linux without a firewall does this.
    Linux,
    /// Another port for each destination.
    Symmetric,
    BlocksUdp,
}

pub struct Host {
    pub paths: Paths,
    pub nat: NatKind,
    pub ip: IpAddr,
    port: u16,
    /// The NAT's flows by public port and remote address: when each was last used, and whether the host opened it.
    flows: BTreeMap<(u16, SocketAddr), (Mono, bool)>,
    /// A public port for which the NAT drops everything.
    pub stuck_port: Option<u16>,
    pub is_down: bool,
    /// Whether an engine sends a datagram at each tick.
    pub has_traffic: bool,
    pub received: usize,
    next_tick: Mono,
}

#[derive(Clone)]
pub struct Datagram {
    pub from: SocketAddr,
    pub to: SocketAddr,
    pub bytes: Vec<u8>,
}

pub struct Network {
    pub now: Mono,
    pub rng: Rng,
    pub hosts: [Host; 2],
    /// A relay is `None` while it is down.
    pub relays: [Option<Relay>; 2],
    pub delay: Duration,
    pub loss_percent: u64,
    queue: BTreeMap<(Mono, u64), Datagram>,
    sequence: u64,
    pub captured: Option<Vec<Datagram>>,
    pub sent_bytes: usize,
    pub trace: Sha256,
}

/// Members 0 and 1 are the hosts, and members 2 and 3 are the relays.
pub fn secret(member: usize) -> StaticSecret {
    StaticSecret::from([member as u8 + 1; 32])
}

pub fn key(member: usize) -> StaticKey {
    PublicKey::from(&secret(member)).to_bytes()
}

pub fn id(member: usize) -> PeerId {
    PeerId::from_bytes([member as u8 + 1; 16])
}

pub fn relay_address(relay: usize) -> SocketAddr {
    ([192, 0, 2, relay as u8 + 1], 61_000).into()
}

impl Host {
    pub fn port(&self) -> u16 {
        self.port
    }

    pub fn change_ip(&mut self, ip: IpAddr) {
        self.ip = ip;
        self.flows.clear();
    }

    /// Returns the public address of an outgoing datagram, unless the NAT drops it.
    fn translate(&mut self, now: Mono, to: SocketAddr, rng: &mut Rng) -> Option<SocketAddr> {
        self.flows.retain(|_, (used_at, _)| now - *used_at < NAT_TIMEOUT);
        let known = self.flows.iter().find(|((_, remote), (_, is_own))| *remote == to && *is_own);
        let needs_another = self.nat == NatKind::Symmetric || self.flows.contains_key(&(self.port, to));
        let port = match known {
            Some(((port, _), _)) => *port,
            None if needs_another => 1024 + rng.below(20_000) as u16,
            None => self.port,
        };
        self.flows.insert((port, to), (now, true));
        self.passes(port).then_some(SocketAddr::new(self.ip, port))
    }

    fn passes(&self, port: u16) -> bool {
        !self.is_down && self.nat != NatKind::BlocksUdp && self.stuck_port != Some(port)
    }

    fn admits(&mut self, now: Mono, from: SocketAddr, port: u16) -> bool {
        let lets_in = |remote: SocketAddr| match self.nat {
            NatKind::Open => true,
            NatKind::FiltersAddresses => remote.ip() == from.ip(),
            _ => remote == from,
        };
        let is_open = self.flows.iter().any(|((at, remote), (used_at, is_own))| {
            *at == port && *is_own && now - *used_at < NAT_TIMEOUT && lets_in(*remote)
        });
        if !is_open && self.nat == NatKind::Linux {
            self.flows.insert((port, from), (now, false));
        }
        is_open && self.passes(port)
    }
}

impl Network {
    pub fn new(seed: u64, nats: [NatKind; 2]) -> Self {
        let (now, mut rng) = (Mono::from_ms(1000), Rng::from_seed(Sha256::digest(seed.to_be_bytes()).into()));
        let hosts = [0, 1].map(|host| Host {
            paths: Paths::new(now, secret(host), id(1 - host), &key(1 - host), rng.fork()),
            nat: nats[host],
            ip: [198, 51, 100, host as u8 + 1].into(),
            port: 40_000,
            flows: BTreeMap::new(),
            stuck_port: None,
            is_down: false,
            has_traffic: false,
            received: 0,
            next_tick: now + Duration::from_millis(rng.below(1000)),
        });
        let mut network = Self {
            now,
            delay: Duration::from_millis(rng.below(100)),
            rng,
            hosts,
            relays: [None, None],
            loss_percent: 0,
            queue: BTreeMap::new(),
            sequence: 0,
            captured: None,
            sent_bytes: 0,
            trace: Sha256::new(),
        };
        network.start_relay(0);
        network.choose_relay(Some(0));
        network
    }

    pub fn start_relay(&mut self, relay: usize) {
        let started = self.relays[relay].insert(Relay::new(secret(2 + relay), self.rng.fork()));
        started.trust(&[0, 1].map(|host| (key(host), id(host))).into());
    }

    /// Tells both hosts which relay their link uses. Its first address leads nowhere.
    pub fn choose_relay(&mut self, relay: Option<usize>) {
        let member = relay.map(|relay| Member {
            key: key(2 + relay),
            addresses: vec![([10, 0, 0, 1], 61_000).into(), relay_address(relay)],
        });
        self.hosts.iter_mut().for_each(|host| host.paths.set_relay(self.now, member.clone()));
    }

    /// Restarts the agent of a host. The caller then tells it the relay.
    pub fn restart(&mut self, host: usize) {
        self.hosts[host].paths = Paths::new(self.now, secret(host), id(1 - host), &key(1 - host), self.rng.fork());
        self.change_port(host);
    }

    fn change_port(&mut self, host: usize) {
        self.hosts[host].port += 1;
        self.hosts[host].flows.clear();
    }

    pub fn routes(&self) -> [Option<Route>; 2] {
        [0, 1].map(|host| self.hosts[host].paths.route())
    }

    pub fn run_for(&mut self, time: Duration) {
        let end = self.now + time;
        loop {
            let host = usize::from(self.hosts[1].next_tick < self.hosts[0].next_tick);
            let (tick, arrival) = (self.hosts[host].next_tick, self.queue.first_key_value().map(|((at, _), _)| *at));
            let next = arrival.map_or(tick, |arrival| arrival.min(tick));
            self.now = next.min(end);
            if next > end {
                return;
            }
            match self.queue.first_entry().filter(|_| next < tick) {
                Some(first) => {
                    let datagram = first.remove();
                    self.deliver(&datagram);
                }
                None => self.tick(host),
            }
        }
    }

    fn tick(&mut self, host: usize) {
        let Host { paths, next_tick, has_traffic, .. } = &mut self.hosts[host];
        *next_tick = self.now + TICK;
        paths.tick(self.now);
        if *has_traffic {
            self.send_payload(host);
        }
        self.act(host);
    }

    pub fn send_payload(&mut self, host: usize) {
        if let Some(to) = self.hosts[host].paths.on_payload(self.now) {
            self.send(host, to, [&Kind::Payload(DatagramPort::Kcp).header()[..], b"payload"].concat(), true);
        }
    }

    fn act(&mut self, host: usize) {
        while let Some(action) = self.hosts[host].paths.poll_action() {
            match action {
                Action::Send { to, datagram, hop_limit } => self.send(host, to, datagram, hop_limit.is_none()),
                Action::ChangePort => self.change_port(host),
            }
        }
    }

    fn send(&mut self, host: usize, to: SocketAddr, bytes: Vec<u8>, goes_far: bool) {
        self.sent_bytes += bytes.len() + 28;
        if let Some(from) = self.hosts[host].translate(self.now, to, &mut self.rng).filter(|_| goes_far) {
            self.carry(Datagram { from, to, bytes });
        }
    }

    fn carry(&mut self, datagram: Datagram) {
        self.captured.iter_mut().for_each(|captured| captured.push(datagram.clone()));
        if self.rng.below(100) >= self.loss_percent {
            self.sequence += 1;
            self.queue.insert((self.now + self.delay, self.sequence), datagram);
        }
    }

    pub fn deliver(&mut self, Datagram { from, to, bytes }: &Datagram) {
        self.trace.update(self.now.since_start().as_nanos().to_be_bytes());
        self.trace.update(bytes);
        let now = self.now;
        if let Some(relay) = (0..2).find(|relay| relay_address(*relay) == *to) {
            let path = NetworkPath { remote: *from, local: Some(*to) };
            if let Some((next, bytes)) = self.relays[relay].as_mut().and_then(|r| r.handle_datagram(now, path, bytes)) {
                self.carry(Datagram { from: *to, to: next.remote, bytes });
            }
        } else if let Some(at) = self.hosts.iter().position(|host| host.ip == to.ip()) {
            let host = &mut self.hosts[at];
            if host.admits(now, *from, to.port()) {
                let payload = host.paths.handle_datagram(now, *from, bytes);
                host.received += usize::from(payload == Some((DatagramPort::Kcp, b"payload")));
                self.act(at);
            }
        }
    }
}
