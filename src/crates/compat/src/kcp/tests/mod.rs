//! The two ends of a kcp session on a simulated link, in virtual time. `a` is the source peer and `b` is the target
//! peer.

mod delivery;
mod network;
mod outages;
mod parity_setting;
mod path_changes;
mod reload;
mod security;
mod uplinks;

use super::{
    KnownPaths,
    endpoint::{Endpoint, Event, Handle, Reject},
};
use arctic_core::model::{Mono, PeerId, Rng, UnixTime};
use arctic_transport::{
    multiplexer::{Progress, StreamEvent},
    noise::StaticKey,
    packet::{
        MTU_BYTES,
        frame::{End, StreamId},
    },
};
use network::Network;
use sha2::{Digest, Sha256};
use std::{collections::BTreeMap, net::SocketAddr, time::Duration};
use x25519_dalek::StaticSecret;

#[derive(Debug, Clone)]
pub(super) struct Link {
    pub delay: Duration,
    /// The maximum random extra delay of each datagram, which causes reordering.
    pub jitter: Duration,
    pub loss: f64,
    /// The average number of consecutive datagrams in a loss burst.
    pub burst: f64,
    pub duplicates: f64,
    pub rate_mbps: Option<f64>,
    /// The size of the link's queue in RTTs.
    pub queue: u32,
    /// The size of the link's queue in full-size packets. It overrides `queue`.
    pub queue_packets: Option<u32>,
    pub cut: bool,
    /// The MTU of the simulated link, which silently drops larger datagrams.
    pub mtu_bytes: usize,
}

impl Link {
    pub fn new(delay_ms: u64) -> Self {
        let delay = Duration::from_millis(delay_ms);
        Self {
            delay,
            jitter: Duration::ZERO,
            loss: 0.0,
            burst: 1.0,
            duplicates: 0.0,
            rate_mbps: None,
            queue: 1,
            queue_packets: None,
            cut: false,
            mtu_bytes: usize::MAX,
        }
    }
    pub fn lossy(delay_ms: u64, loss: f64) -> Self {
        Self { loss, ..Self::new(delay_ms) }
    }
    fn longest_wait(&self) -> Duration {
        match self.queue_packets.zip(self.rate_mbps) {
            Some((packets, mbps)) => Duration::from_secs_f64(1500.0 * 8e-6 / mbps) * packets,
            None => self.delay * 2 * self.queue + Duration::from_millis(10),
        }
    }
}

pub(super) struct Datagram {
    pub to: usize,
    pub from: SocketAddr,
    pub bytes: Vec<u8>,
}

/// The application at one end of a stream. It sends all of `send`, ends the stream, and stores what it reads.
#[derive(Default)]
pub(super) struct Work {
    pub send: Vec<u8>,
    sent: usize,
    ended: bool,
    pub got: Vec<u8>,
    pub end: Option<Progress>,
    /// The total number of bytes that the simulated application reads from its stream. A test can raise it later.
    pub read_max: usize,
    /// Keeps the stream open after `send`, because more data will follow.
    pub open: bool,
}

impl Work {
    pub fn new(send: Vec<u8>) -> Self {
        Self { send, read_max: usize::MAX, ..Self::default() }
    }
    pub fn is_done(&self) -> bool {
        self.ended && self.end.is_some()
    }
}

