//! What a session does about its path: keepalives, challenges to a new address, and a fresh start after an outage or a
//! move.

use super::{Session, path_state::Path};
use crate::kcp::{
    KEEPALIVE, KEEPALIVE_MIN,
    announcement::PathId,
    frame::{Ack, Frame},
    loss::AckReport,
    mtu::MtuDiscovery,
};
use arctic_core::model::Mono;
use std::{collections::VecDeque, time::Duration};

/// The number of challenges whose acknowledgement is awaited. The new path may be much longer than the old one, whose
/// probe timeout spaces them.
const CHALLENGES_MAX: usize = 64;

/// The packets that were sent only to a new address. An acknowledgement of one proves that the peer receives there, and
/// every release acknowledges them.
#[derive(Default)]
pub(super) struct Challenges {
    sent: VecDeque<(u64, Mono)>,
    /// The packet number and the RTT of the latest challenge that was acknowledged.
    answered: Option<(u64, Duration)>,
}

impl Challenges {
    pub fn on_ack(&mut self, now: Mono, ack: &Ack) {
        let is_acked = |number: u64| ack.ranges.iter().any(|(low, high)| (*low..=*high).contains(&number));
        if let Some((number, at)) = self.sent.iter().rev().find(|(number, _)| is_acked(*number)) {
            self.answered = Some((*number, now - *at));
            self.sent.clear();
        }
    }
}

impl Session {
    /// Returns when the path has to be tested, unless a packet is already doing that.
    ///
    /// An end that only receives cannot tell a failed path from a peer that has finished sending. The interval is
    /// therefore short just after stream data, and grows while the streams stay idle.
    pub fn keepalive_due(&self) -> Option<Mono> {
        (self.path.is_active && self.path.unanswered_since.is_none()).then(|| self.keepalive_after(&self.path))
    }

    pub(super) fn keepalive_after(&self, path: &Path) -> Mono {
        let idle = if self.streams.is_empty() { KEEPALIVE } else { path.last_acked - self.last_data };
        path.last_acked + (2 * idle).clamp(KEEPALIVE_MIN, KEEPALIVE)
    }

    /// Returns since when this end has been waiting for an acknowledgement on the base path, if it depends on that path.
    pub fn unanswered_since(&self) -> Option<Mono> {
        self.path.unanswered_since.filter(|_| self.path.is_active)
    }

    pub fn probe_timeout(&self) -> Duration {
        self.path.congestion.rtt.probe_timeout()
    }

    /// Writes the payload of a challenge to `out`, and returns its packet number. Loss detection ignores the packet,
    /// because its loss says nothing about the session's own path.
    pub fn send_challenge(&mut self, now: Mono, out: &mut Vec<u8>) -> u64 {
        // Parity on the old path must not be able to rebuild the challenge.
        if self.path.encoder.is_open() {
            self.close_group(now);
        }
        out.clear();
        // A path that is down has no other packet in which to acknowledge the peer's challenge.
        if self.path.is_down() {
            self.put_ack(now, out);
        }
        Frame::Ping.encode(out);
        let number = self.path.next_number;
        self.sent(now, None, false, out);
        if self.path.challenges.sent.len() == CHALLENGES_MAX {
            self.path.challenges.sent.pop_front();
        }
        self.path.challenges.sent.push_back((number, now));
        number
    }

    /// Returns the RTT of a challenge, once one has been acknowledged.
    pub fn challenge_round_trip(&self) -> Option<Duration> {
        self.path.challenges.answered.map(|(_, round_trip)| round_trip)
    }

    /// Does [`Self::send_challenge`] on a path between uplinks.
    pub(in crate::kcp) fn send_path_challenge(&mut self, now: Mono, id: PathId, out: &mut Vec<u8>) -> Option<u64> {
        Some(self.on_path(self.path.index_of(id)?, |session| session.send_challenge(now, out)))
    }

    /// Returns the packet number and the RTT of a challenge that has been acknowledged on a path since the last call.
    pub(in crate::kcp) fn take_answered_challenge(&mut self, id: PathId) -> Option<(u64, Duration)> {
        let index = self.path.index_of(id)?;
        self.path.all[index].challenges.answered.take()
    }

    pub fn forget_challenges(&mut self) {
        self.path.challenges = Challenges::default();
    }

    /// Records that a handshake or a challenge has shown the path to work in both directions.
    pub fn on_path_validated(&mut self, now: Mono) {
        (self.last_heard, self.path.last_acked, self.path.unanswered_since) = (now, now, None);
        self.forget_challenges();
    }

    /// Measures the path from the beginning, because the peer is now at another IP address (RFC 9000 §9.4).
    pub fn on_new_path(&mut self, now: Mono, round_trip: Duration) {
        self.abandon_flight();
        self.path.congestion.rtt.update(now, round_trip);
        self.path.congestion.on_new_path(now);
        self.path.mtu = MtuDiscovery::new(now);
    }

    /// Resumes sending on the same path after an outage, from the initial window.
    pub fn on_outage_end(&mut self, now: Mono, round_trip: Duration) {
        self.abandon_flight();
        self.path.congestion.rtt.update(now, round_trip);
        self.path.congestion.restart(now);
    }

    /// Retransmits everything that is in flight without waiting for a timeout. A late acknowledgement of those packets
    /// is ignored, because it would measure the outage or the old path.
    pub(super) fn abandon_flight(&mut self) {
        let (mut report, path) = (AckReport::default(), &mut *self.path);
        path.sent_packets.abandon(&mut path.congestion, &mut report);
        report.lost.into_iter().for_each(|frame| self.retransmit(frame));
        self.path.parity.clear();
        self.path.copies.clear();
        self.path.timeouts = 0;
    }
}
