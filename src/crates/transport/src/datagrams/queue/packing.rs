//! Fills one packet with datagrams.

use super::{DatagramQueue, Holds, Rank};
use crate::{
    datagrams::{
        DELAY_MAX, Datagrams, SHORT_QUEUE,
        behaviour::{Kind, Order},
        flows::{CodelParams, Flows},
        repair::{Content, PathState},
        sequences::{Origin, Sequences, persistence},
    },
    iptun::{packet::tos_of, parity::Span},
    multiplexer::{Multiplexer, PathId, space::Space},
    packet::{
        MTU_BYTES,
        frame::{DATAGRAM_OVERHEAD_BYTES, FRAGMENT_OVERHEAD_BYTES, Fragment, Frame, REPAIR_OVERHEAD_BYTES},
        loss::{SentFrame, SentFrames},
    },
};
use arctic_core::model::Mono;

/// Above this many packets per second, heavy flows get no parity, because their losses come from overflowing queues.
const PARITY_RATE_MAX: f64 = 20_000.0;

/// The packet that is being built.
struct Packing<'a> {
    path: PathId,
    out: &'a mut Vec<u8>,
    /// Where the datagrams begin, after an ACK frame.
    start: usize,
    /// The size of the payload, and its size with pieces, which must fit any path and leave room for parity.
    room: usize,
    piece_room: usize,
    pieces_expire: Mono,
    tos: u8,
    pieces: SentFrames,
    /// The kind of its last datagram, and whether any is a message.
    kind: Kind,
    has_message: bool,
}

impl Packing<'_> {
    /// Returns whether a datagram with this TOS may join the packet. An ACK must get no DSCP, or it would overtake other ACKs.
    fn accepts(&self, tos: u8) -> bool {
        self.out.is_empty() || tos == self.tos || (self.out.len() == self.start && tos >> 2 == 0)
    }

    /// Fills the few bytes in which no further piece of a download fits, because only packets of equal size leave in one GSO batch.
    fn fill_up(&mut self, order: Order) {
        while order == Order::Reliable && !self.pieces.is_empty() && self.out.len() < self.piece_room {
            Frame::Ping.encode(self.out);
        }
    }
}

impl DatagramQueue {
    /// Appends lost pieces, and returns whether none is left.
    fn put_lost(&mut self, sequences: &mut Sequences, packing: &mut Packing<'_>) -> bool {
        while let Some(&index) = self.lost.front() {
            // A piece cannot be split again, so one that no longer fits the MTU is sent alone, like an MTU probe.
            if let Some(piece) = sequences.get(index) {
                let fits = packing.out.is_empty() || packing.out.len() + piece.frame.len() <= packing.piece_room;
                if !fits || !packing.accepts(piece.origin.tos) {
                    return false;
                }
                packing.out.extend_from_slice(&piece.frame);
                packing.pieces.push(SentFrame::Piece(index));
                packing.tos = piece.origin.tos;
                packing.kind = Kind::Download;
                piece.is_due = false;
                self.holds.avoids_metered |= piece.origin.avoids_metered;
            }
            self.lost.pop_front();
        }
        true
    }

