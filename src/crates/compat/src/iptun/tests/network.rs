//! A simulated network in virtual time, whose hosts drive their sessions as the data plane does.

use super::*;
use crate::iptun::{
    outbox::Envelope,
    paths::{Path, Port},
    sessions::PathState,
};
use arctic_transport::iptun::packet::Ecn;

pub(super) const MAIN_PORT: u16 = 51840;
const STEP: Duration = Duration::from_millis(50);
const NAT_TIMEOUT: Duration = Duration::from_secs(30);
/// The bytes of the IPv4 and UDP headers.
const HEADERS_BYTES: usize = 28;
/// What a datagram costs on a bridge: its length, a TLS record, and the headers of a TCP segment and of its ACK.
const BRIDGE_HEADERS_BYTES: usize = 2 + 22 + 2 * 52;

pub(super) fn secs(seconds: f64) -> Duration {
    Duration::from_secs_f64(seconds)
}

pub(super) struct Host {
    pub sessions: Sessions,
    /// The test peer whose key the host has, which is 1 or 2.
    own: u8,
    pub address: IpAddr,
    /// The public port of the main socket, if the host is behind NAT.
    pub nat_port: Option<u16>,
    /// When each local port last sent to each address, which lets that address in through the NAT.
    mappings: BTreeMap<(Port, SocketAddr), Mono>,
    pub is_released: bool,
    pub is_running: bool,
    steps: u64,
    /// The packets that the tunnel has delivered, without padding.
    pub delivered: Vec<Vec<u8>>,
}

impl Host {
    pub fn peer(&self) -> PeerId {
        id(3 - self.own)
    }

    fn public(&self, port: Port) -> SocketAddr {
        SocketAddr::new(self.address, if port == Port::Main { self.nat_port.unwrap_or(MAIN_PORT) } else { 40_000 })
    }
}

/// A datagram with the host, the path and the mark with which it will arrive.
type InFlight = (usize, Path, Ecn, Vec<u8>);

pub(super) struct Network {
    pub hosts: Vec<Host>,
    pub now: Mono,
    pub rng: Rng,
    pub round_trip: Duration,
    pub loss_percent: u64,
    /// The largest IP packet that crosses the network. Fragments never do.
    pub mtu: usize,
    /// The MTU that the hosts' kernels know.
    pub kernel_mtu: u32,
    /// Returns whether a UDP datagram from one address to another is dropped.
    pub drops: fn(SocketAddr, SocketAddr) -> bool,
    /// Whether direct datagrams are dropped unless they belong to a handshake.
    pub passes_only_handshakes: bool,
    pub has_tcp: bool,
    pub is_relayed: bool,
    /// Whether a router marks every ECN-capable datagram.
    pub is_congested: bool,
    /// The rate of the first host's line in bytes per second, and the bytes that its drop-tail queue holds.
    pub line: Option<(f64, f64)>,
    line_free_at: Mono,
    pub wire_bytes: usize,
    /// Every datagram that was sent over UDP.
    pub captured: Vec<Vec<u8>>,
    in_flight: BTreeMap<(Mono, u64), InFlight>,
    numbers: u64,
}

impl Network {
    /// Creates two hosts that have not started yet. The seed chooses an RTT of up to 200 ms.
    pub fn new(seed: u8) -> Self {
        let mut rng = Rng::from_seed([seed; 32]);
        let mut network = Self {
            hosts: vec![],
            now: Mono::from_ms(1),
            round_trip: Duration::from_millis(if seed == 0 { 200 } else { 1 + rng.below(200) }),
            rng,
            loss_percent: 0,
            mtu: 1500,
            kernel_mtu: 1500,
            drops: |_, _| false,
            passes_only_handshakes: false,
            has_tcp: true,
            is_relayed: false,
            is_congested: false,
            line: None,
            line_free_at: Mono::default(),
            wire_bytes: 0,
            captured: vec![],
            in_flight: BTreeMap::new(),
            numbers: 0,
        };
        network.add_host(1, "192.0.2.1");
        network.add_host(2, "192.0.2.2");
        network
    }

    /// Starts both hosts after `prepare` has changed the network, and lets them settle.
    pub fn started(seed: u8, prepare: impl FnOnce(&mut Self)) -> Self {
        let mut network = Self::new(seed);
        prepare(&mut network);
        for host in 0..2 {
            network.start(host);
            let pause = Duration::from_millis(network.rng.below(1000));
            network.pass(pause);
        }
        network.pass(secs(15.0));
        network
    }

