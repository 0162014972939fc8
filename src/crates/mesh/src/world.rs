//! Hosts 0 and 1 are the sites, and the others are public relays. This module does what the data plane's driver does.

use crate::{
    line::{Condition, Line, Nat},
    traffic::{TICK, Traffic},
};
use arctic_core::model::{
    HostUplinks, LocalPort, Mono, Path, PeerId, Rng, SessionReport, SigningKey, Uplink, UplinkRole,
};
use arctic_transport::{
    Instance,
    budget::Budget,
    kcp::StreamEvent,
    noise::StaticKey,
    session::{Addressee, Event, Identity, Peer, Reject, Responder, Transmit, addressee},
};
use std::{
    collections::BTreeMap,
    net::{IpAddr, SocketAddr},
    time::Duration,
};

pub const HOSTS: usize = 4;
pub const PORT: u16 = 51840;

pub struct Process {
    instance: Instance,
    responder: Responder,
    pub peers: BTreeMap<usize, Peer>,
    pub traffic: Traffic,
}

pub struct Host {
    pub lines: Vec<Line>,
    /// The newest process comes last, and the others drain.
    pub processes: Vec<Process>,
    /// The number of each spare port, by port.
    spares: Vec<u64>,
}

enum Flight {
    /// A datagram that has left its sender's line.
    Internet {
        from: SocketAddr,
        to: SocketAddr,
    },
    Arrival {
        host: usize,
        path: Path,
    },
}

pub struct World {
    pub now: Mono,
    pub hosts: Vec<Host>,
    pub rng: Rng,
    pub has_traffic: bool,
    pub history: Vec<String>,
    /// The datagrams that have arrived at each site, if they are recorded.
    pub tap: Option<Vec<(usize, Path, Vec<u8>)>>,
    keys: Vec<StaticKey>,
    flights: BTreeMap<(Mono, u64), (Flight, Vec<u8>)>,
    /// The public addresses of the two ends of each TCP connection, and when it is established.
    connections: BTreeMap<u64, ([IpAddr; 2], Mono)>,
    counter: u64,
    tick_at: Mono,
}

fn key(host: usize) -> SigningKey {
    SigningKey::from_seed([host as u8 + 1; 32])
}

pub fn id(host: usize) -> PeerId {
    PeerId::from_bytes([host as u8; 16])
}

fn host_of(peer: PeerId) -> usize {
    peer.to_bytes()[0].into()
}

impl World {
    pub fn new(rng: Rng, sites: [Vec<Line>; 2]) -> Self {
        let relays = (2..HOSTS).map(|_| vec![Line::new(Nat::None, UplinkRole::Primary, 5)]);
        let hosts = sites.into_iter().chain(relays).map(|lines| Host { lines, processes: vec![], spares: vec![] });
        let now = Mono::from_ms(1000);
        let mut world = Self {
            now,
            hosts: hosts.collect(),
            rng,
            has_traffic: true,
            history: vec![],
            tap: None,
            keys: (0..HOSTS).map(|host| key(host).x25519_public().0).collect(),
            flights: BTreeMap::new(),
            connections: BTreeMap::new(),
            counter: 0,
            tick_at: now,
        };
        for host in 0..HOSTS {
            (0..world.hosts[host].lines.len()).for_each(|line| world.renumber(host, line));
        }
        (0..HOSTS).for_each(|host| world.start(host, false));
        world
    }

    pub fn note(&mut self, text: impl std::fmt::Display) {
        self.history.push(format!("{:8.3} {text}", self.now.since_start().as_secs_f64()));
    }