    /// Appends as many datagrams as fit from the first list that has any. `codel` is `None` while they bypass the controller.
    fn put_frames(
        &mut self,
        now: Mono,
        datagrams: &mut Datagrams,
        codel: Option<CodelParams>,
        packing: &mut Packing<'_>,
    ) {
        let Datagrams { flows: Flows { all, buffers, .. }, exchanges, sequences, last_split, shows_dscp, .. } =
            datagrams;
        let rank = [Rank::Light, Rank::Live, Rank::Heavy]
            .into_iter()
            .find(|rank| !self.lists[*rank as usize].is_empty())
            .unwrap_or(Rank::Live);
        if rank != Rank::Light && self.fragments.is_empty() && !self.put_lost(sequences, packing) {
            return;
        }
        while self.fragments.is_empty() {
            let Some((key, flow)) = self.lists[rank as usize].front().and_then(|key| Some((*key, all.get_mut(key)?)))
            else {
                return;
            };
            // Live flows get CoDel's highest target, because the queue behind a video's key frame drains by itself.
            let relaxed = |usual| if rank == Rank::Live { CodelParams { target: DELAY_MAX, ..usual } } else { usual };
            flow.prune(now, codel.map(relaxed), buffers);
            if let Some(behaviour) = flow.signalled.take().and_then(|id| exchanges.get_mut(id)) {
                behaviour.on_congestion(now);
            }
            if let Some(packet) = flow.packets.front_mut() {
                let (bytes, waited) = (DATAGRAM_OVERHEAD_BYTES + packet.bytes.len(), now - packet.queued_at);
                let tos = tos_of(&packet.bytes) & if *shows_dscp { u8::MAX } else { 0b11 };
                if !packing.accepts(tos) {
                    return;
                }
                // Many flows may have been admitted while none of them had begun its sequence.
                packet.marks.ordered_in.take_if(|(id, _)| !sequences.has(*id) && !sequences.admits(*id));
                if let Some((id, order)) = packet.marks.ordered_in {
                    // A new sequence must begin with a whole packet.
                    if !sequences.has(id) {
                        packet.sent_bytes = 0;
                    }
                    let exchange = packet.marks.exchange;
                    let origin = Origin {
                        flow: id,
                        exchange,
                        order,
                        tos,
                        avoids_metered: key.1,
                        expires: packing.pieces_expire,
                    };
                    let put = sequences.put(origin, &packet.bytes, packet.sent_bytes, packing.piece_room, packing.out);
                    let Some((index, length)) = put else { return packing.fill_up(order) };
                    packing.pieces.push(SentFrame::Piece(index));
                    packing.kind = if order == Order::Reliable { Kind::Download } else { flow.kind };
                    packing.tos = tos;
                    packet.sent_bytes += length;
                    self.holds.avoids_metered |= key.1;
                    if packet.sent_bytes < packet.bytes.len() {
                        return packing.fill_up(order);
                    }
                } else if packing.out.len() + bytes <= packing.room {
                    (packing.tos, packing.kind) = (tos, flow.kind);
                    Frame::Datagram(&packet.bytes).encode(packing.out);
                } else if packing.out.is_empty() {
                    *last_split = last_split.wrapping_add(1);
                    self.fragments.extend(split(*last_split, &packet.bytes, packing.room).map(|frame| (frame, tos)));
                } else {
                    return;
                }
                if rank == Rank::Heavy || (rank == Rank::Live && self.lists[Rank::Heavy as usize].is_empty()) {
                    let is_held = codel.is_some() && waited > 2 * SHORT_QUEUE;
                    self.load.held_since = is_held.then(|| self.load.held_since.unwrap_or(now));
                }
                if codel.is_some_and(|codel| waited > codel.target) {
                    self.load.prolong(now);
                }
                flow.turn_bytes += bytes;
                packing.has_message |= flow.kind == Kind::Messages && rank == Rank::Light;
                self.load.has_download |= !matches!(flow.kind, Kind::Messages | Kind::Call);
                self.holds.has_call |= flow.kind == Kind::Call;
                self.holds.avoids_metered |= key.1;
                flow.pop(buffers);
            }
            if flow.packets.is_empty() {
                self.lists[rank as usize].remove(0);
                flow.listed_on &= !(1 << packing.path.0);
            } else if flow.turn_bytes >= MTU_BYTES && (rank == Rank::Light || codel.is_some()) {
                // While nothing has to wait, a flow's packets stay together, so that the receiver can coalesce them.
                flow.turn_bytes %= MTU_BYTES;
                self.lists[rank as usize].remove(0);
                self.lists[self.rank_of(now, flow) as usize].push_back(key, flow.class);
            }
        }
        if let Some((frame, tos)) = self.fragments.pop_front_if(|_| packing.out.is_empty()) {
            packing.out.extend(frame);
            packing.tos = tos;
        }
    }
}

