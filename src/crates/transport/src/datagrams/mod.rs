//! Carries IP packets as frames that are delivered at most once (RFC 9221). Only those of downloads are retransmitted.
//!
//! | Module | Job |
//! |---|---|
//! | `exchanges` | Finds the state that both directions of a flow share. |
//! | `behaviour`, `calls` | Judge whether a flow is a download, a stream or a call. |
//! | `handling` | Decides how each packet travels, from its flow's behaviour and its class. |
//! | `live` | Gives priority to the streams that fit. |
//! | `sequences`, `resequencer` | Restore the order of a flow's packets, and retransmit those of downloads. |
//! | `flows` | Queues the packets of each flow. |
//! | `placement` | Chooses the path of each flow. |
//! | `queue` | Builds the packets of one path, and shares it with the streams. |
//! | `load` | Finds out whether a path is overloaded. |
//! | `repair` | Adds parity, and repairs lost packets. |
//! | `flights` | Adds parity at both ends of a download's bursts. |
//! | `copies` | Copies calls to a second path while the first is doubtful. |
//! | `inbox` | Holds received packets, and joins their fragments. |

mod behaviour;
mod calls;
mod copies;
mod exchanges;
mod flights;
mod flows;
mod handling;
mod inbox;
mod live;
mod load;
mod placement;
mod queue;
mod repair;
mod resequencer;
mod sequences;
#[cfg(test)]
mod tests;

pub use inbox::Received;
pub(crate) use queue::DatagramQueue;

use crate::{
    budget::{Budget, Pool, Share},
    iptun::{
        INNER_MTU,
        packet::{DatagramId, Header, Part, tos_of},
    },
    multiplexer::{Multiplexer, PathId, uplink_load::Direction},
    packet::{
        BASE_MTU_BYTES,
        frame::{self, Frame, Repair},
        loss::SentFrame,
    },
};
use arctic_core::model::{ExchangeId, Mono, TrafficClass, Treatment};
use behaviour::Order;
use exchanges::{Exchanges, exchange_of, is_rtp, plain_size};
use flows::Flows;
use handling::{Handling, Offer};
use inbox::{Arrival, Inbox};
use sequences::{Sequences, persistence};
use std::{collections::BTreeMap, sync::Arc, time::Duration};

/// A shorter wait is no queue (RFC 8289 §4.3).
const SHORT_QUEUE: Duration = Duration::from_millis(5);
/// The longest wait that a stream tolerates, for a gap or in a queue that it shares with a download.
const BRIEF_WAIT: Duration = Duration::from_millis(20);
/// A path on which all packets wait for longer is full.
const LONG_QUEUE: Duration = Duration::from_millis(60);
/// The least time over which a queue is judged, because a burst drains sooner (RFC 8289 §4.2).
const INTERVAL: Duration = Duration::from_millis(100);
/// The most delay that a queue or a slower path may add.
const DELAY_MAX: Duration = Duration::from_millis(150);
/// A datagram is dropped as stale after this wait.
const WAIT_MAX: Duration = Duration::from_secs(1);
/// The part of a UDP payload that is kept for the header, the tag and the frame headers.
const OVERHEAD_BYTES: u16 = 32;
/// The size up to which each buffer of a session is kept when it is empty, or when the host is short of memory.
const KEPT_BYTES: usize = 512 << 10;

