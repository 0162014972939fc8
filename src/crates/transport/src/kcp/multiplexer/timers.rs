//! The timers of a session: loss detection, the probe timeout and pacing, each of which every path has for itself.

use super::{Lifetime, Multiplexer, PathId, space::Space};
use crate::kcp::{
    PTO_MAX,
    fec::Parity,
    loss::{AckReport, SentFrame},
};
use arctic_core::model::Mono;
use std::time::Duration;

/// The probe timeout grows to the time without an acknowledgement divided by this number. A transfer then resumes soon
/// after an outage or a long loss burst, whereas doubling the timeout could make it wait as long again. A burst
/// that lasts for a number of packets ends only when enough probes have been sent.
const PTO_BACKOFF_DIVISOR: u32 = 32;

impl Space {
    /// Returns when the probe timeout (PTO) expires.
    fn probe_timeout_due(&self) -> Option<Mono> {
        let last = self.sent_packets.last_sent_at.filter(|_| self.sent_packets.is_outstanding())?;
        let silence = self.unanswered_since.map_or(Duration::ZERO, |since| last - since);
        Some(last + (silence / PTO_BACKOFF_DIVISOR).min(PTO_MAX).max(self.congestion.rtt.probe_timeout()))
    }
}

impl Multiplexer {
    pub fn handle_timeout(&mut self, now: Mono) {
        self.datagrams.handle_timeout(now);
        self.publish_load(now);
        if !self.spaces.is_single() {
            self.update_leads();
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
                Some(frames) => frames.into_iter().for_each(|frame| self.retransmit(frame)),
                None => {
                    space.mtu.on_datagram_timeout();
                    space.ping_due = true;
                }
            }
            // Another path may take the retransmission, and this one must still be probed.
            if !self.has_work(&self.spaces[path]) || !self.spaces.is_single() {
                self.spaces[path].ping_due = true;
            }
        }
    }

    pub fn poll_timeout(&self) -> Option<Mono> {
        match self.lifetime {
            Lifetime::Open => {
                let open = self.spaces.all.iter().filter(|space| space.is_open);
                open.filter_map(|space| self.timeout_of(space)).min()
            }
            Lifetime::Closing { next, .. } => Some(next),
            Lifetime::Closed => None,
        }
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
        all.into_iter().chain([space.datagram_timeout()]).flatten().min()
    }
}
