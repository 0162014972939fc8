//! The queues of the datagram flows, each of which CoDel keeps short (RFC 8289 and RFC 8290).

use super::{calls::Kind, features::Features, live::Rate};
use crate::{iptun::packet::Ecn, multiplexer::PathId};
use arctic_core::model::{Mono, TokenBucket, TrafficClass};
use std::{
    collections::{BTreeMap, VecDeque},
    time::Duration,
};

/// Flows are hashed to 2 to the power of this many queues.
const QUEUE_BITS: u32 = 10;
/// The limit on the memory of all waiting packets.
const QUEUED_MAX_BYTES: usize = 4 << 20;
/// The number of buffers that are kept for later packets, which covers a batch from the TUN device.
const SPARE_MAX: usize = 256;
/// The rate in bytes per second up to which traffic is light. It has room for a voice call and its parity.
pub(super) const LIGHT_RATE: u64 = 32_000;
/// Light traffic may be this far ahead of `LIGHT_RATE`.
const LIGHT_BURST: Duration = Duration::from_millis(250);
/// Heavy traffic that pauses is light again after at most this time.
const HEAVY_MEMORY: Duration = Duration::from_secs(1);
/// CoDel's target for a queue in which a call waits with a download.
const CALL_TARGET: Duration = Duration::from_millis(20);

pub(super) type FlowKey = (u16, /* avoids metered paths */ bool);

pub(super) fn key(flow: u64, avoids_metered: bool) -> FlowKey {
    ((flow.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> (u64::BITS - QUEUE_BITS)) as u16, avoids_metered)
}

/// A token bucket that tells light traffic, which stays within `LIGHT_RATE`, from heavy traffic.
#[derive(Clone, Copy, Default)]
pub(super) struct Allowance(TokenBucket);

impl Allowance {
    pub fn spend(&mut self, now: Mono, bytes: usize) {
        self.0.take(now, Duration::from_nanos(bytes as u64 * (1_000_000_000 / LIGHT_RATE)));
        self.0.cap_debt(now, HEAVY_MEMORY);
    }

    pub fn is_left(self, now: Mono) -> bool {
        self.0.debt(now) <= LIGHT_BURST
    }
}

pub(super) struct Packet {
    pub bytes: Vec<u8>,
    pub features: Features,
    pub queued_at: Mono,
    expires: Mono,
    /// The flow whose sequence numbers the packet, if it is delivered in order, and how many of its bytes have been sent.
    pub ordered_in: Option<u64>,
    pub sent_bytes: usize,
}

impl Packet {
    fn memory(&self) -> usize {
        self.bytes.capacity() + size_of::<Self>()
    }
}

/// CoDel signals congestion once packets have waited for more than `target` throughout an `interval`.
#[derive(Clone, Copy)]
pub(super) struct CodelParams {
    pub target: Duration,
    pub interval: Duration,
}

#[derive(Default)]
pub(super) struct Flow {
    pub packets: VecDeque<Packet>,
    pub path: Option<PathId>,
    pub placed_at: Mono,
    /// A bit for each path that has the flow in one of its lists.
    pub listed_on: u32,
    pub rate: Rate,
    pub is_live: bool,
    /// Whether the flow looks like a download or is ECN-capable, so that its sender probably slows down.
    pub looks_elastic: bool,
    /// Since when the flow has had no backlog and has not grown, and its rate at that time.
    pub calm: (Mono, f64),
    pub allowance: Allowance,
    pub kind: Kind,
    pub class: TrafficClass,
    /// The bytes that the flow has sent in its current turn.
    pub turn_bytes: usize,
    /// Until when the flow counts as a VPN that carries both a call and a download, so that its queue is kept shorter.
    holds_call_until: Mono,
    /// When CoDel gives its next signal, unless the wait falls below the target before, and how many it has given.
    next_signal: Option<Mono>,
    pub signals: u32,
}

impl Flow {
    pub fn is_ordered(&self) -> bool {
        self.packets.back().is_some_and(|packet| packet.ordered_in.is_some())
    }

    pub fn on_speech(&mut self, now: Mono) {
        self.holds_call_until = now + HEAVY_MEMORY;
    }

    pub fn holds_call(&self, now: Mono) -> bool {
        now < self.holds_call_until && self.is_ordered()
    }

    pub fn is_congested(&self) -> bool {
        self.signals > 0
    }

    pub fn forget_congestion(&mut self) {
        self.next_signal = None;
        self.signals = 0;
    }