    /// Starts a new process. A reload lets the earlier ones drain, and a restart kills them.
    pub fn start(&mut self, host: usize, is_reload: bool) {
        let (instance, budget) = (Instance(self.rng.bytes()), Budget::for_memory(1 << 30));
        let identity = Identity::new(key(host).x25519_secret(), true, true, instance, PORT, budget);
        let (earlier, mut peers) = (&mut self.hosts[host].processes, BTreeMap::new());
        for other in (0..HOSTS).filter(|other| *other != host) {
            let mut peer =
                Peer::new(self.now, identity.clone(), id(other), self.keys[other], other as u16, self.rng.fork());
            peer.remember(earlier.last().map(|process| process.peers[&other].remembered()).unwrap_or_default());
            peer.set_predecessors(earlier.iter().filter(|_| is_reload).map(|process| process.instance).collect());
            peer.set_wanted(self.now, host + other == 1);
            peers.insert(other, peer);
        }
        earlier.retain(|_| is_reload);
        for peer in earlier.iter_mut().flat_map(|process| process.peers.values_mut()) {
            peer.retire();
            peer.leave();
        }
        let responder = Responder::new(identity, self.rng.fork());
        earlier.push(Process { instance, responder, peers, traffic: Traffic::default() });
        if !is_reload {
            let Host { lines, spares, .. } = &mut self.hosts[host];
            spares.fill(0);
            let ends = self.connections.values_mut().flat_map(|(ends, _)| ends);
            ends.filter(|end| lines.iter().any(|line| line.public == **end)).for_each(|end| *end = [0; 4].into());
        }
        self.gossip();
    }

    /// Gives a line a new public address.
    pub fn renumber(&mut self, host: usize, line: usize) {
        self.hosts[host].lines[line].public = [198, 18, (10 * host + line) as u8, self.rng.bytes::<1>()[0]].into();
        self.gossip();
    }

    /// Tells each process what its control plane would. A host names its uplinks if it has several.
    fn gossip(&mut self) {
        let listed = |host: &Host| {
            // Nobody learns the address of a further line that admits no connection.
            let known = host.lines.iter().enumerate().filter(|(n, line)| *n == 0 || line.nat != Nat::Firewalled);
            known.map(|(_, line)| SocketAddr::new(line.public, PORT)).collect::<Vec<_>>()
        };
        let endpoints: Vec<_> = self.hosts.iter().map(listed).collect();
        let is_public = |host: &Host| host.lines.iter().all(|line| line.nat == Nat::None);
        let relays: Vec<_> = (2..HOSTS).filter(|_| !self.hosts[..2].iter().any(is_public)).map(id).collect();
        for (number, Host { lines, processes, .. }) in self.hosts.iter_mut().enumerate() {
            let named = (0..).zip(&*lines).filter(|_| lines.len() > 1).map(|(slot, line)| {
                let (role, addresses) = (line.role, vec![line.address()]);
                (u32::from(slot) + 1, Uplink { slot, role, is_metered: false, is_preferred: slot == 0, addresses })
            });
            let uplinks = HostUplinks { uplinks: named.collect(), ..HostUplinks::default() };
            for (other, peer) in processes.iter_mut().flat_map(|process| &mut process.peers) {
                peer.set_uplinks(self.now, &uplinks);
                peer.set_addresses(self.now, endpoints[*other].clone());
                peer.set_relays(self.now, if number + other == 1 { relays.clone() } else { vec![] });
            }
        }
    }

    pub fn newest(&mut self, host: usize) -> &mut Process {
        self.hosts[host].processes.last_mut().expect("a host always has a process")
    }

    /// Returns what a site's newest process has for the other site.
    pub fn peer(&mut self, site: usize) -> &mut Peer {
        self.newest(site).peers.get_mut(&(1 - site)).expect("the peer exists")
    }

    /// Returns what a site reports about the other.
    pub fn report(&mut self, site: usize) -> SessionReport {
        let now = self.now;
        self.peer(site).report(now)
    }

    /// Names some traffic of which nothing has arrived that was sent after a time.
    pub fn stalled_since(&self, since: Mono) -> Option<String> {
        self.hosts[..2].iter().enumerate().find_map(|(site, host)| {
            let mut processes = host.processes.iter().rev().enumerate();
            let (kind, age) = processes.find_map(|(age, p)| Some((p.traffic.stalled_since(since, age > 0)?, age)))?;
            Some(format!("the {kind} of {} process of site {site}", if age > 0 { "a draining" } else { "the" }))
        })
    }

