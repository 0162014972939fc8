//! Runs a download by `kcp` over several uplinks in virtual time, with a small echo and datagram flows beside it.
//!
//! Unlike [`crate::Transfer`], this runs whole sessions, because paths are opened by address. The *site* is behind a NAT
//! on each of its uplinks, and downloads from the *hub*.

mod datagrams;

pub use datagrams::{DatagramFlow, FlowOutcome};

use crate::{
    Link,
    cubic::Cubic,
    host::mono,
    path::{Path, Verdict},
    transfer::CONTENT,
};
use arctic_core::model::{
    self, HostUplinks, InterfaceId, LocalPort, PeerId, Rng, SigningKey, UPLINKS_MAX, Uplink, UplinkPaths, UplinkRole,
};
use arctic_transport::{
    Instance,
    budget::Budget,
    kcp::{Multiplexer, Progress, frame::StreamId},
    session::{Addressee, Event, Handle, Identity, Peer, Responder, addressee},
};
use std::{
    collections::{BTreeMap, BTreeSet},
    net::SocketAddr,
    time::Duration,
};

const SITE: usize = 0;
const HUB: usize = 1;
const PORT: u16 = 51840;
/// The resolution of the agent's timers, and the time within which arriving datagrams are read in one batch.
const TIMER_NS: u64 = 1_000_000;
const BATCH_NS: u64 = 250_000;
const ECHO_BYTES: usize = 100;
const ECHO_EVERY_NS: u64 = 100_000_000;
/// The fourth byte of an initiation and of a response, which have keys of their own and no packet number.
const HANDSHAKE_KINDS: [u8; 2] = [0xc1, 0xc2];
const HEADERS_BYTES: usize = 28;

/// One uplink of the site or of the hub.
struct Line {
    link: Link,
    /// The directions towards the site and towards the hub.
    paths: [Path; 2],
    bytes: u64,
}

struct Datagram {
    /// The uplinks of the site and of the hub between which the datagram travels.
    lines: [usize; 2],
    to: usize,
    has_crossed_one: bool,
    bytes: Vec<u8>,
}

/// What happened during one call of [`Bond::run`].
#[derive(Debug, Clone, Default)]
pub struct BondOutcome {
    /// The payload that the site read, in Mbit/s.
    pub mbps: f64,
    /// The longest time in which the site read nothing.
    pub pause: Duration,
    /// The median time that an echo took.
    pub echo: Duration,
    /// The bytes that each of the site's uplinks carried in both directions.
    pub bytes: Vec<u64>,
    /// The most bytes that the hub held for the download.
    pub buffered_max: usize,
    pub cubic_mbps: f64,
    pub flows: Vec<FlowOutcome>,
    /// The size of all datagrams that the hub sent, with their headers, and the part of it that was parity for datagrams.
    pub hub_bytes: u64,
    pub parity_bytes: u64,
    /// The datagrams that the hub dropped from its own queues.
    pub dropped: u64,
}

pub struct Bond {
    now: u64,
    ends: [Peer; 2],
    responders: [Responder; 2],
    echo: StreamId,
    bulk: StreamId,
    /// The flows of datagrams from the hub to the site.
    pub flows: Vec<DatagramFlow>,
    sessions: [Option<Handle>; 2],
    lines: [Vec<Line>; 2],
    /// The last byte of the NATs' public addresses, and the pairs of uplinks for which a NAT lets replies in.
    public: u8,
    mapped: BTreeSet<[usize; 2]>,
    queue: BTreeMap<(u64, u64), Datagram>,
    sequence: u64,
    /// The sender and the header of every data packet so far. A header names the keys, the path and the packet number.
    headers: BTreeSet<(usize, u64)>,
    cubic: Option<Cubic>,
    /// The size of the download so far. The hub writes until it has reached it.
    pub size: usize,
    pub has_echo: bool,
    written: usize,
    pub read: usize,
    read_at: u64,
    next_echo: u64,
    echo_sent_at: Option<u64>,
    echoes: Vec<Duration>,
    outcome: BondOutcome,
}

fn address(side: usize, line: usize) -> SocketAddr {
    let ip = if side == SITE { [192, 168, line as u8, 2] } else { [203, 0, 113, 1 + line as u8] };
    (ip, PORT).into()
}

impl Bond {
    /// Returns a site with these primary uplinks, whose hub has one fast link and no named uplinks.
    pub fn new(links: &[Link], seed: u64) -> Bond {
        let uplinks: Vec<_> = links.iter().map(|link| (link.clone(), UplinkRole::Primary)).collect();
        Bond::between(&uplinks, &[Link::constant("hub", 1e5, 0).with(|both| both.rate_bps = None)], seed)
    }

