//! Three peers run the IP tunnel of earlier releases, and an attacker records every datagram. Hosts change their address,
//! NAT mappings change, processes restart, and keys are renewed.
//!
//! In each run the attacker replays 100,000 datagrams, in any order, to any peer and from any address. No packet may be
//! delivered twice.

mod packet;
mod peer;
mod witness;

use crate::iptun::Outbox;
use arctic_core::model::{Mono, Rng};
use arctic_transport::Way;
use packet::{REQUEST_PORTS, client, server};
use peer::{EXIT, PEERS, PORT, Peer, Taken, derive, home, peer_id};
use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, SocketAddr},
    time::Duration,
};
use witness::{Arrival, Kind, Sent, Witness};

/// The number of recorded IP tunnel datagrams that the simulated attacker replays in a run.
const REPLAYED: usize = 100_000;
/// The number of IP tunnel datagrams that the simulated attacker replays while faults are active. The rest follow when
/// the faults stop.
const REPLAYED_MEANWHILE: usize = 70_000;
const STORM: usize = 1400;
/// The interval at which the IP tunnel's timers are run, which is the same as in production.
const TICK: Duration = Duration::from_millis(250);
/// The simulated time from which no datagram is lost or delayed. The attacker's last burst of replays starts then.
const CALM: Mono = Mono::from_ms(440_000);
const END: Mono = Mono::from_ms(520_000);
/// The time within which the IP tunnel must carry traffic again after the faults end. It allows for a peer that waits
/// 15 s before it replaces a lost session, retries the handshake after 5 s, and tries an outdated address first.
const RECOVERED_WITHIN: Duration = Duration::from_secs(60);
const ATTACKER: IpAddr = IpAddr::V4(std::net::Ipv4Addr::new(203, 0, 113, 66));
/// The number of packets in an occasional burst from the simulated clients. The burst is meant to exceed the IP
/// tunnel's replay window.
const FLOOD: u64 = 3000;

/// A tunnel datagram that a peer has sent, which is recorded so that the attacker can replay it.
struct Record {
    sender: usize,
    from: SocketAddr,
    to: SocketAddr,
    datagram: Vec<u8>,
}

enum Event {
    Tick(usize),
    Arrive {
        record: usize,
        from: SocketAddr,
        to: SocketAddr,
    },
    /// The clients behind the peer with the given index send the given number of UDP requests through the tunnel.
    Ask(usize, u64),
    /// The peer with this index bypasses its own packet filter, and sends a packet through the tunnel that the
    /// receiving peer must reject.
    Intrude(usize),
    Storm(usize),
    Move(usize),
    Rebind(usize),
    /// The other peers learn the new address of the peer with this index.
    Announce(usize),
    Stop(usize),
    Start(usize),
}

struct Wire {
    rng: Rng,
    now: Mono,
    seed: u64,
    peers: Vec<Peer>,
    queue: BTreeMap<(Mono, u64), Event>,
    scheduled: u64,
    records: Vec<Record>,
    witness: Witness,
    loss_percent: u64,
    repeat_percent: u64,
    late_percent: u64,
    /// The addresses of each peer, as the other peers know them.
    addresses: Vec<Vec<IpAddr>>,
    moved: u8,
    numbers: u64,
    /// The numbers of the test packets that every peer's packet filter (`Gate`) must reject.
    forbidden: BTreeSet<u64>,
    delivered: BTreeSet<u64>,
    /// The time at which each peer's clients last received a response.
    answered: BTreeMap<usize, Mono>,
    replayed: usize,
}

#[test]
fn no_packet_is_delivered_twice_despite_replays_and_roaming() {
    for seed in 1..3 {
        let mut wire = Wire::new(seed);
        wire.plan();
        wire.play(END);
        wire.conclude();
    }
}

impl Wire {
    fn new(seed: u64) -> Self {
        let mut wire = Self {
            rng: Rng::from_seed(derive(seed, "story", 0)),
            now: Mono::default(),
            seed,
            peers: (0..PEERS).map(|index| Peer::new(seed, index)).collect(),
            queue: BTreeMap::new(),
            scheduled: 0,
            records: Vec::new(),
            witness: Witness::default(),
            loss_percent: 0,
            repeat_percent: 0,
            late_percent: 0,
            addresses: (0..PEERS).map(|index| vec![home(index)]).collect(),
            moved: 0,
            numbers: 0,
            forbidden: BTreeSet::new(),
            delivered: BTreeSet::new(),
            answered: BTreeMap::new(),
            replayed: 0,
        };
        wire.loss_percent = wire.rng.below(20);
        wire.repeat_percent = wire.rng.below(30);
        wire.late_percent = wire.rng.below(30);
        wire
    }

