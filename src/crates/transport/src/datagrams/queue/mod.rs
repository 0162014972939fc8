//! Decides when a path sends datagrams.

mod packing;

use super::{
    BRIEF_WAIT, DELAY_MAX, INTERVAL, SHORT_QUEUE,
    behaviour::Kind,
    copies::Copies,
    flows::{Allowance, CodelParams, Flow, FlowKey, LIGHT_BURST},
    live::Rate,
    load::{Load, Totals},
    repair::{Protector, Repairer},
};
use crate::{
    iptun::parity::Span,
    multiplexer::{
        Multiplexer, PathId,
        fair_queue::{FairQueue, cost},
        space::Space,
    },
    packet::datagram_bytes,
    packet::{MTU_BYTES, loss::SentFrames},
};
use arctic_core::model::Mono;
use std::collections::VecDeque;

/// Live flows may send this many bytes for each byte of the streams.
const LIVE_WEIGHT: u64 = 9;

/// The lists of flows, in the order in which they are served.
#[derive(Clone, Copy, PartialEq)]
enum Rank {
    Light,
    Live,
    Heavy,
}

/// The datagram flows that wait for one path, and the state with which that path sends and repairs datagrams.
#[derive(Default)]
pub(crate) struct DatagramQueue {
    /// The flows with waiting packets. Those of one list take turns.
    lists: [FairQueue<FlowKey>; 3],
    pub(super) live_rate: Rate,
    /// The indexes of the pieces that this path must send again.
    pub(super) lost: VecDeque<u64>,
    /// The encoded fragments of the datagram that is being sent, each with its DSCP and ECN bits.
    fragments: VecDeque<(Vec<u8>, u8)>,
    /// The budget within which all light flows together may send without waiting for the congestion controller.
    allowance: Allowance,
    /// How many more bytes datagrams have sent than streams while both were waiting.
    advance: isize,
    /// Whether datagrams may be sendable without waiting for the controller. It is false once the next packet has had to wait.
    is_ready: bool,
    /// Whether the last packet belonged to a call, whose parity and fragments must not wait either.
    was_spared: bool,
    /// When the next heavy flow may leave for another path.
    pub(super) next_move: Mono,
    pub(super) load: Load,
    pub(super) protector: Protector,
    pub(super) copies: Copies,
    holds: Holds,
    /// The receiving end of each span.
    repairers: [Option<Repairer>; 2],
}

/// What the packet that is being built holds.
#[derive(Clone, Copy, Default)]
struct Holds {
    has_call: bool,
    /// Whether one of its flows avoids metered paths.
    avoids_metered: bool,
}

impl DatagramQueue {
    pub(super) fn list(&mut self, path: PathId, key: FlowKey, flow: &mut Flow) {
        self.is_ready = true;
        if let Some(packet) = flow.packets.back().filter(|_| flow.listed_on & (1 << path.0) == 0) {
            flow.listed_on |= 1 << path.0;
            flow.turn_bytes = 0;
            let rank = if flow.allowance.is_left(packet.queued_at) {
                Rank::Light
            } else {
                self.rank_of(packet.queued_at, flow)
            };
            self.lists[rank as usize].push_back(key, flow.class);
        }
    }

    /// Returns the list for a flow that is busy.
    fn rank_of(&self, now: Mono, flow: &Flow) -> Rank {
        match flow.is_live {
            _ if self.load.spares(now, flow) => Rank::Light,
            true => Rank::Live,
            false => Rank::Heavy,
        }
    }

    pub(super) fn retain(&mut self, keeps: impl Fn(&FlowKey) -> bool) {
        self.lists.iter_mut().for_each(|list| list.retain(&keeps));
    }

    pub(super) fn busy_flows(&self) -> usize {
        self.lists[Rank::Live as usize].len() + self.lists[Rank::Heavy as usize].len()
    }

    fn has_packets(&self) -> bool {
        !self.lists[Rank::Light as usize].is_empty()
            || self.busy_flows() > 0
            || !self.fragments.is_empty()
            || !self.lost.is_empty()
    }

    pub(crate) fn has_work(&self, now: Mono) -> bool {
        self.has_packets() || self.protector.due().is_some_and(|(due, _)| due <= now)
    }

    pub(crate) fn has_backlog(&self) -> bool {
        self.load.held_since.is_some() && self.busy_flows() > 0
    }

    pub(crate) fn is_overloaded(&self, now: Mono) -> bool {
        self.load.is_overloaded(now)
    }

    pub(super) fn repairer(&mut self, now: Mono, span: Span) -> &mut Repairer {
        let repairer = self.repairers[span as usize].get_or_insert_with(|| Repairer::new(span));
        repairer.used_at = now;
        repairer
    }

    pub(super) fn repairable(&self) -> usize {
        self.protector.repairable()
    }

    /// Drops unsent fragments and pending parity after an outage. If the path has new addresses (`is_new`), resets `load` too.
    pub(crate) fn restart(&mut self, is_new: bool) {
        self.fragments.clear();
        self.protector.clear();
        if is_new {
            self.load = Load::default();
        }
    }

    pub(crate) fn on_stream_packet(&mut self, bytes: usize) {
        self.advance = (self.advance - bytes as isize).max(-(MTU_BYTES as isize));
    }
}