    pub fn run_for(&mut self, time: Duration) {
        let (end, mut passes) = (self.now + time, 0);
        loop {
            while let Some(due) = self.flights.first_entry().filter(|first| first.key().0 <= self.now) {
                match due.remove() {
                    (Flight::Internet { from, to }, datagram) => _ = self.enter_line(from, to, datagram),
                    (Flight::Arrival { host, path }, datagram) => self.receive(host, path, &datagram),
                }
            }
            if self.has_traffic && self.tick_at <= self.now {
                self.tick();
            }
            let timer = self.drive_peers();
            let others = [self.flights.keys().next().map(|(at, _)| *at), self.has_traffic.then_some(self.tick_at)];
            let next = others.into_iter().flatten().chain(timer).fold(end, Mono::min);
            passes = if next <= self.now { passes + 1 } else { 0 };
            assert!(passes < 100, "a timer is always due:\n{}", self.history.join("\n"));
            self.now = self.now.max(next);
            if self.now == end {
                return;
            }
        }
    }

    fn tick(&mut self) {
        self.tick_at = self.now + TICK;
        for (site, host) in self.hosts[..2].iter_mut().enumerate() {
            for (age, Process { peers, traffic, .. }) in host.processes.iter_mut().rev().enumerate() {
                peers.entry(1 - site).and_modify(|peer| traffic.tick(self.now, peer, age > 0));
            }
        }
    }

    /// Runs the peers whose timers are due, and returns the earliest timer.
    fn drive_peers(&mut self) -> Option<Mono> {
        let mut timers = vec![];
        for (host, Host { processes, .. }) in self.hosts.iter().enumerate() {
            for (process, Process { peers, .. }) in processes.iter().enumerate() {
                timers.extend(
                    peers.iter().filter_map(|(other, peer)| Some((peer.poll_timeout()?, host, process, *other))),
                );
            }
        }
        for &(at, host, process, other) in &timers {
            if at <= self.now {
                self.drive(host, process, other);
            }
        }
        timers.into_iter().map(|(at, ..)| at).min()
    }

    fn drive(&mut self, host: usize, process: usize, other: usize) {
        let (now, Process { peers, traffic, .. }) = (self.now, &mut self.hosts[host].processes[process]);
        let peer = peers.get_mut(&other).expect("the peer exists");
        let (mut sent, mut events, mut out) = (vec![], vec![], vec![]);
        peer.handle_timeout(now);
        peer.take_datagrams(|packet, _| traffic.on_datagram(now, packet));
        while let Some(event) = peer.poll_event() {
            match event {
                Event::Stream(handle, StreamEvent::Readable(stream)) => traffic.on_readable(now, peer, handle, stream),
                other => events.push(other),
            }
        }
        while let Some(transmit) = peer.poll_transmit(now, &mut out) {
            sent.push((transmit, std::mem::take(&mut out)));
        }
        sent.into_iter().for_each(|(transmit, datagram)| _ = self.send(host, other, transmit, datagram));
        for event in events {
            match event {
                Event::Note { to, note } => {
                    let peers = &mut self.hosts[host].processes[process].peers;
                    peers.entry(host_of(to)).and_modify(|peer| peer.handle_note(now, id(other), note));
                }
                Event::Relayed { datagram, .. } => self.receive(host, Path::Relayed { relay: id(other) }, &datagram),
                Event::Path(change) => {
                    let (path, slot, health) = (change.path, change.slot, change.health.text());
                    let (role, reason) = (if change.is_preferred { " and preferred" } else { "" }, change.reason);
                    self.note(format!("{host}.{process} to {other}: {path} by {slot:?} is {health}{role}: {reason}"));
                }
                Event::Established(_) | Event::Lost(_) => self.note(format!("{host}.{process} to {other}: {event:?}")),
                Event::Stream(..) | Event::Echo { .. } => {}
            }
        }
    }

    fn fly(&mut self, until: Mono, flight: Flight, datagram: Vec<u8>) {
        self.counter += 1;
        self.flights.insert((until, self.counter), (flight, datagram));
    }