    /// Drops packets from the head of the queue until one may be sent. Without `codel`, only stale ones are dropped.
    pub fn prune(&mut self, now: Mono, codel: Option<CodelParams>, buffers: &mut Buffers) {
        while self.must_drop(now, codel) {
            buffers.dropped += 1;
            self.pop(buffers);
        }
    }

    fn must_drop(&mut self, now: Mono, codel: Option<CodelParams>) -> bool {
        let (is_last, holds_call) = (self.packets.len() == 1, self.holds_call(now));
        let Some(packet) = self.packets.front_mut() else { return false };
        if now >= packet.expires {
            return true;
        }
        let waited = now - packet.queued_at;
        if packet.sent_bytes > 0 || (holds_call && waited < LIGHT_BURST && packet.features.may_be_tunnelled_speech) {
            return false;
        }
        let codel =
            codel.map(
                |usual| if holds_call { CodelParams { target: usual.target.min(CALL_TARGET), ..usual } } else { usual },
            );
        let Some(CodelParams { target, interval }) = codel.filter(|codel| waited > codel.target) else {
            self.forget_congestion();
            return false;
        };
        // Signal a download sooner, because nothing else stops its slow start, which doubles this queue in each RTT.
        let first = if packet.ordered_in.is_some() && !self.is_live { interval / 3 } else { interval };
        let first = if holds_call { target } else { first };
        if now < *self.next_signal.get_or_insert(now + first) || is_last {
            // Between signals, drop late packets too, as CoDel alone would take minutes to catch up with an unresponsive sender.
            return (self.signals > 1 || holds_call) && waited > 2 * target && !is_last;
        }
        self.signals = self.signals.saturating_add(1);
        self.next_signal = Some(now + interval.div_f64(f64::from(self.signals).sqrt()));
        Ecn::CongestionExperienced.apply_to(&mut packet.bytes);
        Ecn::of(&packet.bytes) == Ecn::NotCapable
    }

    pub fn push(
        &mut self,
        now: Mono,
        expires: Mono,
        packet: &[u8],
        features: Features,
        ordered_in: Option<u64>,
        buffers: &mut Buffers,
    ) {
        let mut bytes = buffers.spare.pop().unwrap_or_default();
        packet.clone_into(&mut bytes);
        let packet = Packet { bytes, features, queued_at: now, expires, ordered_in, sent_bytes: 0 };
        buffers.used_bytes += packet.memory();
        self.packets.push_back(packet);
    }

    pub fn pop(&mut self, buffers: &mut Buffers) {
        let Some(packet) = self.packets.pop_front() else { return };
        buffers.used_bytes -= packet.memory();
        if buffers.spare.len() < SPARE_MAX {
            buffers.spare.push(packet.bytes);
        }
    }
}

#[derive(Default)]
pub(super) struct Buffers {
    spare: Vec<Vec<u8>>,
    used_bytes: usize,
    pub dropped: u64,
}

#[derive(Default)]
pub(super) struct Flows {
    pub all: BTreeMap<FlowKey, Flow>,
    pub buffers: Buffers,
    swept_at: Mono,
}

impl Flows {
    /// Makes room for a packet by dropping from the longest queue. Returns false instead if that is the packet's own queue.
    pub fn make_room(&mut self, key: FlowKey) -> bool {
        while self.buffers.used_bytes >= QUEUED_MAX_BYTES {
            let longest = self.all.iter_mut().max_by_key(|(_, flow)| flow.packets.len());
            let Some((_, flow)) = longest.filter(|(longest, _)| **longest != key) else { return false };
            self.buffers.dropped += 1;
            flow.pop(&mut self.buffers);
        }
        true
    }

    /// Drops the expired packets that no path has sent, and forgets idle flows. It does so at most once a second.
    pub fn sweep(&mut self, now: Mono) {
        if self.all.is_empty() || now - self.swept_at < HEAVY_MEMORY {
            return;
        }
        self.swept_at = now;
        self.all.retain(|_, flow| {
            while flow.packets.front().is_some_and(|packet| now >= packet.expires) {
                self.buffers.dropped += 1;
                flow.pop(&mut self.buffers);
            }
            flow.listed_on != 0 || !flow.packets.is_empty() || now - flow.allowance.0.full_at() < HEAVY_MEMORY
        });
        if self.all.is_empty() {
            self.buffers.spare = vec![];
        }
    }
}
