//! One end of a `kcp` session in virtual time, with the imperfect timing of a real host.

use crate::{
    path::{Path, Verdict},
    random::SplitMix,
};
use arctic_core::model::Mono;
use arctic_transport::{
    Role,
    budget::Budget,
    kcp::{Duty, Multiplexer, PathId, SavedRate, UplinkLoad, datagram_bytes},
};
use std::{
    cmp::Reverse,
    collections::{BinaryHeap, binary_heap::PeekMut},
    sync::Arc,
    time::Duration,
};

/// The resolution of the agent's timers.
pub(crate) const TIMER_NS: u64 = 1_000_000;
/// The datagrams that arrive within this time are read in one batch.
const BATCH_NS: u64 = 250_000;
/// Other programs keep the agent from running for up to `STALL` by default, once in about `STALL_EVERY`.
const STALL: Duration = Duration::from_millis(3);
const STALL_EVERY: Duration = Duration::from_millis(100);
/// The same two times on a busy host.
const BUSY: (Duration, Duration) = (Duration::from_millis(12), Duration::from_millis(10));

/// A packet's arrival time, number and payload. Packets are not encrypted here, because that would only cost time.
type Packet = (u64, u64, Vec<u8>);

pub(crate) struct Host {
    pub multiplexer: Multiplexer,
    /// The offset of this host's timer ticks. Hosts that ticked together would always reach a queue in the same order.
    pub phase_ns: u64,
    pub sent_bytes: u64,
    pub longest_stall: Duration,
    stall_every: Duration,
    /// The most datagrams that the host reads in one batch.
    pub batch_max: usize,
    arriving: BinaryHeap<Reverse<Packet>>,
    spare_buffers: Vec<Vec<u8>>,
    /// The start and the end of the next stall.
    stall: (u64, u64),
    random: SplitMix,
}

pub(crate) fn mono(ns: u64) -> Mono {
    Mono::from_duration(Duration::from_nanos(ns))
}

impl Host {
    pub fn new(now: u64, is_sender: bool, rtt: Duration, saved: Option<SavedRate>, seed: u64) -> Host {
        let role = if is_sender { Role::Source } else { Role::Exit };
        let mut multiplexer = Multiplexer::new(mono(now), role, rtt, saved, Budget::for_memory(4 << 30));
        multiplexer.set_long_groups(true);
        Host::with(multiplexer, seed)
    }

    /// Returns both ends of a session of this release. The first one shares `uplink` with the host's other sessions.
    pub fn pair(now: u64, rtt: Duration, uplink: &Arc<UplinkLoad>, random: &mut SplitMix) -> [Host; 2] {
        [(true, uplink.clone()), (false, Arc::default())].map(|(opens_even, uplink)| {
            let mut multiplexer = Multiplexer::two_way(mono(now), opens_even, Budget::for_memory(4 << 30));
            multiplexer.open_path(mono(now), PathId::BASE, rtt, true, None);
            multiplexer.set_duty(PathId::BASE, Duty { takes_streams: true, takes_datagrams: true, ..Duty::default() });
            multiplexer.set_uplink(PathId::BASE, uplink);
            multiplexer.ping_path(PathId::BASE);
            Host { phase_ns: random.below(TIMER_NS), ..Host::with(multiplexer, random.next()) }
        })
    }

    fn with(multiplexer: Multiplexer, seed: u64) -> Host {
        let (arriving, random) = (BinaryHeap::new(), SplitMix(seed));
        Host {
            multiplexer,
            phase_ns: 0,
            sent_bytes: 0,
            longest_stall: STALL,
            stall_every: STALL_EVERY,
            batch_max: usize::MAX,
            arriving,
            spare_buffers: vec![],
            stall: (0, 0),
            random,
        }
    }

    pub fn make_busy(&mut self) {
        (self.longest_stall, self.stall_every) = BUSY;
    }

    /// Returns when the host next wakes up after `now`, for a timer or a packet.
    pub fn due_ns(&self, now: u64) -> u64 {
        let tick = |ns: u64, every: u64| (ns.max(now + 1) + self.phase_ns).next_multiple_of(every) - self.phase_ns;
        let timer = self.multiplexer.poll_timeout().map(|at| at.since_start().as_nanos() as u64);
        let timer = timer.map(|ns| tick(ns, TIMER_NS));
        let packet = self.arriving.peek().map(|Reverse((ns, ..))| tick(*ns, BATCH_NS));
        let due = timer.into_iter().chain(packet).min().unwrap_or(u64::MAX);
        if (self.stall.0..self.stall.1).contains(&due) { self.stall.1 } else { due }
    }

    /// Handles the packets that have arrived and the timers that have expired.
    pub fn receive(&mut self, now: u64) {
        if now >= self.stall.1 {
            let start = now + self.random.around(self.stall_every).as_nanos() as u64;
            self.stall = (start, start + self.random.below(self.longest_stall.as_nanos() as u64));
        }
        for _ in 0..self.batch_max {
            let Some(next) = self.arriving.peek_mut().filter(|next| next.0.0 <= now) else { break };
            let Reverse((_, number, payload)) = PeekMut::pop(next);
            if self.multiplexer.is_fresh(PathId::BASE, number) {
                self.multiplexer
                    .receive(mono(now), PathId::BASE, number, &payload)
                    .expect("the peer follows the protocol");
            }
            self.spare_buffers.push(payload);
        }
        self.multiplexer.handle_timeout(mono(now));
        while self.multiplexer.poll_event().is_some() {}
    }

    /// Sends one packet to `peer`, and returns false if there is none to send.
    pub fn send(&mut self, now: u64, path: &mut Path, peer: &mut Host) -> bool {
        let mut payload = peer.spare_buffers.pop().unwrap_or_default();
        let number = self.multiplexer.poll_packet(mono(now), &mut payload).map(|(_, number)| number);
        let verdict = number.map(|number| {
            let bytes = datagram_bytes(payload.len());
            self.sent_bytes += bytes;
            (number, path.offer(now, bytes as usize))
        });
        match verdict {
            Some((number, Verdict::Deliver { at_ns })) => peer.arriving.push(Reverse((at_ns, number, payload))),
            _ => peer.spare_buffers.push(payload),
        }
        number.is_some()
    }
}
