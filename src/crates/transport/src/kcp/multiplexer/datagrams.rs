//! Carries IP packets as frames that are never retransmitted, and that are delivered at most once (RFC 9221).
//!
//! | Module | Job |
//! |---|---|
//! | `calls` | Recognizes calls. |
//! | `flows` | Queues the packets of each flow. |
//! | `placement` | Chooses the path of each flow. |
//! | `lane` | Builds the packets of one path, and shares it with the streams. |
//! | `load` | Finds out whether a path is overloaded. |
//! | `repair` | Adds parity, and repairs lost packets. |
//! | `copies` | Copies calls to a second path while the first is doubtful. |
//! | `inbox` | Holds received packets, and joins their fragments. |

mod calls;
mod copies;
mod flows;
mod inbox;
mod lane;
mod load;
mod placement;
mod repair;

pub(super) use lane::Lane;

use super::{Multiplexer, PathId, uplink_load::Direction};
use crate::{
    iptun::INNER_MTU,
    kcp::{
        BASE_MTU_BYTES,
        frame::{self, Frame},
    },
};
use arctic_core::model::{Mono, TrafficClass};
use calls::{Calls, Kind};
use flows::Flows;
use inbox::{Arrival, Inbox};
use repair::Repairer;
use std::time::Duration;

/// A datagram is dropped as stale after this wait, or after the second one if the session has yet to open its first path.
const WAIT_MAX: Duration = Duration::from_secs(1);
const FIRST_WAIT_MAX: Duration = Duration::from_secs(3);
/// The part of a UDP payload that is kept for the header, the tag and the frame headers.
const OVERHEAD_BYTES: u16 = 32;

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
pub(super) struct Datagrams {
    calls: Calls,
    flows: Flows,
    /// The ID of the last datagram that was split.
    last_split: u32,
    inbox: Inbox,
    pub sent_ecn: u8,
    /// Whether a router has marked the packet that is being received.
    is_marked: bool,
    parity_bytes: u64,
}

impl Datagrams {
    pub fn handle_timeout(&mut self, now: Mono) {
        self.flows.sweep(now);
    }
}

impl Multiplexer {
    /// Queues an IP packet of at most 65,535 bytes. Packets with the same `flow` leave in order and on one path.
    pub fn send_datagram(
        &mut self,
        now: Mono,
        packet: &[u8],
        flow: u64,
        avoids_metered: bool,
        class: TrafficClass,
    ) -> Result<(), DatagramError> {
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
        flow.push(now, now + wait, packet, &mut flows.buffers);
        flow.allowance.spend(now, packet.len());
        flow.class = class;
        let seen = self.datagrams.calls.count(now, Direction::Out, packet);
        flow.kind = match (class, seen) {
            (TrafficClass::Realtime, Kind::Other) => Kind::Call,
            (TrafficClass::Realtime | TrafficClass::Normal, kind) => kind,
            (TrafficClass::Background, _) => Kind::Download,
        };
        flow.path = flow.path.or_else(|| Some(spaces.first_choice(avoids_metered)?.id));
        if !spaces.is_single() {
            spaces.review(now, key, flow);
            // A flow that has moved to an overflow path leaves no backlog behind, but still needs that path.
            if flow.path.map(|path| spaces[path].duty.rank)
                > spaces.first_choice(avoids_metered).map(|best| best.duty.rank)
            {
                self.scheduler.want_overflow(now);
            }
        }
        if let Some(path) = flow.path {
            spaces[path].lane.list(key, flow);
            // A marked packet now and then, as from NTP, is no reason to slow transfers down.
            spaces[path].presence.has_call |=
                seen != Kind::Other && (flow.kind == Kind::Call || class == TrafficClass::Realtime);
        }
        Ok(())
    }

    /// Passes each received IP packet to `each`, with whether parity has repaired it.
    pub fn take_datagrams(&mut self, each: impl FnMut(&mut [u8], bool)) {
        self.datagrams.inbox.take(each);
    }

    /// Returns the ECN bits for the outer header of the packet that was polled last, which are those of its datagrams.
    pub fn sent_ecn(&self) -> u8 {
        self.datagrams.sent_ecn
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

    /// Finds the exact MTU of the paths in use again. It is not settled until then.
    pub fn recheck_mtu(&mut self, now: Mono) {
        self.spaces.all.iter_mut().filter(|space| space.takes_data()).for_each(|space| space.mtu.recheck(now));
    }

    pub fn take_datagram_counts(&mut self) -> DatagramCounts {
        let Datagrams { flows, inbox, parity_bytes, .. } = &mut self.datagrams;
        let dropped = std::mem::take(&mut flows.buffers.dropped) + std::mem::take(&mut inbox.dropped);
        DatagramCounts { parity_bytes: std::mem::take(parity_bytes), dropped }
    }

    pub(super) fn receive_datagrams(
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
        let (repairer, known) = (&mut space.lane.repairer, inbox.len());
        for frame in frames {
            let deliver = |frames: &[u8], is_repaired: bool| {
                frame::decode_padded(frames)
                    .for_each(|frame| inbox.push(now, &frame, arrival(is_rebuilt || is_repaired)));
            };
            match *frame {
                Frame::Protected { number, frames } => {
                    repairer.get_or_insert_with(Repairer::new).on_protected(number, frames, deliver)
                }
                Frame::Repair(parity) => repairer.get_or_insert_with(Repairer::new).on_parity(parity, deliver),
                _ => inbox.push(now, frame, arrival(is_rebuilt)),
            }
        }
        for packet in inbox.after(known) {
            space.presence.has_call |= self.datagrams.calls.count(now, Direction::In, packet) == Kind::Call;
        }
    }
}
