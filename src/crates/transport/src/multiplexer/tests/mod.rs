//! The two ends of a session on one simulated link, in virtual time. `a` opens the streams, and `b` responds. The crate
//! `arctic-links` tests datagrams and several paths over models of real links.

mod allocations;
mod delivery;
mod direct;
mod rate_limited;
mod utilization;

use crate::{
    Instance,
    budget::Budget,
    multiplexer::{Progress, StreamEvent},
    packet::{
        MTU_BYTES,
        frame::{End, StreamId},
    },
    session::{Addressee, Event, Handle, Identity, Peer, Reject, Responder, addressee},
};
use arctic_core::model::{LocalPort, Mono, Path, PeerId, Rng};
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
    pub(crate) fn new(delay_ms: u64) -> Self {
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
    pub(crate) fn lossy(delay_ms: u64, loss: f64) -> Self {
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
    pub(crate) fn new(send: Vec<u8>) -> Self {
        Self { send, read_max: usize::MAX, ..Self::default() }
    }
    pub(crate) fn is_done(&self) -> bool {
        self.ended && self.end.is_some()
    }
}

pub(super) struct World {
    pub now: Mono,
    pub ends: [Peer; 2],
    /// Whether the ends must not try other ports.
    pub holds_ports: bool,
    responders: [Responder; 2],
    pub initiations: usize,
    pub link: Link,
    pub rng: Rng,
    queue: BTreeMap<(Mono, u64), Datagram>,
    sequence: u64,
    free_at: [Mono; 2],
    /// Whether the last datagram from each side was lost.
    in_burst: [bool; 2],
    pub work: [BTreeMap<(Handle, StreamId), Work>; 2],
    /// The response that the simulated target peer `b` sends on each stream.
    pub answers: BTreeMap<StreamId, Vec<u8>>,
    /// Whether `b` keeps a stream open after its response.
    pub keeps_answers_open: bool,
    pub established: [Vec<Handle>; 2],
    pub lost: [Vec<Handle>; 2],
    pub recorded: Option<Vec<Datagram>>,
    pub rejected: Vec<Reject>,
    pub wire_bytes: u64,
    /// The number of upcoming datagrams from the simulated source peer `a` to drop, regardless of the link's settings.
    pub lose_next: usize,
    trace: Sha256,
}

fn address(side: usize) -> SocketAddr {
    ([198, 51, 100, 1 + side as u8], 51840).into()
}

fn arrival_at(side: usize) -> Path {
    Path::Udp { uplink: Some(2), local: Some(address(side).ip()), port: LocalPort::Main, remote: address(1 - side) }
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
    pub(crate) fn new(link: Link, seed: u8) -> Self {
        let mut rng = Rng::from_seed([seed; 32]);
        let secrets = [1u8, 2].map(|n| StaticSecret::from([n; 32]));
        let keys = [0, 1].map(|i| x25519_dalek::PublicKey::from(&secrets[i]).to_bytes());
        let identities = [0, 1].map(|side| {
            let (instance, budget) = (Instance([side as u8; 8]), Budget::for_memory(4 << 30));
            Identity::new(
                secrets[side].clone(),
                seed.is_multiple_of(2),
                true,
                true,
                instance,
                address(side).port(),
                budget,
            )
        });
        let (now, id) = (Mono::from_ms(1000), |side| PeerId::from_bytes([side as u8; 16]));
        Self {
            holds_ports: false,
            now,
            ends: [0, 1]
                .map(|side| Peer::new(now, identities[side].clone(), id(1 - side), keys[1 - side], 1, rng.fork())),
            responders: identities.map(|identity| Responder::new(identity, rng.fork())),
            initiations: 0,
            link,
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
        }
    }

    /// Creates a simulation with an established session.
    pub(crate) fn connected(link: Link, seed: u8) -> (Self, Handle) {
        let mut world = Self::new(link, seed);
        world.ends[0].set_addresses(world.now, vec![address(1)]);
        world.ends[0].set_wanted(world.now, true);
        world.run_until(Duration::from_secs(60), |w| w.ends.iter().all(|end| end.report(w.now).preferred().is_some()));
        let handle = world.ends[0].current().unwrap();
        (world, handle)
    }

    pub(crate) fn open(&mut self, handle: Handle, send: Vec<u8>, answer: Vec<u8>) -> StreamId {
        let now = self.now;
        let stream = self.ends[0].multiplexer(handle).unwrap().open(now).unwrap();
        self.work[0].insert((handle, stream), Work::new(send));
        self.answers.insert(stream, answer);
        stream
    }

    pub(crate) fn trace(&self) -> [u8; 32] {
        self.trace.clone().finalize().into()
    }

    pub(crate) fn run_until(&mut self, limit: Duration, mut holds: impl FnMut(&mut Self) -> bool) {
        let end = self.now + limit;
        while !holds(self) {
            assert!(self.now < end, "the condition did not hold within {limit:?} of virtual time");
            self.step(end);
        }
    }

    pub(crate) fn run_for(&mut self, time: Duration) {
        let end = self.now + time;
        while self.now < end {
            self.step(end);
        }
    }

    fn step(&mut self, end: Mono) {
        for end in 0..self.ends.len() {
            if self.holds_ports {
                self.ends[end].hold_ports(self.now);
            }
            self.pump(end);
            self.transmit(end);
        }
        let arrival = self.queue.first_key_value().map(|((at, _), _)| *at);
        let timers = self.ends.iter().filter_map(Peer::poll_timeout).min();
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

    pub(crate) fn deliver(&mut self, datagram: &Datagram) {
        self.trace.update(self.now.since_start().as_nanos().to_be_bytes());
        self.trace.update(&datagram.bytes);
        let (Datagram { to, bytes }, now) = (datagram, self.now);
        let handled = if addressee(bytes) == Some(Addressee::Responder) {
            self.initiations += 1;
            let initiation = self.responders[*to].read(now, arrival_at(*to), bytes);
            initiation.and_then(|initiation| self.ends[*to].handle_initiation(now, arrival_at(*to), initiation))
        } else {
            self.ends[*to].handle_datagram(now, arrival_at(*to), bytes)
        };
        self.rejected.extend(handled.err());
    }

    fn transmit(&mut self, side: usize) {
        let mut out = vec![];
        while let Some(transmit) = self.ends[side].poll_transmit(self.now, &mut out) {
            assert!(out.len() <= MTU_BYTES);
            self.wire_bytes += out.len() as u64 + 28;
            let bytes = std::mem::take(&mut out);
            if matches!(transmit.path, Path::Udp { port: LocalPort::Main, .. }) {
                self.offer(side, bytes);
            }
        }
    }

    fn chance(&mut self, part: f64) -> bool {
        (self.rng.below(1 << 30) as f64) < part * (1u64 << 30) as f64
    }

    fn offer(&mut self, side: usize, bytes: Vec<u8>) {
        if let Some(recorded) = &mut self.recorded {
            recorded.push(Datagram { to: 1 - side, bytes: bytes.clone() });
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
            let datagram = Datagram { to: 1 - side, bytes: bytes.clone() };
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
                _ => {}
            }
        }
        let now = self.now;
        for ((handle, stream), work) in &mut self.work[side] {
            if work.is_done() {
                continue;
            }
            let Some(session) = self.ends[side].multiplexer(*handle) else {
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

    pub(crate) fn all_done(&self) -> bool {
        self.work.iter().all(|side| side.values().all(Work::is_done))
    }
}
