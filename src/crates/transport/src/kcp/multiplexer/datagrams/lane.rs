//! Decides when a path sends datagrams, and builds those packets.

use super::{
    Datagrams,
    calls::Kind,
    copies::Copies,
    flows::{Allowance, Flow, FlowKey, Flows, Patience},
    load::{Load, Totals},
    repair::{self, Protector, Repairer},
};
use crate::iptun::packet::Ecn;
use crate::kcp::{
    MTU_BYTES,
    frame::{DATAGRAM_OVERHEAD_BYTES, FRAGMENT_OVERHEAD_BYTES, Fragment, Frame},
    multiplexer::{
        Multiplexer, PathId,
        space::Space,
        turns::{Turns, cost},
    },
};
use arctic_core::model::Mono;
use std::{collections::VecDeque, time::Duration};

/// The bounds of CoDel's target. Between them it is half of the RTT, which a CUBIC sender needs to keep the path full.
const TARGET_MIN: Duration = Duration::from_millis(10);
const TARGET_MAX: Duration = Duration::from_millis(150);
const INTERVAL_MIN: Duration = Duration::from_millis(100);
/// How far light flows may run ahead of the pacer, which bounds how long they can keep streams waiting.
const OVERDRAFT_MAX: Duration = Duration::from_millis(250);
/// Above this many packets per second, heavy flows get no parity, because their losses come from overflowing queues.
const PARITY_RATE_MAX: f64 = 20_000.0;

/// The datagrams of one path.
#[derive(Default)]
pub(in crate::kcp::multiplexer) struct Lane {
    /// The flows with waiting packets. The light ones go first, and those of one list take turns.
    pub(super) light: Turns<FlowKey>,
    pub(super) heavy: Turns<FlowKey>,
    /// The encoded fragments of the datagram that is being sent, each with its ECN bits.
    fragments: VecDeque<(Vec<u8>, u8)>,
    /// What the light flows may send together regardless of the controller.
    allowance: Allowance,
    /// How many more bytes datagrams have sent than streams while both were waiting.
    advance: isize,
    /// Whether the next packet may be exempt from the controller. It is false once that packet has had to wait.
    is_ready: bool,
    /// Whether the last packet belonged to a call, whose parity and fragments must not wait either.
    was_spared: bool,
    /// When the next heavy flow may leave for another path.
    pub(super) next_move: Mono,
    pub(super) load: Load,
    protector: Protector,
    pub(super) copies: Copies,
    /// Whether the packet that is being built holds a call, and whether it holds a flow that avoids metered paths.
    holds: (bool, bool),
    pub(super) repairer: Option<Repairer>,
}

impl Lane {
    pub(super) fn list(&mut self, key: FlowKey, flow: &mut Flow) {
        self.is_ready = true;
        if let Some(packet) = flow.packets.back().filter(|_| !flow.is_listed) {
            (flow.is_listed, flow.turn_bytes) = (true, 0);
            if flow.allowance.is_left(packet.queued_at) || self.load.spares(packet.queued_at, flow) {
                &mut self.light
            } else {
                &mut self.heavy
            }
            .push_back(key, flow.class);
        }
    }

    fn has_packets(&self) -> bool {
        !self.light.is_empty() || !self.heavy.is_empty() || !self.fragments.is_empty()
    }

    pub fn has_work(&self, now: Mono) -> bool {
        self.has_packets() || self.protector.due().is_some_and(|(due, _)| due <= now)
    }

    pub fn has_backlog(&self) -> bool {
        self.load.held_since.is_some() && !self.heavy.is_empty()
    }

    pub fn is_overloaded(&self, now: Mono) -> bool {
        self.load.is_overloaded(now)
    }

    /// Forgets what belongs to the time before an outage. `is_new` says that the path leads between other addresses.
    pub fn restart(&mut self, is_new: bool) {
        self.fragments.clear();
        self.protector.clear();
        if is_new {
            self.load = Load::default();
        }
    }

    pub fn on_stream_packet(&mut self, bytes: usize) {
        self.advance = (self.advance - bytes as isize).max(-(MTU_BYTES as isize));
    }

