//! Carries IP packets as frames that are delivered at most once (RFC 9221). Only those of downloads are retransmitted.
//!
//! | Module | Job |
//! |---|---|
//! | `calls`, `features` | Recognize calls and downloads. |
//! | `live` | Recognizes the flows that keep their rate. |
//! | `sequences`, `resequencer` | Retransmit the packets of downloads, and restore their order. |
//! | `flows` | Queues the packets of each flow. |
//! | `placement` | Chooses the path of each flow. |
//! | `queue` | Builds the packets of one path, and shares it with the streams. |
//! | `load` | Finds out whether a path is overloaded. |
//! | `repair` | Adds parity, and repairs lost packets. |
//! | `copies` | Copies calls to a second path while the first is doubtful. |
//! | `inbox` | Holds received packets, and joins their fragments. |

mod calls;
mod copies;
mod features;
mod flows;
mod inbox;
mod live;
mod load;
mod placement;
mod queue;
mod repair;
mod resequencer;
mod sequences;

pub use inbox::Received;
pub(crate) use queue::DatagramQueue;

use crate::{
    budget::{Budget, Pool, Share},
    iptun::{
        INNER_MTU,
        packet::{DatagramId, Ecn, Header, Part, tos_of},
    },
    multiplexer::{Multiplexer, PathId, uplink_load::Direction},
    packet::{
        BASE_MTU_BYTES,
        frame::{self, Frame},
    },
};
use arctic_core::model::{Mono, TrafficClass};
use calls::{Calls, Kind, Seen};
use features::Features;
use flows::Flows;
use inbox::{Arrival, Inbox};
use sequences::{Sequences, persistence};
use std::{sync::Arc, time::Duration};

/// A datagram is dropped as stale after this wait.
const WAIT_MAX: Duration = Duration::from_secs(1);
/// The longest wait while the session has yet to open its first path.
const FIRST_WAIT_MAX: Duration = Duration::from_secs(3);
/// The part of a UDP payload that is kept for the header, the tag and the frame headers.
const OVERHEAD_BYTES: u16 = 32;
/// The most pieces that a call inside WireGuard may overtake. Older kernels have a replay window of 2,048 packets.
const OVERTAKEN_MAX: usize = 1500;
/// A session may buffer this many bytes of pieces even if memory is short, because not waiting for a gap loses packets.
const PIECES_MIN_BYTES: usize = 512 << 10;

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
    calls: Calls,
    /// The latest first fragment, and how it was classified.
    fragmented: Option<(DatagramId, (u64, TrafficClass, Seen))>,
    flows: Flows,
    /// The ID of the last datagram that was split.
    last_split: u32,
    inbox: Inbox,
    sequences: Sequences,
    /// The memory of the pieces that wait for an acknowledgement or for their turn, while there are any.
    memory: Option<Share>,
    has_extensions: bool,
    shows_dscp: bool,
    pub sent_tos: u8,
    /// Whether a router has marked the packet that is being received.
    is_marked: bool,
    parity_bytes: u64,
}

impl Datagrams {
    /// Returns the flow and the class in which a packet travels. Later fragments have no ports, so they follow the first.
    fn classify(
        &mut self,
        now: Mono,
        packet: &[u8],
        header: Option<&Header>,
        features: Features,
        flow: u64,
        class: TrafficClass,
    ) -> (u64, TrafficClass, Seen) {
        let fragment = header.and_then(|header| Some((header.datagram_id(packet)?, header.part)));
        if let Some((_, first)) = self.fragmented.filter(|(id, _)| fragment == Some((*id, Part::Later))) {
            return first;
        }
        let mut seen = self.calls.count(now, Direction::Out, packet.len(), features);
        if seen.overtakes && self.sequences.has(flow) && self.sequences.span() > OVERTAKEN_MAX {
            seen = Seen { kind: Kind::Download, wants_order: true, overtakes: false, ..seen };
        }
        let classified = (if seen.overtakes { !flow } else { flow }, class, seen);
        if let Some((id, Part::First)) = fragment {
            self.fragmented = Some((id, classified));
        }
        classified
    }

    pub fn handle_timeout(&mut self, now: Mono, budget: &Arc<Budget>) {
        let Self { flows, sequences, inbox, memory, .. } = self;
        flows.sweep(now);
        sequences.expire(now);
        inbox.handle_timeout(now);
        let bytes = sequences.bytes + inbox.resequencer.bytes;
        *memory = (bytes > 0).then(|| memory.take().unwrap_or_else(|| budget.share(Pool::Streams)));
        inbox.resequencer.is_short =
            memory.as_mut().is_some_and(|share| !share.try_set_backlog(bytes, 1.0)) && bytes > PIECES_MIN_BYTES;
    }

    pub fn poll_timeout(&self) -> Option<Mono> {
        self.inbox.resequencer.due
    }

    pub fn on_piece_acked(&mut self, index: u64) {
        self.sequences.remove(index);
    }

    pub fn on_piece_lost(&mut self, index: u64) {
        self.sequences.on_lost(index);
    }
}

