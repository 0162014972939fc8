//! The timers of a session: loss detection, the probe timeout and pacing, each of which every path has for itself.

use super::{Multiplexer, PathId, space::Space};
use crate::packet::{
    PTO_MAX,
    fec::Parity,
    loss::{AckReport, SentFrame},
};
use crate::streams::Streams;
use arctic_core::model::Mono;
use std::time::Duration;

/// The probe timeout grows to the time without an acknowledgement divided by this number. A transfer then resumes soon
/// after an outage or a long loss burst, whereas doubling the timeout could make it wait as long again. A burst
/// that lasts for a number of packets ends only when enough probes have been sent.
const PTO_BACKOFF_DIVISOR: u32 = 32;
/// A transfer has stalled if this much of it, or its window update, waits through this many probe timeouts in a row. It then
/// sends PINGs between them, and so resumes as soon as the path works again.
const STALLED_BYTES: usize = 64 << 10;
const STALLED_TIMEOUTS: u32 = 2;
/// A stalled transfer stops its PINGs after this long without an ACK, because resuming one RTT sooner then hardly matters.
const STALL_MAX: Duration = Duration::from_secs(10);
/// A stalled transfer sends this many PINGs per RTT (about the bytes of two probes), at least `STALL_PING_INTERVAL` apart.
const STALL_PINGS_PER_RTT: u32 = 32;
const STALL_PING_INTERVAL: Duration = Duration::from_millis(2);

impl Space {
    /// Returns whether a stalled transfer must send a PING now, and if so schedules the next one.
    pub(super) fn poll_stall_ping(&mut self, now: Mono) -> bool {
        let is_due = self.stall_ping_at.is_some_and(|at| at <= now);
        if is_due {
            let interval = self.round_trip() / STALL_PINGS_PER_RTT;
            let goes_on = self.unanswered_since.is_some_and(|since| now - since < STALL_MAX);
            self.stall_ping_at = goes_on.then(|| now + interval.max(STALL_PING_INTERVAL));
        }
        is_due
    }

    /// Returns when the probe timeout (PTO) expires.
    fn probe_timeout_due(&self) -> Option<Mono> {
        let last = self.sent_packets.last_sent_at.filter(|_| self.sent_packets.is_outstanding())?;
        let silence = self.unanswered_since.map_or(Duration::ZERO, |since| last - since);
        Some(last + (silence / PTO_BACKOFF_DIVISOR).min(PTO_MAX).max(self.congestion.rtt.probe_timeout()))
    }
}

impl Streams {
    pub(crate) fn has_waiting_transfer(&self) -> bool {
        self.all.keys().any(|id| self.undelivered_bytes(*id) >= STALLED_BYTES)
    }
}

impl Multiplexer {
    pub fn handle_timeout(&mut self, now: Mono) {
        self.datagrams.handle_timeout(now, &self.streams.budget);
        self.spaces.publish_load(now);
        if !self.spaces.is_single() {
            self.spaces.update_leads();
        }
        for index in 0..self.spaces.all.len() {
            if let Space { id, is_open: true, .. } = self.spaces.all[index] {
                self.detect_loss(now, id);
            }
        }
    }

    fn detect_loss(&mut self, now: Mono, path: PathId) {
        let (mut report, space) = (AckReport::default(), &mut self.spaces[path]);
        space.sent_packets.find_lost(now, &mut space.congestion, &mut report);
        self.on_report(now, path, &report);
        let space = &mut self.spaces[path];
        if space.probe_timeout_due().is_some_and(|due| due <= now) {
            space.timeouts = (space.timeouts + 1).min(16);
            space.mtu.on_timeout(space.timeouts);
            space.probes = 2;
            // Use the probes to retransmit the missing data rather than to send parity.
            space.copies.clear();
            for Parity { base, data, .. } in space.parity.drain(..) {
                space.sent_packets.on_parity_sent(base, data.into(), 0);
            }
            match space.sent_packets.oldest().map(<[SentFrame]>::to_vec) {
                Some(frames) => {
                    self.judge_loss(now, path, &frames, usize::MAX);
                    frames.into_iter().for_each(|frame| self.retransmit(frame));
                }
                None => {
                    space.mtu.on_datagram_timeout();
                    space.ping_due = true;
                }
            }
            // Another path may take the retransmission, and this one must still be probed.
            if !self.has_work(&self.spaces[path]) || !self.spaces.is_single() {
                self.spaces[path].ping_due = true;
            }
            self.spaces[path].stall_ping_at = self.has_stalled(now, path).then_some(now);
        }
    }

    /// Returns whether a transfer has stalled on this path, and the session has no other active path.
    fn has_stalled(&self, now: Mono, path: PathId) -> bool {
        let space = &self.spaces[path];
        let is_update = |frame: &SentFrame| matches!(frame, SentFrame::MaxStreamData(_));
        space.timeouts >= STALLED_TIMEOUTS
            && space.unanswered_since.is_some_and(|since| now - since < STALL_MAX)
            && self.spaces.active().map(|space| space.id).eq([path])
            && (space.sent_packets.oldest().is_some_and(|frames| frames.iter().any(is_update))
                || self.streams.has_waiting_transfer())
    }

    pub fn poll_timeout(&self) -> Option<Mono> {
        if self.is_closed {
            return None;
        }
        let open = self.spaces.all.iter().filter(|space| space.is_open);
        open.filter_map(|space| self.timeout_of(space)).chain(self.datagrams.poll_timeout()).min()
    }

    fn timeout_of(&self, space: &Space) -> Option<Mono> {
        let congestion = &space.congestion;
        let paced = if !self.has_work(space) {
            None
        } else if space.probes > 0 {
            Some(Mono::default())
        } else {
            congestion.has_room().then(|| congestion.next_send())
        };
        // If the congestion window is full, no timer is needed: the next ACK wakes the session.
        let with_room =
            |at: Option<Mono>| at.filter(|_| congestion.has_room()).map(|at| at.max(congestion.next_send()));
        let mtu_probe = with_room(space.mtu.probe_at().filter(|_| space.takes_data()));
        let copy = with_room(space.copies.front().map(|copies| copies.next));
        let lost = space.sent_packets.loss_due(congestion);
        let all = [paced, mtu_probe, copy, space.acks.due(), space.encoder.deadline(), lost, space.probe_timeout_due()];
        all.into_iter().chain([space.datagram_timeout(), space.stall_ping_at]).flatten().min()
    }
}