    pub fn add_host(&mut self, own: u8, address: &str) {
        self.hosts.push(Host {
            sessions: sessions(own, 3 - own, self.now, wall(self.now)),
            own,
            address: ip(address),
            nat_port: None,
            mappings: BTreeMap::new(),
            is_released: false,
            is_running: false,
            steps: 0,
            delivered: vec![],
        });
    }

    /// Starts a new process on a host.
    pub fn start(&mut self, host: usize) {
        let host = &mut self.hosts[host];
        let fresh = sessions(host.own, 3 - host.own, self.now, wall(self.now));
        host.sessions = if host.is_released { fresh.without_control_messages() } else { fresh };
        (host.is_running, host.steps) = (true, 0);
    }

    pub fn path(&self, host: usize) -> Option<PathState> {
        self.hosts[host].sessions.path(self.hosts[host].peer())
    }

    pub fn is_direct(&self) -> bool {
        (0..2).all(|host| self.path(host).is_some_and(|path| !path.remote.ip().is_loopback()))
    }

    pub fn is_silent(&self, host: usize) -> bool {
        self.hosts[host].sessions.silent().count() > 0
    }

    pub fn act<T>(&mut self, host: usize, work: impl FnOnce(&mut Sessions, PeerId, Mono, &mut Outbox) -> T) -> T {
        let (mut out, peer) = (Outbox::default(), self.hosts[host].peer());
        let result = work(&mut self.hosts[host].sessions, peer, self.now, &mut out);
        out.batches(1).for_each(|(envelope, datagram, _)| self.transmit(host, envelope, datagram));
        result
    }

    pub fn send(&mut self, host: usize, packet: &[u8]) {
        self.act(host, |sessions, peer, now, out| sessions.send(peer, packet, now, out));
    }

    fn transmit(&mut self, from: usize, Envelope { path, ecn, .. }: Envelope, datagram: &[u8]) {
        let remote = path.way.remote;
        let (to, source, port) = if path.is_bridge() {
            self.wire_bytes += datagram.len() + BRIDGE_HEADERS_BYTES;
            if !self.has_tcp || from > 1 {
                return;
            }
            // The two ends of a bridge have ports that differ in the lowest bit.
            (1 - from, SocketAddr::new(remote.ip(), remote.port() ^ 1), Port::Main)
        } else {
            self.wire_bytes += datagram.len() + HEADERS_BYTES;
            self.captured.push(datagram.to_vec());
            self.hosts[from].mappings.insert((path.port, remote), self.now);
            let source = self.hosts[from].public(path.port);
            let is_open = |host: &Host, port| {
                let is_mapped = host.mappings.get(&(port, source)).is_some_and(|at| self.now - *at < NAT_TIMEOUT);
                host.public(port) == remote && (host.nat_port.is_none() || is_mapped)
            };
            let mut sockets = (0..self.hosts.len()).flat_map(|to| [(to, Port::Main), (to, Port::Spare)]);
            let Some((to, port)) = sockets.find(|(to, port)| is_open(&self.hosts[*to], *port)) else { return };
            let is_stale = path.way.local.is_some_and(|local| local != source.ip());
            let is_lost = self.rng.below(100) < self.loss_percent || datagram.len() + HEADERS_BYTES > self.mtu;
            let is_filtered = self.passes_only_handshakes && datagram[0] > 2;
            if is_lost || is_stale || is_filtered || (self.drops)(source, remote) {
                return;
            }
            (to, source, port)
        };
        let mut leaves = self.now;
        if let Some((rate, queue)) = self.line.filter(|_| from == 0) {
            leaves = self.line_free_at.max(self.now) + secs((datagram.len() + HEADERS_BYTES) as f64 / rate);
            if leaves - self.now > secs(queue / rate) {
                return;
            }
            self.line_free_at = leaves;
        }
        let ecn = if self.is_congested && ecn != Ecn::NotCapable { Ecn::CongestionExperienced } else { ecn };
        let arrival = Path { way: Way { remote: source, local: Some(remote.ip()) }, port };
        self.numbers += 1;
        self.in_flight.insert((leaves + self.round_trip / 2, self.numbers), (to, arrival, ecn, datagram.to_vec()));
    }

