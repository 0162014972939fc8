//! The queues of the datagram flows, each of which CoDel keeps short (RFC 8289 and RFC 8290).

use super::{
    KEPT_BYTES,
    behaviour::{Kind, Order},
    calls::SPEECH_BYTES,
    live::Rate,
};
use crate::{iptun::packet::Ecn, multiplexer::PathId, packet::MTU_BYTES};
use arctic_core::model::{ExchangeId, Mono, TokenBucket, TrafficClass};
use std::{
    collections::{BTreeMap, VecDeque},
    time::Duration,
};

/// Flows are hashed to 2 to the power of this many queues.
const QUEUE_BITS: u32 = 10;
/// The limit on the memory of all waiting packets.
pub(super) const QUEUED_MAX_BYTES: usize = 4 << 20;
/// The rate in bytes per second up to which traffic is light. It has room for a voice call and its parity.
pub(super) const LIGHT_RATE: u64 = 32_000;
/// Light traffic may be this far ahead of `LIGHT_RATE`, and of the pacer.
pub(super) const LIGHT_BURST: Duration = Duration::from_millis(250);
/// Heavy traffic is counted as at most this far ahead of `LIGHT_RATE`, so that it soon becomes light again.
const LIGHT_DEBT_MAX: Duration = Duration::from_secs(1);
/// The least time between two searches for expired packets and idle flows.
const SWEEP_INTERVAL: Duration = Duration::from_secs(1);
/// A flow without packets is forgotten once its allowance has been full for this long.
const EMPTY_KEPT_FOR: Duration = Duration::from_secs(1);

pub(super) type FlowKey = (u16, /* avoids metered paths */ bool);

pub(super) fn key(flow: u64, avoids_metered: bool) -> FlowKey {
    ((flow.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> (u64::BITS - QUEUE_BITS)) as u16, avoids_metered)
}

/// A token bucket that tells light traffic, which stays within `LIGHT_RATE`, from heavy traffic.
#[derive(Clone, Copy, Default)]
pub(super) struct Allowance(TokenBucket);

impl Allowance {
    pub(crate) fn spend(&mut self, now: Mono, bytes: usize) {
        self.0.take(now, Duration::from_nanos(bytes as u64 * (1_000_000_000 / LIGHT_RATE)));
        self.0.cap_debt(now, LIGHT_DEBT_MAX);
    }

    pub(crate) fn is_left(self, now: Mono) -> bool {
        self.0.debt(now) <= LIGHT_BURST
    }
}

#[derive(Clone, Copy)]
pub(super) struct Marks {
    pub exchange: ExchangeId,
    /// The flow whose sequence numbers the packet, if it is delivered in order.
    pub ordered_in: Option<(u64, Order)>,
    pub expires: Mono,
}

pub(super) struct Packet {
    pub bytes: Vec<u8>,
    pub marks: Marks,
    pub queued_at: Mono,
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
    /// The target for a queue in which a call or a stream waits with a download.
    pub mixed_target: Duration,
    pub interval: Duration,
    /// The bytes that a download may queue regardless. A link whose rate has fallen often recovers within seconds, whereas a sender
    /// that has been slowed down meanwhile takes far longer.
    pub spare_bytes: usize,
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
    pub allowance: Allowance,
    pub kind: Kind,
    pub class: TrafficClass,
    /// The bytes that the flow has sent in its current turn.
    pub turn_bytes: usize,
    /// When CoDel gives its next signal, unless the wait falls below the target before, and how many it has given.
    next_signal: Option<Mono>,
    signals: u32,
    /// The exchange that got the latest signal, until its behaviour has been told.
    pub signalled: Option<ExchangeId>,
}

impl Flow {
    pub(crate) fn is_reliable(&self) -> bool {
        self.packets.back().is_some_and(|packet| matches!(packet.marks.ordered_in, Some((_, Order::Reliable))))
    }

    /// Returns how long the oldest packet has waited.
    pub(crate) fn waited(&self, now: Mono) -> Duration {
        self.packets.front().map_or(Duration::ZERO, |packet| now - packet.queued_at)
    }

    pub(crate) fn is_congested(&self) -> bool {
        self.signals > 0
    }