    fn at(&mut self, when: Mono, event: Event) {
        self.scheduled += 1;
        self.queue.insert((when, self.scheduled), event);
    }

    fn sometime(&mut self) -> Mono {
        Mono::from_ms(5_000 + self.rng.below(CALM.since_start().as_millis() as u64 - 10_000))
    }

    fn plan(&mut self) {
        for index in 0..PEERS {
            self.witness.owner.insert(home(index), index);
            let phase = self.rng.below(250);
            self.at(Mono::from_ms(phase), Event::Tick(index));
            self.at(Mono::from_ms(phase), Event::Start(index));
        }
        for second in 1..END.since_start().as_secs() {
            for source in (0..PEERS).filter(|n| *n != EXIT) {
                let count = if self.rng.below(60) == 0 { FLOOD } else { 1 + self.rng.below(30) };
                let count = if Mono::from_ms(second * 1000) < CALM { count } else { 2 };
                let ms = second * 1000 + self.rng.below(1000);
                self.at(Mono::from_ms(ms), Event::Ask(source, count));
            }
        }
        for _ in 0..100 {
            let (when, who) = (self.sometime(), self.rng.below(PEERS as u64) as usize);
            self.at(when, Event::Intrude(who));
        }
        for _ in 0..3 + self.rng.below(4) {
            let (when, who) = (self.sometime(), self.rng.below(PEERS as u64) as usize);
            self.at(when, Event::Stop(who));
        }
        for _ in 0..4 + self.rng.below(5) {
            let (when, who) = (self.sometime(), self.rng.below(PEERS as u64) as usize);
            let event = if self.rng.below(3) == 0 { Event::Rebind(who) } else { Event::Move(who) };
            self.at(when, event);
        }
        for _ in 0..REPLAYED_MEANWHILE / STORM {
            let when = self.sometime();
            self.at(when, Event::Storm(STORM));
        }
        self.at(CALM, Event::Storm(REPLAYED - REPLAYED_MEANWHILE));
    }

    fn play(&mut self, end: Mono) {
        while let Some(((now, _), event)) = self.queue.pop_first().filter(|((at, _), _)| *at < end) {
            self.now = now;
            self.handle(event, now);
        }
    }

