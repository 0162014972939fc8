//! The timers of a session: loss detection, the probe timeout and pacing, each of which every path has for itself.

use super::{Lifetime, Session, path_state::Path};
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

impl Path {
    /// Returns when the probe timeout (PTO) expires.
    fn probe_timeout_due(&self) -> Option<Mono> {
        let last = self.sent_packets.last_sent_at.filter(|_| self.sent_packets.is_outstanding())?;
        let silence = self.unanswered_since.map_or(Duration::ZERO, |since| last - since);
        Some(last + (silence / PTO_BACKOFF_DIVISOR).min(PTO_MAX).max(self.congestion.rtt.probe_timeout()))
    }
}

impl Session {
    pub fn handle_timeout(&mut self, now: Mono) {
        if self.path.is_single() {
            return self.detect_loss(now);
        }
        for index in 0..self.path.all.len() {
            self.on_path(index, |session| session.watch_path(now));
        }
        self.review_paths(now);
        for index in 0..self.path.all.len() {
            self.on_path(index, |session| session.detect_loss(now));
        }
    }

    fn detect_loss(&mut self, now: Mono) {
        let (mut report, path) = (AckReport::default(), &mut *self.path);
        path.sent_packets.find_lost(now, &mut path.congestion, &mut report);
        self.on_report(now, &report);
        let path = &mut *self.path;
        if path.probe_timeout_due().is_some_and(|due| due <= now) {
            path.timeouts = (path.timeouts + 1).min(16);
            path.mtu.on_timeout(path.timeouts);
            path.probes = 2;
            // Use the probes to retransmit the missing data rather than to send parity.
            path.copies.clear();
            for Parity { base, data, .. } in path.parity.drain(..) {
                path.sent_packets.on_parity_sent(base, data.into(), 0);
            }
            match path.sent_packets.oldest().map(<[SentFrame]>::to_vec) {
                Some(frames) => frames.into_iter().for_each(|frame| self.retransmit(frame)),
                None => path.ping_due = true,
            }
            // Another path may take the retransmission, and this one must still be probed.
            if !self.has_work(&self.path) || !self.path.is_single() {
                self.path.ping_due = true;
            }
        }
    }

    pub fn poll_timeout(&self) -> Option<Mono> {
        match self.lifetime {
            Lifetime::Open if self.path.is_single() => self.timeout_of(&self.path),
            Lifetime::Open => {
                let open = self.path.all.iter().filter(|path| !path.is_down());
                open.filter_map(|path| self.timeout_of(path)).chain(self.bond_timeout()).min()
            }
            Lifetime::Closing { next, .. } => Some(next),
            Lifetime::Closed => None,
        }
    }

    fn timeout_of(&self, path: &Path) -> Option<Mono> {
        let congestion = &path.congestion;
        let paced = if !self.has_work(path) {
            None
        } else if path.probes > 0 {
            Some(Mono::default())
        } else {
            congestion.has_room().then(|| congestion.next_send())
        };
        // If the congestion window is full, no timer is needed: the next ACK wakes the session.
        let with_room =
            |at: Option<Mono>| at.filter(|_| congestion.has_room()).map(|at| at.max(congestion.next_send()));
        let mtu_probe = with_room(path.mtu.probe_at().filter(|_| path.is_active));
        let copy = with_room(path.copies.front().map(|copies| copies.next));
        let lost = path.sent_packets.loss_due(congestion);
        let all = [paced, mtu_probe, copy, path.acks.due(), path.encoder.deadline(), lost, path.probe_timeout_due()];
        all.into_iter().flatten().min()
    }
}