    pub fn pass(&mut self, time: Duration) {
        let end = self.now + time;
        while self.now < end {
            self.step();
        }
    }

    fn step(&mut self) {
        self.deliver_until(self.now + STEP);
        (0..self.hosts.len()).for_each(|host| self.run_timers(host));
    }

    /// Sends evenly spaced packets of `len` bytes from the first host for a second, and returns how many arrive in it.
    pub fn stream(&mut self, len: usize, per_second: u32) -> usize {
        let (packet, steps) = (sized(len), secs(1.0).div_duration_f64(STEP) as u32);
        for _ in 0..steps {
            for _ in 0..per_second / steps {
                self.send(0, &packet);
                self.deliver_until(self.now + secs(1.0) / per_second);
            }
            (0..self.hosts.len()).for_each(|host| self.run_timers(host));
        }
        std::mem::take(&mut self.hosts[1].delivered).len()
    }

    fn deliver_until(&mut self, end: Mono) {
        while let Some(next) = self.in_flight.first_entry().filter(|next| next.key().0 <= end) {
            let ((at, _), (to, path, ecn, mut datagram)) = next.remove_entry();
            self.now = at;
            if self.hosts[to].is_running {
                let packets = self.act(to, |sessions, _, now, out| {
                    let whole = match sessions.receive_on(path, ecn, &mut datagram, now, out) {
                        Received::Packet(peer, packet) => vec![(peer, packet.to_vec())],
                        Received::Handled | Received::Refused => vec![],
                    };
                    [whole, sessions.take_reassembled(), sessions.take_repaired()].concat()
                });
                for (_, packet) in packets {
                    let header = Header::parse(&packet).expect("only IP packets may reach the packet filter");
                    self.hosts[to].delivered.push(packet[..header.len].to_vec());
                }
            }
        }
        self.now = end;
    }

    fn run_timers(&mut self, host: usize) {
        let Host { steps, is_running: true, is_released, nat_port, .. } = self.hosts[host] else { return };
        self.hosts[host].steps += 1;
        let is_due = |ms: u64| (steps * STEP.as_millis() as u64).is_multiple_of(ms);
        let (bridge, kernel_mtu) = (SocketAddr::new(ip("127.0.0.1"), 1000 + 2 * host as u16), self.kernel_mtu);
        let relay = self.is_relayed.then_some(bridge);
        self.act(host, |sessions, peer, now, out| {
            if is_due(20_000) {
                sessions.lead(peer, relay);
                sessions.keep_open(peer, nat_port.is_some(), now, out);
                sessions.greet([peer].into_iter(), now, out);
            }
            if is_due(250) {
                sessions.tick(now, wall(now), out);
            }
            if is_due(1000) {
                sessions.measure(|remote| Some(if remote.ip().is_loopback() { 65_536 } else { kernel_mtu }));
                if sessions.in_need_of_bridge(now).any(|(_, accepts_fallback)| accepts_fallback) && !is_released {
                    sessions.set_fallback(peer, Some(bridge).filter(|_| relay.is_none()));
                }
            }
            sessions.repair(now, out);
        });
    }

    /// Sends a packet of `len` bytes from a host every 50 ms until `is_done`, and returns the time that this took.
    #[track_caller]
    pub fn send_until(&mut self, from: usize, len: usize, is_done: impl Fn(&Self) -> bool) -> Duration {
        let start = self.now;
        while !is_done(self) {
            assert!(self.now - start < secs(400.0), "the condition never held; RTT {:?}", self.round_trip);
            self.send(from, &sized(len));
            self.step();
        }
        self.now - start
    }

    pub fn send_for(&mut self, from: usize, len: usize, time: Duration) {
        let end = self.now + time;
        self.send_until(from, len, |network| network.now >= end);
    }

    /// Returns how long it takes until a packet that a host sends from now on arrives.
    #[track_caller]
    pub fn time_to_deliver(&mut self, from: usize) -> Duration {
        self.hosts[1 - from].delivered.clear();
        self.send_until(from, 101, |network| network.hosts[1 - from].delivered.contains(&sized(101)))
    }
}

pub(super) fn sized(len: usize) -> Vec<u8> {
    udp("10.1.0.2", "10.9.0.2", 5000, 53, &(28..len).map(|at| (at % 251) as u8).collect::<Vec<_>>())
}