    /// Appends the frames of as many datagrams from one list as fit. `patience` is `None` while nothing holds them back.
    fn put_frames(
        &mut self,
        now: Mono,
        datagrams: &mut Datagrams,
        patience: Option<Patience>,
        room: usize,
        out: &mut Vec<u8>,
    ) {
        let (Flows { all, buffers, .. }, is_light) = (&mut datagrams.flows, !self.light.is_empty());
        let start = out.len();
        while self.fragments.is_empty() {
            let list = if is_light { &mut self.light } else { &mut self.heavy };
            let Some((key, flow)) = list.front().and_then(|key| Some((*key, all.get_mut(key)?))) else { return };
            flow.prune(now, patience, buffers);
            if let Some(packet) = flow.packets.front() {
                let (bytes, waited) = (DATAGRAM_OVERHEAD_BYTES + packet.bytes.len(), now - packet.queued_at);
                let ecn = Ecn::of(&packet.bytes) as u8;
                if out.len() + bytes <= room && (out.len() == start || ecn == datagrams.sent_ecn) {
                    datagrams.sent_ecn = ecn;
                    Frame::Datagram(&packet.bytes).encode(out);
                } else if out.is_empty() {
                    datagrams.last_split = datagrams.last_split.wrapping_add(1);
                    self.fragments.extend(split(datagrams.last_split, &packet.bytes, room).map(|frame| (frame, ecn)));
                } else {
                    return;
                }
                if !is_light {
                    let is_held = patience.is_some() && waited > TARGET_MIN;
                    self.load.held_since = is_held.then(|| self.load.held_since.unwrap_or(now));
                }
                if patience.is_some_and(|patience| waited > patience.target) {
                    self.load.prolong(now);
                    self.protector.pause(now);
                }
                flow.turn_bytes += bytes;
                self.load.has_download |= flow.kind == Kind::Download;
                self.holds = (self.holds.0 || flow.kind == Kind::Call, self.holds.1 || key.1);
                flow.pop(buffers);
            }
            if flow.packets.is_empty() {
                list.remove(0);
                flow.is_listed = false;
            } else if flow.turn_bytes >= MTU_BYTES && (is_light || patience.is_some()) {
                // While nothing has to wait, a flow's packets stay together, so that the receiver can coalesce them.
                flow.turn_bytes %= MTU_BYTES;
                list.remove(0);
                if self.load.spares(now, flow) { &mut self.light } else { &mut self.heavy }.push_back(key, flow.class);
            }
        }
        if let Some((frame, ecn)) = self.fragments.pop_front_if(|_| out.is_empty()) {
            out.extend(frame);
            datagrams.sent_ecn = ecn;
        }
    }
}

/// Returns FRAGMENT frames of about equal size, which leave room for parity in a payload of `room` bytes.
fn split(id: u32, packet: &[u8], room: usize) -> impl Iterator<Item = Vec<u8>> {
    let count = packet.len().div_ceil(room - FRAGMENT_OVERHEAD_BYTES - repair::OVERHEAD_BYTES);
    packet.chunks(packet.len().div_ceil(count)).zip(0..).map(move |(data, index)| {
        let mut frame = Vec::with_capacity(FRAGMENT_OVERHEAD_BYTES + data.len());
        Frame::Fragment(Fragment { id, index, count: count as u8, data }).encode(&mut frame);
        frame
    })
}

impl Space {
    pub(in crate::kcp::multiplexer) fn measure_load(&mut self, now: Mono) {
        let (counts, rtt) = (self.packet_counts(), &self.congestion.rtt);
        let totals = Totals { at: now, counts, acked_bytes: self.sent_packets.acked_bytes };
        self.lane.load.on_ack(totals, rtt.min(), self.congestion.queue_delay(), self.congestion.company().has_call);
        self.lane.load.delay = rtt.smoothed().saturating_sub(rtt.min());
        self.lane.protector.on_ack(counts, self.lane.load.is_peak());
        if self.lane.is_overloaded(now) {
            self.lane.protector.pause(now);
        }
    }

    /// Returns when datagrams or their parity can next be sent.
    pub(in crate::kcp::multiplexer) fn datagram_timeout(&self) -> Option<Mono> {
        let due = if self.lane.has_packets() { Mono::default() } else { self.lane.protector.due()?.0 };
        if self.lane.is_ready {
            Some(due)
        } else {
            self.congestion.has_room().then(|| due.max(self.congestion.next_send()))
        }
    }

    fn patience(&self) -> Patience {
        let rtt = self.round_trip();
        Patience { target: (rtt / 2).clamp(TARGET_MIN, TARGET_MAX), interval: (3 * rtt).max(INTERVAL_MIN) }
    }
}