pub(super) struct World {
    pub now: Mono,
    /// The kcp state of the simulated source peer `a` and target peer `b`, followed by that of any processes that drain
    /// after a reload.
    pub ends: Vec<Endpoint>,
    /// The side of the simulated link that each kcp process is on.
    sides: Vec<usize>,
    pub keys: [StaticKey; 2],
    pub peers: [PeerId; 2],
    pub link: Link,
    pub network: Network,
    pub rng: Rng,
    queue: BTreeMap<(Mono, u64), Datagram>,
    sequence: u64,
    free_at: [Mono; 2],
    /// Whether the last datagram from each side was lost.
    in_burst: [bool; 2],
    pub work: [BTreeMap<(Handle, StreamId), Work>; ENDS_MAX],
    /// The response that the simulated target peer `b` sends on each stream.
    pub answers: BTreeMap<StreamId, Vec<u8>>,
    /// Whether `b` keeps a stream open after its response.
    pub keeps_answers_open: bool,
    pub established: [Vec<Handle>; ENDS_MAX],
    pub lost: [Vec<Handle>; ENDS_MAX],
    pub recorded: Option<Vec<Datagram>>,
    pub rejected: Vec<Reject>,
    pub wire_bytes: u64,
    /// The number of upcoming datagrams from the simulated source peer `a` to drop, regardless of the link's settings.
    pub lose_next: usize,
    trace: Sha256,
}

const ENDS_MAX: usize = 4;
pub(super) const ADDRESSES: [&str; 2] = ["192.0.2.1:61000", "198.51.100.2:61000"];

pub(super) fn address(end: usize) -> SocketAddr {
    ADDRESSES[end].parse().unwrap()
}

/// Generates test data eight bytes at a time, because unoptimized builds generate megabytes of it.
pub(super) fn pattern(length: usize, salt: u64) -> Vec<u8> {
    let mut bytes = vec![0; length];
    for (i, word) in bytes.chunks_mut(8).enumerate() {
        let whole = (i as u64 ^ salt).wrapping_mul(0x9e37_79b9_7f4a_7c15).to_be_bytes();
        word.copy_from_slice(&whole[..word.len()]);
    }
    bytes
}

impl World {
    pub fn new(link: Link, seed: u8) -> Self {
        let mut rng = Rng::from_seed([seed; 32]);
        let secrets = [1u8, 2].map(|n| StaticSecret::from([n; 32]));
        let keys = [0, 1].map(|i| x25519_dalek::PublicKey::from(&secrets[i]).to_bytes());
        let peers = [1, 2].map(|n| PeerId::mint(UnixTime::from_ms(n), &mut rng));
        let ends = secrets.map(|secret| Endpoint::new(secret, seed.is_multiple_of(2), rng.fork(), Default::default()));
        let ends = Vec::from(ends);
        let mut world = Self {
            now: Mono::from_ms(1000),
            ends,
            sides: vec![0, 1],
            keys,
            peers,
            link,
            network: Network::new(),
            rng,
            queue: BTreeMap::new(),
            sequence: 0,
            free_at: [Mono::default(); 2],
            in_burst: [false; 2],
            work: Default::default(),
            answers: BTreeMap::new(),
            keeps_answers_open: false,
            established: Default::default(),
            lost: Default::default(),
            recorded: None,
            rejected: vec![],
            wire_bytes: 0,
            lose_next: 0,
            trace: Sha256::new(),
        };
        for end in 0..2 {
            world.ends[end].trust([(keys[1 - end], peers[1 - end])].into());
        }
        world
    }

    /// Creates a simulation with an established session.
    pub fn connected(link: Link, seed: u8) -> (Self, Handle) {
        let mut world = Self::new(link, seed);
        let handle = world.connect();
        world.run_until(Duration::from_secs(60), |w| w.ends[0].is_established(handle) && !w.established[1].is_empty());
        (world, handle)
    }

    pub fn connect(&mut self) -> Handle {
        self.ends[0].connect(self.now, self.keys[1], &[address(1)]).unwrap()
    }

    /// Restarts the simulated target peer `b` with no state except the given saved bandwidth estimates.
    pub fn restart_b(&mut self, known_paths: KnownPaths) {
        let rng = self.rng.fork();
        self.ends[1] = Endpoint::new(StaticSecret::from([2; 32]), true, rng, known_paths);
        self.ends[1].trust([(self.keys[0], self.peers[0])].into());
        self.work[1].clear();
        self.established[1].clear();
    }