    fn judge(&self, verdict: Result<(), (&'static str, String)>) {
        if let Err((invariant, what)) = verdict {
            panic!("{invariant} is violated with the seed {} at {:?}: {what}", self.seed, self.now.since_start());
        }
    }

    fn require(&self, invariant: &'static str, holds: bool, what: impl FnOnce() -> String) {
        self.judge(witness::require(invariant, holds, what));
    }

    fn handle(&mut self, event: Event, now: Mono) {
        let mut out = Outbox::default();
        match event {
            Event::Tick(n) => {
                self.at(now + TICK, Event::Tick(n));
                if self.peers[n].up {
                    self.peers[n].tick(now, &mut out);
                    self.send(n, out, None);
                }
            }
            Event::Arrive { record, from, to } => self.arrive(record, from, to, None),
            Event::Ask(n, count) => self.ask(n, count, now),
            Event::Intrude(n) => self.intrude(n),
            Event::Storm(count) => self.storm(count),
            Event::Move(n) => {
                self.moved += 1;
                let host = IpAddr::from([198, 51, 100, self.moved]);
                self.peers[n].host = host;
                self.peers[n].nat_port = PORT;
                self.witness.owner.insert(host, n);
                let later = now + Duration::from_millis(1000 + self.rng.below(39_000));
                self.at(later, Event::Announce(n));
            }
            Event::Rebind(n) => {
                self.peers[n].nat_port = 20_000 + self.rng.below(20_000) as u16;
            }
            Event::Announce(n) => {
                let host = self.peers[n].host;
                self.addresses[n] = vec![host, home(n)];
                let (id, addresses) = (peer_id(self.seed, n), self.addresses[n].clone());
                for other in (0..PEERS).filter(|other| *other != n) {
                    let mut asked = Outbox::default();
                    self.peers[other].learn(id, addresses.clone(), now, &mut asked);
                    self.witness.announced.insert((other, n), addresses.clone());
                    if self.peers[other].up {
                        self.send(other, asked, None);
                    }
                }
            }
            Event::Stop(n) => {
                self.peers[n].up = false;
                let later = now + Duration::from_millis(self.rng.below(4000));
                self.at(later, Event::Start(n));
            }
            Event::Start(n) => {
                self.witness.restarted(n);
                for other in (0..PEERS).filter(|other| *other != n) {
                    self.witness.announced.insert((n, other), self.addresses[other].clone());
                }
                self.peers[n].start(self.seed, &self.addresses, now, &mut out);
                self.send(n, out, None);
            }
        }
    }

    /// Sends the tunnel datagrams that peer `n` has queued in `out` over the simulated network. If they respond to a
    /// received datagram, `answers` is the source address of that datagram.
    fn send(&mut self, n: usize, out: Outbox, answers: Option<SocketAddr>) {
        for (way, datagram) in out.datagrams() {
            let way = match way.local {
                Some(local) if local != self.peers[n].host => self.peers[n].cannot_send(way),
                _ => way,
            };
            let kind = Kind::of(datagram);
            let verdict = self.witness.sent(n, Sent { to: way.remote, kind, bytes: datagram.len() }, datagram, answers);
            self.judge(verdict);
            let from = self.peers[n].address();
            let record = self.records.len();
            self.records.push(Record { sender: n, from, to: way.remote, datagram: datagram.to_vec() });
            let copies = 1 + u64::from(self.happens(self.repeat_percent)) - u64::from(self.happens(self.loss_percent));
            for _ in 0..copies {
                let base = 5 + self.rng.below(40);
                let late = if self.happens(self.late_percent) { self.rng.below(3000) } else { 0 };
                let when = self.now + Duration::from_millis(base + late);
                self.at(when, Event::Arrive { record, from, to: way.remote });
            }
        }
    }

    fn happens(&mut self, percent: u64) -> bool {
        self.now < CALM && self.rng.below(100) < percent
    }

    /// Delivers a recorded tunnel datagram to the peer at the address `to`. If `change` is set, the datagram is
    /// corrupted first: it gives the offset of a byte and the bits to flip in that byte.
    fn arrive(&mut self, record: usize, from: SocketAddr, to: SocketAddr, change: Option<(usize, u8)>) {
        let open = |peer: &Peer| peer.up && peer.host == to.ip() && [peer.nat_port, PORT].contains(&to.port());
        let Some(n) = self.peers.iter().position(open) else { return };
        let Record { sender, datagram, .. } = &self.records[record];
        let (sender, mut datagram) = (*sender, datagram.clone());
        if let Some((at, bits)) = change {
            datagram[at] ^= bits;
        }
        let (now, way) = (self.now, Way { remote: from, local: Some(to.ip()) });
        let mut out = Outbox::default();
        let taken = self.peers[n].receive(way, &mut datagram, now, &mut out);
        let was_refused = matches!(taken, Taken::Refused);
        // The kind is read from the original datagram, because an altered header describes a different one.
        let kind = Kind::of(&self.records[record].datagram);
        let is_changed = change.is_some();
        let arrival = Arrival { at: n, from, record, sender, kind, bytes: datagram.len(), is_changed, was_refused };
        let sent: Vec<_> = out
            .datagrams()
            .map(|(way, datagram)| Sent { to: way.remote, kind: Kind::of(datagram), bytes: datagram.len() })
            .collect();
        let verdict = self.witness.arrival(arrival, &sent);
        self.judge(verdict);
        self.send(n, out, Some(from));
        if let Taken::Packet(peer, packet, verdict) = taken {
            let foreign = peer != peer_id(self.seed, sender);
            self.require("T3", !foreign, || format!("n{} attributed a packet to the wrong peer", n + 1));
            self.deliver(n, &packet, verdict.is_ok_and(|passed| passed.peer == peer));
        }
        for (peer, packet, verdict) in self.peers[n].take_rebuilt(now) {
            self.deliver(n, &packet, verdict.is_ok_and(|passed| passed.peer == peer));
        }
    }

    /// Checks a packet that peer `n` has decrypted. `passes` says whether the peer's packet filter hands the packet to
    /// the kernel.
    fn deliver(&mut self, n: usize, packet: &[u8], passes: bool) {
        let Some((number, source, dest, ports)) = packet::read(packet) else {
            return self.require("T3", false, || format!("n{} decrypted a packet that nobody sent", n + 1));
        };
        let forbidden = self.forbidden.contains(&number);
        self.require("T3", !(passes && forbidden), || format!("n{} accepted the forbidden packet {number}", n + 1));
        if !passes {
            let covered = n == EXIT && !forbidden;
            return self.require("delivery", !covered, || format!("n{} rejected the valid packet {number}", n + 1));
        }
        let is_first = self.delivered.insert(number);
        self.require("T1", is_first, || format!("n{} delivers packet {number} a second time", n + 1));
        if n != EXIT {
            self.answered.insert(n, self.now);
            return;
        }
        self.numbers += 1;
        let mut answer = packet::packet(dest, source, (ports.1, ports.0), self.numbers, 8);
        let mut out = Outbox::default();
        let sent = self.peers[n].send(&mut answer, self.now, &mut out);
        self.require("delivery", sent.is_some(), || format!("the response to packet {number} cannot be sent back"));
        self.send(n, out, None);
    }

    fn ask(&mut self, n: usize, count: u64, now: Mono) {
        if !self.peers[n].up {
            return;
        }
        let mut out = Outbox::default();
        for _ in 0..count {
            self.numbers += 1;
            let (v6, host) = (self.rng.below(2) == 0, 2 + self.rng.below(50) as u8);
            let size = if count == FLOOD { 8 } else { self.rng.below(1300) as usize };
            let mut packet = packet::packet(client(n, v6, host), server(v6), REQUEST_PORTS, self.numbers, size);
            let sent = self.peers[n].send(&mut packet, now, &mut out);
            let rightly = sent == Some(peer_id(self.seed, EXIT));
            self.require("delivery", rightly, || format!("n{} sends a client's packet to {sent:?}", n + 1));
        }
        self.send(n, out, None);
    }

    /// Makes the trusted peer `n` send a packet whose addresses match no service, or only another peer's service.
    fn intrude(&mut self, n: usize) {
        if !self.peers[n].up {
            return;
        }
        self.numbers += 1;
        self.forbidden.insert(self.numbers);
        let other = (n + 1 + self.rng.below(PEERS as u64 - 1) as usize) % PEERS;
        let stranger = IpAddr::from([10, 200, 0, 1]);
        let (source, dest) = match self.rng.below(4) {
            0 => (stranger, server(false)),
            1 => (client(n, false, 2), stranger),
            2 => (client((n + 2) % PEERS, false, 2), server(false)),
            _ => (server(true), client(other, true, 2)),
        };
        // The target peer must also reject packets that claim to come from the other source peer's clients.
        let packet = packet::packet(source, dest, (4000, 4001), self.numbers, 8);
        let mut out = Outbox::default();
        self.peers[n].force(peer_id(self.seed, other), &packet, self.now, &mut out);
        self.send(n, out, None);
    }

    /// Makes the simulated attacker replay `count` recorded IP tunnel datagrams.
    fn storm(&mut self, count: usize) {
        let (order, held) = (self.rng.below(4), self.records.len());
        if held == 0 {
            return;
        }
        let first = self.rng.below(held as u64) as usize;
        for i in 0..count {
            let record = match order {
                0 => (first + i) % held,
                1 => held - 1 - (first + i) % held,
                2 => first.saturating_sub(i % 8),
                _ => self.rng.below(held as u64) as usize,
            };
            self.play_again(record);
        }
    }

    fn play_again(&mut self, record: usize) {
        let Record { sender, from, to, ref datagram } = self.records[record];
        let receiver = self.witness.owner.get(&to.ip()).copied();
        // The first copy of a datagram to arrive is valid from any address. The attacker therefore uses its own address
        // only for datagrams that were already received, and for initiations, which never change a peer's address.
        let is_met = self.witness.taken.contains(&record) || Kind::of(datagram) == Kind::Initiation;
        let own = SocketAddr::new(ATTACKER, 1024 + self.rng.below(60_000) as u16);
        let from = match self.rng.below(4) {
            0 | 1 if is_met => own,
            2 => self.peers[sender].address(),
            _ => from,
        };
        let to = match (self.rng.below(8), receiver) {
            (0, _) => self.peers[sender].address(),
            (1, _) => self.peers[self.rng.below(PEERS as u64) as usize].address(),
            (_, Some(receiver)) => self.peers[receiver].address(),
            (_, None) => to,
        };
        let bits = 1 << self.rng.below(8);
        let at = self.rng.below(1500) as usize % datagram.len().max(1);
        let change = (self.rng.below(16) == 0).then_some((at, bits));
        self.replayed += 1;
        self.arrive(record, from, to, change);
    }

    fn conclude(&mut self) {
        let (replayed, delivered) = (self.replayed, self.delivered.len());
        let Witness { handshakes, moves, .. } = self.witness;
        for n in (0..PEERS).filter(|n| *n != EXIT) {
            let last = self.answered.get(&n).copied().unwrap_or_default();
            let lives = last + Duration::from_secs(5) > END;
            let after = CALM + RECOVERED_WITHIN;
            self.require("T3", lives && last > after, || {
                format!("the clients of n{} received their last response at {:?}", n + 1, last.since_start())
            });
        }
        let is_complete = replayed == REPLAYED && handshakes > 8 && moves > 0 && delivered > 1000;
        self.require("coverage", is_complete, || {
            format!("{replayed} replayed, {handshakes} handshakes, {moves} moves, {delivered} packets")
        });
    }
}