impl Multiplexer {
    /// Returns whether a path has datagrams that need not wait for its controller, because nothing shows that it is full.
    pub(in crate::kcp::multiplexer) fn has_free_datagrams(&self, now: Mono, space: &Space) -> bool {
        space.lane.has_work(now) && !space.lane.load.is_limited(now) && self.next_for(space, &self.sendable).is_none()
    }

    /// Writes a payload of datagrams or their parity to `out` if it is their turn, and returns its packet number.
    pub(in crate::kcp::multiplexer) fn poll_datagrams(
        &mut self,
        now: Mono,
        path: PathId,
        may_send: bool,
        out: &mut Vec<u8>,
    ) -> Option<u64> {
        while self.spaces[path].lane.has_work(now) {
            let space = &self.spaces[path];
            let (has_rival, is_free) = (self.has_work(space), self.has_free_datagrams(now, space));
            let patience = (!is_free).then(|| space.patience());
            let may_overdraw = is_free || space.congestion.next_send() <= now + OVERDRAFT_MAX;
            let lane = &mut self.spaces[path].lane;
            let parity = lane.protector.due().filter(|(due, _)| *due <= now);
            let is_light =
                (!lane.light.is_empty() || parity.is_some_and(|(_, is_light)| is_light)) && lane.allowance.is_left(now);
            let first = lane.light.front().and_then(|key| self.datagrams.flows.all.get(key));
            let is_spared = ((parity.is_some() || !lane.fragments.is_empty()) && lane.was_spared)
                || first.is_some_and(|flow| lane.load.spares(now, flow));
            lane.is_ready = is_spared || (is_light && may_overdraw) || (may_send && (!has_rival || lane.advance <= 0));
            if !lane.is_ready {
                return None;
            }
            let [own, rival] =
                [lane.heavy.front_class(), self.sendable.front_class()].map(|class| cost(class.unwrap_or_default()));
            lane.was_spared = is_spared;
            let is_ack_eliciting = match parity {
                Some(_) => self.put_repair(now, path, out),
                None => self.put_datagrams(now, path, is_light, patience, out),
            };
            let lane = &mut self.spaces[path].lane;
            if is_light {
                lane.allowance.spend(now, out.len());
            } else {
                lane.load.on_sent(is_spared);
                lane.advance += if has_rival && !is_spared { (out.len() as u64 * own / rival) as isize } else { 0 };
            }
            if !out.is_empty() {
                if is_spared {
                    self.spaces[path].congestion.spare_next();
                }
                return Some(self.send_datagrams(now, path, is_ack_eliciting, out));
            }
        }
        None
    }

    fn put_repair(&mut self, now: Mono, path: PathId, out: &mut Vec<u8>) -> bool {
        self.spaces[path].lane.protector.put_parity(now, out);
        self.datagrams.parity_bytes += out.len() as u64;
        true
    }

    /// Returns false if there was room only for an acknowledgement.
    fn put_datagrams(
        &mut self,
        now: Mono,
        path: PathId,
        is_light: bool,
        patience: Option<Patience>,
        out: &mut Vec<u8>,
    ) -> bool {
        // Packets of equal size leave in one GSO batch, so a heavy flow carries an ACK only when that is due.
        if self.spaces[path].acks.due().is_some_and(|due| is_light || due <= now) {
            self.put_ack(now, path, out);
        }
        let Space { lane, mtu, .. } = &mut self.spaces[path];
        let (start, room) = (out.len(), mtu.payload_max());
        lane.put_frames(now, &mut self.datagrams, patience, room, out);
        if !lane.fragments.is_empty() {
            mtu.want_exact();
        }
        let is_wanted =
            lane.protector.is_wanted(now, is_light) && (is_light || lane.load.packets_per_second <= PARITY_RATE_MAX);
        if self.sends_parity && is_wanted && (start + 1..=room - repair::OVERHEAD_BYTES).contains(&out.len()) {
            lane.protector.protect(now, is_light, out, start);
        }
        let (has_call, avoids_metered) =
            if lane.fragments.is_empty() { std::mem::take(&mut lane.holds) } else { lane.holds };
        if has_call && out.len() > start && !self.spaces.is_single() {
            self.spaces[path].keep_for_copy(now, avoids_metered, &out[start..]);
        }
        out.len() > start
    }
}