    /// Simulates a reload on one side of the link. Returns the index of the old, draining process.
    pub fn succeed(&mut self, side: usize) -> usize {
        let (rng, known) = (self.rng.fork(), self.ends[side].known_paths());
        let mut next = Endpoint::new(StaticSecret::from([side as u8 + 1; 32]), true, rng, known);
        next.trust([(self.keys[1 - side], self.peers[1 - side])].into());
        self.ends[side].retire(&Default::default());
        let (old, retired) = (self.ends.len(), std::mem::replace(&mut self.ends[side], next));
        self.ends.push(retired);
        self.sides.push(side);
        self.work[old] = std::mem::take(&mut self.work[side]);
        self.established[old] = std::mem::take(&mut self.established[side]);
        self.lost[old] = std::mem::take(&mut self.lost[side]);
        self.publish_served();
        old
    }

    fn publish_served(&mut self) {
        for old in 2..self.ends.len() {
            let served = self.ends[old].served();
            self.ends[self.sides[old]].set_elsewhere(old as u64, Some(served));
        }
    }

    pub fn open(&mut self, handle: Handle, send: Vec<u8>, answer: Vec<u8>) -> StreamId {
        let now = self.now;
        let stream = self.ends[0].session(handle).unwrap().open(now).unwrap();
        self.work[0].insert((handle, stream), Work::new(send));
        self.answers.insert(stream, answer);
        stream
    }

    pub fn trace(&self) -> [u8; 32] {
        self.trace.clone().finalize().into()
    }

    pub fn run_until(&mut self, limit: Duration, mut holds: impl FnMut(&mut Self) -> bool) {
        let end = self.now + limit;
        while !holds(self) {
            assert!(self.now < end, "the condition did not hold within {limit:?} of virtual time");
            self.step(end);
        }
    }

    pub fn run_for(&mut self, time: Duration) {
        let end = self.now + time;
        while self.now < end {
            self.step(end);
        }
    }

    fn step(&mut self, end: Mono) {
        for end in 0..self.ends.len() {
            self.pump(end);
            self.offer_bridge(end);
            self.transmit(end);
        }
        self.publish_served();
        let arrival = self.queue.first_key_value().map(|((at, _), _)| *at);
        let timers = self.ends.iter().filter_map(Endpoint::poll_timeout).min();
        let next = [arrival, timers].into_iter().flatten().min().unwrap_or(end).min(end);
        // Time advances even if a timer stays due, so a busy-looping endpoint hits its test's time limit.
        self.now = self.now.max(next);
        if arrival.is_some_and(|at| at <= self.now) {
            let (_, datagram) = self.queue.pop_first().unwrap();
            self.deliver(&datagram);
        }
        for side in 0..self.ends.len() {
            if self.ends[side].poll_timeout().is_some_and(|at| at <= self.now) {
                let now = self.now;
                self.ends[side].handle_timeout(now);
                self.trace.update([side as u8]);
            }
        }
        if next <= self.now && timers.is_some_and(|t| t + Duration::from_millis(1) < self.now) {
            self.now = self.now + Duration::from_micros(50);
        }
    }

    pub fn deliver(&mut self, datagram: &Datagram) {
        self.trace.update(self.now.since_start().as_nanos().to_be_bytes());
        self.trace.update(&datagram.bytes);
        let (now, to) = (self.now, self.network.local_address(datagram));
        let take = |end: &mut Endpoint| end.handle_datagram(now, datagram.from, Some(to), &datagram.bytes);
        let Err(reject) = take(&mut self.ends[datagram.to]) else { return };
        self.rejected.push(reject);
        if matches!(reject, Reject::Index | Reject::Elsewhere) {
            for old in (2..self.ends.len()).filter(|old| self.sides[*old] == datagram.to) {
                self.rejected.extend(take(&mut self.ends[old]).err());
            }
        }
    }