/// Returns FRAGMENT frames of about equal size, which leave room for parity in a payload of `room` bytes.
fn split(id: u32, packet: &[u8], room: usize) -> impl Iterator<Item = Vec<u8>> {
    let count = packet.len().div_ceil(room - FRAGMENT_OVERHEAD_BYTES - REPAIR_OVERHEAD_BYTES);
    packet.chunks(packet.len().div_ceil(count)).zip(0..).map(move |(data, index)| {
        let mut frame = Vec::with_capacity(FRAGMENT_OVERHEAD_BYTES + data.len());
        Frame::Fragment(Fragment { id, index, count: count as u8, data }).encode(&mut frame);
        frame
    })
}

impl Multiplexer {
    /// Fills `out` with datagrams. Returns the frames to retransmit if the packet is lost, or `None` if no datagram was added.
    pub(super) fn put_datagrams(
        &mut self,
        now: Mono,
        path: PathId,
        is_light: bool,
        codel: Option<CodelParams>,
        out: &mut Vec<u8>,
    ) -> Option<SentFrames> {
        // Packets of equal size leave in one GSO batch, so a heavy flow carries an ACK only when that is due.
        if self.spaces[path].acks.due().is_some_and(|due| is_light || due <= now) {
            self.put_ack(now, path, out);
        }
        let (start, room) = (out.len(), self.spaces[path].mtu.payload_max());
        let narrowest = self.spaces.narrowest().map_or(room, |space| space.mtu.payload_max().min(room));
        let (piece_room, pieces_expire) =
            (narrowest - REPAIR_OVERHEAD_BYTES, now + persistence(self.spaces[path].round_trip()));

        let mut packing = Packing {
            path,
            out,
            start,
            room,
            piece_room,
            pieces_expire,
            tos: 0,
            pieces: SentFrames::new(),
            has_message: false,
            kind: Kind::default(),
        };
        let Space { datagram_queue: queue, mtu, congestion, loss, .. } = &mut self.spaces[path];
        queue.put_frames(now, &mut self.datagrams, codel, &mut packing);
        let Packing { tos, pieces, has_message, kind, .. } = packing;
        self.datagrams.sent_tos = tos;
        if !queue.fragments.is_empty() {
            mtu.want_exact();
        }
        if kind.is_elastic() && !is_light {
            queue.load.has_ordered = true;
            congestion.on_download();
        }
        let span = if queue.holds.has_call { Span::Short } else { Span::Long };
        let content = match kind {
            // Parity repairs few of the packets of a burst.
            Kind::Download if loss.comes_in_bursts() => {
                Content::Download { random_loss: congestion.loss_for_parity().map(|_| 0.0), span }
            }
            Kind::Download => Content::Download { random_loss: congestion.loss_for_parity(), span },
            Kind::Mixed => Content::Mixed,
            Kind::Messages | Kind::Call | Kind::Stream if is_light => Content::Light { has_message },
            _ => Content::Stream { is_new: kind == Kind::New },
        };
        let is_affordable = is_light || queue.load.packets_per_second <= PARITY_RATE_MAX;
        if self.sends_parity && is_affordable && (start + 1..=room - REPAIR_OVERHEAD_BYTES).contains(&out.len()) {
            let rtt = congestion.rtt.min();
            let packets_per_rtt =
                rtt.div_duration_f64(queue.load.packet_time).min(queue.load.packets_per_second * rtt.as_secs_f64());
            let state = PathState { room: queue.load.room(), is_full: queue.load.is_full(now), packets_per_rtt, rtt };
            queue.protector.protect(now, content, state, tos >> 2, out, start);
        }
        let Holds { has_call, avoids_metered } =
            if queue.fragments.is_empty() { std::mem::take(&mut queue.holds) } else { queue.holds };
        if has_call && out.len() > start && !self.spaces.is_single() {
            self.spaces[path].keep_for_copy(now, avoids_metered, tos >> 2, &out[start..]);
        }
        (out.len() > start).then_some(pieces)
    }
}