#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum DatagramError {
    #[error("the service avoids metered uplinks, and no other uplink reaches the peer")]
    Metered,
    #[error("too many packets are waiting to be sent to the peer")]
    QueueFull,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DatagramMtu {
    /// The size up to which an IP packet is not split on any path that datagrams take.
    pub inner: u16,
    /// The largest UDP payload that is known to arrive.
    pub udp_payload: u16,
    /// Whether the search has ended, so that senders may be told the size.
    pub is_settled: bool,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct DatagramCounts {
    /// The bytes of parity that were sent to protect datagrams.
    pub parity_bytes: u64,
    /// The datagrams that were dropped from a queue. Those that were refused with an error do not count.
    pub dropped: u64,
}

#[derive(Default)]
pub(crate) struct Datagrams {
    exchanges: Exchanges,
    /// The latest first fragment, and how it was classified.
    fragmented: Option<(DatagramId, Handling)>,
    flows: Flows,
    /// The ID of the last datagram that was split.
    last_split: u32,
    inbox: Inbox,
    sequences: Sequences,
    /// The memory of the pieces that wait for an acknowledgement or for their turn, while there are any.
    memory: Option<Share>,
    shows_dscp: bool,
    pub sent_tos: u8,
    /// Whether a router has marked the packet that is being received.
    is_marked: bool,
    parity_bytes: u64,
}

impl Datagrams {
    pub(crate) fn handle_timeout(&mut self, now: Mono, budget: &Arc<Budget>) {
        let Self { flows, sequences, inbox, memory, .. } = self;
        flows.sweep(now);
        sequences.expire(now);
        inbox.handle_timeout(now);
        let bytes = sequences.bytes + inbox.resequencer.bytes;
        *memory = (bytes > 0).then(|| memory.take().unwrap_or_else(|| budget.share(Pool::Streams)));
        inbox.resequencer.is_short =
            memory.as_mut().is_some_and(|share| !share.try_set_backlog(bytes, 1.0)) && bytes > KEPT_BYTES;
    }

    pub(crate) fn poll_timeout(&self) -> Option<Mono> {
        self.inbox.resequencer.due
    }

    pub(crate) fn on_piece_acked(&mut self, index: u64) {
        self.sequences.remove(index);
    }

    /// Returns whether a frame is a piece that will not be sent again.
    pub(crate) fn is_final(&mut self, frame: &SentFrame) -> bool {
        matches!(*frame, SentFrame::Piece(index)
            if self.sequences.get(index).is_none_or(|piece| piece.origin.order == Order::Brief))
    }

    pub(crate) fn on_piece_lost(&mut self, index: u64) {
        self.sequences.on_lost(index);
    }
}

impl Multiplexer {
    /// Sets whether the outer header carries each datagram's DSCP.
    pub(crate) fn set_shows_dscp(&mut self, shows_dscp: bool) {
        self.datagrams.shows_dscp = shows_dscp;
    }

    /// Queues a datagram of at most 65,535 bytes, with its header if it is an IP packet. Those of one `flow` leave in order.
    pub fn send_datagram(
        &mut self,
        now: Mono,
        packet: &[u8],
        header: Option<&Header>,
        flow: u64,
        avoids_metered: bool,
        class: TrafficClass,
    ) -> Result<(), DatagramError> {
        if avoids_metered && self.spaces.first_choice(true).is_none() && self.spaces.first_choice(false).is_some() {
            return Err(DatagramError::Metered);
        }
        self.last_data = Some(now);
        self.datagrams.flows.sweep(now);
        let Handling { key, class, kind, marks, has_call } =
            self.datagrams.classify(now, &self.spaces, Offer { packet, header, flow, avoids_metered, class });
        let (spaces, flows) = (&mut self.spaces, &mut self.datagrams.flows);
        if !flows.make_room(key) {
            return Err(DatagramError::QueueFull);
        }
        let flow = flows.all.entry(key).or_default();
        flow.push(now, packet, marks, &mut flows.buffers);
        flow.allowance.spend(now, packet.len());
        (flow.class, flow.kind) = (class, kind);
        flow.path = flow.path.or_else(|| Some(spaces.first_choice(avoids_metered)?.id));
        if !spaces.is_single() {
            if !spaces.spread(now, key, flow) {
                spaces.review(now, key, flow);
            }
            // Keep the overflow paths active while a flow uses one, since the backlog that activated them is then gone.
            if flow.path.map(|path| spaces[path].duty.rank)
                > spaces.first_choice(avoids_metered).map(|best| best.duty.rank)
            {
                self.scheduler.want_overflow(now);
            }
        }
        if let Some(path) = flow.path {
            let space = &mut spaces[path];
            let capacity = space.congestion.saved_rate().map(|saved| saved.bytes_per_second);
            flow.review_rate(now, packet.len(), capacity, &mut space.datagram_queue.live_rate);
            // Limit a download from its start if it shares a queue with live media or a call, as slow start would overflow it.
            let shares_queue = space.datagram_queue.live_rate.is_heavy() || space.congestion.cross_traffic().has_call;
            let must_wait = flow.kind.is_elastic() && (shares_queue || space.congestion.gives_way());
            if (must_wait || class == TrafficClass::Background) && !flow.allowance.is_left(now) {
                space.datagram_queue.load.limit(now);
            }
            space.datagram_queue.list(path, key, flow);
            space.presence.has_call |= has_call;
            space.congestion.on_class(class, packet.len());
        }
        Ok(())
    }

    /// Returns how each exchange is treated, unless it has been idle for long.
    pub fn treatments(&self, now: Mono) -> BTreeMap<ExchangeId, Treatment> {
        self.datagrams.exchanges.treatments(now)
    }

    /// Tells the flows whose pieces were in `packets` lost packets, if those are more than parity repairs.
    pub(crate) fn judge_loss(&mut self, now: Mono, path: PathId, frames: &[SentFrame], packets: usize) {
        let Datagrams { sequences, exchanges, .. } = &mut self.datagrams;
        for frame in frames.iter().filter(|_| packets > self.spaces[path].datagram_queue.repairable()) {
            if let SentFrame::Piece(index) = *frame
                && let Some(piece) = sequences.get(index)
                && let Some(behaviour) = exchanges.get_mut(piece.origin.exchange)
            {
                behaviour.on_gap(now, piece.origin.order);
            }
        }
    }

    /// Passes each received datagram to `each`.
    pub fn take_datagrams(&mut self, each: impl FnMut(&mut [u8], Received)) {
        self.datagrams.inbox.take(each);
    }

    /// Returns the DSCP and the ECN bits for the outer header of the packet that was polled last.
    pub(crate) fn sent_tos(&self) -> u8 {
        self.datagrams.sent_tos
    }

    /// Sets whether the next received packet has a congestion mark, which its datagrams inherit (RFC 6040 §4.2).
    pub fn mark_next(&mut self, is_marked: bool) {
        self.datagrams.is_marked = is_marked;
    }

    pub fn datagram_mtu(&self) -> DatagramMtu {
        let mtu = self.spaces.narrowest().map(|space| &space.mtu);
        let udp_payload = mtu.map_or(BASE_MTU_BYTES, |mtu| mtu.udp_payload()) as u16;
        let is_settled = mtu.is_some_and(|mtu| mtu.is_settled());
        DatagramMtu { inner: INNER_MTU.min(udp_payload - OVERHEAD_BYTES), udp_payload, is_settled }
    }

    /// Starts a new search for the exact MTU of the paths in use. The MTU counts as unsettled until the search ends.
    pub fn recheck_mtu(&mut self, now: Mono) {
        self.spaces.all.iter_mut().filter(|space| space.takes_data()).for_each(|space| space.mtu.recheck(now));
    }

    pub fn take_datagram_counts(&mut self) -> DatagramCounts {
        let Datagrams { flows, inbox, parity_bytes, .. } = &mut self.datagrams;
        let dropped = std::mem::take(&mut flows.buffers.dropped) + std::mem::take(&mut inbox.dropped);
        DatagramCounts { parity_bytes: std::mem::take(parity_bytes), dropped }
    }

    pub(crate) fn receive_datagrams(
        &mut self,
        now: Mono,
        path: PathId,
        number: u64,
        frames: &[Frame<'_>],
        is_rebuilt: bool,
    ) {
        let is_marked = std::mem::take(&mut self.datagrams.is_marked);
        let arrival = |is_repaired, has_parity| Arrival {
            is_repaired,
            is_marked: is_marked && !is_repaired,
            has_parity,
            order: None,
        };
        let (space, inbox) = (&mut self.spaces[path], &mut self.datagrams.inbox);
        if !frames.iter().any(Frame::is_for_datagrams) || !space.delivered.is_fresh(number) {
            return;
        }
        space.delivered.mark(number);
        self.last_data = Some(now);
        inbox.resequencer.gap_timeout = persistence(space.round_trip());
        let queue = &mut space.datagram_queue;
        for frame in frames {
            let deliver = |frames: &[u8], is_repaired: bool| {
                frame::decode_padded(frames)
                    .for_each(|frame| inbox.push(now, &frame, arrival(is_rebuilt || is_repaired, true)));
            };
            match *frame {
                Frame::Protected { span, number, frames } => {
                    queue.repairer(now, span).on_protected(number, frames, deliver)
                }
                Frame::Repair(Repair { span, parity }) => queue.repairer(now, span).on_parity(parity, deliver),
                _ => inbox.push(now, frame, arrival(is_rebuilt, false)),
            }
        }
        self.count_received(now, path);
    }

    /// Counts the datagrams that have become ready since the last call.
    fn count_received(&mut self, now: Mono, path: PathId) {
        let (space, Datagrams { inbox, exchanges, .. }) = (&mut self.spaces[path], &mut self.datagrams);
        for (packet, header, order) in
            inbox.uncounted().filter(|(_, header, _)| header.is_none_or(|h| h.part != Part::Later))
        {
            let behaviour = exchanges.entry(now, exchange_of(packet, header));
            let verdict = behaviour.on_received(now, plain_size(packet, header), order);
            let is_media = behaviour.is_media(Direction::In, is_rtp(packet, header));
            let dscp = tos_of(packet) >> 2;
            space.presence.has_call |=
                verdict.has_call(is_media || TrafficClass::of_dscp(dscp) == TrafficClass::Realtime);
            if dscp != 0 {
                space.acks.expect_overtaking(now);
            }
        }
    }
}