    /// Returns an established session that has been idle for a while. An end with one link does not name it.
    pub fn between(site: &[(Link, UplinkRole)], hub: &[Link], seed: u64) -> Bond {
        let keys = [1, 2].map(|n| SigningKey::from_seed([n; 32]));
        let mut rng = Rng::from_seed([seed as u8; 32]);
        let identities = [SITE, HUB].map(|side| {
            let (instance, budget) = (Instance([side as u8; 8]), Budget::for_memory(4 << 30));
            Identity::new(keys[side].x25519_secret(), true, true, instance, PORT, budget)
        });
        let ends = [SITE, HUB].map(|side| {
            let (id, key) = (PeerId::from_bytes([side as u8; 16]), keys[1 - side].x25519_public().0);
            Peer::new(mono(0), identities[side].clone(), id, key, 1, rng.fork())
        });
        let line = |(n, link): (u64, &Link)| {
            let paths = [Path::new(link.down, seed + n), Path::new(link.up, !(seed + n))];
            Line { link: link.clone(), paths, bytes: 0 }
        };
        let lines =
            [(0..).zip(site.iter().map(|(link, _)| link)).map(line).collect(), (8..).zip(hub).map(line).collect()];
        let mut bond = Bond {
            now: 0,
            ends,
            responders: identities.map(|identity| Responder::new(identity, rng.fork())),
            echo: 0,
            bulk: 0,
            flows: vec![],
            sessions: [None; 2],
            lines,
            public: 1,
            mapped: BTreeSet::new(),
            queue: BTreeMap::new(),
            sequence: 0,
            headers: BTreeSet::new(),
            cubic: None,
            size: 0,
            has_echo: false,
            written: 0,
            read: 0,
            read_at: 0,
            next_echo: 0,
            echo_sent_at: None,
            echoes: vec![],
            outcome: BondOutcome::default(),
        };
        for (side, roles) in
            [site.iter().map(|(_, role)| *role).collect(), vec![UplinkRole::Primary; hub.len()]].iter().enumerate()
        {
            if roles.len() > 1 {
                bond.name_uplinks(side, roles);
            }
        }
        bond.ends[SITE].set_addresses(mono(0), vec![address(HUB, 0)]);
        bond.ends.iter_mut().for_each(|end| end.set_wanted(mono(0), true));
        while bond.sessions.contains(&None) {
            assert!(bond.now < 60_000_000_000, "no session after a minute");
            bond.run(Duration::from_millis(100));
        }
        let (now, opener) = (mono(bond.now), bond.multiplexer(SITE));
        let [echo, bulk] = [(); 2].map(|()| opener.open(now).expect("the session is open"));
        opener.write(bulk, b"?");
        (bond.echo, bond.bulk) = (echo, bulk);
        bond.run(Duration::from_secs(5));
        (0..site.len()).for_each(|line| bond.set_link(line, &site[line].0));
        bond.size = usize::MAX;
        bond
    }

    /// Names the uplinks of one end. Those that are not primary are metered.
    fn name_uplinks(&mut self, side: usize, roles: &[UplinkRole]) {
        let uplink = |(line, role): (usize, &UplinkRole)| Uplink {
            slot: line as u8,
            role: *role,
            is_metered: *role != UplinkRole::Primary,
            is_preferred: line == 0,
            addresses: vec![address(side, line).ip()],
        };
        let uplinks = (1..).zip(roles.iter().enumerate().map(uplink)).collect();
        self.ends[side].set_uplinks(mono(self.now), &HostUplinks { uplinks, elsewhere: vec![] });
    }

    fn multiplexer(&mut self, side: usize) -> &mut Multiplexer {
        self.sessions[side].and_then(|handle| self.ends[side].multiplexer(handle)).expect("the session is established")
    }

    /// Changes one of the site's uplinks, and starts its trace.
    pub fn set_link(&mut self, line: usize, link: &Link) {
        let Line { link: known, paths: [down, up], .. } = &mut self.lines[SITE][line];
        down.set(self.now, link.down);
        down.set_trace(self.now, link.trace.clone());
        up.set(self.now, link.up);
        *known = link.clone();
    }

    /// Makes one of the site's uplinks drop everything, or work again.
    pub fn set_cut(&mut self, line: usize, is_cut: bool) {
        self.set_link(line, &self.lines[SITE][line].link.clone().with(|both| both.cut = is_cut));
    }

    pub fn cut_at_hub(&mut self, line: usize) {
        let Line { link, paths, .. } = &mut self.lines[HUB][line];
        paths.iter_mut().for_each(|path| path.set(self.now, link.clone().with(|both| both.cut = true).down));
    }