    pub(crate) fn forget_congestion(&mut self) {
        self.next_signal = None;
        self.signals = 0;
    }

    /// Drops packets from the head of the queue until one may be sent. Without `codel`, only stale ones are dropped.
    pub(crate) fn prune(&mut self, now: Mono, codel: Option<CodelParams>, buffers: &mut Buffers) {
        while self.must_drop(now, codel) {
            buffers.dropped += 1;
            self.pop(buffers);
        }
    }

    fn must_drop(&mut self, now: Mono, codel: Option<CodelParams>) -> bool {
        let (is_last, is_mixed) = (self.packets.len() == 1, self.kind == Kind::Mixed);
        let (count, is_download) = (self.packets.len(), self.kind == Kind::Download);
        let Some(packet) = self.packets.front_mut() else { return false };
        let codel = codel.filter(|codel| !is_download || count * packet.bytes.len() > codel.spare_bytes);
        if now >= packet.marks.expires {
            return true;
        }
        let waited = now - packet.queued_at;
        if packet.sent_bytes > 0 || (is_mixed && waited < LIGHT_BURST && packet.bytes.len() < SPEECH_BYTES.end) {
            return false;
        }
        let codel = codel
            .map(|usual| CodelParams { target: if is_mixed { usual.mixed_target } else { usual.target }, ..usual });
        let Some(CodelParams { target, interval, .. }) = codel.filter(|codel| waited > codel.target) else {
            self.forget_congestion();
            return false;
        };
        // Signal a download sooner, because nothing else stops its slow start, which doubles this queue in each RTT.
        let first = if matches!(self.kind, Kind::New | Kind::Download | Kind::Mixed) { interval / 3 } else { interval };
        if now < *self.next_signal.get_or_insert(now + first) || is_last {
            // Between signals, drop late packets too, as CoDel alone would take minutes to catch up with an unresponsive sender.
            return (self.signals > 1 || is_mixed) && waited > 2 * target && !is_last;
        }
        self.signals = self.signals.saturating_add(1);
        self.next_signal = Some(now + interval.div_f64(f64::from(self.signals).sqrt()));
        self.signalled = Some(packet.marks.exchange);
        Ecn::CongestionExperienced.apply_to(&mut packet.bytes);
        Ecn::of(&packet.bytes) == Ecn::NotCapable
    }

    pub(crate) fn push(&mut self, now: Mono, packet: &[u8], marks: Marks, buffers: &mut Buffers) {
        let mut bytes = buffers.spare.pop().unwrap_or_default();
        packet.clone_into(&mut bytes);
        let packet = Packet { bytes, marks, queued_at: now, sent_bytes: 0 };
        buffers.used_bytes += packet.memory();
        self.packets.push_back(packet);
    }

    pub(crate) fn pop(&mut self, buffers: &mut Buffers) {
        let Some(packet) = self.packets.pop_front() else { return };
        buffers.used_bytes -= packet.memory();
        if buffers.spare.len() < KEPT_BYTES / MTU_BYTES {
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
    pub(crate) fn make_room(&mut self, key: FlowKey) -> bool {
        while self.buffers.used_bytes >= QUEUED_MAX_BYTES {
            let longest = self.all.iter_mut().max_by_key(|(_, flow)| flow.packets.len());
            let Some((_, flow)) = longest.filter(|(longest, _)| **longest != key) else { return false };
            self.buffers.dropped += 1;
            flow.pop(&mut self.buffers);
        }
        true
    }

    /// Drops the expired packets that no path has sent, and forgets idle flows.
    pub(crate) fn sweep(&mut self, now: Mono) {
        if self.all.is_empty() || now - self.swept_at < SWEEP_INTERVAL {
            return;
        }
        self.swept_at = now;
        self.all.retain(|_, flow| {
            while flow.packets.front().is_some_and(|packet| now >= packet.marks.expires) {
                self.buffers.dropped += 1;
                flow.pop(&mut self.buffers);
            }
            flow.listed_on != 0 || !flow.packets.is_empty() || now - flow.allowance.0.full_at() < EMPTY_KEPT_FOR
        });
        if self.all.is_empty() {
            self.buffers.spare = vec![];
        }
    }
}