    fn transmit(&mut self, end: usize) {
        let now = self.now;
        let mut out = vec![];
        let side = self.sides[end];
        while let Some(path) = self.ends[end].poll_transmit(now, &mut out) {
            assert!(out.len() <= MTU_BYTES);
            self.wire_bytes += out.len() as u64 + 28;
            let bytes = std::mem::take(&mut out);
            if let Some(from) = self.network.route(now, side, path, bytes.len()) {
                self.offer(side, from, bytes);
            }
        }
    }

    fn chance(&mut self, part: f64) -> bool {
        (self.rng.below(1 << 30) as f64) < part * (1u64 << 30) as f64
    }

    fn offer(&mut self, side: usize, from: SocketAddr, bytes: Vec<u8>) {
        if let Some(recorded) = &mut self.recorded {
            recorded.push(Datagram { to: 1 - side, from, bytes: bytes.clone() });
        }
        let mut at = self.now;
        if let Some(rate) = self.link.rate_mbps {
            let free = self.free_at[side].max(self.now);
            if free - self.now > self.link.longest_wait() {
                return;
            }
            at = free + Duration::from_secs_f64((bytes.len() + 28) as f64 * 8.0 / (rate * 1e6));
            self.free_at[side] = at;
        }
        let Link { loss, burst, .. } = self.link;
        let begins = loss / (1.0 - loss) / burst;
        let is_next_lost = if burst == 1.0 {
            loss
        } else if self.in_burst[side] {
            1.0 - 1.0 / burst
        } else {
            begins
        };
        self.in_burst[side] = self.chance(is_next_lost);
        let lost = self.in_burst[side] || self.link.cut || bytes.len() + 48 > self.link.mtu_bytes;
        let forced = side == 0 && self.lose_next > 0;
        self.lose_next -= usize::from(forced);
        let copies = if lost || forced { 0 } else { 1 + usize::from(self.chance(self.link.duplicates)) };
        for _ in 0..copies {
            let late = Duration::from_nanos(self.rng.below(self.link.jitter.as_nanos() as u64 + 1));
            self.sequence += 1;
            let datagram = Datagram { to: 1 - side, from, bytes: bytes.clone() };
            self.queue.insert((at + self.link.delay + late, self.sequence), datagram);
        }
    }

    fn pump(&mut self, side: usize) {
        while let Some(event) = self.ends[side].poll_event() {
            match event {
                Event::Established(handle) => self.established[side].push(handle),
                Event::Lost(handle) => self.lost[side].push(handle),
                Event::Stream(handle, StreamEvent::Opened(stream)) => {
                    let answer = self.answers.get(&stream).cloned().unwrap_or_default();
                    self.work[side]
                        .insert((handle, stream), Work { open: self.keeps_answers_open, ..Work::new(answer) });
                }
                Event::Stream(..) | Event::Searching(_) => {}
            }
        }
        let now = self.now;
        for ((handle, stream), work) in &mut self.work[side] {
            if work.is_done() {
                continue;
            }
            let Some(session) = self.ends[side].session(*handle) else {
                work.end.get_or_insert(Progress::Reset { untouched: false });
                work.ended = true;
                continue;
            };
            while work.sent < work.send.len() {
                match session.write(*stream, &work.send[work.sent..]) {
                    Progress::Moved(n) => work.sent += n,
                    _ => break,
                }
            }
            if work.sent == work.send.len() && !work.ended && !work.open {
                session.streams.end(*stream, End::Finished);
                work.ended = true;
            }
            while work.end.is_none() && work.got.len() < work.read_max {
                let max = (work.read_max - work.got.len()).min(64 << 10);
                match session.read(now, *stream, max, &mut work.got) {
                    Progress::Moved(_) => {}
                    Progress::Blocked => break,
                    ended => {
                        work.ended |= matches!(ended, Progress::Reset { .. });
                        work.end = Some(ended);
                    }
                }
            }
            if work.is_done() {
                session.streams.detach(*stream);
            }
        }
    }

    pub fn all_done(&self) -> bool {
        self.work.iter().all(|side| side.values().all(Work::is_done))
    }
}