    /// Gives every NAT of the site another public address.
    pub fn renumber(&mut self) {
        (self.public, self.mapped) = (self.public + 1, BTreeSet::new());
    }

    pub fn avoid_metered(&mut self) {
        let bulk = self.bulk;
        self.multiplexer(HUB).avoid_metered(bulk);
    }

    /// Starts a CUBIC flow that leaves by the hub's first link.
    pub fn start_cubic(&mut self, rtt: Duration) {
        self.cubic = Some(Cubic::new(rtt));
    }

    pub fn site_uplinks(&self) -> [UplinkPaths; UPLINKS_MAX] {
        self.ends[SITE].report(mono(self.now)).uplinks
    }

    /// Advances the virtual time.
    ///
    /// # Panics
    ///
    /// Panics if a byte is wrong, a stream is reset, or a nonce is used twice.
    pub fn run(&mut self, time: Duration) -> BondOutcome {
        let (end, read) = (self.now + time.as_nanos() as u64, self.read);
        let cubic = |bond: &Bond| bond.cubic.as_ref().map_or(0, |cubic| cubic.delivered_bytes);
        let cubic_before = cubic(self);
        self.read_at = self.now;
        while self.now < end {
            self.deliver();
            self.run_flows();
            [SITE, HUB].into_iter().for_each(|side| self.serve(side));
            self.cubic.iter_mut().for_each(|cubic| cubic.run(self.now, &mut self.lines[HUB][0].paths[SITE]));
            let timers = self.ends.iter().filter_map(Peer::poll_timeout).map(|at| at.since_start().as_nanos() as u64);
            let timers = timers.chain(self.has_echo.then_some(self.next_echo).filter(|at| *at > self.now));
            let timer = timers.min().map(|ns| ns.max(self.now + 1).next_multiple_of(TIMER_NS));
            let packets = self
                .queue
                .keys()
                .next()
                .map(|(ns, _)| *ns)
                .into_iter()
                .chain(self.cubic.as_ref().and_then(Cubic::due_ns))
                .chain(self.flows.iter().filter_map(DatagramFlow::due_ns));
            let packet = packets.min().map(|ns| ns.max(self.now + 1).next_multiple_of(BATCH_NS));
            self.now = timer.into_iter().chain(packet).fold(end, u64::min);
        }
        let (outcome, mut echoes) = (std::mem::take(&mut self.outcome), std::mem::take(&mut self.echoes));
        let mbps = |bytes: u64| bytes as f64 * 8e-6 / time.as_secs_f64();
        echoes.sort();
        BondOutcome {
            mbps: mbps((self.read - read) as u64),
            pause: outcome.pause.max(Duration::from_nanos(self.now - self.read_at)),
            echo: echoes.get(echoes.len() / 2).copied().unwrap_or(Duration::MAX),
            bytes: self.lines[SITE].iter_mut().map(|line| std::mem::take(&mut line.bytes)).collect(),
            cubic_mbps: mbps(cubic(self) - cubic_before),
            flows: self.flows.iter_mut().map(|flow| flow.take_outcome(time)).collect(),
            ..outcome
        }
    }

    fn public_address(&self, line: usize) -> SocketAddr {
        ([198, 51, 100 + line as u8, self.public], 40_000).into()
    }

    /// Sends a datagram over the sender's uplink, or over the receiver's if it has crossed that.
    fn cross(&mut self, at: u64, datagram: Datagram) {
        let side = if datagram.has_crossed_one { datagram.to } else { 1 - datagram.to };
        let (line, bytes) = (&mut self.lines[side][datagram.lines[side]], datagram.bytes.len() + HEADERS_BYTES);
        line.bytes += bytes as u64;
        if let Verdict::Deliver { at_ns } = line.paths[datagram.to].offer(at, bytes) {
            self.sequence += 1;
            self.queue.insert((at_ns, self.sequence), datagram);
        }
    }

    fn deliver(&mut self) {
        while let Some(first) = self.queue.first_entry().filter(|first| first.key().0 <= self.now) {
            let ((at, _), datagram) = first.remove_entry();
            if !datagram.has_crossed_one {
                self.cross(at, Datagram { has_crossed_one: true, ..datagram });
                continue;
            }
            let Datagram { lines, to, bytes, .. } = datagram;
            let from = if to == SITE { address(HUB, lines[HUB]) } else { self.public_address(lines[SITE]) };
            if to == HUB || self.mapped.contains(&lines) {
                let (uplink, local) = (Some(1 + lines[to] as InterfaceId), Some(address(to, lines[to]).ip()));
                let (now, arrival) =
                    (mono(self.now), model::Path::Udp { uplink, local, port: LocalPort::Main, remote: from });
                if addressee(&bytes) != Some(Addressee::Responder) {
                    _ = self.ends[to].handle_datagram(now, arrival, &bytes);
                } else if let Ok(initiation) = self.responders[to].read(now, arrival, &bytes) {
                    _ = self.ends[to].handle_initiation(now, arrival, initiation);
                }
            }
        }
    }