impl Space {
    pub(crate) fn measure_load(&mut self, now: Mono) {
        self.congestion.live_rate = self.datagram_queue.live_rate.needed(now);
        let (counts, rtt) = (self.packet_counts(), &self.congestion.rtt);
        let totals = Totals { at: now, counts, acked_bytes: self.sent_packets.acked_bytes };
        self.datagram_queue.load.on_ack(totals, &self.congestion);
        let DatagramQueue { load, protector, repairers, .. } = &mut self.datagram_queue;
        load.delay = rtt.smoothed().saturating_sub(rtt.min());
        // A download's bursts overflow a short queue before the smoothed RTT shows them.
        let latest = if protector.has_download(now) { rtt.latest().saturating_sub(rtt.min()) } else { load.delay };
        protector.on_ack(counts, load.is_peak(latest) || load.is_overloaded(now));

        protector.release(now);
        repairers.iter_mut().flatten().for_each(|repairer| repairer.release(now));
    }

    /// Returns when datagrams or their parity can next be sent.
    pub(crate) fn datagram_timeout(&self) -> Option<Mono> {
        let due =
            if self.datagram_queue.has_packets() { Mono::default() } else { self.datagram_queue.protector.due()?.0 };
        if self.datagram_queue.is_ready {
            Some(due)
        } else {
            self.congestion.has_room().then(|| due.max(self.congestion.next_send()))
        }
    }

    fn codel_params(&self) -> CodelParams {
        let rtt = self.round_trip();
        // On a slow path, a packet waits for the one or two before it without any congestion (RFC 8289 §4.3).
        let packets = 2 * self.datagram_queue.load.packet_time;
        // A CUBIC sender needs half of the RTT to keep the path full.
        let target = (rtt / 2).max(packets).clamp(2 * SHORT_QUEUE, DELAY_MAX);
        CodelParams {
            target,
            mixed_target: target.min((2 * BRIEF_WAIT).max(packets)),
            interval: (3 * rtt).max(INTERVAL),
            spare_bytes: 2 * self.datagram_queue.load.missing_window,
        }
    }
}

impl Multiplexer {
    /// Returns whether a path has datagrams that need not wait for its controller, because nothing shows that it is full.
    pub(crate) fn has_free_datagrams(&self, now: Mono, space: &Space) -> bool {
        space.datagram_queue.has_work(now)
            && !space.datagram_queue.load.is_limited(now)
            && self.streams.next_for(space, &self.streams.sendable).is_none()
    }

    /// Writes a payload of datagrams or their parity to `out` if it is their turn, and returns its packet number.
    pub(crate) fn poll_datagrams(&mut self, now: Mono, path: PathId, may_send: bool, out: &mut Vec<u8>) -> Option<u64> {
        while self.spaces[path].datagram_queue.has_work(now) {
            let space = &self.spaces[path];
            let (has_rival, is_free) = (self.has_work(space), self.has_free_datagrams(now, space));
            let codel = (!is_free).then(|| space.codel_params());
            let may_overdraw = is_free || space.congestion.next_send() <= now + LIGHT_BURST;
            let queue = &mut self.spaces[path].datagram_queue;
            let parity = queue.protector.due().filter(|(due, _)| *due <= now);
            let is_light = (!queue.lists[Rank::Light as usize].is_empty()
                || parity.is_some_and(|(_, is_light)| is_light))
                && queue.allowance.is_left(now);
            let first = queue.lists[Rank::Light as usize].front().and_then(|key| self.datagrams.flows.all.get(key));
            // Beside a call the controller stays far below a varying rate, which the flow of the call itself would pay for.
            let next = queue.lists.iter().find_map(|list| self.datagrams.flows.all.get(list.front()?));
            let fits_room = queue.load.room().is_some() && queue.protector.has_credit(now) && !has_rival;
            let is_spared = (fits_room && next.is_some_and(|flow| matches!(flow.kind, Kind::Call | Kind::Mixed)))
                || ((parity.is_some() || !queue.fragments.is_empty()) && queue.was_spared)
                || first.is_some_and(|flow| queue.load.spares(now, flow));
            queue.is_ready =
                is_spared || (is_light && may_overdraw) || (may_send && (!has_rival || queue.advance <= 0));
            if !queue.is_ready {
                return None;
            }
            let live = queue.lists[Rank::Live as usize].front_class();
            let [own, rival] =
                [live.or(queue.lists[Rank::Heavy as usize].front_class()), self.streams.sendable.front_class()]
                    .map(|class| cost(class.unwrap_or_default()));
            let rival = if live.is_some() { LIVE_WEIGHT * rival } else { rival };
            queue.was_spared = is_spared;
            let frames = match parity {
                Some(_) => self.put_repair(now, path, out),
                None => self.put_datagrams(now, path, is_light, codel, out),
            };
            let queue = &mut self.spaces[path].datagram_queue;
            if is_light {
                queue.allowance.spend(now, out.len());
            } else {
                queue.load.on_sent(is_spared);
                queue.advance += if has_rival && !is_spared { (out.len() as u64 * own / rival) as isize } else { 0 };
            }
            if !out.is_empty() {
                // Without a call, a one-way stream still counts against the pacer, because BBR's rate includes that stream.
                let Space { congestion, datagram_queue: queue, .. } = &mut self.spaces[path];
                queue.protector.on_sent(now, datagram_bytes(out.len()), queue.load.room());
                if is_spared && (is_light || congestion.cross_traffic().has_call || !may_overdraw) {
                    congestion.spare_next();
                }
                return Some(self.send_datagrams(now, path, frames, out));
            }
            self.datagrams.sent_tos = 0;
        }
        None
    }

    fn put_repair(&mut self, now: Mono, path: PathId, out: &mut Vec<u8>) -> Option<SentFrames> {
        self.datagrams.sent_tos = self.spaces[path].datagram_queue.protector.put_parity(now, out) << 2;
        self.datagrams.parity_bytes += out.len() as u64;
        Some(SentFrames::new())
    }
}