impl Multiplexer {
    /// Turns on ordered delivery and retransmission for downloads. If `shows_dscp`, the outer header carries each datagram's
    /// DSCP. The peer must understand PIECE and LATEST frames.
    pub fn use_extensions(&mut self, shows_dscp: bool) {
        self.datagrams.has_extensions = true;
        self.datagrams.shows_dscp = shows_dscp;
    }

    pub fn has_extensions(&self) -> bool {
        self.datagrams.has_extensions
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
        let features = Features::of(packet, header);
        let (flow, class, seen) = self.datagrams.classify(now, packet, header, features, flow, class);
        let Datagrams { sequences, inbox, has_extensions, .. } = &self.datagrams;
        // Keep a packet with a DSCP in its flow's order. In IPsec, overtaking would push a download out of the replay window.
        let is_urgent = class == TrafficClass::Realtime && !(tos_of(packet) >> 2 != 0 && sequences.has(flow));
        let may_order = *has_extensions && !is_urgent && !inbox.resequencer.is_short;
        let ordered_in = (may_order && seen.wants_order && sequences.admits(flow)).then_some(flow);
        let (spaces, flows, key) = (&mut self.spaces, &mut self.datagrams.flows, flows::key(flow, avoids_metered));
        if avoids_metered && spaces.first_choice(true).is_none() && spaces.first_choice(false).is_some() {
            return Err(DatagramError::Metered);
        }
        self.last_data = Some(now);
        flows.sweep(now);
        if !flows.make_room(key) {
            return Err(DatagramError::QueueFull);
        }
        let flow = flows.all.entry(key).or_default();
        let wait = if spaces.all.iter().any(|space| space.is_measured) { WAIT_MAX } else { FIRST_WAIT_MAX };
        flow.push(now, now + wait, packet, features, ordered_in, &mut flows.buffers);
        if seen.is_tunnelled && !seen.overtakes {
            flow.on_speech(now);
        }
        flow.allowance.spend(now, packet.len());
        flow.class = class;
        flow.looks_elastic = seen.wants_order || Ecn::of(packet) != Ecn::NotCapable;
        flow.kind = match (class, seen.kind) {
            (TrafficClass::Realtime, Kind::Other) => Kind::Call,
            (TrafficClass::Realtime | TrafficClass::Normal, kind) => kind,
            (TrafficClass::Background, _) => Kind::Download,
        };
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
            if ordered_in.is_some() && !flow.is_live && !flow.allowance.is_left(now) && shares_queue {
                space.datagram_queue.load.limit(now);
            }
            space.datagram_queue.list(path, key, flow);
            space.presence.has_call |= seen.is_tunnelled && class != TrafficClass::Background;
            // A real-time DSCP counts as a call only in a busy flow, so that occasional packets like NTP's do not slow transfers.
            space.presence.has_call |= seen.kind != Kind::Other
                && ((flow.kind == Kind::Call && seen.is_interactive) || class == TrafficClass::Realtime);
        }
        Ok(())
    }

    /// Passes each received datagram to `each`.
    pub fn take_datagrams(&mut self, each: impl FnMut(&mut [u8], Received)) {
        self.datagrams.inbox.take(each);
    }

    /// Returns the DSCP and the ECN bits for the outer header of the packet that was polled last.
    pub fn sent_tos(&self) -> u8 {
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
        let arrival = |is_repaired| Arrival { is_repaired, is_marked: is_marked && !is_repaired };
        let (space, inbox) = (&mut self.spaces[path], &mut self.datagrams.inbox);
        if !frames.iter().any(Frame::is_for_datagrams) || !space.delivered.is_fresh(number) {
            return;
        }
        space.delivered.mark(number);
        self.last_data = Some(now);
        inbox.resequencer.gap_timeout = persistence(space.round_trip());
        let (repairer, known) = (&mut space.datagram_queue.repairer, inbox.len());
        for frame in frames {
            let deliver = |frames: &[u8], is_repaired: bool| {
                frame::decode_padded(frames)
                    .for_each(|frame| inbox.push(now, &frame, arrival(is_rebuilt || is_repaired)));
            };
            match *frame {
                Frame::Protected { number, frames } => {
                    repairer.get_or_insert_default().on_protected(number, frames, deliver)
                }
                Frame::Repair(parity) => repairer.get_or_insert_default().on_parity(parity, deliver),
                _ => inbox.push(now, frame, arrival(is_rebuilt)),
            }
        }
        for (packet, header) in inbox.after(known).filter(|(_, header)| header.is_none_or(|h| h.part != Part::Later)) {
            let seen = self.datagrams.calls.count(now, Direction::In, packet.len(), Features::of(packet, header));
            let dscp = tos_of(packet) >> 2;
            space.presence.has_call |= seen.kind == Kind::Call
                && (seen.is_interactive || TrafficClass::of_dscp(dscp) == TrafficClass::Realtime);
            if dscp != 0 && self.datagrams.has_extensions {
                space.acks.expect_overtaking(now);
            }
        }
    }
}