    fn serve(&mut self, side: usize) {
        self.ends[side].handle_timeout(mono(self.now));
        loop {
            while let Some(event) = self.ends[side].poll_event() {
                match event {
                    Event::Established(handle) => self.sessions[side] = Some(handle),
                    Event::Lost(_) => panic!("the session was lost"),
                    _ => {}
                }
            }
            self.run_application(side);
            // The application refills the send buffer after every batch of packets.
            if !(0..64).all(|_| self.transmit(side)) {
                return;
            }
        }
    }

    fn transmit(&mut self, side: usize) -> bool {
        let mut bytes = Vec::with_capacity(1500);
        let Some(transmit) = self.ends[side].poll_transmit(mono(self.now), &mut bytes) else {
            return false;
        };
        let model::Path::Udp { uplink, port: LocalPort::Main, remote, .. } = transmit.path else { return true };
        self.outcome.hub_bytes += if side == HUB { (bytes.len() + HEADERS_BYTES) as u64 } else { 0 };
        let header = u64::from_be_bytes(*bytes.first_chunk().expect("a packet has a header"));
        // The number in a header wraps around, long after a packet could be confused with its namesake.
        if self.headers.len() >= 1 << 17 {
            self.headers.clear();
        }
        assert!(HANDSHAKE_KINDS.contains(&bytes[3]) || self.headers.insert((side, header)), "a nonce was used twice");
        let find = |side: usize, is_it: &dyn Fn(usize) -> bool| (0..self.lines[side].len()).find(|line| is_it(*line));
        let is_to = |line| remote == if side == SITE { address(HUB, line) } else { self.public_address(line) };
        let own = uplink.map_or(0, |interface| interface as usize - 1);
        if let Some(other) = find(1 - side, &is_to) {
            let lines = if side == SITE { [own, other] } else { [other, own] };
            self.mapped.extend((side == SITE).then_some(lines));
            self.cross(self.now, Datagram { lines, to: 1 - side, has_crossed_one: false, bytes });
        }
        true
    }

    fn run_application(&mut self, side: usize) {
        let (now, mut buffer) = (mono(self.now), vec![]);
        let Some(session) = self.sessions[side].and_then(|handle| self.ends[side].multiplexer(handle)) else { return };
        session.read(now, self.echo, usize::MAX, &mut buffer);
        if side == HUB {
            let counts = session.take_datagram_counts();
            self.outcome.parity_bytes += counts.parity_bytes;
            self.outcome.dropped += counts.dropped;
            if !buffer.is_empty() {
                session.write(self.echo, &buffer);
            }
            while self.written < self.size {
                let rest = &CONTENT[self.written % CONTENT.len()..];
                let Progress::Moved(bytes) =
                    session.write(self.bulk, &rest[..rest.len().min(self.size - self.written)])
                else {
                    break;
                };
                self.written += bytes;
            }
            self.outcome.buffered_max = self.outcome.buffered_max.max(session.undelivered_bytes(self.bulk));
            return;
        }
        let sent_at = self.echo_sent_at.take_if(|_| !buffer.is_empty());
        self.echoes.extend(sent_at.map(|at| Duration::from_nanos(self.now - at)));
        if self.has_echo && self.echo_sent_at.is_none() && self.next_echo <= self.now {
            (self.echo_sent_at, self.next_echo) = (Some(self.now), self.now + ECHO_EVERY_NS);
            session.write(self.echo, &[0; ECHO_BYTES]);
        }
        while self.read < self.written {
            let expected = &CONTENT[self.read % CONTENT.len()..];
            buffer.clear();
            let bytes = match session.read(now, self.bulk, expected.len(), &mut buffer) {
                Progress::Moved(bytes) => bytes,
                Progress::Blocked => return,
                ended => panic!("the download ended: {ended:?}"),
            };
            assert!(buffer == expected[..bytes], "wrong data after {} bytes", self.read);
            self.outcome.pause = self.outcome.pause.max(Duration::from_nanos(self.now - self.read_at));
            (self.read, self.read_at) = (self.read + bytes, self.now);
        }
    }
}

#[cfg(test)]
mod datagram_tests;
#[cfg(test)]
mod tests;