    fn send(
        &mut self,
        host: usize,
        other: usize,
        Transmit { path, hop_limit, .. }: Transmit,
        datagram: Vec<u8>,
    ) -> Option<()> {
        let now = self.now;
        match path {
            Path::Relayed { relay } => {
                self.newest(host).peers.get_mut(&host_of(relay))?.relay(now, id(other), &datagram)
            }
            Path::Tcp { connection } => {
                let arrives = self.cross_connection(connection & !1, [host, other])?;
                self.fly(
                    arrives,
                    Flight::Arrival { host: other, path: Path::Tcp { connection: connection ^ 1 } },
                    datagram,
                );
            }
            Path::Udp { uplink, local, port, remote } => {
                let Host { lines, spares, .. } = &mut self.hosts[host];
                let port = match port {
                    LocalPort::Main => PORT,
                    LocalPort::Spare(number) => {
                        spares.extend((!spares.contains(&number)).then_some(number));
                        spares.iter().position(|spare| *spare == number)? as u16 + 1
                    }
                };
                let by_address = || lines.iter().position(|line| Some(line.address()) == local).unwrap_or(0);
                let index = uplink.map_or_else(by_address, |uplink| uplink as usize - 1);
                let line = &mut lines[index];
                if line.condition == Condition::Portal {
                    self.fly(now + TICK, Flight::Arrival { host, path }, datagram);
                } else if local.is_none_or(|local| local == line.address()) {
                    let from = line.translate_out(now, port, remote, &mut self.rng)?;
                    let crossed =
                        line.cross(now, false, datagram.len(), &mut self.rng).filter(|_| hop_limit.is_none())?;
                    self.fly(crossed, Flight::Internet { from, to: remote }, datagram);
                }
            }
        }
        Some(())
    }

    /// Returns when a datagram arrives over a TCP connection, which is dialled if it is new and stays on its lines.
    fn cross_connection(&mut self, number: u64, hosts: [usize; 2]) -> Option<Mono> {
        let known = self.connections.get(&number).copied();
        let is_usable = |line: &&Line| line.carries_tcp() && known.is_none_or(|(ends, _)| ends.contains(&line.public));
        let [first, second] = hosts.map(|host| self.hosts[host].lines.iter().find(is_usable));
        let (ends, delay) = ([first?.public, second?.public], first?.delay + second?.delay);
        let (_, established) = *self.connections.entry(number).or_insert((ends, self.now + 4 * delay));
        Some(self.now.max(established) + delay)
    }

    fn enter_line(&mut self, from: SocketAddr, to: SocketAddr, datagram: Vec<u8>) -> Option<()> {
        let has_it =
            |(host, Host { lines, .. }): (_, &Host)| Some((host, lines.iter().position(|l| l.public == to.ip())?));
        let (host, index) = self.hosts.iter().enumerate().find_map(has_it)?;
        let Host { lines, spares, .. } = &mut self.hosts[host];
        let crossed = lines[index].cross(self.now, true, datagram.len(), &mut self.rng)?;
        let port = match lines[index].translate_in(self.now, to.port(), from)? {
            PORT => LocalPort::Main,
            port => LocalPort::Spare(*spares.get(usize::from(port).checked_sub(1)?).filter(|number| **number != 0)?),
        };
        let path =
            Path::Udp { uplink: Some(index as u32 + 1), local: Some(lines[index].address()), port, remote: from };
        self.tap.iter_mut().for_each(|tap| tap.push((host, path, datagram.clone())));
        self.fly(crossed, Flight::Arrival { host, path }, datagram);
        Some(())
    }

    /// Hands a datagram to the newest process that accepts it.
    pub fn receive(&mut self, host: usize, path: Path, datagram: &[u8]) {
        for Process { responder, peers, .. } in self.hosts[host].processes.iter_mut().rev() {
            let handled = match addressee(datagram) {
                Some(Addressee::Responder) => responder.read(self.now, path, datagram).and_then(|initiation| {
                    let sender = peers.iter_mut().find(|(other, _)| self.keys[**other] == initiation.key());
                    sender.ok_or(Reject::Handshake)?.1.handle_initiation(self.now, path, initiation)
                }),
                Some(Addressee::Peer(number)) => match peers.get_mut(&number.into()) {
                    Some(peer) => peer.handle_datagram(self.now, path, datagram),
                    None => Err(Reject::Index),
                },
                None => Err(Reject::Malformed),
            };
            match handled {
                Err(Reject::Index | Reject::Seal | Reject::Elsewhere | Reject::Replay) => {}
                Err(Reject::Violation(violation)) => panic!("{violation}:\n{}", self.history.join("\n")),
                _ => return,
            }
        }
    }
}
